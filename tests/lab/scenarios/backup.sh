# shellcheck shell=bash disable=SC2034,SC2154

# replaced PID WHEN: another archiver runs, and it is the installed program.
replaced() {
    until_in m1 "pid=\$(systemctl show -P MainPID etcd-backup); [ \$pid != $1 ] && [ /proc/\$pid/exe -ef /usr/bin/etcdctl ]" ||
        wrong "no new archiver after $2: $(backup_log)"
}

# stopped WHEN
stopped() {
    is "$(sh_in m1 'pgrep -x etcdctl; systemctl is-active etcd-backup.timer etcd-backup' | grep -cvx 'inactive\|failed')" 0 "backup units and processes after $1"
}

# Lets m1 start over with a disk that outlasts a reboot.
with_disk() { halt m1 && cp -a "$(root_of "$release")" "$work/m1.disk" && boot m1 "$release" 1; }

scenario_archive_reboot() {
    with_disk && install_ours && wait_active || return 1
    # So that a start is never the timer's.
    sh_in m1 'mkdir /etc/systemd/system/etcd-backup.timer.d && printf "[Timer]\nOnCalendar=\nOnCalendar=2099-01-01\n" >/etc/systemd/system/etcd-backup.timer.d/never.conf
        systemctl daemon-reload'
    follow m1 "backup start" && reboot_m1 && until_in m1 '! systemctl is-active etcd-backup-boot' || return 1
    is "$(property ActiveState etcd-backup) $(kept_on m1)" "inactive 1" "service and kept snapshots after a boot without an archive" || return 1

    start_store && archive_settings m1 ^ETCDCTL_ && reboot_m1 || return 1
    # An earlier key would be in the first snapshot, not in the log.
    until_in m1 'systemctl is-active etcd-backup' || { wrong "no archiver after the boot: $(backup_log)"; return 1; }
    archives booted || return 1
    local signal pid
    for signal in KILL ABRT; do
        pid=$(property MainPID etcd-backup)
        sh_in m1 "kill -$signal $pid" && replaced "$pid" "SIG$signal" || return 1
    done
    sh_in m1 'systemctl start etcd-backup && rm /bin/kill && systemctl reload etcd-backup' || { wrong "reload: $(backup_log)"; return 1; }
    until_in m1 'journalctl -u etcd-backup -o cat | grep -q "^saved .*/.*-kept.db$"' || { wrong "no snapshot after a reload: $(backup_log)"; return 1; }

    # The machine only counts as booted when systemd has no job left.
    stall_store
    reboot_m1 && replaced 0 "a boot without the store" || return 1
    resume_store
    archives resumed || return 1
    run m1 systemctl disable -q --now etcd-backup.timer etcd-backup && reboot_m1 && stopped "disabling them and a boot"
}

# upgrades COMMAND: it restarts the archiver, and does not wait for a store that never answers.
upgrades() {
    local pid
    pid=$(property MainPID etcd-backup)
    # Without a log file to continue, the new archiver would start a timeline, whose snapshot can already hold the next key.
    archives "before-$pid" || return 1
    stall_store
    run m1 timeout 120 bash -c "$1" >"$work/upgrade.log" 2>&1 </dev/null || { wrong "$1: $(tail -n 5 "$work/upgrade.log")"; return 1; }
    replaced "$pid" "$1" && put "upgraded-$pid" 1 || return 1
    resume_store
    is_archived "upgraded-$pid" && is "$(sh_in m1 'stat -c %U:%G:%a /etc/etcd/backup.conf')" root:root:600 "backup.conf after $1"
}

scenario_archive_upgrade() {
    local all='dpkg -i /packages/etcd-server_*.deb /packages/etcd-client_*.deb'
    sh_in m1 "dpkg -i $(first_packages)/*.deb" >"$work/dpkg.log" 2>&1 || { wrong "dpkg -i: $(tail -n 5 "$work/dpkg.log")"; return 1; }
    start_archive && upgrades "$all" && upgrades 'dpkg -i /packages/etcd-client_*.deb' || return 1
    is "$(sh_in m1 'dpkg-query -W -f "\${Recommends}\n" etcd-server etcd-client | grep -c ca-certificates')" 2 "packages that recommend ca-certificates" || return 1
    run m1 systemctl stop etcd-backup.timer etcd-backup && install_ours && stopped "an upgrade while they were stopped"
}

scenario_archive_remove() {
    install_ours && start_archive && put last 1 || return 1
    sh_in m1 'cp /usr/bin/etcdutl /tmp/ && dpkg -r etcd-server' >"$work/dpkg.log" 2>&1 || { wrong "dpkg -r: $(tail -n 5 "$work/dpkg.log")"; return 1; }
    stopped "the removal" || return 1
    sh_in m1 "$with_settings; /tmp/etcdutl log --from=\$ETCD_BACKUP_TO --key=last 2>/dev/null | grep -q last" || { wrong "the last change is not archived"; return 1; }
    install_ours && wait_active && archives reinstalled || return 1
    stall_store
    put unsent 1 && run m1 timeout 120 dpkg -P etcd-server etcd-client >"$work/dpkg.log" 2>&1 || { wrong "dpkg -P: $(tail -n 5 "$work/dpkg.log")"; return 1; }
    stopped "the purge" && is "$(sh_in m1 'find /etc/systemd/system -name "etcd-backup*"')" "" "links after the purge"
}

scenario_archive_rpm() {
    sh_in m1 "rpm -i --nodeps $(first_packages)/*.rpm && systemctl start etcd" >"$work/rpm.log" 2>&1 || { wrong "rpm -i: $(tail -n 3 "$work/rpm.log")"; return 1; }
    start_archive && upgrades 'rpm -U --nodeps --force /packages/etcd-*.rpm' || return 1
    is "$(run m1 rpm -q --recommends etcd)" ca-certificates "recommended packages" || return 1
    sh_in m1 'rpm -e etcd' >"$work/rpm.log" 2>&1 || { wrong "rpm -e: $(tail -n 3 "$work/rpm.log")"; return 1; }
    stopped "the removal"
}

scenario_archive_by_hand() {
    scenario_by_hand && start_archive && sh_in m1 'chgrp etcd /etc/etcd/backup.conf && chmod 0640 /etc/etcd/backup.conf' &&
        upgrades 'cd /tmp/tree && make install ETCD_BINARIES=/tmp/package/usr/bin CARGO_TARGET_DIR=/tmp/target'
}

# readable_by UNIT FILE…: those of the files that the unit's user and groups can read.
readable_by() {
    local unit=$1
    shift
    sh_in m1 "status=/proc/\$(systemctl show -P MainPID $unit)/status
        ids() { sed -n \"s/^\$1:\t//p\" \$status | xargs; }
        groups=\$(echo \$(ids Gid) \$(ids Groups) | tr ' ' ,)
        for file in $*; do
            setpriv --reuid=\$(ids Uid | cut -d' ' -f1) --regid=\${groups%%,*} --groups=\$groups head -c 1 \$file >/dev/null 2>&1 && echo \$file
        done | xargs"
}

# A Google key and backup.conf that the group etcd can read, as in earlier versions. The key only names a store on this machine.
scenario_archive_credentials() {
    install_ours && wait_active || return 1
    local key=/etc/etcd/pki/google.json unit pid secrets
    say '{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true, "gcs_base_url": "http://127.0.0.1:4443"}' |
        sh_in m1 "cat >$key; printf '%s\n' ETCD_BACKUP_TO=gs://bucket/etcd 'GOOGLE_SERVICE_ACCOUNT=\"$key\"' GOOGLE_ALLOW_HTTP=true >>/etc/etcd/backup.conf
            chgrp etcd $key /etc/etcd/backup.conf; chmod 0640 $key /etc/etcd/backup.conf
            echo ETCD_GATEWAY_ENDPOINTS=127.0.0.1:2379 >>/etc/etcd/gateway.conf
            printf 'ETCD_GRPC_PROXY_%s\n' ENDPOINTS=http://127.0.0.1:2379 LISTEN_ADDR=127.0.0.1:23791 >>/etc/etcd/grpc-proxy.conf
            systemctl start etcd-gateway etcd-grpc-proxy && systemctl start --no-block etcd-backup" || { wrong "set-up"; return 1; }
    replaced 0 "the start" || return 1
    for unit in etcd etcd-gateway etcd-grpc-proxy; do
        is "$(readable_by $unit $key /etc/etcd/backup.conf)" "$key /etc/etcd/backup.conf" "what $unit can read before the upgrade" || return 1
    done
    sh_in m1 "journalctl -u etcd-backup -o cat | grep -q 'may be able to read $key'" || { wrong "no warning: $(backup_log)"; return 1; }

    pid=$(property MainPID etcd-backup)
    install_ours && replaced "$pid" "the upgrade" || return 1
    secrets="$key /etc/etcd/backup.conf /run/etcd-backup/GOOGLE_SERVICE_ACCOUNT /proc/$(property MainPID etcd-backup)/environ"
    for unit in etcd etcd-gateway etcd-grpc-proxy; do
        is "$(readable_by $unit "$secrets" /etc/etcd/config/etcd.conf)" /etc/etcd/config/etcd.conf "what $unit can read" || return 1
    done
    # Only the key has this address.
    sh_in m1 'systemd-run -q systemd-socket-activate -l 127.0.0.1:4443 --accept --inetd sh -c "head -n 1 >>/tmp/requests"'
    until_in m1 'grep -q bucket /tmp/requests' || wrong "the archiver does not use its key: $(backup_log)"
}

# snapshot_before_upgrade MACHINE: whether the guide's command gets as far as the upgrade.
snapshot_before_upgrade() {
    [[ $(run "$1" timeout 600 bash -c "apt-get() { echo upgraded; }; $(guide "upgrade recipe")" 2>/dev/null) == upgraded ]]
}

# Without an archive or any settings: alone without TLS, then on each member of the guide's cluster.
scenario_upgrade_snapshot() {
    install_ours && wait_active || return 1
    snapshot_before_upgrade m1 && is "$(kept_on m1)" 1 "snapshots without TLS" || { wrong "$(backup_log)"; return 1; }
    run m1 systemctl stop etcd
    ! snapshot_before_upgrade m1 || { wrong "upgraded without a snapshot"; return 1; }
    sh_in m1 'rm /var/lib/etcd-backup/*.db; systemctl start etcd'
    start_cluster || return 1
    # The guide gives members no client certificate.
    sh_in m2 'rm /etc/etcd/pki/client.*'
    local number
    for number in 1 2 3; do
        snapshot_before_upgrade m$number && is "$(kept_on m$number)" 1 "snapshots on m$number" || { wrong "$(backup_log m$number)"; return 1; }
    done
    run m2 systemctl start etcd-backup || wrong "etcd-backup without settings: $(backup_log m2)"
}

# With an archive: beside the archiver, on another member, and in a directory that a drop-in allows.
scenario_upgrade_snapshot_archived() {
    start_archived_cluster || return 1
    local number pid
    pid=$(property MainPID etcd-backup)
    for number in 1 2; do
        sh_in m1 "$with_settings; etcdctl put a $number" >/dev/null
        snapshot_before_upgrade m$number && is "$(kept_in_store)" $number "kept snapshots" || { wrong "$(backup_log m$number)"; return 1; }
    done
    is "$(property MainPID etcd-backup) $(state 2 ActiveState etcd-backup)" "$pid inactive" "archivers on m1 and m2" || return 1
    sh_in m2 'echo AWS_SECRET_ACCESS_KEY=wrong >>/etc/etcd/backup.conf'
    ! snapshot_before_upgrade m2 || { wrong "upgraded although the store refuses"; return 1; }
    sh_in m3 'mkdir /data /etc/systemd/system/etcd-backup.service.d; echo ETCD_BACKUP_TO=/data >>/etc/etcd/backup.conf
        printf "[Service]\nReadWritePaths=/data\n" >/etc/systemd/system/etcd-backup.service.d/data.conf; systemctl daemon-reload'
    follow m3 "backup start" && snapshot_before_upgrade m3 &&
        is "$(sh_in m3 'find /data -name "*-kept.db" | wc -l')" 1 "kept snapshots in a directory" || wrong "$(backup_log m3)"
}

scenario_archive_alert() {
    install_ours && start_archive && install_debians m1 prometheus || return 1
    sh_in m1 'cp /usr/share/doc/etcd-server/monitoring/etcd.rules.yml /etc/prometheus/ && cat >/etc/prometheus/prometheus.yml &&
        systemctl restart prometheus' <<'YAML' || { wrong "Prometheus does not start"; return 1; }
global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [etcd.rules.yml]
scrape_configs:
  - job_name: etcd
    static_configs:
      - targets: ["127.0.0.1:2379"]
YAML
    local query='promtool query instant http://127.0.0.1:9090' began
    local pending="$query 'ALERTS{alertname=\"EtcdBackupStale\"}' | grep -q EtcdBackupStale"
    until_in m1 "$query 'count_over_time(etcd_server_has_leader[5m]) > 3' | grep -q job" || { wrong "Prometheus has no metrics of etcd"; return 1; }
    sh_in m1 'grep -q "alert: EtcdBackupStale" /etc/prometheus/etcd.rules.yml' || { wrong "there is no rule EtcdBackupStale"; return 1; }
    ! sh_in m1 "$pending" || { wrong "an alert while the archiver runs"; return 1; }
    run m1 systemctl stop etcd-backup.timer etcd-backup
    began=$EPOCHSECONDS
    run m1 timeout 1200 bash -c "until $query ALERTS | grep -q 'EtcdBackupStale.*firing'; do sleep 5; done" || { wrong "no alert in 20 minutes"; return 1; }
    say "    EtcdBackupStale fired $((EPOCHSECONDS - began)) s after the archiver was stopped"
    run m1 systemctl start etcd-backup && until_in m1 "! $pending" || wrong "the alert does not end: $(backup_log)"
}
