# shellcheck shell=bash disable=SC2034,SC2154

# led_by MACHINE: whether PostgreSQL runs there as Patroni's leader.
led_by() {
    until_in "$1" "patronictl -c /etc/patroni/*-main.yml list -f json | grep -q '\"Member\": \"$1\"[^}]*\"Leader\"[^}]*\"running\"'" ||
        wrong "$1 does not lead: $(run "$1" journalctl -u 'patroni@*' -o cat -n 5 --no-pager)"
}
leader_key() { sh_in m1 "etcdctl get --prefix /postgresql-common/ -w fields | grep -A1 '/leader\"' | xargs"; }
# sql MACHINE STATEMENT
sql() { run "$1" runuser -u postgres -- psql -Atqc "$2" 2>&1; }

# Two database servers: the first stays the leader while etcd's members restart, the second takes over when it stops.
scenario_patroni() {
    create_cluster && follow m1 "patroni credentials" || return 1
    local names recipe held began number
    read -ra names <<<"$(guide "patroni packages" | sed 's/^apt-get install //')"
    run m1 tar -C /etc/etcd -c clients | run m2 tar -C /etc/etcd -x
    for number in 1 2; do
        install_debians m$number "${names[@]}" || return 1
        recipe=$(guide "patroni recipe" | sed "s/--hostip=[0-9.]*/--hostip=$network.1$number/")
        # Without a connection to etcd, patronictl waits forever.
        run m$number timeout 180 bash -c "set -e; $recipe" >"$work/patroni.log" 2>&1 || { wrong "recipe on m$number: $(tail -n 5 "$work/patroni.log")"; return 1; }
        led_by m1 || return 1
    done
    is "$(sql m1 'CREATE TABLE kept AS SELECT 1 AS a')" "" "a table" || return 1

    held=$(leader_key) began=$(sql m1 'SELECT pg_postmaster_start_time()')
    [[ $held == *CreateRevision* ]] || { wrong "no key of the leader in etcd"; return 1; }
    restart_members || return 1
    # Longer than the leader's lease of 30 s.
    sleep 35
    led_by m1 && is "$(leader_key)" "$held" "the leader's key after restarts of etcd" &&
        is "$(sql m1 'SELECT pg_postmaster_start_time()')" "$began" "start of PostgreSQL" || return 1

    until_in m2 'runuser -u postgres -- psql -Atqc "SELECT a FROM kept" | grep -qx 1' ||
        { wrong "the second server has no copy: $(run m2 journalctl -u 'patroni@*' -o cat -n 5 --no-pager)"; return 1; }
    sh_in m1 'systemctl stop "patroni@*"'
    led_by m2 && is "$(sql m2 'INSERT INTO kept VALUES (2); SELECT count(*) FROM kept')" 2 "rows after the takeover" || return 1
    say "    $(run m2 patronictl version 2>/dev/null | head -n 1): $held"
}
