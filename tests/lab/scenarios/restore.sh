# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/restore.md, docs/manual-restore.md, and the lost root password in docs/reference/restore.md.

revision_in() { sed -n 's/.*"revision":\([0-9]*\).*/\1/p' | grep . || fail "no revision in the response"; }

# A sed script that puts the name and the peer URL of a single member with the packages' defaults into a code block.
single_member='s/--name n1/--name $(hostname)/; s|n1=[^ ]*|$(hostname)=https://n1:2380|; s|https://[^ ]*:2380|http://localhost:2380|g'

# restore_single_member SED-SCRIPT
restore_single_member() {
    local step
    for step in 'stop members' 'stop archiver' 'first member' 'start members' 'start archiver'; do
        follow m1 "cluster restore: $step" "$single_member; $1"
    done
    wait_active
}

# From a local snapshot, without an archive.
scenario_backup() {
    install_and_start
    put a 1
    run m1 systemctl start etcd-backup
    put a 2
    note "$(run m1 journalctl -u etcd-backup -o cat | sed -n /^saved/p)"
    restore_single_member 's|--from=.* --at=.* --bump|"$(ls /var/lib/etcd-backup/etcd-*.db)" --bump|'
    assert_value a 1
}

scenario_restore_keys() {
    install_and_start
    put /app/color blue
    put /app/size large
    run m1 etcdctl del --prefix /app/ >/dev/null
    put a 2
    follow m1 "restore keys" "s/$/ --yes/"
    assert_sample "restore keys"
    follow m1 "restore keys: result"
    assert_sample "restore keys: result"
    assert_value /app/size large
    assert_value a 2
}

scenario_root_password() {
    install_and_start
    quietly m1 'etcdctl user add root:lost; etcdctl auth enable; etcdctl --user root:lost put a 1'
    local step
    for step in save restore start; do follow m1 "root password: $step" "$single_member"; done
    wait_active
    follow m1 "root password: set" 's/passwd root/& --interactive=false <<<new/'
    assert_eq "$(run m1 etcdctl --user root:new get a --print-value-only)" 1 "the last write"
    ! run m1 etcdctl get a &>/dev/null || fail "authentication is disabled"
}

scenario_member_restore() {
    install_packages
    start_archive
    local at before
    at=$(make_mistake)
    before=$(run m1 etcdctl get a -w json | revision_in)
    restore_single_member "$at"
    assert_value a 1
    [[ $(run m1 etcdctl get a -w json | revision_in) -gt $before ]] || fail "the revision is not past $before"
    assert_archives restored
}

# Twice, since the second restore has to go past the revisions of the first.
scenario_cluster_restore() {
    start_archived_cluster
    local round at before number command
    for round in 1 2; do
        at=$(make_mistake)
        before=$(sh_in m1 "$with_settings; etcdctl get a -w json" | revision_in)
        for number in 1 2 3; do follow m$number "cluster restore: stop members"; done
        follow m1 "cluster restore: stop archiver"
        follow m1 "cluster restore: first member" "$at"
        for number in 2 3; do
            command=$(sed -n "/^# On n$number:\$/{n;p}" "$work/guide.log")
            [[ $command == "etcdutl snapshot restore "* ]] || fail "no command for n$number: $(cat "$work/guide.log")"
            quietly m$number "$(guide "cluster restore: other members"); $command"
        done
        for number in 1 2 3; do follow m$number "cluster restore: start members"; done
        follow m1 "cluster restore: start archiver"
        all_active
        for number in 1 2 3; do
            assert_eq "$(etcdctl_on $number 'get a --print-value-only')" 1 "a on n$number after restore $round"
            [[ $(etcdctl_on $number 'get a -w json' | revision_in) -gt $before ]] || fail "the revision of n$number is not past $before"
            run m$number rm -r /var/lib/etcd/member.before-restore
        done
    done
}
