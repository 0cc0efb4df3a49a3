# shellcheck shell=bash disable=SC2034,SC2154

# m3 gets a disk, so that it can be rebooted and copied.
cluster_under_load() {
    cp -a "$(root_of "$release")" "$work/m3.disk" && create_cluster && follow m1 "cluster use" && start_load "$as_web"
}

# power_on NUMBER [ADDRESS-NUMBER]: does not wait for the member, which may be unable to start.
power_on() { boot "m$1" "$release" "${2:-$1}" starting; }

# repair NUMBER [OPTION…]: the command changes something, and nothing when it is repeated.
repair() {
    local machine=m$1 said began=$EPOCHREALTIME
    said=$(run "$machine" timeout 180 etcd cluster repair "${@:2}" -w json 2>&1) && grep -q '"changed": *true' <<<"$said" ||
        { wrong "etcd cluster repair on $machine: $said"$'\n'"$(member_log "$1")"; return 1; }
    say "    $machine was repaired in $(bc_ms "$began") ms"
    says "$machine" '"changed": *false' etcd cluster repair "${@:2}" -w json
}

# A member's view of its links lags behind.
tolerates_a_failure() {
    run m1 timeout 60 bash -c "until etcd cluster status -w json >/tmp/status; grep -q '\"tolerated_failures\": *1' /tmp/status &&
        ! grep -qE 'NOT |BEHIND|DOWN|UNHEALTHY' /tmp/status; do sleep 1; done" 2>/dev/null ||
        { wrong "cluster status: $(run m1 etcd cluster status 2>&1)"; return 1; }
    voters "m1 m2 m3"
}

# is_repaired ID: m3 is the same member as before, and needs no further command after a reboot.
is_repaired() {
    tolerates_a_failure && is "$(member_id 3)" "$1" "the ID of m3" && no_warnings 3 &&
        is "$(state 3 ActiveState etcd-pki)" active "etcd-pki on m3" || return 1
    halt m3
    power_on 3 "${2:-3}" && tolerates_a_failure && stop_load 0
}

# A copy of m3's disk boots at another address, next to the original.
scenario_host_clone() {
    cluster_under_load || return 1
    local id invocation command
    id=$(member_id 3)
    halt m3
    cp -a "$work/m3.disk" "$work/m4.disk" && power_on 3 && tolerates_a_failure || return 1
    invocation=$(state 3 InvocationID)
    power_on 4 && sleep 10 || return 1
    say "    the clone's member is $(state 4 ActiveState): $(state 4 StatusText)"
    for command in leave invite; do says m4 'running elsewhere.*etcd cluster repair' etcd cluster $command || return 1; done
    repair 4 && tolerates_a_failure || return 1
    is "$(member_id 3) $(state 3 InvocationID)" "$id $invocation" "ID and process of the original" &&
        is "$(sh_in m4 'ls -d /etc/etcd/pki/cluster/private /var/lib/etcd-cluster/identity.json 2>/dev/null')" "" "keys that the clone still uses" &&
        follow m1 "cluster invite" && follow m4 "cluster join" "$(with_token)" && voters "m1 m2 m3 m4" && stop_load 0
}

scenario_host_address() {
    cluster_under_load || return 1
    local id new=$network.15
    id=$(member_id 3)
    halt m3
    power_on 3 5 && repair 3 --address "$new" || return 1
    says m1 ", m3, https://$new:2380, https://$new:2379, false" etcdctl member list &&
        says m1 '^OK$' bash -c "$as_web; ETCDCTL_ENDPOINTS=https://$new:2379 etcdctl put /web/moved 1" && is_repaired "$id" 5
}

# Configuration management installs the package's default file, and restarts the service.
scenario_host_settings() {
    cluster_under_load || return 1
    local id
    id=$(member_id 3)
    sh_in m3 '{ cat /usr/share/etcd/etcd.conf; echo ETCD_SNAPSHOT_COUNT=20000; } >/etc/etcd/config/etcd.conf
        systemctl restart --no-block etcd' && sleep 5 || return 1
    say "    the member is $(state 3 ActiveState): $(state 3 StatusText)"
    says m3 'etcd cluster repair' etcd config check --unit && repair 3 &&
        says m3 '^ETCD_SNAPSHOT_COUNT=20000' cat /etc/etcd/config/etcd.conf && is_repaired "$id"
}

# The backup of /etc has a host key that the cluster has since removed, and lacks a revocation.
scenario_host_old_etc() {
    cluster_under_load && says m1 'issue a certificate for old' etcd cert issue old --prefix /old/ || return 1
    local id put="set -a; . /etc/etcd/clients/old/etcd.env; ETCDCTL_ENDPOINTS=https://$network.13:2379 etcdctl --command-timeout=3s put /old/a 1"
    says m1 '^OK$' bash -c "$put" && run m3 cp -a /etc /var/tmp/etc || return 1
    follow m3 "cluster leave" && follow m1 "cluster invite" && follow m3 "cluster join" "$(with_token)" || return 1
    run m1 etcd cert revoke old >"$work/revoke.log" 2>&1 || { wrong "revoke: $(cat "$work/revoke.log")"; return 1; }
    id=$(member_id 3)
    is "$(run m3 stat -c %U:%a /var/lib/etcd-cluster /var/lib/etcd-cluster/identity.json | xargs)" "root:700 root:600" "the copy of the host key" || return 1
    halt m3
    rm -r "${work:?}/m3.disk/etc" && mv "$work/m3.disk/var/tmp/etc" "$work/m3.disk/etc" && power_on 3 || return 1
    until_in m3 'systemctl is-active -q etcd' || { wrong "m3 does not start: $(member_log 3)"; return 1; }
    says m1 registry-stale etcdctl doctor -w json && repair 3 && says m1 revoked bash -c "$put" && is_repaired "$id" && says m1 revoked bash -c "$put"
}
