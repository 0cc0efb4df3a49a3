# shellcheck shell=bash disable=SC2034,SC2154

boot_all() {
    boot m2 "$release" 2 && boot m3 "$release" 3 || return 1
    local number command=${install_with:-"dpkg -i ${install_from:-/packages}/etcd-{server,client}_*.deb"}
    for number in 1 2 3; do
        sh_in m$number "$command" >"$work/dpkg.log" 2>&1 ||
            { wrong "$command on m$number: $(tail -n 5 "$work/dpkg.log")"; return 1; }
    done
}

# state NUMBER PROPERTY [UNIT]
state() { run "m$1" systemctl show -P "$2" "${3:-etcd}"; }

# all_active: on each machine within a minute, without a restart.
all_active() {
    local number tries
    for number in 1 2 3; do
        for tries in {1..600}; do
            [[ $(state $number ActiveState) == active ]] && break
            sleep 0.1
        done
        is "$(state $number ActiveState) $(state $number NRestarts)" "active 0" "state and restarts on m$number, which says '$(state $number StatusText)'" || return 1
    done
}

# configure NUMBER: as in docs/manual-cluster.md, removes the empty member, then installs certificates and settings.
configure() {
    sh_in "m$1" 'systemctl stop etcd && rm -r /var/lib/etcd/member' || { wrong "stop m$1"; return 1; }
    sh_in m1 "cd /tmp/pki && tar -c client.* -C n$1 ca.crt peer-ca.crt {server,peer}.{crt,key}" |
        sh_in "m$1" 'cd /etc/etcd/pki && tar -x --no-same-owner && systemd-tmpfiles --create etcd.conf' ||
        { wrong "certificates of m$1"; return 1; }
    guide "cluster settings" | sed "s/^ETCD_NAME=.*/ETCD_NAME=n$1/; /^ETCD.*_ADVERTISE_/s/$network\.11/$network.1$1/" |
        sh_in "m$1" 'cat >>/etc/etcd/config/etcd.conf' || wrong "settings of m$1"
}

# Variables of a client on a machine of the cluster, with the certificate from the guide's recipe.
as_client='ETCDCTL_CACERT=/etc/etcd/pki/ca.crt ETCDCTL_CERT=/etc/etcd/pki/client.crt ETCDCTL_KEY=/etc/etcd/pki/client.key'

# The guide's three machines before the first start.
configure_all() {
    boot_all || return 1
    sh_in m1 "set -e; cd /tmp; $(guide "cluster tls recipe")" >"$work/tls.log" 2>&1 || { wrong "recipe: $(tail -n 5 "$work/tls.log")"; return 1; }
    local number
    for number in 1 2 3; do configure $number || return 1; done
}

# The guide's cluster, with a client's key for the group etcd.
start_cluster() {
    configure_all || return 1
    local number
    for number in 1 2 3; do sh_in m$number 'systemd-tmpfiles --create etcd.conf && systemctl enable -q --now --no-block etcd'; done
    all_active
}

# The command that a guide's command has just printed for other hosts, and the token in it.
printed_command() { sed -n 's/^    \(etcd cluster .*\)/\1/p' "$work/follow.log"; }
with_token() { say "s/TOKEN/$(grep -o 'etcd1-[A-Za-z0-9_-]*' "$work/follow.log")/; s/replace n2/replace m2/"; }

# new_machine NUMBER: boots an empty machine in place of the one with that number, and installs the packages.
new_machine() {
    halt "m$1"
    sleep 1
    boot "m$1" "$release" "$1" && sh_in "m$1" 'dpkg -i /packages/etcd-server_*.deb /packages/etcd-client_*.deb' >"$work/dpkg.log" 2>&1 ||
        wrong "no new machine m$1"
}

# together NAME SED-SCRIPT NUMBER…: runs commands of a guide on several machines at once.
together() {
    local commands number pids=() result=0
    commands=$(guide "$1" | sed "$2")
    for number in "${@:3}"; do
        run "m$number" timeout 300 bash -ec "$commands" >"$work/together.$number" 2>&1 &
        pids[number]=$!
    done
    for number in "${@:3}"; do
        wait "${pids[number]}" || wrong "$1 on m$number: $(tail -n 5 "$work/together.$number")" || result=1
    done
    return $result
}

create_cluster() { boot_all && follow m1 "cluster init" && together "cluster join" "$(with_token)" 2 3; }

# voters NAMES: m1 lists exactly these members, and all of them vote and are healthy.
voters() {
    is "$(sh_in m1 "etcdctl member list | awk -F', ' '\$6 == \"false\" { print \$3 }' | sort | xargs")" "$1" voters &&
        is "$(sh_in m1 'etcdctl endpoint health --cluster 2>&1 | grep -c "is healthy"')" "$(wc -w <<<"$1")" "healthy members"
}

# no_warnings NUMBER…: in config check and in the status line.
no_warnings() {
    local number
    for number; do
        run "m$number" etcd config check --unit >"$work/check" 2>&1
        grep -q 'errors: 0, warnings: 0' "$work/check" || { wrong "config check on m$number: $(cat "$work/check")"; return 1; }
        [[ $(state "$number" StatusText) != *:* ]] || { wrong "status of m$number: $(state "$number" StatusText)"; return 1; }
    done
}

as_web='set -a; . /etc/etcd/clients/web/etcd.env; set +a'

# start_load SETTINGS: a client on m1 writes new keys, and records those that were acknowledged.
start_load() {
    sh_in m1 "rm -f /var/tmp/stop; while [ ! -e /var/tmp/stop ]; do $1; key=/web/\$EPOCHREALTIME
        etcdctl put \$key x >/dev/null 2>>/var/tmp/errors && echo \$key >>/var/tmp/acknowledged || echo \$key >>/var/tmp/failed
        sleep 0.05; done" &
    load=$!
    sleep 2
}

# stop_load [FAILURES-MAX]: no acknowledged write is lost.
stop_load() {
    sleep 1
    run m1 touch /var/tmp/stop /var/tmp/failed
    wait "$load"
    local acknowledged failures
    acknowledged=$(sh_in m1 'wc -l </var/tmp/acknowledged') failures=$(sh_in m1 'wc -l </var/tmp/failed; rm /var/tmp/failed')
    say "    $acknowledged writes acknowledged, $failures failed"
    [[ $acknowledged -gt 10 && $failures -le ${1:-$failures} ]] || { wrong "load: $(run m1 tail -n 2 /var/tmp/errors)"; return 1; }
    nothing_lost
}
# client_settings is a command that sets the variables for etcdctl, if it needs any.
nothing_lost() { is "$(sh_in m1 "${client_settings:-:}; "'etcdctl get --prefix /web/ --keys-only | sort | comm -13 - <(sort /var/tmp/acknowledged) | wc -l')" 0 "lost writes"; }

member_id() { run m1 etcdctl member list | awk -F', ' -v name="m$1" '$3 == name { print $1 }'; }
member_log() { run "m$1" journalctl -u etcd -o cat -n 8 --no-pager; }
