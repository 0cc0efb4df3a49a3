# shellcheck shell=bash disable=SC2034,SC2154

scenario_verify() {
    install_ours || return 1
    local unit score said
    said=$(run m1 systemd-analyze verify --man=no etcd.service etcd.socket etcd-backup{,-boot,-now}.service etcd-backup.timer etcd-pki.service etcd@x.service 2>&1 | grep etcd)
    [[ -z $said ]] || { wrong "verify: $said"; return 1; }
    said=$(run m1 journalctl -q -b --no-pager | grep -E 'etcd.*(Unknown|ignoring|obsolete)')
    [[ -z $said ]] || { wrong "systemd complains: $said"; return 1; }
    for unit in etcd etcd-backup etcd-backup-now etcd@x; do
        score=$(run m1 systemd-analyze security --no-pager --threshold=12 $unit.service 2>&1) || { wrong "$unit: $(tail -n 1 <<<"$score")"; return 1; }
        say "    $unit: $(tail -n 1 <<<"$score" | grep -o 'service.*')"
    done
}

scenario_configuration() {
    install_ours && wait_active || return 1
    put kept 1 || return 1
    sh_in m1 "sed -i 's|^#ETCD_MAX_TXN_OPS=.*|ETCD_MAX_TXN_OPS=\"200\"|' /etc/etcd/config/etcd.conf; systemctl restart etcd"
    is "$(sh_in m1 'etcd config show --unit --changed -w json | grep -c "\"200\"\|: 200"')" 1 "change in force" || return 1
    holds kept 1 || return 1
    sh_in m1 "sed -i 's|^ETCD_MAX_TXN_OPS=.*|ETCD_MAX_TXN_OPS=\"many\"|' /etc/etcd/config/etcd.conf; systemctl restart etcd" 2>/dev/null &&
        { wrong "a wrong value was taken"; return 1; }
    sleep 5
    is "$(property ExecMainStatus)" 78 "exit status" && is "$(property NRestarts)" 0 "restarts" && is "$(property ActiveState)" failed "state" || return 1
    local said
    said=$(run m1 journalctl -u etcd -o cat --no-pager -n 20 | grep ETCD_MAX_TXN_OPS | tail -n 1)
    say "    $said"
    [[ $said == *ETCD_MAX_TXN_OPS*etcd.conf:*fix* ]] || { wrong "the message does not name variable, file and fix"; return 1; }
    sh_in m1 "sed -i 's|^ETCD_MAX_TXN_OPS=.*|#&|' /etc/etcd/config/etcd.conf; systemctl start etcd" || { wrong "start after the mend"; return 1; }
    sh_in m1 'echo DAEMON_ARGS=--max-txn-ops=300 >>/etc/etcd/config/etcd.conf; systemctl restart etcd' || { wrong "start with a flag"; return 1; }
    is "$(sh_in m1 'xargs -0 </proc/$(systemctl show -P MainPID etcd)/cmdline')" "/usr/bin/etcd --max-txn-ops=300" "command line" || return 1
    holds kept 1
}

scenario_read_only_data_dir() {
    install_ours && wait_active || return 1
    sh_in m1 'mkdir -p /data && echo "ETCD_DATA_DIR=/data/etcd" >>/etc/etcd/config/etcd.conf; systemctl restart etcd' 2>/dev/null && { wrong "started"; return 1; }
    # It is restarted continually, and each start clears both.
    local tries shown
    for tries in {1..50}; do
        shown=$(run m1 systemctl show -p StatusText -p StatusErrno etcd)
        [[ $shown == *StatusErrno=30* ]] && break
        sleep 0.1
    done
    say "    $(tr '\n' ' ' <<<"$shown")"
    [[ $shown == *StatusErrno=30* ]] || { wrong "no errno 30"; return 1; }
    [[ $shown == *ReadWritePaths=/data/etcd* ]] || { wrong "no hint in the status text"; return 1; }
    sh_in m1 'install -d -o etcd -g etcd /data/etcd; mkdir -p /etc/systemd/system/etcd.service.d
        printf "[Service]\nReadWritePaths=/data/etcd\n" >/etc/systemd/system/etcd.service.d/data.conf; systemctl daemon-reload; systemctl restart etcd' ||
        wrong "the hint does not help"
}

# Makes 1,000 puts per second from 200 clients while the member restarts three times; returns the number of refused
# connections.
restarts_under_load() {
    local before load
    before=$(refused_connections)
    sh_in m1 'timeout -s INT 20 etcdctl --endpoints=http://127.0.0.1:2379 check perf --load=m >/tmp/perf 2>&1' &
    load=$!
    sleep 4
    sh_in m1 'for i in 1 2 3; do systemctl restart etcd || exit 1; sleep 3; done' || wrong "restart" >&2
    wait $load
    echo $(($(refused_connections) - before))
}

scenario_socket() {
    install_ours && wait_active || return 1
    local without with
    without=$(restarts_under_load)
    sh_in m1 'systemctl stop etcd; systemctl enable --now etcd.socket; systemctl start etcd' 2>/dev/null || { wrong "etcd.socket: $(run m1 systemctl status etcd.socket etcd --no-pager | tail -n 8)"; return 1; }
    with=$(restarts_under_load)
    say "    3 restarts under load: $without connections refused without etcd.socket, $with with it"
    say "    $(sh_in m1 'tr "\r" "\n" </tmp/perf | grep -aoE "(FAIL|PASS): .*" | paste -sd";" | cut -c1-300')"
    is "$with" 0 "refused connections" || return 1
    [[ $without -gt 0 ]] || { wrong "no connection was refused without the socket unit either: the load is no load"; return 1; }
    is "$(sh_in m1 'grep -aci refused /tmp/perf')" 0 "calls that failed for a refused connection"
}

scenario_stop() {
    install_ours && wait_active || return 1
    # Under load, and during starts.
    sh_in m1 'rm -f /tmp/stop /tmp/done; n=0; while [ ! -e /tmp/stop ]; do etcdctl put n $n >/dev/null 2>&1 && echo $n >/tmp/done; n=$((n + 1)); done' &
    local load=$! began
    sleep 3
    began=$EPOCHREALTIME
    run m1 systemctl stop etcd
    say "    stop under load: $(bc_ms "$began") ms, exit status $(property ExecMainStatus)"
    sh_in m1 'touch /tmp/stop'
    wait $load
    is "$(property ExecMainStatus)/$(property Result)" 0/success "stop under load" || return 1
    local delay
    for delay in 0 0.02 0.05 0.1 0.2; do
        sh_in m1 "systemctl start --no-block etcd; sleep $delay; systemctl stop etcd"
        [[ $(property Result) == success ]] || { wrong "stop $delay s after the start: $(property Result)"; return 1; }
    done
    run m1 systemctl start etcd || { wrong "start"; return 1; }
    local last acknowledged
    last=$(run m1 etcdctl get n --print-value-only)
    acknowledged=$(sh_in m1 'cat /tmp/done')
    say "    last acknowledged put $acknowledged, stored $last"
    [[ $last -ge $acknowledged ]] || wrong "an acknowledged put is lost"
}

scenario_quota() {
    install_ours && wait_active || return 1
    sh_in m1 'echo ETCD_QUOTA_BACKEND_BYTES=1048576 >>/etc/etcd/config/etcd.conf; systemctl restart etcd' || { wrong "restart"; return 1; }
    sh_in m1 'head -c 100000 /dev/zero | tr "\0" x >/tmp/value; for i in $(seq 60); do etcdctl put k$i </tmp/value >/dev/null 2>/tmp/said || exit 0; done; exit 1' || { wrong "60 puts past the quota were taken"; return 1; }
    sleep 3
    say "    $(sh_in m1 'cat /tmp/said | grep -o "etcdserver.*" | head -n 1'); Status: $(property StatusText)"
    [[ $(property StatusText) == *"ALARM NOSPACE"* ]] || { wrong "the status text has no alarm"; return 1; }
    logged 4ad0aa0604714ee9a3a60c99bc5ebb61 || return 1
    # The commands recommended in the catalog.
    sh_in m1 'set -e; etcdctl usage; etcdctl del k --prefix; etcdctl compaction $(etcdctl endpoint status -w json | sed "s/.*\"revision\":\([0-9]*\).*/\1/")
        for i in $(seq 10); do etcdctl put after 1 && exit 0; sleep 1; done; exit 1' >"$work/quota.log" 2>&1 ||
        { wrong "the catalog's steps: $(tail -n 2 "$work/quota.log")"; return 1; }
    holds after 1
}

# The sandbox allows the profiler's timer and file, and the package has the names of the functions.
scenario_profile() {
    install_ours && wait_active || return 1
    sh_in m1 'echo ETCD_ENABLE_PPROF=true >>/etc/etcd/config/etcd.conf && systemctl restart etcd' || { wrong "restart"; return 1; }
    run m1 bash -c 'timeout 6 sh -c "while etcdctl put a 1; do :; done" >/dev/null &
        exec 3<>/dev/tcp/127.0.0.1/2379; printf "GET /debug/pprof/profile?seconds=5 HTTP/1.0\r\n\r\n" >&3
        LC_ALL=C sed "1,/^\r$/d" <&3 >/tmp/profile.gz'
    sh_in m1 'zcat /tmp/profile.gz | grep -aq etcd_member::' || { wrong "no function of etcd in the profile"; return 1; }
    is "$(property NRestarts)" 0 "restarts"
}

# As described in docs/proxy.md, both on the machine of a member.
scenario_proxies() {
    install_ours && wait_active || return 1
    sh_in m1 'echo ETCD_GATEWAY_ENDPOINTS=127.0.0.1:2379 >>/etc/etcd/gateway.conf
        printf "ETCD_GRPC_PROXY_%s\n" ENDPOINTS=http://127.0.0.1:2379 LISTEN_ADDR=127.0.0.1:23791 ADVERTISE_CLIENT_URL=127.0.0.1:23791 >>/etc/etcd/grpc-proxy.conf'
    local unit port=23790 through
    for unit in etcd-gateway etcd-grpc-proxy; do
        through="etcdctl --endpoints=127.0.0.1:$port"
        is "$(run m1 systemctl is-enabled $unit)" disabled "$unit after the installation" || return 1
        run m1 systemctl enable --now $unit >"$work/enable.log" 2>&1 ||
            { wrong "$unit: $(run m1 journalctl -u $unit -o cat -n 6 --no-pager)"; return 1; }
        sh_in m1 "$through put $unit 1" >/dev/null && holds $unit 1 || { wrong "put through $unit"; return 1; }
        run m1 systemctl restart etcd && until_in m1 "$through get $unit | grep -qx 1" ||
            { wrong "$unit does not get over a restart of the member: $(run m1 journalctl -u $unit -o cat -n 6 --no-pager)"; return 1; }
        is "$(property NRestarts $unit)" 0 "restarts of $unit" || return 1
        port=$((port + 1))
    done
    is "$(sh_in m1 'chrt -p $(systemctl show -P MainPID etcd-gateway) | grep -o SCHED_BATCH')" SCHED_BATCH "scheduling of the gateway" || return 1
    local pid
    pid=$(property MainPID etcd-gateway)
    install_ours || return 1
    is "$(run m1 systemctl is-active etcd-gateway etcd-grpc-proxy | xargs)" "active active" "proxies after an upgrade" || return 1
    [[ $(property MainPID etcd-gateway) != "$pid" ]] || { wrong "the upgrade did not restart the gateway"; return 1; }
    run m1 systemctl stop etcd-gateway etcd-grpc-proxy
    is "$(property Result etcd-gateway) $(property Result etcd-grpc-proxy)" "success success" "stopping them"
}

# The drop-in included in packages for systemd 254 and newer.
scenario_systemd254() {
    if [[ $(sh_in m1 "systemctl --version | sed -n '1s/^systemd \\([0-9]*\\).*/\\1/p'") -lt 254 ]]; then
        say "    systemd of $release is older: the drop-in is not installed there"
        return
    fi
    install_ours && wait_active || return 1
    local said
    sh_in m1 'install -D -m 644 /packages/etcd-systemd254.conf /usr/lib/systemd/system/etcd.service.d/10-systemd254.conf; systemctl daemon-reload; systemctl restart etcd' || { wrong "restart"; return 1; }
    is "$(property Type)" notify-reload "type" || return 1
    said=$(run m1 systemd-analyze verify --man=no etcd.service 2>&1 | grep etcd)
    [[ -z $said ]] || { wrong "verify: $said"; return 1; }
    run m1 systemctl reload etcd || { wrong "reload"; return 1; }
    is "$(property ActiveState)/$(property NRestarts)" active/0 "after a reload"
}

scenario_instances() {
    install_ours && wait_active || return 1
    sh_in m1 'systemctl start etcd@absent' 2>/dev/null && { wrong "started without its file"; return 1; }
    sh_in m1 'for i in 1 2; do printf "ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:${i}2379\nETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:${i}2379\nETCD_LISTEN_PEER_URLS=http://127.0.0.1:${i}2380\nETCD_INITIAL_ADVERTISE_PEER_URLS=http://127.0.0.1:${i}2380\nETCD_INITIAL_CLUSTER=i$i=http://127.0.0.1:${i}2380\n" >/etc/etcd/i$i.conf; systemctl start etcd@i$i && etcdctl --endpoints=http://127.0.0.1:${i}2379 put i $i || exit 1; done' >/dev/null ||
        { wrong "instance: $(run m1 journalctl -u 'etcd@*' -o cat -n 4 --no-pager)"; return 1; }
    is "$(sh_in m1 'ls -d /var/lib/etcd/i1/member /var/lib/etcd/i2/member /var/lib/etcd/member | wc -l')" 3 "data directories"
}
