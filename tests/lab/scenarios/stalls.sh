# shellcheck shell=bash disable=SC2034,SC2154

# hold THREAD CALL DELAY: delays each such system call of one thread of etcd until the process ends or let_go is called.
# Without -f, so that the other threads are not affected.
hold() {
    sh_in m1 "pid=\$(systemctl show -P MainPID etcd); for task in /proc/\$pid/task/*; do
        [ \"\$(cat \$task/comm)\" = $1 ] && exec setsid strace -qq -o /dev/null -e trace=$2 -e inject=$2:delay_enter=$3 -p \${task##*/}
    done; exit 1" >/dev/null 2>&1 &
    holding=$!
    sleep 0.5
    kill -0 $holding 2>/dev/null || wrong "no thread $1 to hold"
}
let_go() { run m1 pkill -x strace; wait "$holding" 2>/dev/null; return 0; }

# slow_start PATH CALL DELAY: a drop-in that starts the daemon under strace, which delays calls on a path.
slow_start() {
    drop_in slow SystemCallFilter= TimeoutStartSec=5s ExecStart= \
        "ExecStart=/usr/bin/strace -D -f -qq -o /dev/null -P $1 -e trace=$2 -e inject=$2:delay_enter=$3 /usr/bin/etcd"
}

# Notifications sent to systemd, from its log.
hear_notifications() { run m1 systemd-analyze log-level debug; }
heard() { sh_in m1 "journalctl --sync; journalctl -b --no-pager -q _PID=1 | grep -c '$1'"; }

scenario_watchdog() {
    install_ours && wait_active || return 1
    drop_in watchdog WatchdogSec=3s TimeoutAbortSec=1s
    run m1 systemctl restart etcd
    put before 1 || return 1
    # Without writes for several watchdog intervals.
    sleep 10
    is "$(property NRestarts)" 0 "restarts of an idle, healthy member ($(run m1 journalctl -u etcd -o cat --no-pager | grep -m 1 'makes no progress'))" || return 1
    # Slow, but making progress: it must not be restarted.
    local slow
    for slow in wal:fdatasync:1200ms raft:futex:300ms apply:futex:300ms; do
        hold ${slow//:/ } || return 1
        sh_in m1 'for i in 1 2 3 4; do etcdctl --command-timeout=20s put slow $i >/dev/null || exit 1; done; sleep 4' || { wrong "puts with $slow"; return 1; }
        let_go
        is "$(property NRestarts)" 0 "restarts with $slow" || return 1
    done
    logged 1de6562e6a604a049697418e4f699f1a || return 1
    say "    slow fsync, raft and apply: 0 restarts"
    # Without progress it is killed and restarted, each time.
    local stalled restarts=0 began
    for stalled in raft:futex apply:futex wal:fdatasync; do
        hold ${stalled//:/ } 600s || return 1
        # Gives the stalled thread something to do.
        sh_in m1 'etcdctl --command-timeout=2s put stalled 1 >/dev/null 2>&1'
        began=$EPOCHREALTIME
        restarts=$((restarts + 1))
        sh_in m1 "for i in \$(seq 100); do [ \$(journalctl -u etcd --no-pager -o cat | grep -c 'Watchdog timeout') -ge $restarts ] && exit 0; sleep 0.1; done; exit 1" ||
            { let_go; wrong "$stalled: not killed, Status: $(property StatusText)"; return 1; }
        say "    stalled $stalled: killed after $(bc_ms "$began") ms, Status: $(property StatusText)"
        [[ $(property StatusText) == STALLED* ]] || { let_go; wrong "the status text does not tell it"; return 1; }
        # A killed process only disappears after its tracer has ended.
        let_go
        sh_in m1 "for i in \$(seq 100); do [ \$(systemctl show -P NRestarts etcd) = $restarts ] && systemctl is-active -q etcd && exit 0; sleep 0.1; done; exit 1" ||
            { wrong "$stalled: $(property NRestarts) restarts, $(property ActiveState)"; return 1; }
        holds before 1 || return 1
    done
    sh_in m1 'kill -STOP $(systemctl show -P MainPID etcd)'
    sleep 8
    wait_active 100 || return 1
    is "$(property NRestarts)" $((restarts + 1)) "restarts of a stopped process" || return 1
    is "$(sh_in m1 "journalctl -u etcd --no-pager | grep -c 'Watchdog timeout'")" $((restarts + 1)) "watchdog timeouts" || return 1
    holds before 1
}

# TimeoutStartSec=5s here; the daemon asks for 30 s more while its start makes progress.
scenario_start_timeout() {
    install_ours && wait_active || return 1
    put a 1 || return 1
    run m1 systemctl stop etcd
    hear_notifications
    local began=$EPOCHREALTIME extensions
    # The first two reads identify the database, before the first extension.
    slow_start /var/lib/etcd/member/snap/db pread64 4s:when=3+
    run m1 systemctl start etcd || { wrong "a slow start was killed: $(property Result), $(run m1 journalctl -u etcd -o cat -n 3 --no-pager)"; return 1; }
    extensions=$(heard EXTEND_TIMEOUT_USEC=30000000)
    say "    slow replay: active after $(bc_ms "$began") ms, $extensions extensions"
    [[ $(bc_ms "$began") -gt 35000 ]] || { wrong "the start was not slow enough to show anything"; return 1; }
    [[ $extensions -ge 4 ]] || { wrong "$extensions extensions"; return 1; }
    is "$(property NRestarts)" 0 "restarts" && holds a 1 || return 1
    # SIGTERM in the middle of the replay.
    run m1 systemctl stop etcd
    sh_in m1 'systemctl start --no-block etcd; sleep 7'
    [[ $(property StatusText) == *replaying* ]] || { wrong "not replaying: $(property StatusText)"; return 1; }
    began=$EPOCHREALTIME
    run m1 systemctl stop etcd
    say "    stop during the replay: $(bc_ms "$began") ms, exit status $(property ExecMainStatus)"
    is "$(property ExecMainStatus)/$(property Result)" 0/success "stop during the replay" && [[ $(bc_ms "$began") -lt 5000 ]] || { wrong "took $(bc_ms "$began") ms"; return 1; }
    # A start that hangs.
    slow_start /var/lib/etcd/member/snap/db pread64 600s:when=3+
    began=$EPOCHREALTIME
    run m1 systemctl start etcd 2>/dev/null && { wrong "a start that hangs succeeded"; return 1; }
    say "    hanging start: $(property Result) after $(bc_ms "$began") ms"
    is "$(sh_in m1 "journalctl -u etcd --no-pager | grep -c 'start operation timed out'")" 1 "start timeouts" || return 1
    sh_in m1 'systemctl stop etcd; rm /etc/systemd/system/etcd.service.d/slow.conf; systemctl daemon-reload; systemctl start etcd' || { wrong "start"; return 1; }
    holds a 1
}
