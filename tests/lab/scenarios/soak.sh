# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# All features at once. m1 runs the applications, m2 to m4 vote, and m5 is a standby. m2 gets no faults, so that leaks show there.
# The WAL takes 45 minutes to reach its limit, so a run of less than 90 minutes fails the last check.

soak_endpoints=https://$network.12:2379,https://$network.13:2379,https://$network.14:2379
soak_store="export AWS_ACCESS_KEY_ID=KEY-ID AWS_SECRET_ACCESS_KEY=SECRET-KEY AWS_REGION=r AWS_ALLOW_HTTP=true"
soak_store+=" AWS_ENDPOINT_URL=http://$network.1:9000"
soak_pki=/etc/etcd/pki/cluster

soak_note() { note "$((SECONDS / 60)) min: $*"; }

# soak_host NUMBER PACKAGES: a host with an empty disk. The load writes its quota every eight minutes.
soak_host() {
    rm -rf --one-file-system "$work/m$1.disk"
    add_disk "m$1"
    boot "m$1" "$1"
    quietly "m$1" "dpkg -i $2/etcd-{server,client}_*.deb
        printf '%s\n' ETCD_QUOTA_BACKEND_BYTES=$((64 << 20)) ETCD_MAX_LEARNERS=2 >>/etc/etcd/config/etcd.conf"
}

# soak_join NUMBER ARGUMENTS
soak_join() {
    follow m2 "cluster invite"
    follow "m$1" "cluster join" "$(with_token); s|\$| $2|; 1i $soak_store"
}

soak_issue_credentials() {
    follow m2 "kubernetes credentials"
    follow m2 "patroni credentials"
    quietly m2 'etcd cert issue web --prefix /web/ --prefix /shared/ --prefix /churn/'
    run m2 tar -C /etc etcd/clients -c | run m1 tar -C /etc -x
}

soak_start_agents() {
    local options
    options=$(jq -cn --arg urls "$soak_endpoints" \
        '{Kind: "Lab", Directory: "/etc/etcd/clients/web", Count: 1000, TTL: 60, Endpoints: ($urls / ",")}')
    sh_in m1 '! systemctl is-active -q agents || systemctl stop agents; rm -f /srv/agents.log'
    run m1 systemd-run -q --unit=agents -E "AGENT_OPTIONS=$options" \
        sh -c 'exec load.test -test.run=TestAgentProcess <>/srv/revisions >/srv/agents.log 2>&1'
    soak_await_agents 0
}

# soak_await_agents REVISION: all have their leases, and every event up to that revision.
soak_await_agents() {
    quietly m1 "touch /srv/agents.log; before=\$(wc -l </srv/agents.log); echo $1 >/srv/revisions &
        while systemctl is-active -q agents && [ \$(wc -l </srv/agents.log) = \$before ]; do sleep 0.5; done
        tail -n 3 /srv/agents.log; systemctl is-active agents; ! grep -vx complete /srv/agents.log" 180
}

soak_start_applications() {
    soak_issue_credentials
    kubeadm_settings | sh_in m1 'cat /etc/etcd/clients/*/kubeadm.yaml - >/tmp/kubeadm.yaml'
    quietly m1 "for phase in 'certs all' 'kubeconfig all' 'control-plane apiserver'; do
        kubeadm init phase \$phase --config /tmp/kubeadm.yaml; done"
    start_api_server
    follow m1 "patroni recipe"
    assert_primary m1
    primary_key=$(soak_leader_key)
    soak_start_agents
    jq -n --arg at "$network" '{global: {scrape_interval: "15s", evaluation_interval: "15s"}, rule_files: ["etcd.rules.yml"],
        scrape_configs: [{job_name: "etcd", static_configs: [{targets: [range(12; 16) | "\($at).\(.):2381"]}]}]}' |
        sh_in m1 'cat >/etc/prometheus/prometheus.yml'
    sh_in m1 'cat >/etc/prometheus/etcd.rules.yml' <"$repo/packaging/monitoring/etcd.rules.yml"
    sh_in m1 'touch /srv/{large,objects}; cat >/srv/churn; systemd-run -q --unit=churn bash /srv/churn' <<SCRIPT
$as_web
for ((i = 0; ; i++)); do
    head -c 1300000 /dev/urandom | etcdctl put /churn/large >>/srv/large
    etcdctl put /shared/key \$i
    $kubectl create configmap soak-\$i -o name >>/srv/objects
    sleep 9
done
SCRIPT
    start_load "$as_web" 0.5
}

soak_leader_key() { sh_in m2 "etcdctl get --prefix /postgresql-common/ -w fields | grep -A1 '/leader\"'"; }

# Everything is back without an operator, and no application has noticed more than a failed request.
soak_assert_recovered() {
    local number revision file
    until_in m2 "etcdctl --endpoints=$soak_endpoints --cacert=$soak_pki/ca.crt --cert=$soak_pki/admin.crt --key=$soak_pki/admin.key \
        endpoint health" || fail "the voters do not recover"
    revision=$(run m2 etcdctl put /shared/key check -w json | jq .header.revision)
    soak_await_agents "$revision"
    [[ ! -s $work/machines/m5 ]] || until_in m5 "etcdctl get /shared/key --consistency=s --rev=$revision" || fail "the standby is behind"
    for number in 2 3; do
        until_in m$number 'systemctl is-active etcd-backup && systemctl is-active etcd-pki' || fail "a service of m$number is down"
    done
    assert_eq "$(run m2 etcdctl alarm list)" "" alarms
    assert_eq "$(soak_leader_key)" "$primary_key" "Patroni's leader key"
    until_in m1 "$kubectl get --raw /readyz" || fail "the API server is not ready"
    for file in /srv/large /srv/objects /var/tmp/acknowledged; do
        until_in m1 "[ \$(wc -l <$file) -gt $(sh_in m1 "wc -l <$file") ]" || fail "the writer of $file makes no progress"
    done
    assert_nothing_lost
}

# soak_shorten_certificates NUMBER: their validity is not configurable, so they are signed again, for two minutes.
soak_shorten_certificates() {
    run "m$1" cat $soak_pki/private/state.json | jq -j '.. | strings | select(startswith("-----BEGIN")) + "\u0000"' |
        quietly "m$1" "cd $soak_pki"'
        mapfile -d "" pems
        for name in server peer; do
            issuer=$(openssl x509 -in $name.crt -noout -issuer_hash)
            for ca in "${pems[@]}"; do [[ $(openssl x509 -noout -subject_hash <<<"$ca") != "$issuer" ]] || break; done
            for key in "${pems[@]}"; do
                ! short=$(openssl x509 -in $name.crt -CA <(echo "$ca") -CAkey <(echo "$key") \
                    -not_before $(date -ud -1day +%Y%m%d%H%M%SZ) -not_after $(date -ud +2min +%Y%m%d%H%M%SZ)) || break
            done
            [ -n "$short" ]
            cp -p $name.crt short
            { echo "$short"; sed "1,/END CERT/d" $name.crt; } >short
            mv short $name.crt
        done'
}

soak_pids() { run m2 systemctl show -P MainPID etcd etcd-backup etcd-pki | xargs; }

soak_sample() {
    sh_in m2 'for unit in etcd etcd-backup etcd-pki; do
            cd /proc/$(systemctl show -P MainPID $unit)
            awk -v unit=$unit "/^RssAnon/ { print unit \"\theap MiB\t\" \$2 / 1024 }" status
            printf "$unit\tdescriptors\t%d\n" $(ls fd | wc -l)
        done
        for directory in /var/lib/etcd /var/lib/etcd-backup /etc/etcd; do
            printf "$directory\tfiles\t%d\n" $(find $directory/ -type f | wc -l)
        done
        printf "etcd\tdatabase MiB\t%d\n" $(du -m /var/lib/etcd/member/snap/db | cut -f1)' >>"$work/samples"
}

# soak_fault ROUND: eighteen rounds give each host each fault, the voters both as the leader and as a follower.
soak_fault() {
    local number=$((3 + $1 % 3)) faults=(kill reboot power-off) leader=2 fault
    fault=${faults[($1 + $1 / 3) % 3]}
    [[ $number -eq 5 || $(($1 % 2)) -eq 1 ]] || leader=$number
    quietly m2 "set -a; . $soak_pki/etcdctl.env; ETCDCTL_ENDPOINTS=$soak_endpoints etcdctl move-leader m$leader"
    soak_note "$fault m$number; m$leader leads"
    case $fault in
        kill) sh_in m$number 'systemctl kill --kill-whom=main --signal=KILL etcd etcd-pki; pkill -KILL -x etcdctl || :' ;;
        reboot) stop_machine m$number RTMIN+4 60 ;;
        power-off) power_off m$number ;;
    esac
    sleep 10
    [[ $fault == kill ]] || boot m$number $number starting
}

soak_replace_host() {
    soak_note "replacing m4"
    power_off m4
    soak_host 4 /packages
    soak_join 4 "--replace m4"
}

soak_rotate_cas() {
    soak_note "rotating the CAs"
    follow m2 "rotate ca"
    soak_assert_recovered
    soak_issue_credentials
    quietly m1 "chown -R postgres /etc/etcd/clients/patroni; systemctl restart kube-apiserver 'patroni@*'"
    soak_start_agents
    assert_primary m1
    primary_key=$(soak_leader_key)
    follow m3 "rotate ca finish"
}

# The faults change the leader, and the certificates are short-lived. No other alert has a cause.
soak_assert_alerts() {
    local query='promtool query instant http://127.0.0.1:9090' fired
    assert_eq "$(sh_in m1 "$query etcd_server_has_leader==1" | count job)" 4 "members in Prometheus"
    fired=$(sh_in m1 "$query -o json 'max_over_time(ALERTS{alertstate=\"firing\"}[1w])'" | jq -r '[.[].metric.alertname] | unique[]')
    soak_note "alerts: ${fired//$'\n'/ }"
    assert_eq "$(sed '/^EtcdLeaderChanges$/d; /^EtcdCertificateExpires$/d' <<<"$fired")" "" "alerts without a cause"
}

soak_assert_restore() {
    local revision number restored=http://127.0.0.1:12379
    revision=$(run m2 etcdctl put /end 1 -w json | jq .header.revision)
    local dump="etcdctl get '' --prefix --consistency=s --rev=$revision -w json"
    for number in 2 3 4 5; do
        until_in m$number "$dump >/srv/dump" || fail "m$number does not reach revision $revision"
    done
    until_in m2 "($with_settings; etcdutl snapshot restore --from=\$ETCD_BACKUP_TO --revision=$revision --bump-revision=0 --disable-auth \
        --data-dir=/srv/restored &>/srv/restore.log)" 600 || fail "no restore: $(run m2 tail -n 3 /srv/restore.log)"
    quietly m2 "systemd-run -q -p Type=notify etcd --data-dir=/srv/restored --listen-peer-urls=http://127.0.0.1:12380 \
        --listen-client-urls=$restored --advertise-client-urls=$restored"
    sh_in m2 "$dump --endpoints=$restored" | jq -ce '.kvs[]' >"$work/restored"
    for number in 2 3 4 5; do run m$number cat /srv/dump | jq -c '.kvs[]' | cmp - "$work/restored"; done
    soak_note "the restore and all members have the same $(wc -l <"$work/restored") keys at revision $revision"
}

soak_set_up() {
    local number names
    CGO_ENABLED=0 go -C "$repo/tests/load" test -c -o "$work/load.test"
    unpack_root
    add_disk m1
    boot m1 1
    read -ra names <<<"$(guide "patroni packages" | sed 's/^apt-get install //')"
    install_from_debian m1 "${names[@]}" prometheus
    install_kubernetes
    quietly m1 "install /dev/stdin /usr/bin/load.test; dpkg -i /former/etcd-client_*.deb
        mkfifo /srv/revisions; echo $network.11 m1 >>/etc/hosts" <"$work/load.test"
    start_store
    for number in 2 3 4; do soak_host $number /former; done
    # The former release may lack `etcd cluster set`, and its hosts archive only if they are told to.
    follow m2 "cluster init with options" "1i $soak_store"$'\n'"s/age1.../$(recovery_key recovery.key)/; s/retention 8h/retention 2m/"
    soak_join 3 "--backup-to s3://bucket/etcd"
    soak_join 4 ""
    soak_start_applications
}

soak() {
    local number round=0 end pid primary_key client_settings=$as_web
    soak_set_up
    SECONDS=0
    for number in 2 3 4; do
        soak_note "upgrading m$number"
        quietly m$number "$dpkg_install"
        soak_assert_recovered
        quietly m$number '[ /proc/$(systemctl show -P MainPID etcd)/exe -ef /usr/bin/etcd ]'
    done
    follow m3 "restrict the member"
    soak_host 5 /packages
    soak_join 5 --learner
    run m1 systemctl restart prometheus
    pid=$(soak_pids)

    for (( ; round < 3 || SECONDS < soak_seconds; round++)); do
        number=$((2 + round % 4)) end=$((SECONDS + 130))
        soak_shorten_certificates $number
        soak_fault $round
        soak_assert_recovered
        while ((SECONDS < end)); do
            soak_sample
            sleep 10
        done
        quietly m$number "for name in server peer; do openssl x509 -checkend 0 -in $soak_pki/\$name.crt; done"
        # In the warm-up, which the growth check ignores.
        [[ $round -ne 0 ]] || soak_replace_host
        [[ $round -ne 1 ]] || soak_rotate_cas
        # A stream moves only when its member fails, so all would end up on m2.
        [[ $((round % 6)) -ne 5 ]] || soak_start_agents
    done

    soak_assert_recovered
    assert_eq "$(soak_pids)" "$pid" "the processes of m2"
    run m1 systemctl stop churn
    stop_load
    quietly m1 "[ -s /srv/objects ]; $kubectl get configmaps -o name >/srv/listed; ! grep -vxFf /srv/listed /srv/objects"
    soak_assert_restore
    soak_assert_alerts
    LAB_SAMPLES=$work/samples "$work/load.test" -test.v -test.run=TestLabLevels | indent
}
