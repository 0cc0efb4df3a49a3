# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# "Repairing a host" in docs/reference/cluster.md. The client runs on m1, the faults hit m3, and no request may fail.

# m3 gets a disk, so that it can be rebooted and copied.
cluster_under_load() {
    add_disk m3
    create_cluster
    follow m1 "cluster use"
    start_load "$as_web"
}

# power_on NUMBER [ADDRESS-NUMBER]: does not wait for the member, which may be unable to start.
power_on() { boot "m$1" "${2:-$1}" starting; }

# repair NUMBER [OPTION…]: the command changes something, and nothing when it is repeated.
repair() {
    local began=$EPOCHREALTIME
    quietly "m$1" "etcd cluster repair ${*:2} -w json" 180
    grep -q '"changed": *true' "$work/output" || fail "the repair of m$1 changes nothing: $(<"$work/output")"
    note "m$1 was repaired in $(ms_since "$began") ms"
    assert_prints "m$1" '"changed": *false' etcd cluster repair "${@:2}" -w json
}

# Waits, because a member's view of its links lags behind.
assert_tolerates_a_failure() {
    until_in m1 "etcd cluster status -w json >/tmp/status; grep -q '\"tolerated_failures\": *1' /tmp/status &&
        ! grep -qE 'NOT |BEHIND|DOWN|UNHEALTHY' /tmp/status" 60 || fail "cluster status: $(run m1 etcd cluster status 2>&1 || :)"
    assert_voters "m1 m2 m3"
}

# assert_host_repaired ID [ADDRESS-NUMBER]: m3 is the same member as before, and needs no further command after a reboot.
assert_host_repaired() {
    assert_tolerates_a_failure
    assert_eq "$(member_id 3)" "$1" "the ID of m3"
    assert_no_warnings 3
    assert_eq "$(state 3 ActiveState etcd-pki)" active "etcd-pki on m3"
    halt m3
    power_on 3 "${2:-3}"
    assert_tolerates_a_failure
    stop_load 0
}

# A copy of m3's disk boots at another address, next to the original.
scenario_host_clone() {
    cluster_under_load
    local id invocation command file
    id=$(member_id 3)
    halt m3
    cp -a "$work/m3.disk" "$work/m4.disk"
    power_on 3
    assert_tolerates_a_failure
    invocation=$(state 3 InvocationID)
    power_on 4
    sleep 10
    note "the clone's member is $(state 4 ActiveState): $(state 4 StatusText)"
    for command in leave invite; do assert_prints m4 'running elsewhere.*etcd cluster repair' etcd cluster $command; done
    repair 4
    assert_tolerates_a_failure
    assert_eq "$(member_id 3) $(state 3 InvocationID)" "$id $invocation" "ID and process of the original"
    for file in /etc/etcd/pki/cluster/private /var/lib/etcd-cluster/identity.json; do
        run m4 test ! -e $file || fail "the clone still has $file"
    done
    follow m1 "cluster invite"
    follow m4 "cluster join" "$(with_token)"
    assert_voters "m1 m2 m3 m4"
    stop_load 0
}

scenario_host_address() {
    cluster_under_load
    local id new=$network.15
    id=$(member_id 3)
    halt m3
    power_on 3 5
    repair 3 --address "$new"
    assert_prints m1 ", m3, https://$new:2380, https://$new:2379, false" etcdctl member list
    assert_prints m1 '^OK$' bash -c "$as_web; ETCDCTL_ENDPOINTS=https://$new:2379 etcdctl put /web/moved 1"
    assert_host_repaired "$id" 5
}

# Configuration management installs the package's default file, and restarts the service.
scenario_host_settings() {
    cluster_under_load
    local id
    id=$(member_id 3)
    sh_in m3 '{ cat /usr/share/etcd/etcd.conf; echo ETCD_SNAPSHOT_COUNT=20000; } >/etc/etcd/config/etcd.conf
        systemctl restart --no-block etcd'
    sleep 5
    note "the member is $(state 3 ActiveState): $(state 3 StatusText)"
    assert_prints m3 'etcd cluster repair' etcd config check --unit
    repair 3
    assert_prints m3 '^ETCD_SNAPSHOT_COUNT=20000' cat /etc/etcd/config/etcd.conf
    assert_host_repaired "$id"
    follow m1 "cluster status"
    # The unit of the free space depends on the host.
    sed -i 's/[MT]B free/GB free/' "$work/guide.log"
    assert_sample "cluster status"
}

# The backup of /etc has a host key that the cluster has since removed, and lacks a revocation.
scenario_host_old_etc() {
    cluster_under_load
    assert_prints m1 'issue a certificate for old' etcd cert issue old --prefix /old/
    local id put="set -a; . /etc/etcd/clients/old/etcd.env
        ETCDCTL_ENDPOINTS=https://$network.13:2379 etcdctl --command-timeout=3s put /old/a 1"
    assert_prints m1 '^OK$' bash -c "$put"
    run m3 cp -a /etc /var/tmp/etc
    follow m3 "cluster leave"
    follow m1 "cluster invite"
    follow m3 "cluster join" "$(with_token)"
    quietly m1 'etcd cert revoke old'
    id=$(member_id 3)
    assert_eq "$(run m3 stat -c %U:%a /var/lib/etcd-cluster{,/identity.json} | xargs)" "root:700 root:600" "the copy of the host key"
    halt m3
    rm -r "${work:?}/m3.disk/etc"
    mv "$work/m3.disk/var/tmp/etc" "$work/m3.disk/etc"
    power_on 3
    until_in m3 'systemctl is-active -q etcd' || fail "m3 does not start"
    assert_prints m1 registry-stale etcdctl doctor -w json
    repair 3
    assert_prints m1 revoked bash -c "$put"
    assert_host_repaired "$id"
    assert_prints m1 revoked bash -c "$put"
}
