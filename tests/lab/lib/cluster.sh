# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# Helpers for clusters on m1, m2 and m3.

all_endpoints=https://$network.11:2379,https://$network.12:2379,https://$network.13:2379
# The client certificate of docs/manual-cluster.md, and the one that `etcd cert issue web` writes.
as_client='ETCDCTL_CACERT=/etc/etcd/pki/ca.crt ETCDCTL_CERT=/etc/etcd/pki/client.crt ETCDCTL_KEY=/etc/etcd/pki/client.key'
as_web='set -a; . /etc/etcd/clients/web/etcd.env; set +a'

# Boots m2 and m3, and installs the packages on all three, with $install_with if that is set.
boot_all() {
    boot m2 2
    boot m3 3
    local number
    for number in 1 2 3; do quietly m$number "${install_with:-$dpkg_install}"; done
}

# new_machine NUMBER: boots an empty machine in place of the one with that number, and installs the packages.
new_machine() {
    halt "m$1"
    sleep 1
    boot "m$1" "$1"
    quietly "m$1" "$dpkg_install"
}

# state NUMBER PROPERTY [UNIT]
state() { run "m$1" systemctl show -P "$2" "${3:-etcd}"; }

# On each machine within a minute, without a restart.
all_active() {
    local number
    for number in 1 2 3; do
        until_in m$number 'systemctl is-active -q etcd' 60 || fail "etcd is not active on m$number"
        assert_eq "$(state $number ActiveState) $(state $number NRestarts)" "active 0" "state and restarts on m$number"
    done
}

# configure NUMBER: as in docs/manual-cluster.md, removes the empty member, then installs certificates and settings.
configure() {
    sh_in "m$1" 'systemctl stop etcd; rm -r /var/lib/etcd/member'
    sh_in m1 "cd /tmp/pki; tar -c client.* -C n$1 ca.crt peer-ca.crt {server,peer}.{crt,key}" |
        sh_in "m$1" 'cd /etc/etcd/pki; tar -x --no-same-owner; systemd-tmpfiles --create etcd.conf'
    guide "cluster settings" | sed "s/^ETCD_NAME=.*/ETCD_NAME=n$1/; /^ETCD.*_ADVERTISE_/s/$network\.11/$network.1$1/" |
        sh_in "m$1" 'cat >>/etc/etcd/config/etcd.conf'
}

# The three machines of docs/manual-cluster.md before the first start.
configure_all() {
    boot_all
    quietly m1 "cd /tmp; $(guide "cluster tls recipe")"
    local number
    for number in 1 2 3; do configure $number; done
}

# The cluster of docs/manual-cluster.md, with a client's key for the group etcd.
start_cluster() {
    configure_all
    local number
    for number in 1 2 3; do sh_in m$number 'systemd-tmpfiles --create etcd.conf; systemctl enable -q --now --no-block etcd'; done
    all_active
}

# The cluster of docs/clusters.md.
create_cluster() {
    boot_all
    follow m1 "cluster init"
    together "cluster join" "$(with_token)" 2 3
}

# Prints a sed script that puts the token that `follow` has just printed into a code block.
with_token() {
    local token
    token=$(grep -o 'etcd1-[A-Za-z0-9_-]*' "$work/guide.log") || fail "no token in: $(cat "$work/guide.log")"
    echo "s/TOKEN/$token/; s/replace n2/replace m2/"
}

# together NAME SED-SCRIPT NUMBER…: runs a code block of the manual on several machines concurrently.
together() { at_once "$(guide "$1" | sed "$2")" "${@:3}"; }

member_id() { run m1 etcdctl member list | awk -F', ' -v name="m$1" '$3 == name { print $1 }' | grep . || fail "no member m$1"; }

# assert_voters NAMES: m1 lists exactly these voters, and all members are healthy.
assert_voters() {
    assert_eq "$(run m1 etcdctl member list | awk -F', ' '$6 == "false" { print $3 }' | sort | xargs)" "$1" voters
    quietly m1 'etcdctl endpoint health --cluster'
    assert_eq "$(count 'is healthy' "$work/output")" "$(wc -w <<<"$1")" "healthy members"
}

# assert_no_warnings NUMBER…: in config check and in the status line.
assert_no_warnings() {
    local number status
    for number; do
        quietly "m$number" 'etcd config check --unit'
        grep -q 'errors: 0, warnings: 0' "$work/output" || fail "config check on m$number: $(cat "$work/output")"
        status=$(state "$number" StatusText)
        [[ $status != *:* ]] || fail "status of m$number: $status"
    done
}

# set_on NUMBER NAME=VALUE…: with the store's credentials in the environment.
set_on() {
    local began=$EPOCHREALTIME
    quietly "m$1" "$store_variables etcd cluster set ${*:2}" 400
    note "set ${*:2} on m$1: $(ms_since "$began") ms"
}

# assert_agree NUMBER…: the first of these hosts shows that exactly they agree. The output is in $work/guide.log.
assert_agree() {
    local names
    names=$(printf 'm%s\n' "$@" | sort | xargs)
    follow "m$1" "cluster settings shown"
    grep -qxF "These hosts agree: ${names// /, }." "$work/guide.log" || fail "the hosts do not agree: $(<"$work/guide.log")"
}

# assert_runs_with NAME=VALUE NUMBER…: the variable is in each member's environment, and once in its file.
assert_runs_with() {
    local number
    for number in "${@:2}"; do
        assert_eq "$(run "m$number" cat "/proc/$(state "$number" MainPID)/environ" | tr '\0' '\n' | sed -n "/^${1%%=*}=/p")" "$1" "the member on m$number"
        assert_eq "$(run "m$number" sed -n "s/\"//g; /^${1%%=*}=/p" /etc/etcd/config/etcd.conf)" "$1" "etcd.conf on m$number"
    done
}

# start_load SETTINGS [PAUSE]: a client on m1 writes new keys, and records those that were acknowledged.
start_load() {
    sh_in m1 "rm -f /var/tmp/stop; while [ ! -e /var/tmp/stop ]; do $1; key=/web/\$EPOCHREALTIME
        etcdctl put \$key x >/dev/null 2>>/var/tmp/errors && echo \$key >>/var/tmp/acknowledged || echo \$key >>/var/tmp/failed
        sleep ${2:-0.05}; done" &
    load=$!
    sleep 2
}

# stop_load [FAILURES-MAX]: no acknowledged write is lost.
stop_load() {
    sleep 1
    run m1 touch /var/tmp/stop /var/tmp/failed
    wait "$load"
    local acknowledged errors
    acknowledged=$(sh_in m1 'wc -l </var/tmp/acknowledged')
    errors=$(sh_in m1 'wc -l </var/tmp/failed; rm /var/tmp/failed')
    note "$acknowledged writes acknowledged, $errors failed"
    [[ $acknowledged -gt 10 && $errors -le ${1:-$errors} ]] || fail "load: $(run m1 tail -n 2 /var/tmp/errors)"
    assert_nothing_lost
}

# $client_settings is a command that sets the variables for etcdctl, if it needs any.
assert_nothing_lost() {
    assert_eq "$(sh_in m1 "${client_settings:-:}
        # First, because the writer may still run.
        sort /var/tmp/acknowledged >/var/tmp/expected
        etcdctl get --prefix /web/ --keys-only | sort | comm -13 - /var/tmp/expected | wc -l")" 0 "lost writes"
}
