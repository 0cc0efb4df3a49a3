# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# Two hosts and a witness.

# The cluster of docs/witness.md, on machines that keep their files.
create_pair() {
    halt m1
    local number
    for number in 1 2; do
        add_disk m$number
        boot m$number $number
        quietly m$number "$dpkg_install"
    done
    start_store
    follow m1 "cluster init"
    follow m2 "cluster join" "$(with_token)"
    follow m1 "witness add" "1i export AWS_ALLOW_HTTP=true AWS_ENDPOINT_URL=http://$network.1:9000"
    assert_sample "witness add"
    assert_redundant
}

assert_redundant() {
    until_in m1 'etcd cluster status | grep -q "tolerates 1 failure"' || fail "no redundancy: $(run m1 etcd cluster status 2>&1)"
}

# assert_status MACHINE PATTERN
assert_status() {
    until_in "$1" "systemctl show -P StatusText etcd | grep -q '$2'" 30 || fail "the status line of $1 lacks '$2'"
}

scenario_witness() {
    create_pair
    assert_status m2 '2/2 healthy.*witness ok'
    quietly m2 'etcd cluster ok-to-stop; etcdctl member ok-to-stop m1'
    assert_prints m1 'Missing SecretAccessKey' env AWS_ACCESS_KEY_ID=wrong etcd cluster witness add s3://bucket/witness
    quietly m2 'etcd cluster witness add s3://bucket/witness'

    quietly m1 'etcd cert issue web --prefix /web/'
    start_load "$as_web"
    local number
    for number in 1 2 1 2; do
        run m$number systemctl restart etcd
        sleep 1
        assert_redundant
    done
    stop_load 0

    quietly m1 'etcd cluster invite'
    local token
    token=$(grep -o 'etcd1-[A-Za-z0-9_-]*' "$work/output")
    power_off m2
    quietly m1 'etcdctl put alone 1'
    assert_status m1 '1/2 healthy.*SINGLE COPY'
    assert_prints m1 'single copy' etcd cluster status
    assert_prints m1 'would lose the quorum' etcd cluster ok-to-stop --timeout 3s

    boot m3 3
    quietly m3 "$dpkg_install; etcd cluster join $token --replace m2"
    assert_redundant
    run m1 systemctl stop etcd
    quietly m3 'etcdctl put replaced 1'
    run m3 ip route add blackhole "$network.11"
    run m1 systemctl start --no-block etcd
    assert_status m1 'has been running alone'
    assert_prints m1 'the witness does not vote' etcd cluster status
    assert_prints m1 'm3 is running, and uses the witness' etcd cluster recover
    run m3 systemctl stop etcd
    quietly m1 'etcd cluster recover; etcdctl get alone | grep -q 1; etcdctl put recovered 1'
    run m3 systemctl start --no-block etcd
    assert_status m3 'recovered without this member'
    assert_eq "$(run m1 etcd cluster status 2>&1 | count 'witness is at')" 0 "witnesses after a recovery"
}

scenario_witness_grows() {
    create_pair
    boot m3 3
    quietly m3 "$dpkg_install"
    quietly m1 'etcd cluster invite'
    local token
    token=$(grep -o 'etcd1-[A-Za-z0-9_-]*' "$work/output")
    assert_prints m3 'witness remove first' etcd cluster join "$token" --timeout 10s
    follow m2 "witness remove"
    assert_sample "witness remove"
    assert_eq "$(sh_in m1 'wc -c </etc/etcd/pki/cluster/witness.env')" 0 "size of the credentials"
    quietly m3 "etcd cluster join $token"
    assert_voters "m1 m2 m3"
}

# probe_host NUMBER: until the machine stops, writes keys at its own member, and notes when its PostgreSQL accepts a write. The files
# are outside, so that a power failure loses no line.
probe_host() {
    sh_in "m$1" 'while [ ! -e /run/stop ]; do
        key=/web/$EPOCHREALTIME
        if etcdctl --command-timeout=2s --dial-timeout=1s put $key x &>/dev/null; then echo "key $key"; fi
        if timeout 2 runuser -u postgres -- psql -Atqc "INSERT INTO kept VALUES (1)" &>/dev/null; then echo "primary $EPOCHREALTIME $HOSTNAME"; fi
        sleep 0.1
    done' >>"$work/probes" 2>/dev/null || :
}

# A replica has caught up with the primary, on whichever host that is.
assert_replicating() {
    local query="SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND replay_lsn IS NOT NULL"
    until_in m1 "for host in $network.11 $network.12; do psql -h \$host -U postgres -Atqc \"$query\"; done | grep -qx 1" ||
        fail "PostgreSQL has no replica"
}

# Patroni on the same two hosts: each loses power in turn, or the link between them is cut.
scenario_witness_patroni() {
    create_pair
    follow m1 "patroni credentials"
    local names number round victim survivor changes=1
    read -ra names <<<"$(guide "patroni packages" | sed 's/^apt-get install //')"
    run m1 tar -C /etc/etcd -c clients | run m2 tar -C /etc/etcd -x
    for number in 1 2; do
        install_from_debian m$number "${names[@]}"
        # Patroni 3.0 exits if etcd is unreachable at its start.
        quietly m$number 'mkdir /etc/systemd/system/patroni@.service.d
            printf "[Service]\nRestart=on-failure\nRestartSec=3\n" >/etc/systemd/system/patroni@.service.d/restart.conf'
        follow m$number "patroni recipe" "s/--hostip=[0-9.]*/--hostip=$network.1$number/"
        assert_primary m1
    done
    # The shortest lease that Patroni allows. A former primary must be able to rejoin, for which it queries the new one.
    quietly m1 'patronictl -c /etc/patroni/*-main.yml edit-config --force -s ttl=20 -s loop_wait=2 -s retry_timeout=5 \
        -s maximum_lag_on_failover=1073741824 -s postgresql.use_pg_rewind=false -s postgresql.remove_data_directory_on_diverged_timelines=true \
        -s "postgresql.pg_hba=[local all all peer, host all all all trust, host replication all all trust]"'
    assert_eq "$(sql m1 'CREATE TABLE kept (a int)')" "" "a table"
    : >"$work/probes"
    for number in 1 2; do probe_host $number & done
    for ((round = 0; round < ${LAB_FAILURES:-20}; round++)); do
        assert_redundant
        assert_replicating
        victim=$((1 + (round / 2 + round / 6) % 2)) survivor=$((3 - victim))
        if ((round % 2 == 0)); then
            power_off m$victim
            quietly m$survivor "etcdctl --command-timeout=20s put round $round"
            # Not with patronictl, which in 3.0 fails if the first host that it tries is down.
            until_in m$survivor 'runuser -u postgres -- psql -c "INSERT INTO kept VALUES (1)"' || fail "no primary in round $round"
            boot m$victim $victim starting
            probe_host $victim &
        else
            run m$victim ip route add blackhole "$network.1$survivor"
            # Longer than Patroni's lease.
            sleep 23
            assert_eq "$(tail -n 6 "$work/probes" | awk '$1 == "primary" { print $3 }' | sort -u | wc -l)" 1 "primaries during a partition"
            run m$victim ip route del blackhole "$network.1$survivor"
        fi
        # A change of the primary is legitimate once per failure.
        number=$(awk '$1 == "primary"' "$work/probes" | sort -k 2 -n | awk '{ print $3 }' | uniq | wc -l)
        [[ $number -le $((changes + 1)) ]] || fail "two primaries in round $round"
        changes=$number
    done
    assert_redundant
    for number in 1 2; do run m$number touch /run/stop; done
    wait
    awk '$1 == "key" { print $2 }' "$work/probes" | sh_in m1 'cat >/var/tmp/acknowledged'
    assert_nothing_lost
    note "$round failures, $((changes - 1)) changes of the primary, $(count ^key "$work/probes") etcd writes acknowledged"
}
