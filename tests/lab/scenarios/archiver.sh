# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# docs/backup-upstream.md: the package etcd-tools archives the members of upstream etcd that UPSTREAM_ETCDS names.

tools_path=/usr/libexec/etcd-tools
# The settings with which the archiver reaches its member and its store.
as_archiver="PATH=$tools_path:\$PATH; $with_settings"
# The certificates of the member under a unit. The user root has the role root.
as_operator="export PATH=$tools_path:\$PATH ETCDCTL_ENDPOINTS=https://127.0.0.1:2379 ETCDCTL_CACERT=/opt/store/pki/ca.crt
    export ETCDCTL_CERT=/root/pki/client.crt ETCDCTL_KEY=/root/pki/client.key"
archiver_setup="$tools_path/etcd archiver setup --metrics 2389"

# require_upstream_etcds COUNT
require_upstream_etcds() {
    [[ ${#upstream_etcds[@]} -ge $1 ]] || fail "UPSTREAM_ETCDS must name at least $1 of upstream's etcd programs: nothing was tested"
}

program_version() { "$1" --version | sed -n 's/^etcd Version: //p'; }

# follow_upstream NUMBER NAME [SED-SCRIPT]: a block of the guide, after its step that sets the path.
follow_upstream() { follow "m$1" "upstream $2" "1i $(guide "upstream path")"$'\n'"${3:-}"; }

# archiver_metric NUMBER NAME: the value of etcd_backup_NAME.
archiver_metric() {
    curl -fsS --noproxy '*' --max-time 30 "http://$network.1$1:2389/metrics" | awk -v name="^etcd_backup_$2[{ ]" '$0 ~ name { print $NF }'
}

# await_archiver_metric NUMBER NAME VALUE
await_archiver_metric() {
    local end=$((SECONDS + 120)) value
    while :; do
        value=$(archiver_metric "$1" "$2")
        [[ $value != "$3" ]] || return 0
        [[ $SECONDS -lt $end ]] || fail "etcd_backup_$2 of m$1 is '$value', expected $3; the status is: $(state "$1" StatusText etcd-archiver)"
        sleep 1
    done
}

# await_archived NUMBER: that machine's archiver has archived everything until now, and reports no problem.
await_archived() {
    local now
    now=$(run "m$1" date +%s)
    until_in "m$1" "time=\$(systemctl show -P StatusText etcd-archiver | sed -n 's/^every change until \\(.*\\) is archived\$/\\1/p')
        [ \"\$(date -d \"\${time:-@0}\" +%s)\" -gt $now ]" || fail "the archiver of m$1 says: $(state "$1" StatusText etcd-archiver)"
    await_archiver_metric "$1" failing_archivers 0
}

archive_listing() { sh_in m1 "$as_archiver; etcdutl backup list" 2>"$work/listing.log" || fail "backup list: $(<"$work/listing.log")"; }
archive_timelines() { archive_listing | cut -d, -f1 | sort -u | xargs; }

# assert_timelines NAMES: the archive has exactly these, without a gap, and passes its verification.
assert_timelines() {
    assert_eq "$(archive_timelines)" "$1" "timelines"
    assert_eq "$(archive_listing | count ', no: ')" 0 "gaps in: $(archive_listing)"
    quietly m1 'systemctl start etcd-archiver-verify' 300
    await_archiver_metric 1 failed_verifications 0
}

# Prints a time that is clearly after all earlier changes, and before all later ones.
quiet_moment() { sh_in m1 'sleep 3; date "+%F %T"; sleep 3'; }

# All that the set-up may change on m1.
archiver_state() {
    sh_in m1 'systemctl show -p ActiveState -p InvocationID etcd-archiver etcd-archiver-verify.timer
        find /etc -path "*etcd*" ! -type d -printf "%p %m %s %T@\n" | sort; ls /srv'
}

assert_archiver_off() {
    assert_eq "$(property ActiveState etcd-archiver) $(property ActiveState etcd-archiver-verify.timer)" "inactive inactive" "the units $1"
    until_in m1 '! systemctl is-active etcd-archiver-reader' || fail "the reader runs $1"
    assert_eq "$(run m1 find /etc/systemd/system -name 'etcd-archiver*')" "" "enabled units $1"
}

# start_own_upstream PROGRAM: a member with its own user, directories and unit, which requires client certificates.
start_own_upstream() {
    run m1 install /dev/stdin /usr/local/bin/etcd <"$1"
    printf '%s\n' '[Service]' Type=notify User=store EnvironmentFile=/opt/store/settings \
        "ExecStart=/usr/local/bin/etcd --name m1 --listen-client-urls https://0.0.0.0:2379 \\" \
        "    --advertise-client-urls https://$network.11:2379 --client-cert-auth --trusted-ca-file /opt/store/pki/ca.crt \\" \
        '    --cert-file /opt/store/pki/server.crt --key-file /opt/store/pki/server.key' '[Install]' WantedBy=multi-user.target |
        sh_in m1 'cat >/etc/systemd/system/etcd.service'
    quietly m1 "cd /root; $(guide "cluster tls recipe")
        useradd --system store
        install -d -m 0700 -o store /opt/store /opt/store/pki
        install -m 0600 -o store -t /opt/store/pki ca.crt n1/server.{crt,key}
        echo ETCD_DATA_DIR=/opt/store/data >/opt/store/settings
        systemctl enable --now etcd" 120
}

operator() { quietly m1 "$as_operator; $1" 120; }

# assert_put_archived KEY
assert_put_archived() {
    operator "etcdctl put $1 1"
    await_archived 1
    quietly m1 "$as_archiver; etcdutl log --key=$1" 120
    grep -q "$1" "$work/output" || fail "$1 is not in the archive: $(<"$work/output")"
}

set_up_own_archiver() {
    local before index="$as_operator; etcdctl endpoint status -w fields | grep RaftIndex | tr -dc 0-9" first_index
    first_index=$(sh_in m1 "$index")
    before=$(archiver_state)
    quietly m1 "$archiver_setup --backup-to /srv/archive --dry-run" 120
    grep -q ETCD_BACKUP_WAL_DIR=/opt/store/data/member/wal "$work/output" || fail "the dry run prints: $(<"$work/output")"
    assert_eq "$(archiver_state)" "$before" "the host after a dry run"

    # A failed attempt must leave nothing in the upload queue.
    ! sh_in m1 "mkdir /srv/full; mount -t tmpfs -o size=4k tmpfs /srv/full; $archiver_setup --timeout 10s --backup-to /srv/full/archive" 120 &>"$work/output" || fail "the set-up accepts /srv/full"
    assert_eq "$(run m1 find /var/lib/etcd-archiver/queue/ -mindepth 2)" "" "the queue after a failed set-up"

    quietly m1 "$archiver_setup --backup-to /srv/archive" 300
    # Each of the two archivers has asked once whether encryption is required.
    assert_eq "$(sh_in m1 "$index")" $((first_index + 2)) "the member's log after the set-up"
    assert_eq "$(run m1 stat -c %U:%a /etc/etcd/backup.conf)" root:600 "the settings"
    assert_eq "$(property ActiveState etcd-archiver-verify.timer)" active "the timer"
    assert_put_archived first
    await_archiver_metric 1 failed_verifications 0
    [[ $(archiver_metric 1 recovery_point_age_seconds) =~ ^[0-2]?[0-9](\.|$) ]] || fail "the recovery point is not recent"

    before=$(archiver_state)
    quietly m1 "$archiver_setup --backup-to /srv/archive" 300
    assert_eq "$(archiver_state)" "$before" "the host after a second set-up"
}

# assert_location_refused LOCATION PATTERN: the earlier archiver continues.
assert_location_refused() {
    local settings
    settings=$(run m1 cat /etc/etcd/backup.conf)
    ! sh_in m1 "$store_variables $archiver_setup --timeout 20s --backup-to $1" 300 &>"$work/output" || fail "the set-up accepts $1: $(<"$work/output")"
    grep -q -e "$2" "$work/output" || fail "the refusal of $1 does not say '$2': $(<"$work/output")"
    assert_eq "$(run m1 cat /etc/etcd/backup.conf)" "$settings" "the settings after the refusal of $1"
    assert_put_archived "refused-${1//[^a-z0-9]/-}"
}

refuse_locations() {
    local settings
    start_store
    assert_location_refused s3://bukcet/etcd bukcet
    assert_location_refused s3://bucket/etcd --allow-unencrypted
    assert_location_refused /opt/archive /srv/
    sh_in m1 'mkdir -m 0700 /srv/closed'
    assert_location_refused /srv/closed/archive 'chmod o+x'
    # Only root can write there.
    sh_in m1 'mkdir /srv/taken; touch /srv/taken/file'
    assert_location_refused /srv/taken 'cannot write'

    settings=$(run m1 cat /etc/etcd/backup.conf)
    sh_in m1 'mkdir /srv/small; mount -t tmpfs -o size=4k tmpfs /srv/small'
    ! sh_in m1 "timeout --foreground -s INT 15 $archiver_setup --backup-to /srv/small/archive" 120 &>"$work/output" || fail "an interrupted set-up succeeds"
    assert_eq "$(run m1 cat /etc/etcd/backup.conf)" "$settings" "the settings after an interruption: $(<"$work/output")"
    assert_put_archived interrupted
}

# A reload runs its command with the user, the capabilities and the sandbox of the archiver.
assert_archiver_confined() {
    sh_in m1 'mkdir -p /etc/kubernetes/pki/etcd /run/systemd/system/etcd-archiver.service.d
        (umask 077; echo secret | tee /etc/kubernetes/{admin.conf,pki/ca.key,pki/etcd/ca.key} >/dev/null)
        printf "%s\n" [Service] ExecReload= ExecReload=/usr/local/bin/probe >/run/systemd/system/etcd-archiver.service.d/probe.conf
        install /dev/stdin /usr/local/bin/probe' <<'PROBE'
#!/bin/sh
wal=$ETCD_BACKUP_WAL_DIR/0000000000000000-0000000000000000.wal
{
    for file in "$wal" "$ETCDCTL_KEY" /etc/shadow /etc/kubernetes/admin.conf /etc/kubernetes/pki/ca.key /etc/kubernetes/pki/etcd/ca.key /root/pki/ca.key; do
        [ "$(head -c 1 "$file" | wc -c)" = 0 ] || echo "reads $file" | sed "s|$wal|WAL|"
    done
    for file in "$wal" "$ETCD_BACKUP_WAL_DIR/new" /etc/etcd/backup.conf; do
        ! true >>"$file" || echo "writes $file"
    done
} >"$RUNTIME_DIRECTORY/probe" 2>/dev/null
PROBE
    quietly m1 'systemctl daemon-reload; systemctl restart etcd-archiver; systemctl reload etcd-archiver' 120
    assert_eq "$(run m1 cat /run/etcd-archiver/probe)" "" "the archiver's access"
    quietly m1 'rm -r /etc/kubernetes /run/systemd/system/etcd-archiver.service.d; systemctl daemon-reload'
}

lose_location() {
    local status="$tools_path/etcd archiver status"
    follow_upstream 1 status
    grep -q 'last verification: .*, passed' "$work/guide.log" || fail "the status is: $(<"$work/guide.log")"
    quietly m1 'mv /srv/archive /srv/unmounted; systemctl restart etcd-archiver'
    operator 'etcdctl put queued 1'
    until_in m1 'systemctl show -P StatusText etcd-archiver | grep vanished' 120 || fail "the status is: $(property StatusText etcd-archiver)"
    quietly m1 "if $status || $archiver_setup --backup-to /srv/archive; then exit 1; fi; test ! -e /srv/archive" 120
    quietly m1 'mv -T /srv/unmounted /srv/archive'
    await_archived 1
    quietly m1 "$status && $as_archiver; etcdutl log --key=queued | grep queued" 120
}

save_kept_snapshot() {
    follow_upstream 1 snapshot
    until_in m1 'journalctl -u etcd-archiver | grep "saved .*-kept"' 120 || fail "no kept snapshot is saved"
}

move_data_directory() {
    local snapshots='find /srv/archive -name "*.db" | wc -l' before
    quietly m1 'systemctl stop etcd; mv /opt/store/{data,moved}; echo ETCD_DATA_DIR=/opt/store/moved >/opt/store/settings; systemctl start etcd' 120
    operator 'etcdctl put moved 1'
    until_in m1 'systemctl show -P StatusText etcd-archiver | grep /opt/store/data' 120 ||
        fail "the status does not name the missing directory: $(property StatusText etcd-archiver)"
    note "$(property StatusText etcd-archiver)"
    await_archiver_metric 1 failing_archivers 1
    before=$(sh_in m1 "$snapshots")
    run m1 systemctl reload etcd-archiver
    until_in m1 "[ \$($snapshots) -gt $before ]" 120 || fail "no snapshot is saved without the WAL"
    await_archiver_metric 1 failing_archivers 1
    quietly m1 "$archiver_setup --backup-to /srv/archive" 300
    assert_put_archived repaired
}

# Upstream writes the token of each login into its WAL.
assert_token_not_archived() {
    local token
    operator 'etcdctl user add root:secret-password; etcdctl user grant-role root root; etcdctl auth enable'
    await_archiver_metric 1 failing_archivers 1
    note "$(property StatusText etcd-archiver)"
    ! sh_in m1 "cp /root/pki/client.{crt,key} /tmp; $archiver_setup --dry-run --backup-to /srv/archive --cert /tmp/client.crt --key /tmp/client.key" &>"$work/output" ||
        fail "the dry run accepts a key that the service cannot see"
    grep -q hidden "$work/output" || fail "the dry run says: $(<"$work/output")"
    quietly m1 "$archiver_setup --backup-to /srv/archive --cert /root/pki/client.crt --key /root/pki/client.key" 300
    operator 'etcdctl --user root:secret-password put logged-in 1'
    token=$(sh_in m1 'grep -aohP "\x04root\x1a\x10\K[A-Za-z]{16}" /opt/store/moved/member/wal/*.wal' |
        sed -n 1p)
    assert_put_archived after-login
    archive_plaintext >"$work/plaintext"
    grep -qa logged-in "$work/plaintext" || fail "the search does not see the archived log"
    assert_eq "$(count -a -e "$token" -e secret-password "$work/plaintext")" 0 "tokens and passwords in the archive"
}

# Prints the files of the archive on m1, unpacked.
archive_plaintext() {
    rm -rf "$work/archive"
    mkdir "$work/archive"
    run m1 tar -C /srv/archive -c . | tar -C "$work/archive" -x
    find "$work/archive" -type f -exec gzip -dcf {} +
}

# Only one upgrade, because upstream etcd 3.7 crashes on the entries of 3.5 that remain in so short a log.
upgrade_and_migrate_own_member() {
    local version
    version=$(program_version "${upstream_etcds[1]}")
    run m1 install /dev/stdin /usr/local/bin/etcd <"${upstream_etcds[1]}"
    quietly m1 'systemctl restart etcd' 120
    assert_put_archived upgraded
    echo "s|/var/lib/etcd|/opt/store/moved|; s|/usr/local/bin/etcd?tl||; s|=3\\.5|=${version%.*}|" >"$work/values.1"
    install_packages
    assert_put_archived installed
    follow_tarball 1 "tarball switch"
    assert_prints m1 Rust bash -c '/proc/$(pgrep -x etcd)/exe --version'
    assert_put_archived migrated
    reboot_m1
    wait_active 60
    assert_put_archived last-key
    assert_eq "$(property ActiveState etcd-backup)" inactive "the server's own archiver"
}

scenario_upstream_archiver() {
    local timeline
    require_upstream_etcds 2
    halt m1
    add_disk m1
    boot m1 1
    start_own_upstream "${upstream_etcds[0]}"
    quietly m1 'dpkg -i /packages/tools/*.deb'
    assert_archiver_off "after the installation"
    # These would take over the lab's network.
    quietly m1 'systemctl mask systemd-networkd.{service,socket} systemd-networkd-wait-online.service; systemctl preset-all'
    assert_archiver_off "after preset-all"

    set_up_own_archiver
    timeline=$(archive_timelines)
    refuse_locations
    assert_archiver_confined
    lose_location
    save_kept_snapshot

    quietly m1 'systemctl preset-all'
    reboot_m1
    wait_active 60
    assert_put_archived rebooted
    assert_eq "$(property ActiveState etcd-archiver-verify.timer)" active "the timer after a reboot"
    assert_timelines "$timeline"

    move_data_directory
    assert_token_not_archived
    timeline=$(archive_timelines)
    upgrade_and_migrate_own_member
    assert_timelines "$timeline"
    # The snapshots that were saved without the WAL have a later timeline, which must not hide this one.
    quietly m1 "$as_archiver; etcdutl snapshot save /root/latest.db --from /srv/archive; grep -q last-key /root/latest.db" 120

    quietly m1 'dpkg -P etcd-server etcd-client; systemctl restart etcd-archiver' 300
    assert_put_archived purged
    follow_upstream 1 removal
    assert_archiver_off "after the removal"
    quietly m1 "$tools_path/etcdutl backup verify; dpkg -P etcd-tools" 300
}

scenario_upstream_archiver_rpm() {
    require_upstream_etcds 1
    start_own_upstream "${upstream_etcds[-1]}"
    quietly m1 'rpm -i --nodeps /packages/tools/*.rpm; test -s /usr/share/doc/etcd-tools/backup-upstream.md'
    assert_archiver_off "after the installation"
    set_up_own_archiver
    # The server's package owns the file with the archiver's settings.
    quietly m1 "$rpm_install; rpm -e etcd; systemctl restart etcd-archiver" 300
    assert_put_archived erased
    follow_upstream 1 removal
    assert_archiver_off "after the removal"
    quietly m1 'rpm -e etcd-tools'
}

set_up_node_archivers() {
    local number values
    start_store
    values="s/age1\\.\\.\\./$(recovery_key recovery.key)/; s|^AWS_REGION|AWS_ENDPOINT_URL=http://$network.1:9000 AWS_ALLOW_HTTP=true &|"
    follow_upstream 1 setup "$values"
    assert_sample "upstream setup"
    for number in 2 3; do
        run m1 tar -C / -c etc/etcd/archive.key | run m$number tar -C / -xp
        follow_upstream $number setup "$values"
    done
    for number in 1 2 3; do await_archived $number; done
    follow_upstream 1 status
    assert_sample "upstream status"
    assert_eq "$(archive_timelines | wc -w)" 1 "timelines of three archivers"
}

# follow_with_settings NUMBER NAME [SED-SCRIPT]: like follow_upstream, and after the step that loads the archiver's settings.
follow_with_settings() { follow_upstream "$1" "$2" "1i $(guide "upstream settings")"$'\n'"${3:-}"; }

team_objects() { sh_in m1 "$admin -n team3 get deployments,replicasets,secrets -o jsonpath='{.items[*].metadata.uid}'"; }

restore_team_namespace() {
    local objects number
    quietly m1 "$admin create namespace team3; $admin -n team3 create secret generic password --from-literal=value=$marker
        $admin -n team3 create deployment web --image=none --replicas=0"
    until_in m1 "$admin -n team3 get replicasets -o name | grep web" || fail "the Deployment gets no ReplicaSet"
    objects=$(team_objects)
    quietly m1 "$admin delete namespace team3 --wait=false"
    until_in m1 "$admin get namespace team3 2>&1 | grep NotFound" || fail "the namespace is not deleted"
    await_archived 2
    follow_with_settings 2 history
    grep -q 'delete  "/registry/namespaces/team3"' "$work/guide.log" || fail "the history lacks the deletion: $(<"$work/guide.log")"
    follow_with_settings 2 undelete "s/^etcdctl restore/& --yes/"
    for number in 1 2 3; do until_in m$number 'pgrep -x kube-controller' 120 || fail "the controllers do not return on m$number"; done
    sleep 30
    assert_eq "$(team_objects)" "$objects" "the objects of the restored namespace"
}

restore_upstream_cluster() {
    local at number command
    quietly m1 "$admin create configmap kept"
    at=$(quiet_moment)
    quietly m1 "$admin delete configmap kept; $admin create configmap discarded"
    await_archived 1
    follow_upstream 1 "snapshot file" "s/2026-12-23 10:15:30/$at/"
    run m1 cat /root/snapshot.db >"$work/snapshot.db"
    grep -qa /registry/configmaps/default/kept "$work/snapshot.db" || fail "the snapshot file lacks an earlier object"
    assert_eq "$(count -a /registry/configmaps/default/discarded "$work/snapshot.db")" 0 "later objects in the snapshot file"

    follow_upstream 1 "cluster restore" "s/2026-12-23 10:15:30/$at/; s/\\bn\\([123]\\)\\b/m\\1/g"
    cp "$work/guide.log" "$work/restore.log"
    for number in 2 3; do
        command=$(grep -o "etcdutl snapshot restore .*--name[= ]m$number .*" "$work/restore.log") ||
            fail "no command for m$number in: $(<"$work/restore.log")"
        quietly m$number "$(guide "upstream path"); $command" 300
    done
    together "upstream cluster stop" "" 1 2 3
    together "upstream cluster exchange" "" 1 2 3
    together "upstream cluster start" "" 1 2 3
    for number in 1 2 3; do
        until_in m$number "$admin get configmap kept" 400 || fail "the API server on m$number lacks the deleted object"
        assert_eq "$(sh_in m$number "$admin get configmaps -o name" | count discarded)" 0 "later objects on m$number"
    done
    for number in 1 2 3; do await_archived $number; done
    assert_eq "$(archive_timelines | wc -w)" 2 "timelines after the restore"
}

# Keys that were deleted under the oldest etcd are restored into this server.
upgrade_and_migrate_nodes() {
    local timelines at number
    timelines=$(archive_timelines)
    quietly m1 "$as_archiver; etcdctl put /app/a 1; etcdctl put /app/b $marker"
    at=$(quiet_moment)
    quietly m1 "$as_archiver; etcdctl del --prefix /app/"
    for number in 1 2 3; do
        upgrade_control_plane $number
        assert_eq "$(running_etcd $number | sed -n 's/^etcd Version: //p')" "$(program_version "${upstream_etcds[-1]}")" "etcd on m$number"
        await_archived $number
    done
    upgrade_kubelets
    assert_timelines "$timelines"
    for number in 1 2 3; do
        set_etcd_image $number "$(image_name)"
        await_archived $number
    done
    assert_prints m1 Rust bash -c '/proc/$(pgrep -x etcd)/exe --version'
    assert_timelines "$timelines"
    follow_with_settings 3 undelete "s|--undelete [^ ]*|--prefix /app/ --at '$at' --yes|"
    assert_eq "$(sh_in m1 "$as_archiver; etcdctl get --prefix /app/ --print-value-only" | xargs)" "1 $marker" "the restored prefix"
    until_in m1 "$admin create configmap migrated" 400 || fail "the API server accepts no writes after the migration"
}

remove_node_archivers() {
    local number
    assert_eq "$(find "$work/store/bucket" -type f -exec zgrep -l -e "$marker" -e AGE-SECRET {} + || :)" "" "plaintext in the bucket"
    for number in 1 2 3; do follow_upstream $number removal; done
    assert_archiver_off "after the removal"
}

scenario_upstream_archiver_kubeadm() {
    create_upstream_kubeadm
    set_up_node_archivers
    restore_team_namespace
    restore_upstream_cluster
    upgrade_and_migrate_nodes
    remove_node_archivers
}
