# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/backup.md: the archiver across reboots, upgrades and removals, and the snapshot before an upgrade.

kept_in_store() { find "$work/store/bucket" -name '*-kept.db' | wc -l; }
kept_on() { sh_in "$1" 'ls /var/lib/etcd-backup/ 2>/dev/null | grep kept.db | wc -l'; }

# assert_new_archiver PID WHEN: another archiver runs, and it is the installed program.
assert_new_archiver() {
    until_in m1 "systemctl show -P MainPID etcd-backup | grep -qvxe $1 -e 0" || fail "no new archiver after $2"
    assert_archiver_runs_installed 1
}

# assert_no_archiver WHEN
assert_no_archiver() {
    ! run m1 pgrep -x etcdctl || fail "an archiver runs after $1"
    local unit
    for unit in etcd-backup.timer etcd-archive-verify.timer etcd-backup; do
        [[ $(property ActiveState $unit) == @(inactive|failed) ]] || fail "$unit is $(property ActiveState $unit) after $1"
    done
}

scenario_backup_unmounted() {
    local state=/var/lib/private/etcd-backup
    install_packages
    quietly m1 "systemctl start etcd-backup-now; mount -t tmpfs tmpfs $state; systemctl start etcd-backup-now; umount $state" 120
    ! sh_in m1 'systemctl start etcd-backup-now' 120 &>"$work/output" || fail "a snapshot is saved beneath the mount point"
    until_in m1 'journalctl -u etcd-backup-now | grep vanished' || fail "the journal does not name the cause"
    quietly m1 'rm /var/cache/etcd-backup/*; systemctl start etcd-backup-now' 120
    quietly m1 'mkdir /srv/share; touch /srv/share/NOT_MOUNTED; echo tmpfs /srv/share tmpfs noauto >>/etc/fstab'
    assert_prints m1 '/srv/share is not mounted' etcd cluster init --backup-to /srv/share
    quietly m1 'mount /srv/share; etcd cluster init --backup-to /srv/share/etcd' 120
}

scenario_archive_reboot() {
    halt m1
    add_disk m1
    boot m1 1
    install_and_start
    # So that a start is never the timer's.
    sh_in m1 'cd /etc/systemd/system; mkdir etcd-backup.timer.d
        printf "[Timer]\nOnCalendar=\nOnCalendar=2099-01-01\n" >etcd-backup.timer.d/never.conf; systemctl daemon-reload'
    follow m1 "backup start"
    reboot_m1
    until_in m1 '! systemctl is-active etcd-backup-boot' || fail "etcd-backup-boot does not finish"
    assert_eq "$(property ActiveState etcd-backup) $(kept_on m1)" "inactive 1" "service and kept snapshots after a boot without an archive"

    start_store
    archive_settings m1 ^ETCDCTL_
    reboot_m1
    assert_archives booted
    local signal pid
    for signal in KILL ABRT; do
        pid=$(property MainPID etcd-backup)
        [[ $pid -gt 0 ]] || fail "no archiver before SIG$signal"
        run m1 kill -s $signal "$pid"
        assert_new_archiver "$pid" "SIG$signal"
    done
    sh_in m1 'systemctl start etcd-backup; rm /bin/kill; systemctl reload etcd-backup'
    until_in m1 'journalctl -u etcd-backup -o cat | grep -q "^saved .*/.*-kept.db$"' || fail "no snapshot after a reload"

    # The machine only counts as booted when systemd has no job left.
    stall_store
    reboot_m1
    assert_new_archiver 0 "a boot without the store"
    resume_store
    assert_archives resumed
    run m1 systemctl disable -q --now etcd-backup.timer etcd-backup
    reboot_m1
    assert_no_archiver "disabling it and a boot"
}

# upgrade_archiver COMMAND: it restarts the archiver, and does not wait for a store that never responds.
upgrade_archiver() {
    local pid
    pid=$(property MainPID etcd-backup)
    # Without a log file to continue, the new archiver would start a timeline, whose snapshot can already hold the next key.
    assert_archives "before-$pid"
    stall_store
    quietly m1 "$1" 120
    assert_new_archiver "$pid" "$1"
    put "upgraded-$pid" 1
    resume_store
    assert_archived "upgraded-$pid"
    assert_eq "$(run m1 stat -c %U:%G:%a /etc/etcd/backup.conf)" root:root:600 "backup.conf after $1"
}

scenario_archive_upgrade() {
    quietly m1 "dpkg -i $(first_packages)/*.deb"
    start_archive
    upgrade_archiver "$dpkg_install"
    assert_eq "$(run m1 dpkg-query -W -f '${Recommends}\n' etcd-server etcd-client | count ca-certificates)" 2 \
        "packages that recommend ca-certificates"
    run m1 systemctl stop etcd-backup.timer etcd-backup
    install_packages
    assert_no_archiver "an upgrade while it was stopped"
}

# await_status PATTERN: the JSON of etcd cluster status comes to match.
await_status() {
    until_in m1 "etcd cluster status -w json | grep -q '$1'" 60 || fail "no $1 in: $(run m1 etcd cluster status -w json)"
}

# await_metric LINE
await_metric() {
    until_in m1 "(exec 3<>/dev/tcp/127.0.0.1/2379; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; grep -qx '$1' <&3)" 60 || fail "no metric $1"
}

scenario_archive_verification() {
    install_and_start
    quietly m1 'systemctl start etcd-archive-verify'
    encrypt_backups
    start_archive
    assert_archives a
    assert_eq "$(property ActiveState etcd-archive-verify.timer)" active "the timer"
    await_status '"verified": "never"'
    assert_prints m1 'm1 *continuous *s3://bucket/etcd *age ' etcd cluster status
    follow m1 "backup verify"
    assert_sample "backup verify"
    await_status '"verification_age_seconds": [0-9]'
    run m1 rm /var/lib/etcd-backup/.verification
    await_status '"verified": "never"'
    sh_in m1 'cd /etc/systemd/system; mkdir etcd-archive-verify.timer.d
        printf "[Timer]\nOnActiveSec=1\nRandomizedDelaySec=0\nAccuracySec=1\n" >etcd-archive-verify.timer.d/soon.conf
        systemctl daemon-reload; systemctl restart etcd-backup.timer'
    await_status '"verification_age_seconds": [0-9]'
    await_metric 'etcd_backup_failed_verifications{kind="continuous"} 0'

    # A directory, whose files can be corrupted.
    sh_in m1 'echo ETCD_BACKUP_TO=/srv/backup >>/etc/etcd/backup.conf; systemctl restart etcd-backup'
    await_status '"verified": "never"'
    assert_archives b
    sh_in m1 'set -- /srv/backup/*/*.db.age; cp "$1" /tmp/intact; printf corrupt | dd of="$1" bs=1 seek=2000 conv=notrunc status=none'
    ! run m1 systemctl start etcd-archive-verify 2>/dev/null || fail "a corrupt snapshot passes"
    await_metric 'etcd_backup_failed_verifications{kind="continuous"} 1'
    assert_prints m1 'its verification failed.*db.age' etcdctl doctor -w json
    run m1 etcd cluster status 2>&1 | indent
    quietly m1 'cp /tmp/intact /srv/backup/*/*.db.age; systemctl start etcd-archive-verify'
    await_metric 'etcd_backup_failed_verifications{kind="continuous"} 0'

    sh_in m1 'cd /etc/systemd/system; mkdir etcd-backup.service.d
        printf "[Service]\nExecStart=\nExecStart=/bin/false\nExecStopPost=/bin/false\nRestart=always\n" >etcd-backup.service.d/own.conf; systemctl daemon-reload'
    quietly m1 'systemctl start etcd-archive-verify'
    sh_in m1 'printf "[Service]\nEnvironment=ETCDUTL_COMMAND=/bin/false\n" >/etc/systemd/system/etcd-backup.service.d/own.conf
        systemctl daemon-reload'
    ! run m1 systemctl start etcd-archive-verify 2>/dev/null || fail "the drop-in does not apply"
    await_metric 'etcd_backup_failed_verifications{kind="continuous"} 1'
    run m1 systemctl stop etcd-backup.timer etcd-backup
    assert_no_archiver "stopping the timer"
}

scenario_archive_remove() {
    install_packages
    start_archive
    put last 1
    quietly m1 'cp /usr/bin/etcdutl /tmp/; dpkg -r etcd-server'
    assert_no_archiver "the removal"
    sh_in m1 "$with_settings; /tmp/etcdutl log --from=\$ETCD_BACKUP_TO --key=last 2>/dev/null | grep -q last" ||
        fail "the last change is not archived"
    install_and_start
    assert_archives reinstalled
    stall_store
    put unsent 1
    quietly m1 'dpkg -P etcd-server etcd-client' 120
    assert_no_archiver "the purge"
    assert_eq "$(run m1 find /etc/systemd/system -name 'etcd-backup*')" "" "links after the purge"
}

scenario_archive_rpm() {
    quietly m1 "rpm -i --nodeps $(first_packages)/*.rpm; systemctl start etcd"
    start_archive
    upgrade_archiver 'rpm -U --nodeps --force /packages/etcd-*.rpm'
    assert_eq "$(run m1 rpm -q --recommends etcd)" ca-certificates "recommended packages"
    quietly m1 'rpm -e etcd'
    assert_no_archiver "the removal"
}

scenario_archive_by_hand() {
    scenario_by_hand
    start_archive
    sh_in m1 'chgrp etcd /etc/etcd/backup.conf; chmod 0640 /etc/etcd/backup.conf'
    upgrade_archiver "$make_install"
}

# readable_by UNIT FILE…: those of the files that the unit's user and groups can read.
readable_by() {
    sh_in m1 "status=/proc/\$(systemctl show -P MainPID $1)/status
        ids() { sed -n \"s/^\$1:\t//p\" \$status | xargs; }
        user=\$(ids Uid | cut -d' ' -f1) groups=\$(echo \$(ids Gid) \$(ids Groups) | tr ' ' ,)
        for file in ${*:2}; do
            if setpriv --reuid=\$user --regid=\${groups%%,*} --groups=\$groups head -c 1 \$file &>/dev/null; then echo \$file; fi
        done | xargs"
}

# A Google key and backup.conf that the group etcd can read, as in earlier versions. The key only names a store on this machine.
scenario_archive_credentials() {
    install_and_start
    local key=/etc/etcd/pki/google.json settings=/etc/etcd/backup.conf unit pid secrets
    echo '{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true, "gcs_base_url": "http://127.0.0.1:4443"}' |
        sh_in m1 "cat >$key"
    sh_in m1 "printf '%s\n' ETCD_BACKUP_TO=gs://bucket/etcd 'GOOGLE_SERVICE_ACCOUNT=\"$key\"' GOOGLE_ALLOW_HTTP=true >>$settings
        chgrp etcd $key $settings; chmod 0640 $key $settings
        echo ETCD_GATEWAY_ENDPOINTS=127.0.0.1:2379 >>/etc/etcd/gateway.conf
        printf 'ETCD_GRPC_PROXY_%s\n' ENDPOINTS=http://127.0.0.1:2379 LISTEN_ADDR=127.0.0.1:23791 >>/etc/etcd/grpc-proxy.conf
        systemctl start etcd-gateway etcd-grpc-proxy; systemctl start --no-block etcd-backup"
    assert_new_archiver 0 "the start"
    for unit in etcd etcd-gateway etcd-grpc-proxy; do
        assert_eq "$(readable_by $unit $key $settings)" "$key $settings" "what $unit can read before the upgrade"
    done
    sh_in m1 "journalctl -u etcd-backup -o cat | grep -q 'may be able to read $key'" || fail "no warning about the key"

    pid=$(property MainPID etcd-backup)
    install_packages
    assert_new_archiver "$pid" "the upgrade"
    secrets="$key $settings /run/etcd-backup/GOOGLE_SERVICE_ACCOUNT /proc/$(property MainPID etcd-backup)/environ"
    for unit in etcd etcd-gateway etcd-grpc-proxy; do
        assert_eq "$(readable_by $unit "$secrets" /etc/etcd/config/etcd.conf)" /etc/etcd/config/etcd.conf "what $unit can read"
    done
    # Only the key has this address.
    sh_in m1 'systemd-run -q systemd-socket-activate -l 127.0.0.1:4443 --accept --inetd sh -c "head -n 1 >>/tmp/requests"'
    until_in m1 'grep -q bucket /tmp/requests' || fail "the archiver does not use its key"
}

# reaches_upgrade MACHINE: whether the manual's command gets past its snapshot. Without errexit, as in an operator's shell.
reaches_upgrade() {
    [[ $(run "$1" timeout 600 bash -ec "apt-get() { echo upgraded; }; $(guide "upgrade recipe")" 2>/dev/null) == upgraded ]]
}

# Without an archive or any settings: alone without TLS, then on each member of a cluster.
scenario_upgrade_snapshot() {
    install_and_start
    reaches_upgrade m1 || fail "no snapshot without TLS"
    assert_eq "$(kept_on m1)" 1 "snapshots without TLS"
    run m1 systemctl stop etcd
    ! reaches_upgrade m1 || fail "upgraded without a snapshot"
    sh_in m1 'rm /var/lib/etcd-backup/*.db; systemctl start etcd'
    start_cluster
    # The manual gives members no client certificate.
    sh_in m2 'rm /etc/etcd/pki/client.*'
    local number
    for number in 1 2 3; do
        reaches_upgrade m$number || fail "no snapshot on m$number"
        assert_eq "$(kept_on m$number)" 1 "snapshots on m$number"
    done
    run m2 systemctl start etcd-backup
}

# With an archive: beside the archiver, on another member, and in a directory that a drop-in allows.
scenario_upgrade_snapshot_archived() {
    start_archived_cluster
    local number pid
    pid=$(property MainPID etcd-backup)
    for number in 1 2; do
        quietly m1 "$with_settings; etcdctl put a $number"
        reaches_upgrade m$number || fail "no snapshot on m$number"
        assert_eq "$(kept_in_store)" $number "kept snapshots"
    done
    assert_eq "$(property MainPID etcd-backup) $(state 2 ActiveState etcd-backup)" "$pid inactive" "archivers on m1 and m2"
    sh_in m2 'echo AWS_SECRET_ACCESS_KEY=wrong >>/etc/etcd/backup.conf'
    ! reaches_upgrade m2 || fail "upgraded although the store rejects the snapshot"
    sh_in m3 'mkdir /data /etc/systemd/system/etcd-backup.service.d; echo ETCD_BACKUP_TO=/data >>/etc/etcd/backup.conf
        printf "[Service]\nReadWritePaths=/data\n" >/etc/systemd/system/etcd-backup.service.d/data.conf; systemctl daemon-reload'
    follow m3 "backup start"
    reaches_upgrade m3 || fail "no snapshot on m3"
    assert_eq "$(run m3 find /data -name '*-kept.db' | wc -l)" 1 "kept snapshots in a directory"
}

scenario_archive_alert() {
    install_packages
    start_archive
    install_from_debian m1 prometheus
    sh_in m1 'cat >/etc/prometheus/prometheus.yml' <<'YAML'
global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [etcd.rules.yml]
scrape_configs:
  - job_name: etcd
    static_configs:
      - targets: ["127.0.0.1:2379"]
YAML
    sh_in m1 'cp /usr/share/doc/etcd-server/monitoring/etcd.rules.yml /etc/prometheus/; systemctl restart prometheus'
    local query='promtool query instant http://127.0.0.1:9090' began
    local pending="$query 'ALERTS{alertname=\"EtcdBackupStale\"}' | grep -q EtcdBackupStale"
    until_in m1 "$query 'count_over_time(etcd_server_has_leader[5m]) > 3' | grep -q job" || fail "Prometheus has no metrics of etcd"
    run m1 grep -q "alert: EtcdBackupStale" /etc/prometheus/etcd.rules.yml || fail "there is no rule EtcdBackupStale"
    ! sh_in m1 "$pending" || fail "an alert while the archiver runs"
    run m1 systemctl stop etcd-backup.timer etcd-backup
    began=$EPOCHSECONDS
    sh_in m1 "until $query ALERTS | grep -q 'EtcdBackupStale.*firing'; do sleep 5; done" 1200 || fail "no alert in 20 minutes"
    note "EtcdBackupStale fired $((EPOCHSECONDS - began)) s after the archiver was stopped"
    run m1 systemctl start etcd-backup
    until_in m1 "! $pending" || fail "the alert does not end"
}
