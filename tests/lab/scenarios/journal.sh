# shellcheck shell=bash disable=SC2034,SC2154

scenario_journal() {
    install_ours && wait_active || return 1
    local fields
    fields=$(sh_in m1 'journalctl -u etcd -o json --no-pager | grep -o "\"ETCD_[A-Z_]*\"" | sort -u | wc -l')
    say "    $fields native fields"
    [[ $fields -gt 5 ]] || { wrong "no native fields"; return 1; }
    is "$(sh_in m1 'journalctl --list-catalog 2>/dev/null | grep -c ^13158360fa854eaea9147bd8766519e1')" 1 "catalog entry" || return 1
    put a 1 || return 1
    sh_in m1 'journalctl -u etcd --catalog --no-pager | grep -q "elected a leader"' || wrong "no leader change explained by journalctl --catalog (does the daemon log MESSAGE_ID?)"
}

scenario_journald_stalled() {
    [[ -x $bench ]] || { wrong "no load generator $bench: cargo build --release --features bench --bin etcd-bench"; return 1; }
    install_ours && wait_active || return 1
    # At this level every call is logged, which is far more than the journal's socket can buffer.
    sh_in m1 'echo ETCD_LOG_LEVEL=debug >>/etc/etcd/config/etcd.conf; systemctl restart etcd' || { wrong "restart"; return 1; }
    local before during after lines
    before=$(put_p99_microseconds)
    sh_in m1 'kill -STOP $(systemctl show -P MainPID systemd-journald)'
    during=$(put_p99_microseconds)
    sh_in m1 'kill -CONT $(systemctl show -P MainPID systemd-journald)'
    after=$(put_p99_microseconds)
    lines=$(sh_in m1 'journalctl --sync; journalctl -u etcd -o cat --no-pager | grep -c "request stats"')
    say "    p99 of puts for 10 s each: $before µs, with journald stopped $during µs, afterwards $after µs; $lines calls logged"
    [[ $lines -gt 100 ]] || { wrong "the daemon hardly logged: nothing was shown"; return 1; }
    [[ $before$during$after != *[!0-9]* ]] || { wrong "the load failed"; return 1; }
    # Other load on the machine affects p99 by as much.
    [[ $during -le $(((before > after ? before : after) * 2)) ]] || wrong "puts wait for journald"
}

put_p99_microseconds() {
    run m1 /packages/etcd-bench run --json --duration 10 --clients 20 --connections 4 put 2>"$work/bench.err" | sed -n 's/.*"p99_microseconds":\([0-9]*\).*/\1/p' | grep . ||
        say "none: $(tail -n 2 "$work/bench.err")"
}

# Runs alongside the other scenarios in its own machine.
start_idle() {
    boot idle "$release" 9 && sh_in idle 'dpkg -i /packages/etcd-server_*.deb /packages/etcd-client_*.deb >/dev/null 2>&1; etcdctl put a 1 >/dev/null; sleep 2; journalctl -u etcd -o cat --no-pager | wc -l >/tmp/lines'
    idle_since=$EPOCHSECONDS
}

scenario_idle() {
    local wait=$((idle_since + idle_seconds - EPOCHSECONDS)) lines allowed=$(((idle_seconds * 10 + 3599) / 3600))
    [[ $wait -le 0 ]] || sleep $wait
    lines=$(sh_in idle 'a=$(journalctl -u etcd -o cat --no-pager | wc -l); echo $((a - $(cat /tmp/lines)))')
    say "    idle for $((EPOCHSECONDS - idle_since)) s: $lines lines, $allowed allowed (10 an hour)"
    sh_in idle 'systemctl is-active -q etcd' || { wrong "etcd is not active"; return 1; }
    [[ $lines -le $allowed ]] || wrong "$(run idle journalctl -u etcd -o cat --no-pager -n "$lines")"
}
