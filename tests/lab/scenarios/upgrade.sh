# shellcheck shell=bash disable=SC2034,SC2154

# runs_installed NUMBER…: the member's program is the file that the package has installed last.
runs_installed() {
    local number
    for number; do
        run "m$number" test "/proc/$(state "$number" MainPID)/exe" -ef /usr/bin/etcd ||
            { wrong "m$number was not restarted: $(tail -n 5 "$work/at-once.$number")"; return 1; }
    done
}

# upgrade_at_once UPGRADE REMOVAL: with all members healthy, then with one down.
upgrade_at_once() {
    create_cluster && follow m1 "cluster use" && voters "m1 m2 m3" || return 1
    local number before=() later began=$EPOCHREALTIME
    for number in 1 2 3; do before[number]=$(state $number InvocationID); done
    start_load "$as_web" && at_once "$1" 1 2 3 && runs_installed 1 2 3 || return 1
    say "    three hosts upgraded in $(bc_ms "$began") ms"
    for number in 1 2 3; do
        [[ $(state $number InvocationID) != "${before[number]}" ]] || { wrong "m$number has the same process"; return 1; }
        is "$(state $number ActiveState etcd-pki)" active "etcd-pki on m$number" || return 1
    done
    all_active && tolerates_a_failure && stop_load 0 || return 1

    # Masked, because the package starts a member that is merely stopped.
    start_load "$as_web" && run m3 systemctl mask -q --runtime --now etcd || return 1
    for number in 1 2; do before[number]=$(state $number InvocationID); done
    at_once "$1" 1 2 3 || return 1
    for number in 1 2; do
        is "$(state $number InvocationID)" "${before[number]}" "the process of m$number while m3 is down" || return 1
        later=$(sed -n 's/.*Later, run: //p' "$work/at-once.$number")
        [[ -n $later ]] && grep -q 'lose the quorum.*m3' "$work/at-once.$number" ||
            { wrong "m$number gives no reason or no command: $(tail -n 5 "$work/at-once.$number")"; return 1; }
    done
    sh_in m3 'systemctl unmask -q --runtime etcd && systemctl start --no-block etcd' &&
        at_once "$later" 1 2 && runs_installed 1 2 3 && tolerates_a_failure && stop_load 0 || return 1

    says m3 'CA keys in /etc/etcd/pki/cluster were kept' bash -c "$2" &&
        run m3 test -s /etc/etcd/pki/cluster/private/state.json || wrong "the removal of the package"
}

scenario_upgrade_at_once() { upgrade_at_once 'dpkg -i /packages/etcd-{server,client}_*.deb' 'dpkg -P etcd-server'; }

scenario_upgrade_at_once_rpm() {
    install_with='rpm -i --nodeps /packages/etcd-*.rpm' upgrade_at_once 'rpm -U --nodeps --force /packages/etcd-*.rpm' 'rpm -e etcd'
}

# A cluster with TLS and an archive is upgraded member by member while a client writes. The archive spans both releases.
scenario_rolling_upgrade() {
    local number before revision keys
    install_from=$(first_packages) start_archived_cluster || return 1
    before=$(run m1 etcd --version | sed -n 's/^Git SHA: //p')
    # A copy, because dpkg replaces the program.
    run m1 install -D /usr/bin/etcdctl /tmp/client/etcdctl
    start_load "$with_settings; PATH=/tmp/client:/usr/bin"
    sleep 12
    read -r revision keys < <(sh_in m1 "$with_settings; etcdctl get --prefix /web/ --count-only -w fields" |
        awk '/^"(Revision|Count)"/ { print $3 }' | xargs)
    for number in 1 2 3; do
        sh_in m$number 'dpkg -i /packages/etcd-server_*.deb /packages/etcd-client_*.deb' >"$work/dpkg.log" 2>&1 &&
            until_in m1 "($with_settings; etcdctl endpoint health --cluster)" || { wrong "upgrade of m$number: $(tail -n 3 "$work/dpkg.log")"; return 1; }
        sleep 5
    done
    client_settings=$with_settings stop_load 0 && all_active && runs_this_release || return 1
    is "$(sh_in m1 "$with_settings; etcdctl endpoint hashkv --cluster | cut -d, -f2- | uniq -c | awk '{ print \$1 }'")" 3 "members with the same hash" || return 1

    local last restored
    last=$(run m1 tail -n 1 /var/tmp/acknowledged)
    until_in m1 "($with_settings; etcdutl log --from=\$ETCD_BACKUP_TO --key=$last | grep -q $last)" || { wrong "not archived: $(backup_log)"; return 1; }
    for restored in "--revision=$revision" ''; do
        sh_in m1 "set -e; systemctl stop restored || :; rm -rf /var/tmp/restored
            ($with_settings; etcdutl snapshot restore --from=\$ETCD_BACKUP_TO $restored --data-dir=/var/tmp/restored)
            systemd-run -q --unit=restored -p Type=notify etcd --data-dir=/var/tmp/restored --listen-peer-urls=http://127.0.0.1:12380 \
                --listen-client-urls=http://127.0.0.1:12379 --advertise-client-urls=http://127.0.0.1:12379" >"$work/restore.log" 2>&1 ||
            { wrong "restore $restored: $(tail -n 3 "$work/restore.log")"; return 1; }
        [[ -z $restored ]] || is "$(run m1 etcdctl --endpoints=127.0.0.1:12379 get --prefix /web/ --keys-only | grep -c .)" "$keys" \
            "keys at revision $revision, from before the upgrade" || return 1
    done
    client_settings='export ETCDCTL_ENDPOINTS=127.0.0.1:12379' nothing_lost && say "    from $before; restored revision $revision and the latest"
}
