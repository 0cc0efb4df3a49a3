# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# PostgreSQL with Patroni.

# assert_primary MACHINE: PostgreSQL runs there as Patroni's leader.
assert_primary() {
    until_in "$1" "patronictl -c /etc/patroni/*-main.yml list -f json | grep -q '\"Member\": \"$1\"[^}]*\"Leader\"[^}]*\"running\"'" ||
        fail "$1 is not Patroni's leader"
}

leader_key() { sh_in m1 "etcdctl get --prefix /postgresql-common/ -w fields | grep -A1 '/leader\"' | xargs"; }

# sql MACHINE STATEMENT
sql() { run "$1" runuser -u postgres -- psql -Atqc "$2" 2>&1; }

# Two database servers: the first stays the leader while etcd's members restart, the second takes over when it stops.
scenario_patroni() {
    create_cluster
    follow m1 "patroni credentials"
    local names key began number
    read -ra names <<<"$(guide "patroni packages" | sed 's/^apt-get install //')"
    run m1 tar -C /etc/etcd -c clients | run m2 tar -C /etc/etcd -x
    for number in 1 2; do
        install_from_debian m$number "${names[@]}"
        follow m$number "patroni recipe" "s/--hostip=[0-9.]*/--hostip=$network.1$number/"
        assert_primary m1
    done
    assert_eq "$(sql m1 'CREATE TABLE kept AS SELECT 1 AS a')" "" "a table"

    key=$(leader_key)
    began=$(sql m1 'SELECT pg_postmaster_start_time()')
    [[ $key == *CreateRevision* ]] || fail "no key of the leader in etcd"
    restart_members
    # Longer than the leader's lease of 30 s.
    sleep 35
    assert_primary m1
    assert_eq "$(leader_key)" "$key" "the leader's key after restarts of etcd"
    assert_eq "$(sql m1 'SELECT pg_postmaster_start_time()')" "$began" "start of PostgreSQL"

    until_in m2 'runuser -u postgres -- psql -Atqc "SELECT a FROM kept" | grep -qx 1' || fail "the second server has no copy"
    run m1 systemctl stop 'patroni@*'
    assert_primary m2
    assert_eq "$(sql m2 'INSERT INTO kept VALUES (2); SELECT count(*) FROM kept')" 2 "rows after the failover"
    note "$(sh_in m2 'patronictl version 2>/dev/null | head -n 1'): $key"
}
