# Alerts for Prometheus. They expect one job per cluster, whose name contains "etcd".
groups:
  - name: etcd
    rules:
      - alert: EtcdDown
        expr: up{job=~".*etcd.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} does not answer"
          action: "On that machine: systemctl status etcd"
      - alert: EtcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader: it can neither write nor read the latest data"
          action: "Start the other members; check the network and port 2380 between them"
      - alert: EtcdAlarm
        expr: max by (job, alarm_type, server_id) (etcd_debugging_server_alarms) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.alarm_type }} is raised on {{ $labels.job }}: writes are refused"
          action: "etcdctl doctor"
      - alert: EtcdDamagedValues
        expr: etcd_disk_damaged_values > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} found {{ $value }} damaged values on its disk"
          action: "journalctl -u etcd names the keys; see Troubleshooting in operate.md"
      - alert: EtcdQuotaNearlyUsed
        expr: etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota"
          action: "See Compaction and quota in operate.md"
      - alert: EtcdSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred writes of {{ $labels.instance }} waits {{ $value | humanizeDuration }} for the disk"
          action: "Give etcd a disk of its own, or find out what else writes to this one"
      - alert: EtcdLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value | humanize }} changes of the leader in 15 minutes"
          action: "journalctl -u etcd -x explains the causes"
      - alert: EtcdCertificateExpires
        expr: etcd_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "Replace the file; a restart is not necessary"
      - alert: EtcdCertificatesRejected
        # The first failure creates the series, which increase() does not count.
        expr: >
          increase(etcd_tls_reloads_total{result="failure"}[1h]) > 0
          or (etcd_tls_reloads_total{result="failure"} unless etcd_tls_reloads_total{result="failure"} offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its new certificates and continues with the old ones"
          action: "journalctl -u etcd names file and reason"
      # A member that is cut off from the others hears no reports, so the best value of a cluster counts.
      - alert: EtcdBackupStale
        expr: min by (job) (etcd_backup_recovery_point_age_seconds{kind="continuous"}) > 120
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The continuous backup of {{ $labels.job }} has no recovery point from the last 2 minutes"
          action: "etcdctl doctor names the archiver and its last error"
      - alert: EtcdBackupSnapshotStale
        # A continuous backup that is more recent makes up for missing snapshots.
        expr: >
          min by (job) (etcd_backup_snapshot_age_seconds{kind="snapshot"}) > 2 * 3600
          unless min by (job) (etcd_backup_recovery_point_age_seconds) <= 2 * 3600
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The hourly backup of {{ $labels.job }} has no snapshot from the last 2 hours"
          action: "etcdctl doctor names the host; there: journalctl -u etcd-backup"
      - alert: EtcdBackupFailing
        expr: min by (job, kind) (etcd_backup_failing_archivers) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "An archiver of {{ $labels.job }} keeps reporting an error"
          action: "etcdctl doctor shows it"
      - alert: EtcdBackupMissing
        # Members that were restored from a snapshot file do not know that there were backups. Forgotten ones leave a 0.
        expr: >
          max by (job) (last_over_time(etcd_backup_archivers[7d])) > 0
          and on (job) etcd_server_has_leader
          unless on (job) etcd_backup_archivers
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} had backups, but none has reported since its members were restored or replaced"
          action: "On the backup host: systemctl status etcd-backup"
