# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# The units and their settings.

scenario_verify() {
    install_packages
    local unit
    quietly m1 'systemd-analyze verify --man=no etcd.service etcd.socket etcd-backup{,-boot,-now}.service etcd-backup.timer etcd-archive-verify.{service,timer} \
        etcd-pki.service etcd-settings.socket etcd-settings@x.service etcd@x.service'
    ! grep etcd "$work/output" || fail "systemd-analyze verify complains"
    quietly m1 'journalctl -q -b'
    ! grep -E 'etcd.*(Unknown|ignoring|obsolete)' "$work/output" || fail "systemd complains"
    for unit in {etcd,etcd@x}:58 etcd-{backup,backup-now,archive-verify}:14; do
        quietly m1 "systemd-analyze security --no-pager --threshold=${unit#*:} ${unit%:*}.service"
        note "${unit%:*}: $(tail -n 1 "$work/output" | grep -o 'service.*')"
    done
}

scenario_configuration() {
    install_and_start
    put kept 1
    local settings=/etc/etcd/config/etcd.conf message
    run m1 sed -i 's|^#ETCD_MAX_TXN_OPS=.*|ETCD_MAX_TXN_OPS="200"|' $settings
    run m1 systemctl restart etcd
    assert_eq "$(run m1 etcd config show --unit --changed -w json | count '"200"\|: 200')" 1 "change in force"
    assert_value kept 1
    run m1 sed -i 's|^ETCD_MAX_TXN_OPS=.*|ETCD_MAX_TXN_OPS="many"|' $settings
    ! run m1 systemctl restart etcd 2>/dev/null || fail "an invalid value was accepted"
    sleep 5
    assert_eq "$(property ExecMainStatus)" 78 "exit status"
    assert_eq "$(property NRestarts)" 0 "restarts"
    assert_eq "$(property ActiveState)" failed "state"
    message=$(run m1 journalctl -u etcd -o cat -n 20 | grep ETCD_MAX_TXN_OPS | tail -n 1)
    note "$message"
    [[ $message == *ETCD_MAX_TXN_OPS*etcd.conf:*fix* ]] || fail "the message does not name variable, file and fix"
    run m1 sed -i 's|^ETCD_MAX_TXN_OPS=.*|#&|' $settings
    run m1 systemctl start etcd
    sh_in m1 "echo DAEMON_ARGS=--max-txn-ops=300 >>$settings; systemctl restart etcd"
    assert_eq "$(run m1 cat "/proc/$(property MainPID)/cmdline" | xargs -0)" "/usr/bin/etcd --max-txn-ops=300" "command line"
    assert_value kept 1
}

# Each of these works by default. The check must refuse the drop-in, without touching the member.
scenario_hardening_check() {
    install_and_start
    quietly m1 'install -d -o etcd -g etcd /data /home/etcd; ln -s /data /var/lib/etcd/link; echo "data-dir: /var/lib/etcd" >/home/etcd/etcd.yml'
    local case pid
    for case in /data/etcd@Environment=ETCD_DATA_DIR=/data/etcd link/etcd@Environment=ETCD_DATA_DIR=/var/lib/etcd/link/etcd \
        PrivateTmp=@Environment=ETCD_DATA_DIR=/var/tmp/etcd /data/log@Environment=ETCD_LOG_OUTPUTS=/data/log \
        PrivateTmp=@Environment=ETCD_LISTEN_METRICS_URLS=unix:///tmp/metrics etcd.yml@Environment=ETCD_CONFIG_FILE=/home/etcd/etcd.yml \
        /data/wal@Environment=ETCD_WAL_DIR=/var/lib/etcd/link/wal\ ETCD_DATA_DIR=other ProtectHome=@WorkingDirectory=/home/etcd \
        '/data would@Environment=ETCD_LISTEN_METRICS_URLS=unix:///data/socket' wrapper@$'ExecStart=\nExecStart=/usr/bin/env etcd' \
        ExecStartPre=@ExecStartPre=/bin/true; do
        drop_in own "${case#*@}"
        quietly m1 'systemctl restart etcd; etcd config check --unit'
        pid=$(property MainPID)
        assert_prints m1 "^error: .*${case%@*}" bash -ec "$(guide 'restrict the member')"
        assert_eq "$(property MainPID) $(property ProtectSystem)" "$pid no" "the member after the check of ${case#*@}"
    done
    quietly m1 'openssl ecparam -genkey -name prime256v1 -noout -out /root/jwt.key'
    drop_in own Environment=ETCD_DATA_DIR=/data/etcd ReadWritePaths=/data ExecStartPre=+/bin/true \
        AmbientCapabilities=CAP_NET_BIND_SERVICE Environment=ETCD_LISTEN_METRICS_URLS=http://127.0.0.1:81 \
        LoadCredential=jwt.key:/root/jwt.key Environment=ETCD_AUTH_TOKEN=jwt,sign-method=ES256,priv-key=%d/jwt.key
    run m1 systemctl restart etcd
    put kept 1
    local files='find /data /etc /run/etcd /var/lib/etcd /var/log/etcd -printf "%p %u %g %m\n" | sort' before
    before=$(sh_in m1 "$files")
    quietly m1 'etcd config check --unit --hardened'
    assert_eq "$(sh_in m1 "$files")" "$before" "the files after the check"
    follow m1 'restrict the member'
    assert_eq "$(property ProtectSystem)" strict ProtectSystem
    assert_value kept 1
    quietly m1 'etcd config check --unit --hardened; systemctl reload etcd; systemctl start etcd-backup-now'
    drop_in missing ReadWritePaths=/missing
    assert_prints m1 'cannot run the check.*226' etcd config check --unit --hardened
}

scenario_read_only_data_dir() {
    install_and_start
    follow m1 'restrict the member'
    quietly m1 'systemd-analyze security --threshold=17 etcd'
    sh_in m1 'mkdir -p /data; echo ETCD_DATA_DIR=/data/etcd >>/etc/etcd/config/etcd.conf'
    ! run m1 systemctl restart etcd 2>/dev/null || fail "etcd started with a read-only data directory"
    # It is restarted continually, and each start clears both properties.
    local tries shown
    for tries in {1..50}; do
        shown=$(run m1 systemctl show -p StatusText -p StatusErrno etcd)
        [[ $shown != *StatusErrno=30* ]] || break
        [[ $tries -lt 50 ]] || fail "no errno 30: $shown"
        sleep 0.1
    done
    note "${shown//$'\n'/ }"
    [[ $shown == *ReadWritePaths=/data/etcd* ]] || fail "no hint in the status text"
    run m1 install -d -o etcd -g etcd /data/etcd
    drop_in data ReadWritePaths=/data/etcd
    run m1 systemctl restart etcd || fail "the hint does not help"
}

scenario_discarded_data_dir() {
    install_and_start
    local case
    for case in /var/tmp/etcd:PrivateTmp=yes /dev/shm/etcd:RemoveIPC=yes /run/etcd:RuntimeDirectoryPreserve=no; do
        drop_in data "Environment=ETCD_DATA_DIR=${case%:*}"
        run m1 systemctl restart etcd
        put kept "$case"
        sh_in m1 'systemctl stop etcd; systemctl start etcd'
        assert_value kept "$case"
        drop_in data "Environment=ETCD_DATA_DIR=${case%:*}" "${case#*:}"
        ! run m1 systemctl restart etcd 2>/dev/null || fail "the member started with $case"
        assert_prints m1 "systemd deletes ${case%:*}" systemctl show -P StatusText etcd
        run m1 rm -rf "${case%:*}/member"
    done
    ! sh_in m1 'echo ETCD_BACKUP_TO=/var/tmp/archive >>/etc/etcd/backup.conf; systemctl start etcd-backup-now' 2>/dev/null ||
        fail "a backup went to a private /var/tmp"
    until_in m1 'journalctl -u etcd-backup-now | grep -q "would delete /var/tmp/archive"' 10 || fail "the backup gives no reason"
}

scenario_state_directory() {
    install_and_start
    sh_in m1 'systemctl stop etcd; rm -r /var/lib/etcd /var/log/etcd; systemctl start etcd'
    assert_eq "$(run m1 stat -c %U:%G:%a /var/lib/etcd /var/log/etcd | xargs)" "etcd:etcd:700 etcd:etcd:750" "recreated directories"
    put kept 1
    # As after a restore by root.
    sh_in m1 'systemctl stop etcd; chown -R root: /var/lib/etcd; ln -s /etc/passwd /var/lib/etcd/link; systemctl start etcd'
    sh_in m1 'systemctl stop etcd; mv /var/lib/etcd /srv/; ln -s /srv/etcd /var/lib/etcd
        rmdir /var/log/etcd; ln -s /opt /var/log/etcd; systemctl start etcd'
    assert_value kept 1
    assert_eq "$(run m1 stat -c %U /etc/passwd /opt | xargs)" "root root" "owners of the links' targets"
}

scenario_keys_elsewhere() {
    install_and_start
    follow m1 'restrict the member'
    sh_in m1 'systemctl stop etcd; install -d -o etcd -g etcd -m 0700 /srv/disk; mount --bind /srv/disk /var/lib/etcd; systemctl start etcd'
    put kept 1
    sh_in m1 'systemctl stop etcd; umount /var/lib/etcd'
    assert_prints m1 'error: this unit has served keys' etcd config check --unit
    ! run m1 systemctl start etcd 2>/dev/null || fail "the member started without its disk"
    run m1 mount --bind /srv/disk /var/lib/etcd
    wait_active 30
    assert_value kept 1
    sh_in m1 'systemctl stop etcd; echo ETCD_DATA_DIR=/var/lib/etcd/new >>/etc/etcd/config/etcd.conf'
    ! run m1 systemctl start etcd 2>/dev/null || fail "the member started in another directory"
    quietly m1 'rm /var/lib/etcd-units/etcd/data.json; systemctl start etcd'
}

scenario_failing_unit() {
    install_and_start
    local drop_in=/etc/systemd/system/etcd-pki.service.d/missing.conf
    printf '%s\n' '[Service]' ReadWritePaths=/missing | sh_in m1 "install -D -m 0644 /dev/stdin $drop_in; systemctl daemon-reload"
    assert_prints m1 '/missing: No such file' etcd cluster init
    quietly m1 'systemctl start etcd-backup-now'
    quietly m1 "rm $drop_in; systemctl daemon-reload; etcd cluster init"
}

scenario_socket_with_invalid_settings() {
    install_and_start
    sh_in m1 'systemctl stop etcd; echo ETCD_MAX_TXN_OPS=many >>/etc/etcd/config/etcd.conf; systemctl start etcd.socket
        : >/dev/tcp/127.0.0.1/2379'
    until_in m1 'systemctl is-failed etcd.socket' 30 || fail "a client starts the member in a loop"
}

# Refused connections counted by the kernel, including those hidden by retries of clients.
refused_connections() { run m1 awk '/^Tcp:/ { if (n++) print $f; else for (f = 1; $f != "AttemptFails";) f++ }' /proc/net/snmp; }

# Makes 1,000 puts per second from 200 clients while the member restarts three times; prints the number of refused connections.
restarts_under_load() {
    local before load
    before=$(refused_connections)
    sh_in m1 'timeout -s INT 20 etcdctl --endpoints=http://127.0.0.1:2379 check perf --load=m >/tmp/perf 2>&1 || [ $? = 124 ]' &
    load=$!
    sleep 4
    sh_in m1 'for i in 1 2 3; do systemctl restart etcd; sleep 3; done'
    wait $load
    echo $(($(refused_connections) - before))
}

scenario_socket() {
    install_and_start
    local without with
    without=$(restarts_under_load)
    quietly m1 'systemctl stop etcd; systemctl enable --now etcd.socket; systemctl start etcd'
    with=$(restarts_under_load)
    note "3 restarts under load: $without connections refused without etcd.socket, $with with it"
    note "$(sh_in m1 'tr "\r" "\n" </tmp/perf | grep -aoE "(FAIL|PASS): .*" | paste -sd";" | cut -c1-300')"
    assert_eq "$with" 0 "refused connections"
    [[ $without -gt 0 ]] || fail "no connection was refused without the socket unit either, so the load shows nothing"
    assert_eq "$(run m1 cat /tmp/perf | count -ai refused)" 0 "calls that failed for a refused connection"
}

scenario_stop() {
    install_and_start
    sh_in m1 'n=0; while [ ! -e /tmp/stop ]; do if etcdctl put n $n &>/dev/null; then echo $n >/tmp/done; fi; n=$((n + 1)); done' &
    local load=$! began delay stored acknowledged
    sleep 3
    began=$EPOCHREALTIME
    run m1 systemctl stop etcd
    note "stop under load: $(ms_since "$began") ms, exit status $(property ExecMainStatus)"
    run m1 touch /tmp/stop
    wait $load
    assert_eq "$(property ExecMainStatus)/$(property Result)" 0/success "stop under load"
    for delay in 0 0.02 0.05 0.1 0.2; do
        sh_in m1 "systemctl start --no-block etcd; sleep $delay; systemctl stop etcd"
        assert_eq "$(property Result)" success "stop $delay s after the start"
    done
    run m1 systemctl start etcd
    stored=$(run m1 etcdctl get n --print-value-only)
    acknowledged=$(run m1 cat /tmp/done)
    note "last acknowledged put $acknowledged, stored $stored"
    [[ -n $stored && $stored -ge $acknowledged ]] || fail "an acknowledged put is lost"
}

scenario_quota() {
    install_and_start
    sh_in m1 'echo ETCD_QUOTA_BACKEND_BYTES=1048576 >>/etc/etcd/config/etcd.conf; systemctl restart etcd
        head -c 100000 /dev/zero | tr "\0" x >/tmp/value'
    ! sh_in m1 'for i in $(seq 60); do etcdctl put k$i </tmp/value; done' &>"$work/output" || fail "60 puts past the quota were accepted"
    sleep 3
    note "$(tail -n 1 "$work/output"); Status: $(property StatusText)"
    [[ $(property StatusText) == *"ALARM NOSPACE"* ]] || fail "the status text has no alarm"
    assert_logged 4ad0aa0604714ee9a3a60c99bc5ebb61
    # The commands recommended in the catalog.
    quietly m1 'etcdctl usage; etcdctl del k --prefix
        etcdctl compaction $(etcdctl endpoint status -w json | sed "s/.*\"revision\":\([0-9]*\).*/\1/")'
    until_in m1 'etcdctl put after 1' 10 || fail "writes are still rejected after the catalog's steps"
    assert_value after 1
}

# The sandbox allows the profiler's timer and file, and the package has the names of the functions.
scenario_profile() {
    install_and_start
    sh_in m1 'echo ETCD_ENABLE_PPROF=true >>/etc/etcd/config/etcd.conf; systemctl restart etcd'
    sh_in m1 'timeout 6 etcdctl check perf --load=l &>/dev/null &
        exec 3<>/dev/tcp/127.0.0.1/2379; printf "GET /debug/pprof/profile?seconds=5 HTTP/1.0\r\n\r\n" >&3
        LC_ALL=C sed "1,/^\r$/d" <&3 >/tmp/profile.gz' 60
    sh_in m1 'zcat /tmp/profile.gz | grep -aq etcd_member::' || fail "no function of etcd in the profile"
    assert_eq "$(property NRestarts)" 0 "restarts"
}

# The drop-in included in packages for systemd 254 and newer.
scenario_systemd254() {
    local version
    version=$(run m1 systemctl --version | awk 'NR == 1 { print $2 }')
    if [[ $version -lt 254 ]]; then
        note "systemd of $release is older: the drop-in is not installed there"
        return
    fi
    install_and_start
    sh_in m1 'install -D -m 644 /packages/etcd-systemd254.conf /usr/lib/systemd/system/etcd.service.d/10-systemd254.conf
        systemctl daemon-reload; systemctl restart etcd'
    quietly m1 'install -D /etc/hosts /etc/credstore/etcd.key; systemctl restart etcd
        cmp /etc/hosts /proc/$(systemctl show -P MainPID etcd)/root/run/credentials/etcd.service/etcd.key'
    quietly m1 'systemd-analyze verify --man=no etcd.service'
    ! grep etcd "$work/output" || fail "systemd-analyze verify complains"
    run m1 systemctl reload etcd
    assert_eq "$(property ActiveState)/$(property NRestarts)" active/0 "after a reload"
}

scenario_instances() {
    install_and_start
    ! run m1 systemctl start etcd@absent 2>/dev/null || fail "an instance started without its file"
    local i
    for i in 1 2; do
        printf '%s\n' ETCD_{LISTEN,ADVERTISE}_CLIENT_URLS=http://127.0.0.1:${i}2379 "ETCD_INITIAL_CLUSTER=i$i=http://127.0.0.1:${i}2380" \
            ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS=http://127.0.0.1:${i}2380 | sh_in m1 "cat >/etc/etcd/i$i.conf"
        quietly m1 "systemctl start etcd@i$i; etcdctl --endpoints=http://127.0.0.1:${i}2379 put i $i"
    done
    quietly m1 'ls -d /var/lib/etcd/{i1/,i2/,}member'
}

# As described in docs/proxy.md, both on the machine of a member.
scenario_proxies() {
    install_and_start
    sh_in m1 'echo ETCD_GATEWAY_ENDPOINTS=127.0.0.1:2379 >>/etc/etcd/gateway.conf
        printf "ETCD_GRPC_PROXY_%s\n" ENDPOINTS=http://127.0.0.1:2379 LISTEN_ADDR=127.0.0.1:23791 ADVERTISE_CLIENT_URL=127.0.0.1:23791 \
            >>/etc/etcd/grpc-proxy.conf'
    local unit port=23790 pid
    for unit in etcd-gateway etcd-grpc-proxy; do
        assert_eq "$(property UnitFileState $unit)" disabled "$unit after the installation"
        quietly m1 "systemctl enable --now $unit"
        quietly m1 "etcdctl --endpoints=127.0.0.1:$port put $unit 1"
        assert_value $unit 1
        run m1 systemctl restart etcd
        until_in m1 "etcdctl --endpoints=127.0.0.1:$port get $unit | grep -qx 1" || fail "$unit does not reconnect to the member"
        assert_eq "$(property NRestarts $unit)" 0 "restarts of $unit"
        port=$((port + 1))
    done
    pid=$(property MainPID etcd-gateway)
    [[ $(run m1 chrt -p "$pid") == *SCHED_BATCH* ]] || fail "the gateway does not run with SCHED_BATCH"
    install_packages
    assert_eq "$(run m1 systemctl is-active etcd-gateway etcd-grpc-proxy | xargs)" "active active" "proxies after an upgrade"
    [[ $(property MainPID etcd-gateway) != "$pid" ]] || fail "the upgrade did not restart the gateway"
    run m1 systemctl stop etcd-gateway etcd-grpc-proxy
    assert_eq "$(property Result etcd-gateway) $(property Result etcd-grpc-proxy)" "success success" "stopping them"
    run m1 rm /etc/etcd/{gateway,grpc-proxy}.conf
    for unit in etcd-gateway etcd-grpc-proxy; do
        ! run m1 systemctl start $unit 2>/dev/null || fail "$unit starts without its settings"
    done
}
