# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# What a cell checks. The client is upstream's, and no package replaces it.

upstream_ctl=/matrix/upstream/etcdctl

# The cluster ID, member ID, revision, and all keys with their values and revisions.
served() { run m1 $upstream_ctl --command-timeout=30s get '' --prefix -w fields 2>&1 | sed '/^"RaftTerm"/d'; }

# Each program gets a write, so that a return to an outdated copy of the data shows.
write_key() {
    quietly m1 "$upstream_ctl --command-timeout=30s put /step/$EPOCHREALTIME 1"
    expected=$(served)
}

data_directories() {
    sh_in m1 'find /var/lib /var/tmp /srv /tmp /run /dev/shm /*.etcd -path "*/member/snap" -prune -print 2>/dev/null | sort | xargs'
}

# Samples what is served during the operations. A member that it misses still leaves a data directory behind.
start_observer() {
    run m1 systemd-run -q -u observer sh -c "while sleep 1; do $upstream_ctl get seed -w fields 2>/dev/null >>/matrix/observed; done"
}

cell_fails() { fail "$stage: $1"$'\n'"$(tail -n 12 "$work/operation" 2>/dev/null | sed 's/^/  > /')"; }

assert_no_other_data() {
    local found
    found=$(sh_in m1 "grep -Es '^\"(ClusterID|Count)\"' /matrix/observed | sort -u | xargs")
    [[ -z $found || $found == "$(grep ClusterID <<<"$expected" | xargs) Count : 1" ]] || cell_fails "other data was served: $found"
}

# Last, so that a loss of data is reported as such.
assert_not_moved() {
    local found
    found=$(data_directories)
    [[ $found == "$directories" ]] || cell_fails "the data directories are '$found', and were '$directories'"
}

assert_same_data() {
    local actual
    actual=$(served) || cell_fails "nothing is served; the service is $(property ActiveState)"
    [[ $actual == "$expected" ]] || cell_fails "serves $(summary "$actual"), expected $(summary "$expected")"
    [[ -z $v2_value || $(sh_in m1 "ETCDCTL_API=2 $upstream_ctl get /old || :") == "$v2_value" ]] || cell_fails "the v2 key is lost"
    assert_no_other_data
}

summary() { grep -E '^"(ClusterID|Revision|Count)"' <<<"$1" | xargs; }

settle() { until_in m1 '[ "$(systemctl show -P SubState etcd)" != start ]' 100 || cell_fails "the service neither starts nor fails"; }

assert_same_data_or_down() {
    settle
    if [[ $(property ActiveState) == active ]]; then assert_same_data; fi
    assert_no_other_data
}

# assert_serves PACKAGE
assert_serves() {
    local server=/usr/bin/etcd is_ours=1 process state
    [[ $1 != upstream ]] || is_ours=0
    [[ $before:$1 != vendor:upstream ]] || server=$vendor_server
    # After a refusal, the previous program stays in effect.
    [[ $stage != *refused*"back to upstream" ]] || ! run m1 test -e /var/lib/etcd-package$server || server=/var/lib/etcd-package$server
    [[ $before != tarball-local ]] || server=/usr/local/bin/etcd is_ours=0
    settle
    state=$(property ActiveState)
    [[ $state == active ]] || cell_fails "the service is $state"
    assert_same_data
    process=/proc/$(property MainPID)/exe
    run m1 test "$process" -ef $server || cell_fails "the service runs $(run m1 readlink "$process"), not $server"
    [[ $(run m1 $server --version | count '^Release.*Rust') -eq $is_ours ]] || cell_fails "$server is not the program of $1"
}

# The process that was serving before the package manager ran still does.
assert_not_stopped() {
    if [[ -n $serving ]]; then
        [[ $(property MainPID) == "$serving" ]] || cell_fails "the running member was stopped"
        assert_same_data
    fi
}
