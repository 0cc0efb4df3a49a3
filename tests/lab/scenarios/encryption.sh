# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/backup-encryption.md. The lab's host is the operator's laptop.

marker=a-value-that-must-stay-secret

# recovery_key NAME: creates it outside of all machines, and prints its public key.
recovery_key() {
    rm -f "$work/$1"
    age-keygen -o "$work/$1" 2>/dev/null || fail "age-keygen failed: apt-get install age"
    age-keygen -y "$work/$1"
}

# The keys of a manual host, on m1.
encrypt_backups() {
    local recipient
    recipient=$(recovery_key recovery.key)
    age-keygen 2>/dev/null | sh_in m1 'umask 077; cat >/etc/etcd/archive.key'
    guide "encryption settings" | sed "s/age1.../$recipient/" | sh_in m1 'cat >>/etc/etcd/backup.conf'
}

copy_key() { sh_in "$1" 'cat >/root/recovery.key' <"$work/$2"; }

has_key_warning() { [[ $(run m1 etcdctl doctor -w json || :) == *backup-key-unverified* ]]; }

# assert_no_plaintext NUMBER…: in the bucket, and in these machines' queues and journals.
assert_no_plaintext() {
    local number search="-type f -exec zgrep -l -e $marker -e AGE-SECRET {} + || :"
    assert_eq "$(sh -c "find '$work/store/bucket' $search")" "" "plaintext in the bucket"
    for number; do
        assert_eq "$(sh_in "m$number" "find /var/lib/etcd-backup/ $search")" "" "plaintext in the queue of m$number"
        assert_eq "$(run "m$number" journalctl -q | count -e $marker -e AGE-SECRET)" 0 "plaintext in the journal of m$number"
    done
}

# Three archivers, a rotation, a point-in-time recovery, and the loss of all hosts.
scenario_encrypted_archive() {
    boot_all
    start_store
    local store="export AWS_ACCESS_KEY_ID=KEY-ID AWS_SECRET_ACCESS_KEY=SECRET-KEY AWS_REGION=r AWS_ALLOW_HTTP=true"
    store+=" AWS_ENDPOINT_URL=http://$network.1:9000"
    local old new token at command number key
    old=$(recovery_key old.key)
    new=$(recovery_key new.key)
    follow m1 "cluster init"
    token=$(with_token)
    # One host is a member before the archive begins, and one joins later. Neither is given the store's credentials.
    follow m2 "cluster join" "$token"
    follow m1 "encrypted init" "1i $store"$'\n'"s/age1.../$old/"
    follow m3 "cluster join" "$token"
    assert_archive_is s3://bucket/etcd 1 2 3
    for number in 1 2 3; do
        run m$number test -s /etc/etcd/pki/cluster/archive.key
        ! run m$number runuser -u etcd -- cat /etc/etcd/pki/cluster/archive.key &>/dev/null || fail "the server can read the archive key"
    done
    ! run m1 runuser -u etcd -- cat /run/etcd-backup/ETCD_BACKUP_IDENTITY_FILE &>/dev/null || fail "the server can read the archiver's copy"
    quietly m1 'etcdctl put /app/color blue; etcdctl put /app/size large; etcdctl del --prefix /app/'
    put before $marker
    assert_archived before
    follow m1 "find mistake"
    assert_sample "find mistake"

    follow m3 "rotate backup key" "s/age1.../$new/"
    key=$(run m3 sed -n 's/.*"id": "\(.*\)".*/\1/p' /etc/etcd/pki/cluster/registry.json | tail -n 1)
    for number in 1 2 3; do
        until_in m$number "journalctl -u etcd-backup | grep -q 'saved .*-k$key'" 60 || fail "m$number saves no snapshot with key $key"
    done
    has_key_warning || fail "doctor does not warn about the recovery key"
    stall_store
    put queued $marker
    until_in m1 'ls /var/lib/etcd-backup/queue/*/*.age' 60 || fail "nothing is queued"
    assert_no_plaintext 1 2 3
    resume_store
    assert_archived queued
    copy_key m3 new.key
    follow m3 "verify recovery key" "1i $store; cd /root"
    assert_sample "verify recovery key"
    for number in 1 2 3; do run m$number systemctl restart etcd-backup; done
    until_in m1 '! etcdctl doctor -w json | grep -q backup-key-unverified' 60 || fail "doctor still warns"

    at=$(make_mistake)
    follow m1 "cluster restore check" "$at"
    assert_sample "cluster restore check"
    together "cluster restore prepare" "" 2 3
    cp "$work/output.2" "$work/guide.log"
    assert_sample "cluster restore prepare"
    follow m1 "cluster restore command" "$at"
    assert_sample "cluster restore command"
    command=$(sed -n 's/^    \(etcd cluster .*\)/\1/p' "$work/guide.log")
    for number in 2 3; do quietly m$number "$command"; done
    all_active
    assert_value a 1
    assert_archives last
    assert_no_plaintext 1 2 3

    for number in 1 2 3; do power_off m$number; done
    new_machine 1
    copy_key m1 old.key
    quietly m1 'etcd cluster init'
    [[ $(sh_in m1 "$store; cd /root; $(guide "restore with recovery key") 2>&1 || :") == *"which is missing"* ]] ||
        fail "the earlier recovery key is not rejected"
    copy_key m1 new.key
    follow m1 "restore with recovery key" "1i $store; cd /root"
    grep -q 'The archived state is revision .* ago' "$work/guide.log" || fail "no age in: $(cat "$work/guide.log")"
    assert_value before $marker
    assert_value queued $marker
    assert_value last 1
    assert_prints m1 'requires encrypted backups' etcdctl snapshot archive /srv/plain --once
    assert_prints m1 'add ETCD_BACKUP_RECIPIENTS' etcd cluster set ETCD_BACKUP_TO=/srv/plain
    follow m1 "encrypted init" "1i $store"$'\n'"s/age1.../$new/"

    # A change that the archive lacks.
    run m1 systemctl stop etcd-backup.timer etcd-backup
    put unarchived 1
    [[ $(run m1 etcd cluster restore 2>&1 || :) == *"has revision"*--accept-earlier* ]] ||
        fail "the latest state was restored without a later change"
    assert_value unarchived 1
    quietly m1 'etcd cluster restore --accept-earlier'
    assert_value unarchived ""
    assert_value last 1
}

# The snapshots-only mode on a manual host.
scenario_encrypted_snapshots() {
    install_and_start
    encrypt_backups
    put a $marker
    quietly m1 'systemctl start etcd-backup-now'
    sh_in m1 'cat /var/lib/etcd-backup/*-kept-k*.db.age' | age -d -i "$work/recovery.key" >"$work/snapshot.db"
    grep -q $marker "$work/snapshot.db" || fail "age does not decrypt the snapshot"
    put a 2
    quietly m1 'etcd cluster restore /var/lib/etcd-backup/*.age'
    assert_value a $marker
}
