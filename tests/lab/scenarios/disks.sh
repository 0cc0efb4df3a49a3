# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/disks.md.

# corrupt_text NUMBER TEXT FILE: overwrites the start of every copy of a text, and fails if there is none.
corrupt_text() {
    sh_in "m$1" "offsets=\$(grep -abo '$2' $3 | cut -d: -f1); [ -n \"\$offsets\" ]
        for offset in \$offsets; do printf XXXX | dd of=$3 bs=1 seek=\$offset conv=notrunc,fsync status=none; done" ||
        fail "could not corrupt '$2' in $3 on m$1"
}

# assert_disk_repaired NUMBER KIND: the status line and doctor report this repair, and no remaining corruption.
assert_disk_repaired() {
    local report
    until_in "m$1" "systemctl show -P StatusText etcd | grep -v DAMAGED | grep -qF 'disk damage ($2) was repaired'" ||
        fail "no $2 repair on m$1"
    note "Status of m$1: $(state "$1" StatusText)"
    # Findings set the exit status.
    report=$(run m1 etcdctl doctor -w json 2>&1) || :
    [[ $report == *disk-repaired*"24 hours ("*"$2"* && $report != *disk-damaged* ]] || fail "doctor after the $2 repair: $report"
}

# Under load, the leader repairs values and its database without a command, and a follower is replaced with one. No request fails.
scenario_disk_damage() {
    local member=/var/lib/etcd/member id pid report
    # The load also reads the values that get corrupted. A failed or wrong read counts like a failed write.
    local with_reads="$as_web; values=\$(etcdctl get --prefix /web/precious/ --print-value-only 2>>/var/tmp/errors) &&
        [ \$(grep -c ^precious-value- <<<\"\$values\") = 20 ] || echo read >>/var/tmp/failed"
    create_cluster
    follow m1 "cluster use"
    # The only setting: by default, corruption that no request meets is found within a day.
    sh_in m2 'echo ETCD_SCRUB_INTERVAL=2s >>/etc/etcd/config/etcd.conf; systemctl restart etcd'
    assert_voters "m1 m2 m3"
    quietly m1 "$as_web; for i in \$(seq 20); do etcdctl put /web/precious/\$i precious-value-\$i-\$(printf %0200d 0); done"
    until_in m2 "grep -qa precious-value-20- $member/snap/db" || fail "the values are not in the database of m2"
    id=$(member_id 2)
    pid=$(state 2 MainPID)
    until_in m1 "etcdctl --endpoints=$all_endpoints move-leader $id" || fail "the leadership transfer to m2 fails"
    start_load "$with_reads"

    corrupt_text 2 precious-value- $member/snap/db
    assert_disk_repaired 2 value
    assert_eq "$(state 2 MainPID)" "$pid" "the process of m2 after the repair of values"

    # Everything but the header.
    sh_in m2 "cd $member/snap; dd if=/dev/zero of=db bs=4096 seek=1 count=\$((\$(stat -c %s db) / 4096 - 1)) conv=notrunc,fsync status=none"
    assert_disk_repaired 2 database
    assert_voters "m1 m2 m3"
    assert_eq "$(member_id 2) $(state 2 NRestarts)" "$id 1" "ID and restarts of m2 after the rebuild"
    assert_eq "$(run m2 ls $member/snap | count ^db.damaged-)" 1 "databases that were set aside"
    stop_load 0

    # The load goes on, so that this is not the last write, whose corruption would look like a torn write.
    start_load "$with_reads"
    id=$(member_id 3)
    quietly m3 'etcdctl put /logged logged-value; sleep 2; systemctl stop etcd'
    corrupt_text 3 logged-value "$(sh_in m3 "ls $member/wal/*.wal | tail -n 1")"
    ! run m3 timeout 120 systemctl start etcd 2>/dev/null || fail "m3 has started with a corrupt WAL"
    until_in m3 "journalctl -u etcd -o cat | grep -q 'etcd cluster repair'" || fail "m3 names no remedy"
    assert_prints m3 'Needs repair' etcd cluster repair --dry-run
    report=$(<"$work/output")
    [[ $report == *"Needs repair"*.wal* ]] || fail "the dry run does not name the WAL: $report"
    assert_eq "$(member_id 3)" "$id" "the ID of m3 before the command"
    quietly m3 'etcd cluster repair' 180
    until_in m1 "etcdctl member list | grep -q ', m3, .*false$'" || fail "m3 does not become a voter"
    assert_disk_repaired 3 member
    assert_voters "m1 m2 m3"
    stop_load 0
    [[ $(member_id 3) != "$id" ]] || fail "m3 votes under its old ID"

    follow m1 scrub
    assert_sample scrub
    [[ $(count ' 0 repaired, 0 damaged' "$work/guide.log") -eq 3 ]] || fail "not all members are intact: $(<"$work/guide.log")"
    assert_eq "$(run m3 etcdctl get /logged --consistency=s --print-value-only)" logged-value "the corrupted write on m3"
    assert_no_warnings 1
}
