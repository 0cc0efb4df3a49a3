# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# The watchdog and the start timeout. Threads are stalled with strace's fault injection, because the shipped binary has no
# failpoints.

# delay_thread THREAD CALL DELAY: delays each such system call of one thread of etcd, until the process ends or end_delay is called.
delay_thread() {
    local thread
    thread=$(run m1 ps -L -o tid=,comm= -p "$(property MainPID)" | awk -v name="$1" '$2 == name && !found++ { print $1 }')
    [[ -n $thread ]] || fail "etcd has no thread $1"
    # Without -f, so that the other threads are not affected. strace ends by a signal.
    { sh_in m1 "echo \$\$ >/tmp/tracer; exec setsid strace -qq -o /dev/null -e trace=$2 -e inject=$2:delay_enter=$3 -p $thread" || :; } \
        &>/dev/null &
    tracer=$!
    sleep 0.5
    kill -0 $tracer 2>/dev/null || fail "strace cannot attach to the thread $1"
}

end_delay() {
    sh_in m1 'kill $(cat /tmp/tracer) 2>/dev/null || :'
    exits_within 60 "$tracer" || fail "strace does not end"
    wait "$tracer"
}

scenario_watchdog() {
    install_and_start
    drop_in watchdog WatchdogSec=3s TimeoutAbortSec=1s
    run m1 systemctl restart etcd
    put before 1
    # Without writes for several watchdog intervals.
    sleep 10
    [[ $(property NRestarts) == 0 ]] ||
        fail "an idle, healthy member was restarted: $(run m1 journalctl -u etcd -o cat | sed -n '/makes no progress/p')"

    # Slow, but making progress: it must not be restarted.
    local fault
    for fault in wal:fdatasync:1200ms raft:futex:300ms apply:futex:300ms; do
        delay_thread ${fault//:/ }
        quietly m1 'for i in 1 2 3 4; do etcdctl --command-timeout=20s put slow $i; done; sleep 4'
        end_delay
        assert_eq "$(property NRestarts)" 0 "restarts with $fault"
    done
    assert_logged 1de6562e6a604a049697418e4f699f1a
    note "slow fsync, raft and apply: 0 restarts"

    # A restart cannot cure a disk.
    delay_thread wal fdatasync 600s
    run m1 etcdctl --command-timeout=12s put stalled 1 &>/dev/null || :
    [[ $(property StatusText) == *"waiting for the disk"* ]] || fail "the status text does not report the disk"
    end_delay
    put after 1
    assert_eq "$(property NRestarts)" 0 "restarts with a hung disk"

    # Without progress it is killed and restarted, each time.
    local restarts=0 began timeouts="journalctl -u etcd -o cat | grep -c 'Watchdog timeout'"
    for fault in raft:futex apply:futex; do
        delay_thread ${fault//:/ } 600s
        # Gives the stalled thread something to do.
        run m1 etcdctl --command-timeout=2s put stalled 1 &>/dev/null || :
        began=$EPOCHREALTIME
        restarts=$((restarts + 1))
        until_in m1 "[ \$($timeouts) -ge $restarts ]" 12 || fail "$fault: not killed"
        note "stalled $fault: killed after $(ms_since "$began") ms, Status: $(property StatusText)"
        [[ $(property StatusText) == STALLED* ]] || fail "the status text does not report the stall"
        # A killed process only disappears after its tracer has ended.
        end_delay
        until_in m1 "[ \$(systemctl show -P NRestarts etcd) = $restarts ] && systemctl is-active -q etcd" 12 ||
            fail "$fault: $(property NRestarts) restarts, expected $restarts and an active member"
        assert_value before 1
    done
    sh_in m1 'kill -STOP $(systemctl show -P MainPID etcd)'
    sleep 8
    wait_active 10
    assert_eq "$(property NRestarts)" $((restarts + 1)) "restarts of a stopped process"
    assert_eq "$(sh_in m1 "$timeouts")" $((restarts + 1)) "watchdog timeouts"
    assert_value before 1
}

# slow_start PATH CALL DELAY: a drop-in that starts the daemon under strace, which delays calls on a path.
slow_start() {
    drop_in slow SystemCallFilter= TimeoutStartSec=5s ExecStart= \
        "ExecStart=/usr/bin/strace -D -f -qq -o /dev/null -P $1 -e trace=$2 -e inject=$2:delay_enter=$3 /usr/bin/etcd"
}

# TimeoutStartSec=5s here; the daemon asks for 30 s more while its start makes progress.
scenario_start_timeout() {
    install_and_start
    put a 1
    run m1 systemctl stop etcd
    # At this level, systemd logs the notifications that it receives.
    run m1 systemd-analyze log-level debug
    local began=$EPOCHREALTIME extensions took
    # Each thread's first two reads are not delayed, which shortens the scenario.
    slow_start /var/lib/etcd/member/snap/db pread64,preadv2 4s:when=3+
    run m1 systemctl start etcd || fail "a slow start was killed: $(property Result)"
    took=$(ms_since "$began")
    extensions=$(sh_in m1 'journalctl --sync; journalctl -b -q _PID=1' | count EXTEND_TIMEOUT_USEC=30000000)
    note "slow replay: active after $took ms, $extensions extensions"
    [[ $took -gt 35000 ]] || fail "the start was not slow enough to show anything"
    [[ $extensions -ge 4 ]] || fail "only $extensions extensions"
    assert_eq "$(property NRestarts)" 0 "restarts"
    # The reads of this request are delayed as well.
    assert_eq "$(run m1 etcdctl --command-timeout=60s get a --print-value-only 2>&1)" 1 "value of a"

    # SIGTERM in the middle of the replay.
    sh_in m1 'systemctl stop etcd; systemctl start --no-block etcd'
    until_in m1 'systemctl show -P StatusText etcd | grep -q replaying' 60 || fail "not replaying"
    began=$EPOCHREALTIME
    run m1 systemctl stop etcd
    took=$(ms_since "$began")
    note "stop during the replay: $took ms, exit status $(property ExecMainStatus)"
    assert_eq "$(property ExecMainStatus)/$(property Result)" 0/success "stop during the replay"
    assert_eq "$(sh_in m1 "journalctl --sync; journalctl -u etcd --since @$began" | count 'starting etcd server')" 0 "finished replays"

    slow_start /var/lib/etcd/member/snap/db pread64,preadv2 600s:when=3+
    began=$EPOCHREALTIME
    ! run m1 systemctl start etcd 2>/dev/null || fail "a start that hangs succeeded"
    note "hanging start: $(property Result) after $(ms_since "$began") ms"
    assert_eq "$(run m1 journalctl -u etcd | count 'start operation timed out')" 1 "start timeouts"
    sh_in m1 'systemctl stop etcd; rm /etc/systemd/system/etcd.service.d/slow.conf; systemctl daemon-reload; systemctl start etcd'
    assert_value a 1
}
