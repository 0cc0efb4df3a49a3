# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/sites.md with 50 ms between m1 to m3 and m4 to m6, and kube-apiserver on m1.

# Sed scripts for the guide's names.
from_first_site='s/\ba\([1-3]\)/m\1/g; s/\bb1/m4/; s/\bb2/m5/; s/\bb3/m6/'
from_second_site='s/a1,a2,a3/m4,m5,m6/'

boot_second_site() {
    local number
    ip link show "$bridge-b" &>/dev/null || ip link add "$bridge-b" up type bridge
    python3 "$repo/tests/lab/link.py" "$bridge" "$bridge-b" 50 &
    link_pid=$!
    for number in 4 5 6; do
        bridge=$bridge-b boot m$number $number
        quietly m$number "$dpkg_install"
    done
}

# invited INVITER MACHINE BLOCK ARGUMENTS
invited() {
    run "$1" etcd cluster invite >"$work/guide.log" 2>&1
    follow "$2" "$3" "$(with_token); s,--learner.*,--learner $4,"
}

# during_cut [MACHINE]: only that machine's site accepts writes, and both do afterwards.
during_cut() {
    local machine
    ip link set site-a down
    [[ -z ${1:-} ]] || until_in "$1" 'etcdctl put /cut 1' 60 || fail "$1 accepts no writes without the link"
    for machine in m3 m4; do
        [[ $machine == "${1:-}" ]] || ! run $machine etcdctl --command-timeout=2s put /cut 2 &>/dev/null || fail "$machine accepts writes"
    done
    ip link set site-a up
    until_in m3 'etcdctl put /cut 3 && ! etcd cluster status | grep -q "NOT\|DOWN\|UNHEALTHY"' 90 || fail "the sites do not reconnect"
    # Changes of the membership need connections of this age.
    sleep 6
}

# redirect NUMBER…: kube-apiserver keeps running, and resolves its endpoint again when it reconnects.
redirect() {
    sh_in m1 "sed -i /etcd.lab/d /etc/hosts; printf '$network.1%s etcd.lab\n' $* >>/etc/hosts"
}

# create_objects NAME
create_objects() {
    until_in m1 "$kubectl get configmap $1 || $kubectl create configmap $1" || fail "the API server accepts no writes"
    quietly m1 "for i in 1 2 3; do $kubectl create configmap $1-\$i; done"
}

# assert_objects COUNT MACHINE: the watch cache, a consistent list and etcd agree.
assert_objects() {
    local path=/api/v1/namespaces/default/configmaps names='grep -o "\"name\":\"[^\"]*" | cut -d\" -f4 | xargs' stored
    stored=$(run "$2" etcdctl get --prefix --keys-only /registry/configmaps/default/ | sed 's,.*/,,' | xargs)
    assert_eq "$(wc -w <<<"$stored")" "$1" "objects in etcd"
    assert_eq "$(sh_in m1 "$kubectl get --raw $path | $names")" "$stored" "a fresh list"
    until_in m1 "[ \"\$($kubectl get --raw '$path?watch=1&resourceVersion=0&timeoutSeconds=1' | $names)\" = '$stored' ]" 60 ||
        fail "a watcher does not see $stored"
}

scenario_sites() {
    local number step revision
    install_kubernetes
    create_cluster
    boot_second_site
    follow m1 "sites limit"
    quietly m1 "etcd cluster init --san etcd.lab; echo $network.11 m1 >>/etc/hosts"
    follow m1 "kubernetes credentials"
    kubeadm_settings | sh_in m1 'cat /etc/etcd/clients/*/kubeadm.yaml - >/tmp/kubeadm.yaml'
    quietly m1 "for phase in 'certs all' 'kubeconfig all' 'control-plane apiserver'; do kubeadm init phase \$phase --config /tmp/kubeadm.yaml; done
        sed -i 's|--etcd-servers=.*|--etcd-servers=https://etcd.lab:2379|' /etc/kubernetes/manifests/kube-apiserver.yaml"
    redirect 1
    start_api_server
    create_objects first

    invited m1 m4 "sites join" "--san etcd.lab --backup-to /srv/b"
    follow m4 "sites drill"
    assert_eq "$(state 4 ActiveState etcd-backup) $(state 4 ActiveState etcd-pki) $(run m4 sh -c 'ls -d /srv/b/*/ | wc -l')" "inactive inactive 1" \
        "the drill's archiver, agent and timelines"
    assert_objects 4 m4
    follow m4 "sites end drill"

    for number in 5 6; do invited m1 m$number "sites join" "--san etcd.lab"; done
    during_cut m3
    follow m1 "sites promote" "$from_first_site"
    during_cut m3
    redirect 4 5
    create_objects moving
    for step in '$d' '$!d'; do
        follow m1 "sites tip" "$from_first_site; $step"
        if [[ $step == '$d' ]]; then during_cut; else during_cut m4; fi
    done
    quietly m2 'etcd cluster leave'
    during_cut m4
    quietly m3 'etcd cluster leave'
    create_objects moved
    assert_objects 12 m4
    revision=$(run m4 etcdctl get /cut -w json | jq .header.revision)
    [[ $revision -lt 100000 ]] || fail "the move has raised the revision to $revision"

    invited m4 m2 "sites join" "--san etcd.lab"
    for number in 4 5 6; do run m$number ip route add blackhole "$network.12"; done
    create_objects lost
    until_in m4 'etcd cluster status | grep "Learner m2 is [1-9][0-9]* revisions and [1-9]"' 60 || fail "the standby's lag is not shown"
    ip link set site-a down
    for number in 4 5 6; do run m$number ip route del blackhole "$network.12"; done
    follow m2 "sites failover" "$from_second_site"
    redirect 2
    create_objects recovered
    assert_objects 16 m2

    ip link set site-a up
    for number in 4 5 6; do
        until_in m$number 'systemctl is-failed etcd' 90 || fail "m$number does not exit"
        follow m$number "sites return"
    done
    assert_objects 16 m2
    kill "$link_pid"
    wait "$link_pid" || :
}

# assert_drill: m2 accepts only its own host's writes, both hosts name the drill, and no backup takes its data.
assert_drill() {
    local machine command
    until_in m2 'etcdctl put /web/state drill' 60 || fail "the drill accepts no writes"
    for machine in m1 m2; do
        for command in 'systemctl status etcd' 'etcd cluster status' 'etcdctl doctor'; do
            until_in $machine "$command 2>&1 | grep -qi 'is in a drill'" 30 || fail "$command on $machine does not name the drill"
        done
    done
    ! run m2 systemctl start etcd-backup-now &>/dev/null || fail "the drill is backed up"
    assert_prints m1 'not supported for learner' etcdctl --endpoints "https://$network.12:2379" put /web/state lost
    quietly m2 'systemd-run -u tests etcd gateway start --listen-addr=0.0.0.0:23790 --endpoints=127.0.0.1:2379'
    until_in m1 "set -a; . /etc/etcd/pki/cluster/etcdctl.env; ETCDCTL_ENDPOINTS=https://$network.12:23790; etcdctl get /web/state | grep -x drill" 30 ||
        fail "the gateway does not reach the drill"
    quietly m2 'systemctl stop tests'
}

reboot_standby() {
    halt m2
    sleep 1
    boot m2 2 starting
}

# The standby has its WAL on a volume of its own.
scenario_drills() {
    local round id
    add_disk m2
    mkdir -p "$work"/m2.disk/{wal,volume}
    echo '/volume /wal none bind' >>"$work/m2.disk/etc/fstab"
    boot m2 2
    at_once "$dpkg_install" 1 2
    quietly m2 'systemctl stop etcd; rm -r /var/lib/etcd/member; chown etcd: /wal; echo ETCD_WAL_DIR=/wal >>/etc/etcd/config/etcd.conf'
    follow m1 "cluster init"
    follow m1 "sites limit"
    run m1 etcd cluster invite >"$work/guide.log" 2>&1
    follow m2 "sites join" "$(with_token)"
    assert_sample "sites join"
    quietly m1 'etcd cert issue web --prefix /web/'
    quietly m2 'systemctl start etcd-archive-verify'
    id=$(member_id 2)
    for round in plain reboot interruption; do
        follow m2 "sites drill"
        assert_sample "sites drill"
        [[ $round != reboot ]] || reboot_standby
        assert_drill
        put /web/state $round
        if [[ $round == interruption ]]; then
            # Killed when it has moved the WAL back, but not the database.
            quietly m2 '! strace -f -o /dev/null -P /var/lib/etcd/member.before-recover-* -e inject=/rename:signal=KILL etcd cluster end-drill'
            reboot_standby
        fi
        follow m2 "sites end drill"
        assert_sample "sites end drill"
        until_in m2 "etcdctl get /web/state --consistency=s | grep -x $round && systemctl is-active etcd-backup" 60 || fail "no standby after: $round"
        assert_eq "$(member_id 2) $(run m2 systemctl is-enabled etcd etcd-pki etcd-backup.timer | xargs)" "$id enabled enabled enabled" "ID and units"
    done
    put /web/state production
    until_in m1 'etcd cluster status | grep "is 0 revisions"' 30 || fail "the standby lags"
    follow m1 "sites status"
    assert_sample "sites status"
    follow m1 "upgrade check"

    run m1 systemctl stop etcd
    assert_prints m2 sites.md etcd cluster status
    follow m2 "sites failover" s/a1,a2,a3/m1/
    assert_sample "sites failover"
    assert_prints m1 production bash -c "echo $network.12 etcd.example.org >>/etc/hosts; $as_web
        ETCDCTL_ENDPOINTS=https://etcd.example.org:2379 etcdctl get /web/state"
    quietly m2 'systemctl start etcd-backup-now; etcdutl snapshot restore --from /srv/etcd-archive --disable-auth --data-dir /tmp/restored
        systemctl stop etcd; systemd-run -p Type=notify etcd --data-dir /tmp/restored'
    assert_prints m2 production etcdctl --endpoints http://localhost:2379 get /web/state
}
