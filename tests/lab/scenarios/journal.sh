# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Logging to journald.

scenario_journal() {
    install_and_start
    local fields
    fields=$(sh_in m1 'journalctl -u etcd -o json | grep -o "\"ETCD_[A-Z_]*\"" | sort -u | wc -l')
    note "$fields native fields"
    [[ $fields -gt 5 ]] || fail "too few native fields"
    assert_catalog_installed
    put a 1
    sh_in m1 'journalctl -u etcd --catalog | grep -q "elected a leader"' ||
        fail "journalctl --catalog explains no leader change (does the daemon log MESSAGE_ID?)"
}

put_p99_microseconds() {
    quietly m1 '/packages/etcd-bench run --json --duration 10 --clients 20 --connections 4 put'
    sed -n 's/.*"p99_microseconds":\([0-9]*\).*/\1/p' "$work/output" | grep . || fail "no p99: $(tail -n 2 "$work/output")"
}

scenario_journald_stalled() {
    [[ -x $bench ]] || fail "no load generator $bench: cargo build --release --features bench --bin etcd-bench"
    install_and_start
    # At this level every call is logged, which is far more than the journal's socket can buffer.
    sh_in m1 'echo ETCD_LOG_LEVEL=debug >>/etc/etcd/config/etcd.conf; systemctl restart etcd'
    local before during after lines
    before=$(put_p99_microseconds)
    sh_in m1 'kill -STOP $(systemctl show -P MainPID systemd-journald)'
    during=$(put_p99_microseconds)
    # A member that waited for journald would be blocked by now.
    put stalled 1
    sh_in m1 'kill -CONT $(systemctl show -P MainPID systemd-journald)'
    after=$(put_p99_microseconds)
    lines=$(sh_in m1 'journalctl --sync; journalctl -u etcd -o cat' | count "request stats")
    note "p99 of puts for 10 s each: $before µs, with journald stopped $during µs, afterwards $after µs; $lines calls logged"
    [[ $lines -gt 100 ]] || fail "the daemon hardly logged, so nothing was shown"
    # Other load on the machine affects p99 by as much.
    [[ $during -le $(((before > after ? before : after) * 2)) ]] || fail "puts wait for journald"
}

# Runs alongside the other scenarios, on a machine of its own.
start_idle() {
    boot idle 9
    quietly idle "$dpkg_install; etcdctl put a 1; sleep 2; journalctl -u etcd -o cat | wc -l >/tmp/lines; date +%s >/tmp/since"
}

scenario_idle() {
    local since lines allowed=$(((idle_seconds * 10 + 3599) / 3600))
    since=$(run idle cat /tmp/since)
    local remaining=$((since + idle_seconds - EPOCHSECONDS))
    [[ $remaining -le 0 ]] || sleep $remaining
    lines=$(($(run idle journalctl -u etcd -o cat | wc -l) - $(run idle cat /tmp/lines)))
    note "idle for $((EPOCHSECONDS - since)) s: $lines lines, $allowed allowed (10 an hour)"
    run idle systemctl is-active -q etcd || fail "etcd is not active"
    [[ $lines -le $allowed ]] || fail "$(run idle journalctl -u etcd -o cat -n "$lines")"
}
