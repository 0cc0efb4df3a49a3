# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Ordinary mistakes in etcd.conf. Each is repaired by running its advice exactly as it is printed.

settings_file=/etc/etcd/config/etcd.conf

# assign_in NUMBER FILE ASSIGNMENT…: replaces earlier assignments, because a member warns of a variable that is set twice.
assign_in() {
    local assignment
    for assignment in "${@:3}"; do sh_in "m$1" "sed -i '/^${assignment%%=*}=/d' $2; cat >>$2" <<<"$assignment"; done
}

# assign NUMBER ASSIGNMENT…
assign() { assign_in "$1" "$settings_file" "${@:2}"; }

static_list() { echo "m1=http://$network.11:2380,m2=http://$network.12:2380,m3=http://$network.13:2380"; }

# static_settings NUMBER: as in a typical tutorial.
static_settings() {
    local url=http://$network.1$1
    assign "$1" ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS="$url:2380" "ETCD_ADVERTISE_CLIENT_URLS=$url:2379" \
        "ETCD_LISTEN_CLIENT_URLS=$url:2379,http://127.0.0.1:2379" "ETCD_INITIAL_CLUSTER=$(static_list)" ETCD_INITIAL_CLUSTER_TOKEN=lab
}

# restart NUMBER…: does not wait for a quorum.
restart() { at_once 'systemctl stop etcd; systemctl start --no-block etcd' "$@"; }

# The status line, and the first problem of the check if the line refers to that.
read_advice='systemctl show -P StatusText etcd | tee /tmp/line
    ! grep -qE "for the fix, run|the journal has" /tmp/line || etcd config check --unit | awk "/^(error|warning|read):/ { n++ } n == 1"'

# await_advice NUMBER PATTERN: leaves the advice in $work/status.
await_advice() {
    until_in "m$1" "{ $read_advice; } | tr '\n' ' ' | sed 's/for the fix, run .[^\`]*.//' | grep -e '$2' >/tmp/status" 60 ||
        fail "the status of m$1 lacks '$2'"
    run "m$1" cat /tmp/status >"$work/status"
    note "m$1: $(<"$work/status")"
    [[ $(run "m$1" cat /tmp/line | wc -w) -le 40 ]] || fail "the status line of m$1 is too long"
}

# assert_first NUMBER PATTERN COMMAND…: the first line of the output matches.
assert_first() {
    assert_prints "m$1" "${@:2}"
    grep -q -e "$2" <(head -n 1 "$work/output") || fail "${*:3} does not name '$2' first: $(<"$work/output")"
}

# assert_diagnosis NUMBER PRIORITY PATTERN [PATTERN-OF-DOCTOR]: all four places name the cause.
assert_diagnosis() {
    await_advice "$1" "$3"
    assert_first "$1" "$3" etcd config check --unit
    assert_first "$1" "${4:-$3}" etcdctl doctor --command-timeout=2s
    assert_prints "m$1" "$3" journalctl -u etcd -x -p "$2"
    grep -A 2 -e "$3" "$work/output" | grep 'Defined-By: etcd' >/dev/null || fail "no catalog entry explains '$3'"
}

# take_advice NUMBER: applies what the last awaited status has between backticks.
take_advice() {
    local steps step
    mapfile -t steps < <(grep -oP '`[^`]+`( in /[^ ,;]*\w)?' "$work/status")
    for step in "${steps[@]}"; do
        if [[ $step =~ ^\`(.*)\`\ in\ (.*)$ ]]; then
            assign_in "$1" "${BASH_REMATCH[2]}" "${BASH_REMATCH[1]}"
        else
            quietly "m$1" "${step//\`/}" 60
        fi
    done
}

assert_repaired() {
    local number
    for number in 1 2 3; do
        until_in m$number 'systemctl show -P StatusText etcd | grep -E "^(leader|follower).* 3/3 healthy" | grep -qv WARNING' 60 ||
            fail "m$number is not healthy"
        assert_eq "$(run m$number etcdctl get kept --print-value-only)" yes "the key on m$number"
    done
    assert_voters "m1 m2 m3"
    assert_no_warnings 1 2 3
}

# three_single_members PRIORITY: the package has started a member on each host before the settings were written.
three_single_members() {
    local number
    for number in 1 2 3; do static_settings $number; done
    assert_first 1 'lists m2, m3, but this member is a single-member cluster' etcd config check --unit
    restart 1 2 3
    assert_diagnosis 1 "$1" 'this member is a single-member cluster'
}

scenario_mistake_single_members_with_keys() {
    boot_all
    all_active
    put kept yes
    three_single_members warning
    local number
    for number in 2 3; do
        await_advice 1 "member add m$number"
        ! grep -q "for five seconds" "$work/status" || sleep 5
        take_advice 1
        await_advice $number STATE=existing
        take_advice $number
    done
    assert_repaired
}

scenario_mistake_peer_urls() {
    boot_all
    at_once 'systemctl stop etcd; rm -r /var/lib/etcd/member' 1 2 3
    local number
    for number in 1 2 3; do static_settings $number; done
    assign 1 "ETCD_INITIAL_CLUSTER=$(static_list | sed 's/12:2380/12:2830/')"
    restart 1
    assert_diagnosis 1 warning 'm[23] refuses connections'

    # One typo is corrected before there is a quorum.
    for number in 1 2; do assign $number "ETCD_INITIAL_CLUSTER=$(static_list | sed 's/13:2380/13:2830/')"; done
    restart 1 2
    assert_diagnosis 2 warning 'm1 at .* belongs to another cluster'
    assert_diagnosis 1 warning 'initial-cluster has changed since the first start'
    take_advice 1
    wait_active 60
    put kept yes

    # The other one is corrected when the cluster has keys.
    for number in 1 2; do static_settings $number; done
    restart 1 2 3
    wait_active 60
    assert_diagnosis 3 warning 'not in the cluster of m'
    assert_diagnosis 1 warning 'applies only at the first start'
    take_advice 1
    await_advice 3 STATE=existing
    take_advice 3
    assert_repaired
}

scenario_mistake_settings() {
    boot_all
    all_active
    three_single_members err
    local number
    for number in 1 2 3; do
        ! run m$number systemctl -q is-active etcd || fail "m$number serves alone"
        await_advice $number 'has no keys'
        take_advice $number
    done
    all_active
    put kept yes
    assert_repaired

    assign 1 ETCD_MAX_WALS=7
    run m1 systemctl reload etcd
    await_advice 1 "need a restart: ETCD_MAX_WALS; set by ETCD_MAX_WALS ($settings_file:"
    assert_logged d05b3e9176c24a8f9e61a2c4b7f3089d
    take_advice 1
    restart 1
    assert_repaired

    assign 1 ETCD_ELECTION_TIMEOUT=1s
    assert_first 1 "$settings_file, were not read" etcd config check
    mistake_in_m1 err 'invalid value .*1s.* for ETCD_ELECTION_TIMEOUT'

    assign 1 "ETCD_LISTEN_PEER_URLS=http://$network.99:2380"
    mistake_in_m1 err 'cannot assign requested address'

    assign 1 "ETCD_ADVERTISE_CLIENT_URLS=http://$network.11:2380"
    run m1 systemctl restart etcd
    assert_prints m2 '^m1 *unknown' etcdctl top
    assert_first 2 'peer port' etcdctl doctor "--endpoints=http://$network.11:2380"
    mistake_in_m1 warning 'peer port'

    sh_in m1 "systemctl stop etcd; systemd-run -q -u other systemd-socket-activate -l 127.0.0.1:2379 -a true; sleep 1"
    restart 1
    assert_diagnosis 1 err 'address already in use'
    take_advice 1
    run m1 kill "$(grep -oP 'pid=\K\d+' "$work/output")"
    assert_repaired

    quietly m1 "umask 077; mkdir /etc/etcd/tls; cd /etc/etcd/tls; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 \
        -nodes -subj /CN=m1 -keyout server.key -out server.crt"
    assign 1 ETCD_CERT_FILE=/etc/etcd/tls/server.crt ETCD_KEY_FILE=/etc/etcd/tls/server.key ETCD_LISTEN_METRICS_URLS=https://127.0.0.1:2381
    restart 1
    assert_diagnosis 1 err 'permission denied'
    take_advice 1
    wait_active 30
    assert_value kept yes
    assert_voters "m1 m2 m3"
}

# mistake_in_m1 PRIORITY PATTERN
mistake_in_m1() {
    restart 1
    assert_diagnosis 1 "$@"
    take_advice 1
    restart 1
    assert_repaired
}

scenario_mistake_drop_ins() {
    install_and_start
    put kept yes
    assert_eq "$(run m1 journalctl -q -u etcd -t etcd -p warning -o cat)" "" "warnings of a healthy start"
    assert_eq "$(run m1 journalctl -q -t etcd -o cat --output-fields=SYSLOG_FACILITY | sort -u)" 3 facility
    # The advice of a reload must not leave the keys behind.
    assign 1 ETCD_DATA_DIR=/var/lib/etcd/typo
    run m1 systemctl reload etcd
    await_advice 1 'need a restart'
    assert_prints m1 'has served keys from /var/lib/etcd,' sh -c "$(cut -d'`' -f2 "$work/status")"
    assert_value kept yes

    # Nor must the advice about a line that has never applied.
    assign 1 ETCD_DATA_DIR=/var/lib/etcd ETCD_LOG_FORMAT=json 'export ETCD_DATA_DIR=/var/lib/etcd/typo'
    run m1 systemctl restart etcd
    await_advice 1 'first stop etcd and move.*write ETCD_DATA_DIR='

    # Any user can read the status line.
    assign 1 'ETCD_SNAPSHOT_COUNT="5000' ETCD_DISCOVERY_PASSWORD=secret
    local action
    for action in reload 'restart --no-block'; do
        sh_in m1 "systemctl $action etcd; sleep 1"
        await_advice 1 'is not closed'
        ! run m1 grep secret /tmp/line || fail "the status has the password"
    done
    sh_in m1 "sed -i '/^export/,\$d' $settings_file"
    run m1 systemctl restart etcd
    run m1 journalctl -q -t etcd -n 3 -o cat | jq -e .msg >/dev/null

    drop_in 1-shell WatchdogSec=6s NotifyAccess=main KillMode=mixed ExecStart= 'ExecStart=/bin/sh -c "/usr/bin/etcd; true"'
    assert_prints m1 'behind a shell' etcd config check --unit
    local settings invocation
    mapfile -t settings < <(grep -oP 'fix: add `\K[^`]+' "$work/output")
    drop_in 2-advice "${settings[@]}"
    assert_survives 0
    invocation=$(property InvocationID)
    run m1 systemctl stop etcd
    assert_prints m1 'closed etcd server' journalctl "_SYSTEMD_INVOCATION_ID=$invocation"

    sh_in m1 'rm /etc/systemd/system/etcd.service.d/[12]-*.conf'
    drop_in 1-shell WatchdogSec=6s Type=simple ExecStart= 'ExecStart=/bin/sh -c "/usr/bin/etcd 2>&1 | cat"'
    assert_survives 0
    assert_value kept yes
    drop_in 1-shell WatchdogSec=6s ExecStart= 'ExecStart=/usr/bin/etcd gateway start'
    quietly m1 'etcd config check --unit'
    assert_survives 1

    # The reason for an exit is an error in the journal, wherever the log goes.
    drop_in 1-shell
    assign 1 DAEMON_ARGS=--nmae=m1
    restart 1
    assert_diagnosis 1 err 'not defined: -nmae'
    assign 1 DAEMON_ARGS=--log-outputs=stderr "ETCD_LISTEN_PEER_URLS=http://$network.99:2380"
    restart 1
    assert_diagnosis 1 err 'cannot assign requested address'
}

# assert_survives STATUS-OF-RELOAD: neither the watchdog nor a reload ends the service.
assert_survives() {
    local invocation
    run m1 systemctl restart etcd
    invocation=$(property InvocationID)
    sleep 10
    assert_eq "$(sh_in m1 'systemctl reload etcd 2>/dev/null && echo 0 || echo 1')" "$1" "exit status of a reload"
    assert_eq "$(property ActiveState) $(property InvocationID)" "active $invocation" "the service"
}

scenario_unused_peer_url_is_no_mistake() {
    install_and_start
    sh_in m1 'systemctl stop etcd; rm -r /var/lib/etcd/member'
    assign 1 "ETCD_INITIAL_ADVERTISE_PEER_URLS=http://$network.11:2380"
    run m1 systemctl start etcd
    assert_prints m1 'warnings: 0' etcd config check --unit
    assert_no_warnings 1
}
