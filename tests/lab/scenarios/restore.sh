# shellcheck shell=bash disable=SC2034,SC2154

scenario_backup() {
    install_ours && wait_active || return 1
    put a 1 || return 1
    run m1 systemctl start etcd-backup || { wrong "backup: $(run m1 journalctl -u etcd-backup -o cat -n 6 --no-pager)"; return 1; }
    put a 2 || return 1
    say "    $(run m1 journalctl -u etcd-backup -o cat --no-pager | grep ^saved)"
    sh_in m1 "set -e; $(guide "member restore" | sed 's|--from=.* --at=.* --bump|"$(ls /var/lib/etcd-backup/etcd-*.db)" --bump|')" >"$work/restore.log" 2>&1 ||
        { wrong "restore: $(tail -n 3 "$work/restore.log") $(property StatusText)"; return 1; }
    holds a 1
}

scenario_member_restore() {
    install_ours && start_archive || return 1
    local at before
    at=$(mistake) && before=$(run m1 etcdctl get a -w json | revision_in) || { wrong "put"; return 1; }
    follow m1 "member restore" "$at" && holds a 1 || return 1
    [[ $(run m1 etcdctl get a -w json | revision_in) -gt $before ]] || { wrong "the revision is not past $before"; return 1; }
    archives restored
}

# Twice, since the second restore has to go past the revisions of the first.
scenario_cluster_restore() {
    start_archived_cluster || return 1
    local etcdctl="$with_settings; etcdctl" round at before number command member
    for round in 1 2; do
        at=$(mistake) || { wrong "put"; return 1; }
        before=$(sh_in m1 "$etcdctl get a -w json" | revision_in)
        for number in 1 2 3; do follow m$number "cluster restore: stop members" || return 1; done
        follow m1 "cluster restore: stop archiver" && follow m1 "cluster restore: first member" "$at" || return 1
        cp "$work/follow.log" "$work/printed"
        for number in 2 3; do
            command=$(sed -n "/^# On n$number:\$/{n;p}" "$work/printed")
            [[ $command == "etcdutl snapshot restore "* ]] || { wrong "no command for n$number: $(cat "$work/printed")"; return 1; }
            sh_in m$number "set -e; $(guide "cluster restore: other members"); $command" >"$work/restore.log" 2>&1 ||
                { wrong "$command: $(tail -n 3 "$work/restore.log")"; return 1; }
        done
        for number in 1 2 3; do follow m$number "cluster restore: start members" || return 1; done
        follow m1 "cluster restore: start archiver" && all_active || return 1
        for number in 1 2 3; do
            member="$as_client etcdctl --endpoints=https://127.0.0.1:2379 get a"
            is "$(sh_in m$number "$member --print-value-only" 2>&1)" 1 "a on n$number after restore $round" || return 1
            [[ $(sh_in m$number "$member -w json" | revision_in) -gt $before ]] || { wrong "the revision of n$number is not past $before"; return 1; }
            sh_in m$number 'rm -r /var/lib/etcd/member.before-restore'
        done
    done
}
