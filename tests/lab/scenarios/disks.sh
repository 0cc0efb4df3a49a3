# shellcheck shell=bash disable=SC2034,SC2154

member_dir=/var/lib/etcd/member

# spoil NUMBER TEXT FILE: overwrites the start of every copy of a text, and fails if there is none.
spoil() {
    sh_in "m$1" "offsets=\$(grep -abo '$2' $3 | cut -d: -f1); [ -n \"\$offsets\" ] || exit 1
        for offset in \$offsets; do printf XXXX | dd of=$3 bs=1 seek=\$offset conv=notrunc,fsync status=none || exit 1; done" ||
        wrong "could not damage '$2' in $3 on m$1"
}

# repaired NUMBER KIND: the status line and doctor report this repair, and no remaining damage.
repaired() {
    local said
    until_in "m$1" "systemctl show -P StatusText etcd | grep -v DAMAGED | grep -qF 'disk damage ($2) was repaired'" ||
        { wrong "no $2 repair on m$1, which says '$(state "$1" StatusText)': $(member_log "$1")"; return 1; }
    say "    Status of m$1: $(state "$1" StatusText)"
    said=$(run m1 etcdctl doctor -w json 2>&1)
    [[ $said == *disk-repaired*"24 hours ("*"$2"* && $said != *disk-damaged* ]] || wrong "doctor after the $2 repair: $said"
}

# The client's requests, with reads of the values that get damaged. A failed or wrong read counts like a failed write.
precious_load="$as_web; [ \"\$(etcdctl get --prefix /web/precious/ --print-value-only 2>>/var/tmp/errors | grep -c '^precious-value-')\" = 20 ] ||
    echo read >>/var/tmp/failed"

# Under load, the leader repairs values and its database without a command, and a follower is replaced with one. No request fails.
scenario_disk_damage() {
    create_cluster && follow m1 "cluster use" || return 1
    # The only setting: by default, damage that no request meets is found within a day.
    sh_in m2 'echo ETCD_SCRUB_INTERVAL=2s >>/etc/etcd/config/etcd.conf; systemctl restart etcd' && voters "m1 m2 m3" || return 1
    sh_in m1 "$as_web; for i in \$(seq 20); do etcdctl put /web/precious/\$i precious-value-\$i-\$(printf %0200d 0) || exit 1; done" >/dev/null &&
        until_in m2 "grep -qa precious-value-20- $member_dir/snap/db" || { wrong "the values are not in the database of m2"; return 1; }
    local id pid said
    id=$(member_id 2) pid=$(state 2 MainPID)
    until_in m1 "etcdctl --endpoints=https://$network.11:2379,https://$network.12:2379,https://$network.13:2379 move-leader $id" ||
        { wrong "m2 does not take the lead"; return 1; }
    start_load "$precious_load"

    spoil 2 precious-value- $member_dir/snap/db && repaired 2 value || return 1
    is "$(state 2 MainPID)" "$pid" "the process of m2 after the repair of values" || return 1

    # Everything but the header.
    sh_in m2 "dd if=/dev/zero of=$member_dir/snap/db bs=4096 seek=1 count=\$((\$(stat -c %s $member_dir/snap/db) / 4096 - 1)) conv=notrunc,fsync status=none" &&
        repaired 2 database && voters "m1 m2 m3" || return 1
    is "$(member_id 2) $(state 2 NRestarts)" "$id 1" "ID and restarts of m2 after the rebuild" &&
        is "$(sh_in m2 "ls $member_dir/snap | grep -c '^db.damaged-'")" 1 "databases that were set aside" && stop_load 0 || return 1

    # The load goes on, so that this is not the last write, whose damage would look like a torn one.
    start_load "$precious_load"
    id=$(member_id 3)
    run m3 etcdctl put /logged logged-value >/dev/null && sleep 2 && run m3 systemctl stop etcd || { wrong "put and stop on m3"; return 1; }
    spoil 3 logged-value "$(sh_in m3 "ls $member_dir/wal/*.wal | tail -n 1")" || return 1
    ! run m3 timeout 120 systemctl start etcd 2>/dev/null || { wrong "m3 has started with a damaged WAL"; return 1; }
    until_in m3 "journalctl -u etcd -o cat | grep -q 'etcd cluster repair'" || { wrong "m3 names no remedy: $(member_log 3)"; return 1; }
    said=$(run m3 etcd cluster repair --dry-run 2>&1)
    [[ $said == *"Needs repair"*.wal* ]] || { wrong "the dry run: $said"; return 1; }
    is "$(member_id 3)" "$id" "the ID of m3 before the command" || return 1
    said=$(run m3 timeout 180 etcd cluster repair 2>&1) || { wrong "etcd cluster repair: $said"; return 1; }
    until_in m1 "etcdctl member list | grep -q ', m3, .*false$'"
    repaired 3 member && voters "m1 m2 m3" && stop_load 0 || return 1
    [[ $(member_id 3) != "$id" ]] || { wrong "m3 votes under its old ID"; return 1; }

    said=$(run m1 etcdctl scrub --cluster 2>&1) && is "$(grep -c ' 0 repaired, 0 damaged' <<<"$said")" 3 "intact members" || { wrong "scrub: $said"; return 1; }
    is "$(run m3 etcdctl get /logged --consistency=s --print-value-only)" logged-value "the damaged write on m3" && no_warnings 1
}
