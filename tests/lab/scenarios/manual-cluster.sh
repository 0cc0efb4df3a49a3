# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/manual-cluster.md and docs/discovery.md.

# etcdctl_on NUMBER ARGUMENTS: against the member on that machine.
etcdctl_on() { sh_in "m$1" "$as_client etcdctl --endpoints=https://127.0.0.1:2379 $2"; }

# Three machines that start minutes apart, and then restart one by one while clients write.
scenario_cluster() {
    configure_all
    quietly m1 'systemctl enable etcd; systemctl start --no-block etcd'
    sleep "$apart_seconds"
    note "the first, alone for $apart_seconds s: $(state 1 ActiveState), Status: $(state 1 StatusText)"
    assert_eq "$(state 1 ActiveState) $(state 1 NRestarts)" "activating 0" "state and restarts of the first"
    quietly m2 'systemctl enable --now etcd' 180
    sleep "$apart_seconds"
    quietly m3 'systemctl enable --now etcd' 180
    all_active

    local environment="export ETCDCTL_ENDPOINTS=$all_endpoints $as_client"
    quietly m1 "$environment; etcdctl doctor"
    # Ten clients; each put is a process and a connection of its own.
    sh_in m1 "$environment; for client in {1..10}; do
        while [ ! -e /tmp/stop ]; do
            etcdctl put \$client x >/dev/null 2>>/tmp/bad && echo \$EPOCHREALTIME || echo FAILED
        done >/tmp/puts.\$client &
        done; wait" &
    local load=$! stops='' transfers='' number began took summary puts errors gap
    sleep 3
    for number in 1 2 3; do
        began=$EPOCHREALTIME
        run m$number systemctl stop etcd
        took=$(ms_since "$began")
        stops+=" $took"
        assert_eq "$(state $number Result)" success "the stop of m$number"
        transfers+=$(sh_in m$number "journalctl --sync; journalctl -u etcd -o cat --since @$began" | sed -n '/^leadership transfer/p')
        run m$number systemctl start etcd
        sleep 3
    done
    run m1 touch /tmp/stop
    wait $load
    summary=$(sh_in m1 'cat /tmp/puts.*' | sort | awk '/FAILED/ { failed++; next }
        { if (n++ && $1 - last > gap) gap = $1 - last; last = $1 } END { printf "%d %d %d\n", n, failed, gap * 1000 }')
    read -r puts errors gap <<<"$summary"
    note "rolling restart: $puts puts, $errors failed, longest time without one $gap ms; stops took$stops ms"
    [[ $puts -gt 0 && $errors -eq 0 ]] || fail "failed puts: $(run m1 head -n 2 /tmp/bad)"
    [[ $transfers == *"transfer finished"* && $transfers != *"transfer failed"* ]] || fail "a stop caused an election: $transfers"
}

# add_member NUMBER ARGUMENTS: runs `etcdctl member ARGUMENTS` on m1, and starts the new member with the variables that it prints.
add_member() {
    # No member is added before the others have been connected for five seconds.
    sleep 6
    quietly m1 "$as_client etcdctl --endpoints=https://$network.11:2379 member $2 --peer-urls=https://$network.1$1:2380"
    cp "$work/output" "$work/added"
    [[ $(count ^ETCD_ "$work/added") -eq 4 ]] || fail "etcdctl member $2: $(cat "$work/added")"
    grep ^ETCD_ "$work/added" | quietly "m$1" 'cat >>/etc/etcd/config/etcd.conf; systemctl enable --now etcd' 180
}

# Growing to three members, replacing a failed one, and recovering from quorum loss.
scenario_members() {
    boot_all
    new_machine 4
    quietly m1 "cd /tmp; $(guide "cluster tls recipe"); member n4 $network.14"
    local number id
    put a 1
    id=$(run m1 etcdctl member list | cut -d, -f1)
    quietly m1 "etcdctl member update $id --peer-urls=https://$network.11:2380"
    run m1 cp -a /var/lib/etcd/member /var/tmp/
    for number in 1 2 3 4; do configure $number; done
    sh_in m1 'mv /var/tmp/member /var/lib/etcd/; systemctl start etcd' 180

    add_member 2 "add n2 --learner"
    id=$(sed -n 's/^Member *\([0-9a-f]*\) added.*/\1/p' "$work/added")
    until_in m1 "$as_client etcdctl --endpoints=https://$network.11:2379 member promote $id" 30 || fail "the learner is not promoted"
    add_member 3 "add n3"
    all_active
    halt m2
    add_member 4 "replace n2 n4"
    assert_eq "$(etcdctl_on 4 'get a --print-value-only')" 1 "a on n4"
    halt m3 m4
    follow m1 "cluster recover"
    assert_no_warnings 1
    assert_eq "$(etcdctl_on 1 'get a --print-value-only')" 1 "a after the loss of the quorum"
}

# "Recovery without etcd cluster" in docs/reference/cluster.md. tests/it/forcing.rs covers --force-new-cluster.
scenario_recovery_by_hand() {
    start_cluster
    etcdctl_on 1 'put a 1' >/dev/null
    halt m3
    sh_in m2 'systemctl stop etcd.socket etcd'
    sh_in m1 'systemctl stop etcd.socket etcd'
    follow_steps m1 "recovery by hand"
    quietly m1 'systemctl start etcd' 180
    assert_eq "$(etcdctl_on 1 'get a --print-value-only')" 1 "a after the recovery"
    assert_eq "$(etcdctl_on 1 'get a -w fields' | sed -n 's/^"Revision" : //p')" 2000000000 "the revision after the recovery"

    sh_in m2 'mv -T /var/lib/etcd/member /var/lib/etcd/member.before-restore'
    add_member 2 "add n2 --promote"
    until_in m2 "$as_client etcdctl --endpoints=https://127.0.0.1:2379 get a" 60 || fail "n2 has not joined"
    assert_eq "$(etcdctl_on 2 'get a --print-value-only')" 1 "a on the other survivor"
}

# Bootstraps three machines with DNS, then with a discovery service.
scenario_discovery() {
    require_program dnsmasq
    boot_all
    local number kind records=(--host-record="discovery.example.com,$network.11")
    for number in 1 2 3; do
        records+=(--host-record="n$number.example.com,$network.1$number"
            --srv-host="_etcd-server-ssl._tcp.example.com,n$number.example.com,2380")
    done
    dnsmasq --keep-in-foreground --conf-file=/dev/null --no-hosts --no-resolv --bind-interfaces --except-interface=lo \
        --pid-file= --listen-address="$network.1" "${records[@]}" &
    disown
    quietly m1 "cd /tmp; $(guide "cluster tls recipe" | sed 's/DNS:$1,/&DNS:$1.example.com,DNS:discovery.example.com,/')"
    for number in 1 2 3; do
        configure $number
        sh_in m$number "echo nameserver $network.1 >/etc/resolv.conf; sed '/^ETCD_INITIAL_CLUSTER=/d' -i /etc/etcd/config/etcd.conf
            cp /etc/etcd/config/etcd.conf /tmp/without-members"
    done
    quietly m1 "sed 's/:2379/:32379/; s/:2380/:32380/; s/^ETCD_NAME=.*/ETCD_NAME=discovery/' /tmp/without-members >/etc/etcd/discovery.conf
        systemctl start etcd@discovery
        $as_client etcdctl --endpoints=https://discovery.example.com:32379 put /_etcd/registry/TOKEN/_config/size 3"
    for kind in dns token; do
        for number in 1 2 3; do
            guide "discovery by $kind" | sed "s/n1/n$number/; s/:2379/:32379/" |
                sh_in m$number "systemctl stop etcd; rm -rf /var/lib/etcd/member
                    cat /tmp/without-members - >/etc/etcd/config/etcd.conf; systemctl --no-block start etcd"
        done
        all_active
        assert_eq "$(sh_in m1 "$as_client etcdctl --endpoints=https://$network.13:2379 member list" | count started)" 3 \
            "members found by $kind"
    done
}
