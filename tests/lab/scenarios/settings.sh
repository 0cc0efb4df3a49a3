# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# `etcd cluster set`, as in docs/configuration.md and "Cluster settings" in docs/reference/cluster.md.

# invocations NUMBER…: changes with each restart of these members.
invocations() {
    local number
    for number; do state "$number" InvocationID; done
}

# assert_no_failed_units NUMBER…: no unit of the package has failed, and no worker stays.
assert_no_failed_units() {
    local number
    for number; do
        assert_eq "$(run "m$number" systemctl list-units --failed --plain --no-legend 'etcd*')" "" "failed units on m$number"
        until_in "m$number" "! systemctl list-units --all --no-legend 'etcd-settings@*' | grep ." 60 || fail "a worker stays on m$number"
    done
}

# Five hosts under load change three settings and the archive's location, and Patroni on m1 keeps its primary.
scenario_settings() {
    local names key began password number setting all=(1 2 3 4 5)
    local settings=(ETCD_MAX_TXN_OPS=256 ETCD_TLS_MIN_VERSION=TLS1.3 ETCD_AUDIT_LOG=/var/log/etcd/audit.log)
    for number in 2 3 4 5; do boot m$number $number; done
    at_once "$dpkg_install" "${all[@]}"
    start_store
    mkdir "$work/store/second"
    follow m1 "cluster init"
    together "cluster join" "$(with_token)" 2 3
    follow m1 "cluster invite"
    follow m4 "cluster join" "$(with_token)"
    set_on 2 ETCD_BACKUP_TO=s3://bucket/etcd ETCD_BACKUP_ALLOW_UNENCRYPTED=true
    # This host is told nothing about the archive.
    follow m1 "cluster invite"
    follow m5 "cluster join" "$(with_token)"
    assert_archive_is s3://bucket/etcd "${all[@]}"

    follow m1 "patroni credentials"
    read -ra names <<<"$(guide "patroni packages" | sed 's/^apt-get install //')"
    install_from_debian m1 "${names[@]}"
    follow m1 "patroni recipe"
    assert_primary m1
    key=$(leader_key)
    began=$(sql m1 'SELECT pg_postmaster_start_time()')
    [[ $key == *CreateRevision* ]] || fail "no key of the leader in etcd"
    follow m1 "cluster use"
    start_load "$as_web"

    set_on 3 "${settings[@]}"
    for setting in "${settings[@]}"; do assert_runs_with "$setting" "${all[@]}"; done
    invocations "${all[@]}" >"$work/invocations"
    set_on 4 ETCD_BACKUP_TO=s3://second/etcd ETCD_BACKUP_ALLOW_UNENCRYPTED=true
    assert_eq "$(invocations "${all[@]}")" "$(<"$work/invocations")" "the members after the archive has moved"
    assert_archive_is s3://second/etcd "${all[@]}"
    assert_archives moved
    assert_eq "$(sh_in m1 "$with_settings; etcdutl log --from=s3://bucket/etcd --key=moved 2>&1" | count "Found no change")" 1 "absence from the earlier archive"

    password=$(run m1 grep password: /etc/etcd/clients/patroni/patroni.yml)
    follow m5 "patroni credentials"
    assert_eq "$(run m5 grep password: /etc/etcd/clients/patroni/patroni.yml)" "$password" "the password from another member"

    # Only a command that names the location takes credentials from its environment.
    quietly m2 'AWS_REGION=other etcd cluster set ETCD_BACKUP_WINDOW=30d' 400

    # Longer than the leader's lease of 30 s.
    sleep 35
    stop_load
    assert_quorum_was_kept
    assert_primary m1
    assert_eq "$(leader_key)" "$key" "the leader's key"
    assert_eq "$(sql m1 'SELECT pg_postmaster_start_time()')" "$began" "start of PostgreSQL"
    # A primary that was demoted and promoted again has another timeline.
    assert_eq "$(sql m1 'SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)')" 00000001 "PostgreSQL's timeline"
    assert_agree 5 1 2 3 4
    assert_voters "m1 m2 m3 m4 m5"
    follow m2 "backup verify"
    assert_no_failed_units "${all[@]}"
    for number in "${all[@]}"; do assert_eq "$(run "m$number" journalctl -q | count SECRET-KEY)" 0 "secrets in the journal of m$number"; done
}

# The manual's commands, a host that is off, and a member that does not start.
scenario_settings_faults() {
    local before number
    add_disk m4
    create_cluster
    follow m1 "cluster use"
    start_load "$as_web" 0.2
    follow m2 "cluster set"
    assert_runs_with ETCD_QUOTA_BACKEND_BYTES=8589934592 1 2 3
    assert_runs_with ETCD_AUTO_COMPACTION_RETENTION=24h 1 2 3
    assert_agree 3 1 2
    before=$(invocations 1 2 3)
    follow m3 "cluster set"
    assert_eq "$(invocations 1 2 3)" "$before" "the members after a repeated command"

    # It takes five voters to spare one while another is down.
    for number in 4 5; do
        new_machine $number
        follow m1 "cluster invite"
        follow m$number "cluster join" "$(with_token)"
    done
    assert_runs_with ETCD_QUOTA_BACKEND_BYTES=8589934592 4 5
    run m4 sync
    power_off m4
    set_on 1 ETCD_MAX_TXN_OPS=200
    grep -q 'down.*: m4' "$work/output" || fail "the host that is down is not named: $(<"$work/output")"
    assert_runs_with ETCD_MAX_TXN_OPS=200 1 2 3 5
    power_on 4
    until_in m4 'systemctl is-active -q etcd && grep -qzx ETCD_MAX_TXN_OPS=200 /proc/$(systemctl show -P MainPID etcd)/environ' ||
        fail "m4 does not catch up: $(run m4 journalctl -q -n 5 -t etcd-settings -u etcd-pki)"
    assert_no_failed_units 4
    assert_agree 4 1 2 3 5

    # This value passes all checks, and fails at the start on m3. The command's own host always comes first.
    quietly m3 'install -d /etc/systemd/system/etcd.service.d; cd /etc/systemd/system/etcd.service.d
        printf "%s\n" [Service] "ExecStartPre=test \${ETCD_MAX_TXN_OPS} != 13" >picky.conf; systemctl daemon-reload'
    before=$(state 2 InvocationID)
    ! sh_in m2 'etcd cluster set ETCD_MAX_TXN_OPS=13 ETCD_MAX_LEARNERS=3' 400 &>"$work/output" || fail "m3 accepts the value: $(<"$work/output")"
    grep -q 'All hosts have their earlier settings' "$work/output" || fail "no rollback: $(<"$work/output")"
    [[ $(state 2 InvocationID) != "$before" ]] || fail "m2 has not tried the value"
    assert_runs_with ETCD_MAX_TXN_OPS=200 1 2 3 4 5
    assert_agree 1 2 3 4 5
    assert_eq "$(count MAX_LEARNERS "$work/guide.log")" 0 "the other variable of the failed command"
    assert_voters "m1 m2 m3 m4 m5"
    stop_load
    assert_quorum_was_kept
    assert_no_failed_units 1 2 3 4 5
}

# assert_socket STATE: of the unit on m1, whose file exists only while it is active.
assert_socket() {
    until_in m1 "[ \$(systemctl show -P ActiveState etcd-settings.socket) = $1 ]" 10 ||
        fail "etcd-settings.socket is $(property ActiveState etcd-settings.socket), expected $1"
    if [[ $1 == active ]]; then
        assert_eq "$(run m1 stat -c %F:%U:%a /run/etcd-settings.sock)" socket:root:600 "the socket"
    else
        run m1 test ! -e /run/etcd-settings.sock || fail "the socket's file stays"
    fi
    assert_no_failed_units 1
}

# The worker's socket follows the agent, and goes with the package.
scenario_settings_socket() {
    install_and_start
    assert_socket inactive
    follow m1 "cluster init"
    assert_socket active
    run m1 systemctl stop etcd-pki
    assert_socket inactive
    run m1 systemctl start etcd-pki
    assert_socket active
    run m1 systemctl restart etcd-pki
    assert_socket active
    install_packages
    assert_socket active

    # The other host's command needs this one's worker.
    new_machine 2
    follow m1 "cluster invite"
    follow m2 "cluster join" "$(with_token)"
    set_on 2 ETCD_MAX_TXN_OPS=200
    assert_runs_with ETCD_MAX_TXN_OPS=200 1 2
    follow m2 "cluster leave"
    assert_eq "$(state 2 ActiveState etcd-settings.socket)" inactive "the socket of a host that has left"
    assert_no_failed_units 2

    quietly m1 'dpkg -r etcd-server'
    assert_socket inactive
    assert_eq "$(run m1 systemctl list-unit-files --no-legend 'etcd-settings*' || :)" "" "unit files after the removal"
}
