# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# Helpers for the object store and the archiver.

with_settings='set -a; . /etc/etcd/backup.conf; set +a'
store_variables="AWS_ENDPOINT_URL=http://$network.1:9000 AWS_ALLOW_HTTP=true AWS_REGION=r AWS_ACCESS_KEY_ID=KEY-ID AWS_SECRET_ACCESS_KEY=SECRET-KEY"

# An empty object store on the bridge, until the scenario ends.
start_store() {
    [[ -x $minio ]] || fail "no object store $minio: packaging/deps minio"
    rm -rf "$work/store"
    mkdir -p "$work/store/bucket"
    MINIO_ROOT_USER=KEY-ID MINIO_ROOT_PASSWORD=SECRET-KEY MINIO_BROWSER=off MINIO_UPDATE=off HOME=$work \
        "$minio" server --quiet --address "$network.1:9000" "$work/store" >"$work/store.log" 2>&1 &
    store_pid=$!
    disown
    until_in m1 ": </dev/tcp/$network.1/9000" || fail "the store does not start: $(tail -n 3 "$work/store.log")"
}

# A stalled store accepts connections and never responds.
stall_store() { kill -STOP "$store_pid"; }
resume_store() { kill -CONT "$store_pid"; }

# archive_settings MACHINE [PATTERN]: the manual's settings for that store, without the lines that match.
archive_settings() {
    {
        guide "backup settings" | grep -v "${2:-^$}"
        printf '%s\n' "AWS_ENDPOINT_URL=http://$network.1:9000" AWS_ALLOW_HTTP=true
    } | sh_in "$1" 'cat >>/etc/etcd/backup.conf'
}

# Archives the single member on m1.
start_archive() {
    wait_active
    start_store
    archive_settings m1 ^ETCDCTL_
    follow m1 "backup start"
}

# The cluster of docs/manual-cluster.md, with backup settings on each member and an archiver on m1.
start_archived_cluster() {
    start_cluster
    start_store
    local number
    for number in 1 2 3; do archive_settings m$number; done
    follow m1 "backup start"
}

# assert_archiver_runs_installed NUMBER: 0.7.0 archives with etcdctl, and later releases with etcdutl.
assert_archiver_runs_installed() {
    until_in "m$1" 'program=/proc/$(systemctl show -P MainPID etcd-backup)/exe
        [ $program -ef /usr/bin/etcdctl ] || [ $program -ef /usr/bin/etcdutl ]' || fail "m$1 does not archive with its installed program"
}

# assert_archive_is LOCATION NUMBER…: these hosts archive there.
assert_archive_is() {
    local number
    for number in "${@:2}"; do
        until_in "m$number" 'systemctl is-active -q etcd-backup' 60 || fail "the archiver of m$number is $(state "$number" ActiveState etcd-backup)"
        run "m$number" grep -qzxF "ETCD_BACKUP_TO=$1" "/proc/$(state "$number" MainPID etcd-backup)/environ" || fail "m$number does not archive to $1"
    done
}

# assert_archives KEY: a new key gets into the archive.
assert_archives() {
    # An earlier key would be in the first snapshot, not in the log.
    until_in m1 'systemctl is-active etcd-backup' || fail "the archiver is $(property ActiveState etcd-backup)"
    put "$1" 1
    assert_archived "$1"
}

assert_archived() {
    until_in m1 "($with_settings; etcdutl log --from=\$ETCD_BACKUP_TO --key=$1 | grep -q $1)" ||
        fail "$1 is not archived; the archiver is $(property ActiveState etcd-backup)"
}

# Sets the key a to 1, and later to 2. Prints a sed script that puts a time between the two into a code block.
make_mistake() {
    sh_in m1 "$with_settings; etcdctl put a 1 >/dev/null; sleep 2
        date '+s/2026-12-23 10:15:30/%F %T/'; sleep 2; etcdctl put a 2 >/dev/null"
}
