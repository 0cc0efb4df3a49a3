# shellcheck shell=bash disable=SC2034,SC2154

# start_store: an empty object store for the machines, on the bridge.
start_store() {
    [[ -x $minio ]] || { wrong "no object store $minio: packaging/deps minio"; return 1; }
    rm -rf "$work/store" && mkdir -p "$work/store/bucket"
    MINIO_ROOT_USER=KEY-ID MINIO_ROOT_PASSWORD=SECRET-KEY MINIO_BROWSER=off MINIO_UPDATE=off HOME=$work \
        "$minio" server --quiet --address $network.1:9000 "$work/store" >"$work/store.log" 2>&1 &
    store_pid=$!
    until_in m1 ": </dev/tcp/$network.1/9000" || wrong "the store does not start: $(tail -n 3 "$work/store.log")"
}

stop_store() {
    [[ -z $store_pid ]] || { kill -KILL "$store_pid" && wait "$store_pid"; } 2>/dev/null
    store_pid=
}

# The store accepts connections and never answers, or does so again.
stall_store() { kill -STOP "$store_pid"; }
resume_store() { kill -CONT "$store_pid"; }

# archive_settings MACHINE [PATTERN]: the guide's settings for that store, without the lines that match.
archive_settings() {
    { guide "backup settings" | grep -v "${2:-^$}" && printf '%s\n' "AWS_ENDPOINT_URL=http://$network.1:9000" AWS_ALLOW_HTTP=true; } |
        sh_in "$1" 'cat >>/etc/etcd/backup.conf'
}

backup_log() { run "${1:-m1}" journalctl -u 'etcd-backup*' -o cat -n 6 --no-pager; }
with_settings='set -a; . /etc/etcd/backup.conf; set +a'
kept_in_store() { find "$work/store/bucket" -name '*-kept.db' | wc -l; }
kept_on() { sh_in "$1" 'ls /var/lib/etcd-backup/ 2>/dev/null | grep -c kept.db'; }

# The single member of m1 is archived.
start_archive() { wait_active && start_store && archive_settings m1 ^ETCDCTL_ && follow m1 "backup start"; }

# archives KEY: a new key gets into the archive.
archives() { put "$1" 1 && is_archived "$1"; }
is_archived() {
    until_in m1 "($with_settings; etcdutl log --from=\$ETCD_BACKUP_TO --key=$1 2>/dev/null | grep -q $1)" ||
        wrong "$1 is not archived; the archiver is $(property ActiveState etcd-backup): $(backup_log)"
}

# The same with the guide's settings for backups on each member, and an archiver on m1.
start_archived_cluster() {
    start_cluster && start_store && archive_settings m1 && archive_settings m2 && archive_settings m3 && follow m1 "backup start"
}

# The key a is 1, and later 2. Prints a script for sed that puts a time between the two into the guide's commands.
mistake() {
    sh_in m1 "$with_settings; etcdctl put a 1 >/dev/null && sleep 2 && date '+s/2026-12-23 10:15:30/%F %T/' && sleep 2 && etcdctl put a 2 >/dev/null"
}
revision_in() { sed -n 's/.*"revision":\([0-9]*\).*/\1/p'; }
