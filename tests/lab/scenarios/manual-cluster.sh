# shellcheck shell=bash disable=SC2034,SC2154

# The guide's three machines: started minutes apart, then restarted one by one while clients write.
scenario_cluster() {
    configure_all || return 1
    sh_in m1 'systemctl enable --now etcd' 2>/dev/null &
    sleep "$apart_seconds"
    say "    the first, alone for $apart_seconds s: $(state 1 ActiveState), Status: $(state 1 StatusText)"
    is "$(state 1 ActiveState) $(state 1 NRestarts)" "activating 0" "state and restarts of the first" || return 1
    sh_in m2 'systemctl enable --now etcd' 2>/dev/null || { wrong "the second: $(state 2 StatusText)"; return 1; }
    sleep "$apart_seconds"
    sh_in m3 'systemctl enable --now etcd' 2>/dev/null || { wrong "the third: $(state 3 StatusText)"; return 1; }
    all_active || return 1

    # Ten clients in turn with all members; each put is a process and a connection of its own.
    local environment="export ETCDCTL_ENDPOINTS=https://$network.11:2379,https://$network.12:2379,https://$network.13:2379 ETCDCTL_CACERT=/etc/etcd/pki/ca.crt ETCDCTL_CERT=/etc/etcd/pki/client.crt ETCDCTL_KEY=/etc/etcd/pki/client.key"
    sh_in m1 "$environment; etcdctl doctor" >"$work/doctor" || { wrong "doctor: $(cat "$work/doctor")"; return 1; }
    sh_in m1 "$environment; for client in 1 2 3 4 5 6 7 8 9 10; do
        while [ ! -e /tmp/stop ]; do etcdctl put \$client x >/dev/null 2>>/tmp/bad && echo \$EPOCHREALTIME || echo FAILED; done >/tmp/puts.\$client &
        done; wait" &
    local load=$! stops='' took_ms
    sleep 3
    for number in 1 2 3; do
        local began=$EPOCHREALTIME
        run m$number systemctl stop etcd
        took_ms=$(bc_ms "$began")
        stops+=" $took_ms"
        [[ $took_ms -le 1500 ]] || { wrong "m$number needed $took_ms ms to stop"; return 1; }
        run m$number systemctl start etcd || { wrong "restart of m$number: $(state $number StatusText)"; return 1; }
        sleep 3
    done
    sh_in m1 'touch /tmp/stop'
    wait $load
    local count failed gap_ms
    read -r count failed gap_ms < <(sh_in m1 'cat /tmp/puts.*' | sort | awk '/FAILED/ { failed++; next }
        { if (n++ && $1 - last > gap) gap = $1 - last; last = $1 } END { printf "%d %d %d\n", n, failed, gap * 1000 }')
    say "    rolling restart: $count puts, $failed failed, longest time without one $gap_ms ms; stops took$stops ms"
    is "$failed" 0 "failed puts ($(sh_in m1 'head -n 2 /tmp/bad'))" || return 1
    [[ $gap_ms -le 100 ]] || { wrong "no put for $gap_ms ms, at most 100 wanted"; }
}

# The other procedures in docs/manual-cluster.md: growing to three members, replacing a failed one, recovering from quorum loss.
scenario_members() {
    boot_all && boot m4 "$release" 4 || return 1
    sh_in m4 'dpkg -i /packages/etcd-server_*.deb /packages/etcd-client_*.deb' >"$work/dpkg.log" 2>&1 || { wrong "dpkg -i on m4"; return 1; }
    sh_in m1 "set -e; cd /tmp; $(guide "cluster tls recipe"); member n4 $network.14" >"$work/tls.log" 2>&1 ||
        { wrong "recipe: $(tail -n 5 "$work/tls.log")"; return 1; }
    local number added id
    put a 1 || return 1
    id=$(sh_in m1 'etcdctl member list | cut -d, -f1')
    sh_in m1 "etcdctl member update $id --peer-urls=https://$network.11:2380" >/dev/null || { wrong "member update"; return 1; }
    sh_in m1 'cp -a /var/lib/etcd/member /var/tmp/'
    for number in 1 2 3 4; do configure $number || return 1; done
    sh_in m1 'mv /var/tmp/member /var/lib/etcd/ && systemctl start etcd' || { wrong "restart with an address: $(state 1 StatusText)"; return 1; }

    # as_told NUMBER ARGUMENTS: an etcdctl command on m1, whose variables a new member then starts with.
    as_told() {
        local new=$1
        shift
        # No member is added before the others have been connected for five seconds.
        sleep 6
        added=$(sh_in m1 "$as_client etcdctl --endpoints=https://$network.11:2379 $* 2>&1")
        [[ $(grep -c '^ETCD_' <<<"$added") -eq 4 ]] || { wrong "etcdctl $*: $added"; return 1; }
        grep '^ETCD_' <<<"$added" | sh_in "m$new" 'cat >>/etc/etcd/config/etcd.conf; systemctl enable --now etcd' 2>/dev/null ||
            { wrong "the new member n$new: $(state "$new" StatusText)"; return 1; }
    }
    as_told 2 member add n2 --learner --peer-urls=https://$network.12:2380 || return 1
    id=$(sed -n 's/^Member *\([0-9a-f]*\) added.*/\1/p' <<<"$added")
    sh_in m1 "for i in \$(seq 100); do $as_client etcdctl --endpoints=https://$network.11:2379 member promote $id && exit 0; sleep 0.2; done; exit 1" >"$work/promote.log" 2>&1 ||
        { wrong "promote: $(tail -n 1 "$work/promote.log")"; return 1; }
    as_told 3 member add n3 --peer-urls=https://$network.13:2380 && all_active || return 1
    halt m2
    as_told 4 member replace n2 n4 --peer-urls=https://$network.14:2380 || return 1
    is "$(sh_in m4 "$as_client etcdctl --endpoints=https://127.0.0.1:2379 get a --print-value-only" 2>&1)" 1 "a on n4" || return 1
    halt m3
    halt m4
    follow m1 "cluster recover" && no_warnings 1 || return 1
    is "$(sh_in m1 "$as_client etcdctl --endpoints=https://127.0.0.1:2379 get a --print-value-only" 2>&1)" 1 "a after the loss of the quorum"
}

# Bootstraps three machines as in docs/discovery.md: with DNS, then with a discovery service.
scenario_discovery() {
    boot_all || return 1
    local number kind result=0 records=(--host-record="discovery.example.com,$network.11")
    for number in 1 2 3; do
        records+=(--host-record="n$number.example.com,$network.1$number"
            --srv-host="_etcd-server-ssl._tcp.example.com,n$number.example.com,2380")
    done
    dnsmasq --keep-in-foreground --conf-file=/dev/null --no-hosts --no-resolv --bind-interfaces --except-interface=lo \
        --listen-address=$network.1 "${records[@]}" 2>"$work/dnsmasq.log" &
    local server=$!
    sh_in m1 "set -e; cd /tmp; $(guide "cluster tls recipe" | sed 's/DNS:$1,/&DNS:$1.example.com,DNS:discovery.example.com,/')" >"$work/tls.log" 2>&1 ||
        { wrong "recipe: $(tail -n 5 "$work/tls.log")"; result=1; }
    for number in 1 2 3; do
        configure $number || result=1
        sh_in m$number "echo nameserver $network.1 >/etc/resolv.conf; sed '/^ETCD_INITIAL_CLUSTER=/d' -i /etc/etcd/config/etcd.conf
            cp /etc/etcd/config/etcd.conf /tmp/without-members"
    done
    # The etcd to find each other through.
    sh_in m1 "sed 's/:2379/:32379/; s/:2380/:32380/; s/^ETCD_NAME=.*/ETCD_NAME=discovery/' /tmp/without-members >/etc/etcd/discovery.conf
        systemctl start etcd@discovery && $as_client etcdctl --endpoints=https://discovery.example.com:32379 put /_etcd/registry/TOKEN/_config/size 3" >/dev/null ||
        { wrong "etcd@discovery: $(state 1 StatusText etcd@discovery)"; result=1; }
    for kind in dns token; do
        for number in 1 2 3; do
            guide "discovery by $kind" | sed "s/n1/n$number/; s/:2379/:32379/" | sh_in m$number "systemctl stop etcd; rm -rf /var/lib/etcd/member
                cat /tmp/without-members - >/etc/etcd/config/etcd.conf; systemctl --no-block start etcd"
        done
        [[ $result -eq 0 ]] && all_active &&
            is "$(sh_in m1 "$as_client etcdctl --endpoints=https://$network.13:2379 member list | grep -c started")" 3 "members found by $kind" || result=1
    done
    kill $server
    return $result
}
