# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Upgrades of a cluster under load: docs/upgrade.md, and "Stopping a member safely" in docs/reference/cluster.md.

# assert_runs_installed NUMBER…: the member's program is the file that the package has installed last.
assert_runs_installed() {
    local number
    for number; do
        run "m$number" test "/proc/$(state "$number" MainPID)/exe" -ef /usr/bin/etcd ||
            fail "m$number was not restarted: $(tail -n 5 "$work/output.$number")"
    done
}

# upgrade_at_once UPGRADE REMOVAL: with all members healthy, then with one down.
upgrade_at_once() {
    create_cluster
    follow m1 "cluster use"
    assert_voters "m1 m2 m3"
    local number before=() later began=$EPOCHREALTIME
    for number in 1 2 3; do before[number]=$(state $number InvocationID); done
    start_load "$as_web"
    at_once "$1" 1 2 3
    assert_runs_installed 1 2 3
    note "three hosts upgraded in $(ms_since "$began") ms"
    for number in 1 2 3; do
        [[ $(state $number InvocationID) != "${before[number]}" ]] || fail "m$number has the same process"
        assert_eq "$(state $number ActiveState etcd-pki)" active "etcd-pki on m$number"
    done
    all_active
    assert_tolerates_a_failure
    stop_load 0

    start_load "$as_web"
    # Masked, because the package starts a member that is merely stopped.
    run m3 systemctl mask -q --runtime --now etcd
    for number in 1 2; do before[number]=$(state $number InvocationID); done
    at_once "$1" 1 2 3
    for number in 1 2; do
        [[ $(state $number InvocationID) == "${before[number]}" ]] ||
            fail "m$number was restarted while m3 is down: $(tail -n 5 "$work/output.$number")"
        grep -q 'lose the quorum.*m3' "$work/output.$number" || fail "m$number gives no reason: $(tail -n 5 "$work/output.$number")"
        later=$(sed -n 's/.*Later, run: //p' "$work/output.$number")
        [[ -n $later ]] || fail "m$number gives no command: $(tail -n 5 "$work/output.$number")"
    done
    sh_in m3 'systemctl unmask -q --runtime etcd; systemctl start --no-block etcd'
    at_once "$later" 1 2
    assert_runs_installed 1 2 3
    assert_tolerates_a_failure
    stop_load 0

    quietly m3 "$2" 120
    grep -q 'CA keys in /etc/etcd/pki/cluster were kept' "$work/output" || fail "the removal does not mention the CA keys"
    run m3 test -s /etc/etcd/pki/cluster/private/state.json || fail "the removal deleted the CA keys"
}

scenario_upgrade_at_once() { upgrade_at_once "$dpkg_install" 'dpkg -P etcd-server'; }

scenario_upgrade_at_once_rpm() {
    install_with='rpm -i --nodeps /packages/etcd-*.rpm' upgrade_at_once 'rpm -U --nodeps --force /packages/etcd-*.rpm' 'rpm -e etcd'
}

# A cluster with TLS and an archive is upgraded member by member while a client writes. The archive spans both releases.
scenario_rolling_upgrade() {
    local number before fields revision keys
    install_with="dpkg -i $(first_packages)/etcd-{server,client}_*.deb" start_archived_cluster
    before=$(run m1 etcd --version | sed -n 's/^Git SHA: //p')
    # A copy, because dpkg replaces the program.
    run m1 install -D /usr/bin/etcdctl /tmp/client/etcdctl
    start_load "$with_settings; PATH=/tmp/client:/usr/bin"
    sleep 12
    fields=$(sh_in m1 "$with_settings; etcdctl get --prefix /web/ --count-only -w fields" | awk '/^"(Revision|Count)"/ { print $3 }')
    read -r revision keys <<<"${fields//$'\n'/ }"
    for number in 1 2 3; do
        follow m$number "upgrade check"
        quietly m$number "$dpkg_install"
        until_in m1 "($with_settings; etcdctl endpoint health --cluster)" || fail "the cluster is unhealthy after the upgrade of m$number"
        sleep 5
    done
    client_settings=$with_settings stop_load 0
    all_active
    assert_runs_this_release
    assert_eq "$(sh_in m1 "$with_settings; etcdctl endpoint hashkv --cluster" | cut -d, -f2- | uniq -c | awk '{ print $1 }')" 3 \
        "members with the same hash"

    local target
    assert_archived "$(run m1 tail -n 1 /var/tmp/acknowledged)"
    for target in "--revision=$revision" ''; do
        quietly m1 "systemctl stop restored || :; rm -rf /var/tmp/restored
            ($with_settings; etcdutl snapshot restore --from=\$ETCD_BACKUP_TO $target --data-dir=/var/tmp/restored)
            systemd-run -q --unit=restored -p Type=notify etcd --data-dir=/var/tmp/restored --listen-peer-urls=http://127.0.0.1:12380 \
                --listen-client-urls=http://127.0.0.1:12379 --advertise-client-urls=http://127.0.0.1:12379"
        if [[ -n $target ]]; then
            assert_eq "$(run m1 etcdctl --endpoints=127.0.0.1:12379 get --prefix /web/ --keys-only | count .)" "$keys" \
                "keys at revision $revision, from before the upgrade"
        fi
    done
    client_settings='export ETCDCTL_ENDPOINTS=127.0.0.1:12379' assert_nothing_lost
    note "from $before; restored revision $revision and the latest"
}

# upgrade_and_downgrade COMMAND FILES: with an encrypted archive. The two releases may have the same version number.
upgrade_and_downgrade() {
    local first directory pid is_required=''
    first=$(first_packages)
    quietly m1 "$1 $first/$2; systemctl start etcd; cp /usr/bin/etcdctl /tmp/etcdctl"
    encrypt_backups
    start_archive
    assert_archives first
    for directory in /packages "$first" /packages; do
        pid=$(property MainPID etcd-backup)
        at_once "$1 $directory/$2" 1
        assert_runs_installed 1
        assert_new_archiver "$pid" "installing $directory"
        assert_archives "after-$pid"
        assert_value first 1
        quietly m1 "$with_settings; etcdutl backup verify --from=\$ETCD_BACKUP_TO"
        assert_eq "$(run m1 systemctl list-units --failed --no-legend 'etcd*')" "" "failed units after installing $directory"
        [[ $directory == /packages ]] || continue
        assert_eq "$(property ActiveState etcd-archive-verify.timer)" active "the timer after an upgrade"
        quietly m1 'systemctl start etcd-archive-verify'
        # Only once: the requirement survives the downgrade.
        [[ -n $is_required ]] || follow m1 "require encryption"
        is_required=yes
        assert_prints m1 'requires encrypted backups' /tmp/etcdctl snapshot archive /srv/plain --once
        assert_eq "$(run m1 find /srv -type f)" "" "files of the earlier archiver"
    done
}

scenario_downgrade() { upgrade_and_downgrade 'dpkg -i' '*.deb'; }

scenario_downgrade_rpm() { upgrade_and_downgrade 'rpm -U --nodeps --force' '*.rpm'; }

# install_configured_cluster COMMAND: one host after the other, with the settings already in place.
install_configured_cluster() {
    boot m2 2
    local number
    for number in 1 2; do
        printf '%s\n' "ETCD_NAME=m$number" ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS="http://$network.1$number:2380" \
            "ETCD_INITIAL_CLUSTER=m1=http://$network.11:2380,m2=http://$network.12:2380" |
            sh_in m$number 'cat >/etc/default/etcd'
    done
    # The second time is an upgrade of the waiting member. Waiting for a quorum would take ten minutes.
    for number in 1 2; do
        quietly m1 "$1" 120
        until_in m1 'systemctl show -P StatusText etcd | grep -q "waiting for a leader"' 60 || fail "the member was not started"
    done
    quietly m2 "$1" 120
    wait_active 60
    put a 1
    # A member that was serving is ready again when its upgrade returns.
    at_once "$1" 1
    assert_eq "$(property ActiveState)" active "the member after an upgrade"
}

scenario_first_member() { install_configured_cluster "$dpkg_install"; }

scenario_first_member_rpm() {
    install_configured_cluster 'rpm -U --nodeps --force /packages/etcd-*.rpm; systemctl enable --now --no-block etcd'
}

# package_instances INSTALLATION ROLLBACK REMOVAL: etcd@a runs, and etcd@b is stopped.
package_instances() {
    local pid
    copy_upstream_files
    quietly m1 "$1; systemctl stop etcd; systemctl start etcd.socket etcd"
    printf '%s\n' ETCD_{LISTEN,ADVERTISE}_CLIENT_URLS=http://127.0.0.1:12379 ETCD_LISTEN_PEER_URLS=http://127.0.0.1:12380 |
        quietly m1 'tee /etc/etcd/{a,b}.conf; systemctl start etcd@b; systemctl stop etcd@b; systemctl start etcd@a
            etcdctl --endpoints=127.0.0.1:12379 put a 1'
    quietly m1 "$1"
    pid=$(property MainPID etcd@a)
    run m1 test "/proc/$pid/exe" -ef /usr/bin/etcd || fail "etcd@a was not restarted: $(tail -n 5 "$work/output")"
    assert_eq "$(run m1 etcdctl --endpoints=127.0.0.1:12379 get a --print-value-only)" 1 "value in etcd@a"
    assert_eq "$(property ActiveState etcd@b)" inactive "etcd@b after an upgrade"
    assert_refused 1 "$2"
    assert_eq "$(property MainPID etcd@a)" "$pid" "the process of etcd@a after the refusal"
    quietly m1 "$1; $3"
    ! run m1 pgrep -x etcd || fail "etcd still runs"
    assert_eq "$(property ActiveState etcd.socket)" inactive "the socket after the removal"
}

scenario_package_instances() {
    package_instances "$dpkg_install" 'dpkg -i /tmp/upstream/etcd.deb' 'dpkg -r etcd-server'
}

scenario_package_instances_rpm() { package_instances "$rpm_install" "$rpm_rollback" 'rpm -e etcd'; }

# upgrade_with_bad_setting COMMAND: a restart would end the service.
upgrade_with_bad_setting() {
    local pid
    quietly m1 "$1; systemctl start etcd"
    put a 1
    pid=$(property MainPID)
    quietly m1 "echo ETCD_HEARTBEAT_INTERVAL=often >>/etc/etcd/config/etcd.conf; $1"
    grep -qi 'heartbeat.interval' "$work/output" || fail "no warning names the setting: $(tail -n 5 "$work/output")"
    assert_eq "$(property MainPID)" "$pid" "the process after a failed check"
    at_once "sed -i /=often/d /etc/etcd/config/etcd.conf; $1" 1
    assert_runs_installed 1
    assert_value a 1
}

scenario_failed_check() { upgrade_with_bad_setting "$dpkg_install"; }

scenario_failed_check_rpm() { upgrade_with_bad_setting "$rpm_install"; }

# assert_left_running UPGRADE PATTERN UNIT…: the upgrade succeeds, gives that reason for each unit, and restarts none.
assert_left_running() {
    local unit before
    before=$(run m1 systemctl show -P MainPID "${@:3}")
    quietly m1 "$1"
    for unit in "${@:3}"; do
        sed -n "/$unit.service still runs the previous program/,/^Correct that/p" "$work/output" | grep -E "$2" >/dev/null ||
            fail "the upgrade gives no reason for $unit: $(<"$work/output")"
    done
    assert_eq "$(run m1 systemctl show -P MainPID "${@:3}")" "$before" "the processes after the upgrade"
}

# Makes a certificate that is its own CA, and prints the settings of a member that serves it on the port.
tls_settings() {
    quietly m1 'cd /etc/etcd/pki; [ -e own.key ] || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own \
        -addext subjectAltName=IP:127.0.0.1 -keyout own.key -out own.crt; chgrp etcd own.key; chmod 0640 own.key'
    printf 'ETCD_%s\n' {LISTEN,ADVERTISE}_CLIENT_URLS="https://127.0.0.1:$1" LISTEN_PEER_URLS="http://127.0.0.1:$(($1 + 1))" \
        CERT_FILE=/etc/etcd/pki/own.crt KEY_FILE=/etc/etcd/pki/own.key CLIENT_CERT_AUTH=true TRUSTED_CA_FILE=/etc/etcd/pki/own.crt
}

# upgrade_without_ca_file COMMAND FILES: 0.7.0 starts with client-cert-auth and no CA file, and this release does not.
upgrade_without_ca_file() {
    local unit files=(/etc/etcd/config/etcd.conf /etc/etcd/a.conf)
    quietly m1 "$1 $(first_packages)/$2"
    tls_settings 2379 | sh_in m1 "cat >>${files[0]}"
    tls_settings 12379 | sh_in m1 "cat >${files[1]}"
    # Where the former release rejects it as well, the change stays pending. The system's CAs are those of the lab.
    quietly m1 "install -D -m 0644 /etc/etcd/pki/own.crt /etc/ssl/certs/ca-certificates.crt; systemctl restart etcd etcd@a
        sed -i 's/^ETCD_TRUSTED_CA_FILE/#OFF &/' ${files[*]}
        ! etcd config check --unit || systemctl restart etcd etcd@a"
    assert_left_running "$1 /packages/$2" 'ETCD_TRUSTED_CA_FILE|trusted-ca-file' etcd etcd@a
    assert_needrestart_spares etcd etcd@a
    quietly m1 'cd /etc/etcd/pki; etcdctl --endpoints=https://127.0.0.1:2379 --cacert=own.crt --cert=own.crt --key=own.key put a 1'
    quietly m1 "sed -i 's/^#OFF //' ${files[*]}; $1 /packages/$2"
    for unit in etcd etcd@a; do
        run m1 test "/proc/$(property MainPID $unit)/exe" -ef /usr/bin/etcd || fail "$unit was not restarted: $(<"$work/output")"
    done
}

scenario_upgrade_without_ca_file() { upgrade_without_ca_file 'dpkg -i' '*.deb'; }

scenario_upgrade_without_ca_file_rpm() { upgrade_without_ca_file 'rpm -U --nodeps --force' '*.rpm'; }

# The unit's files show neither the flags nor the variables of these members.
scenario_upgrade_behind_wrapper() {
    install_and_start
    tls_settings 12379 | sh_in m1 'cat >/etc/etcd/hidden.env'
    printf '%s\n' '#!/bin/sh' 'set -a; . /etc/etcd/hidden.env; unset ETCD_NAME' 'exec /usr/bin/etcd --name=wrapped' |
        sh_in m1 'install /dev/stdin /usr/local/bin/wrapper'
    drop_in wrapper Environment=ETCD_NAME=unused ExecStart= ExecStart=/usr/local/bin/wrapper
    quietly m1 'systemctl restart etcd
        systemd-run -q --unit=store -p Type=notify /usr/bin/etcd --data-dir=/srv/store
        mv /etc/etcd/pki/own.key /tmp/'
    assert_left_running "$dpkg_install" own.key etcd
    assert_needrestart_spares etcd store
    at_once "mv /tmp/own.key /etc/etcd/pki/; $dpkg_install" 1
    assert_runs_installed 1
}
