# Alerts for Prometheus. They expect one job per cluster, whose name contains "etcd", and one for the archivers of an upstream
# cluster, whose name contains "etcd-archiver".
groups:
  - name: etcd
    rules:
      - alert: EtcdDown
        expr: up{job=~".*etcd.*", job!~".*etcd-archiver.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is unreachable"
          action: "On that host, run: systemctl status etcd"
      - alert: EtcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader: writes and linearizable reads fail"
          action: "Start the other members; check the network and port 2380 between them"
      - alert: EtcdSingleCopy
        expr: etcd_witness_state{state="single_copy"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} runs alone with the witness: new writes have a single copy"
          action: "Start or replace the other member; do not stop this one"
      - alert: EtcdWitnessUnavailable
        expr: etcd_witness_state{state="unavailable"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the witness, so it cannot take over"
          action: "On that host, run: systemctl status etcd"
      - alert: EtcdAlarm
        expr: max by (job, alarm_type, server_id) (etcd_debugging_server_alarms) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.alarm_type }} alarm is active on {{ $labels.job }}: writes are rejected"
          action: "Run etcdctl doctor"
      - alert: EtcdDamagedValues
        expr: etcd_disk_damaged_values > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} found {{ $value }} corrupt values on its disk"
          action: "etcdctl scrub lists the keys; see the manual's page on corrupt and full disks"
      - alert: EtcdDamagedFiles
        expr: etcd_disk_damaged_files > 0
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.file }} of {{ $labels.instance }} is corrupt on disk"
          action: "Run etcd cluster repair on that host, and check its disk"
      - alert: EtcdDiskRepaired
        expr: etcd_disk_last_repair_timestamp_seconds > 0 and time() - etcd_disk_last_repair_timestamp_seconds < 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has repaired disk corruption ({{ $labels.kind }}) in the last 24 hours"
          action: "Check the disk and the kernel log"
      - alert: EtcdDiskFilling
        expr: etcd_disk_space_low > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is filling up"
          action: "Free space or enlarge the file system"
      - alert: EtcdDiskFull
        expr: etcd_disk_full > 0
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          action: "Free space or enlarge the file system; or delete keys, compact and defragment"
      - alert: EtcdQuotaNearlyUsed
        expr: etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota"
          action: "Run etcdctl usage; see the Maintenance page of the manual"
      - alert: EtcdPrefixQuotaNearlyUsed
        expr: max by (job, prefix, limit) (etcd_prefix_quota_usage_ratio) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The prefix {{ $labels.prefix }} has used {{ $value | humanizePercentage }} of its quota of {{ $labels.limit }}"
          action: "Run etcdctl quota list; delete keys, compact the history or raise the quota"
      - alert: EtcdMemoryBudgetExhausted
        expr: >-
          time() - etcd_server_admission_memory_exhausted_timestamp_seconds < 600
          or etcd_server_admission_memory_used_bytes / etcd_server_admission_memory_budget_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The memory budget of {{ $labels.instance }} is exhausted, which delays clients"
          action: "Run etcdctl top --clients to find stalled or greedy clients, or raise ETCD_MEMORY_BUDGET_BYTES"
      - alert: EtcdAuditRecordsDropped
        expr: increase(etcd_server_audit_records_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped audit records"
          action: "Check the free space and speed of the audit log's disk, or audit fewer events"
      - alert: EtcdSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 WAL fsync latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          action: "Move etcd to a dedicated disk, or check for other processes that write to this disk"
      - alert: EtcdLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value | humanize }} leader changes in 15 minutes"
          action: "Run journalctl -u etcd -x to see the causes"
      - alert: EtcdCertificateExpires
        expr: etcd_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "On a host of etcd cluster, systemctl status etcd-pki shows why the certificate was not renewed; renew a CA with etcd cert rotate-ca. On other hosts, replace the file. No restart is needed"
      - alert: EtcdApplicationCertificateExpires
        expr: max by (job, name, kind) (etcd_tls_application_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.name }} expires in {{ $value | humanizeDuration }}"
          action: "On a member: etcd cert issue {{ $labels.name }} --for {{ $labels.kind }} --renew"
      - alert: EtcdCertificatesRejected
        # A key and its certificate do not match while they are being replaced.
        expr: etcd_tls_files_rejected == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its new certificates and is still using the old ones"
          action: "journalctl -u etcd shows the file and the cause"
      - alert: EtcdLearnerBehind
        expr: >
          max by (job, member) (etcd_server_learner_lag_seconds) > 30
          or max by (job, member) (etcd_server_learner_connected) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Learner {{ $labels.member }} of {{ $labels.job }} is disconnected, or more than 30 seconds behind"
          action: "etcd cluster status shows what a failover would lose; check the link and the learner's disk"
      - alert: EtcdLearnerCorrupt
        expr: max by (job, member) (etcd_server_learner_hash_mismatch) > 0
        labels: {severity: critical}
        annotations:
          summary: "The data of learner {{ $labels.member }} of {{ $labels.job }} differs from the leader's"
          action: "On the learner's host, run: etcd cluster repair --replace"
      # A partitioned member receives no backup reports, so these rules use the minimum across the cluster.
      - alert: EtcdBackupStale
        expr: min by (job) (etcd_backup_recovery_point_age_seconds{kind="continuous"}) > 120
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The continuous backup of {{ $labels.job }} has no recovery point from the last 2 minutes"
          action: "etcdctl doctor shows the archiver and its last error. For an upstream cluster, see systemctl status etcd-archiver"
      - alert: EtcdBackupSnapshotStale
        # A recent recovery point from continuous archiving suppresses this alert.
        expr: >
          min by (job) (etcd_backup_snapshot_age_seconds{kind="snapshot"}) > 2 * 3600
          unless min by (job) (etcd_backup_recovery_point_age_seconds) <= 2 * 3600
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The hourly backup of {{ $labels.job }} has no snapshot from the last 2 hours"
          action: "etcdctl doctor shows the backup host; on that host, run: journalctl -u etcd-backup"
      - alert: EtcdBackupFailing
        expr: min by (job, kind) (etcd_backup_failing_archivers{job!~".*etcd-archiver.*"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "An archiver of {{ $labels.job }} keeps reporting an error"
          action: "etcdctl doctor shows the error"
      - alert: EtcdBackupVerificationFailed
        expr: min by (job, kind) (etcd_backup_failed_verifications{job!~".*etcd-archiver.*"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The archive of {{ $labels.job }} failed a test restore"
          action: "etcdctl doctor shows the error and the host. Remove the cause, and run systemctl start etcd-archive-verify there"
      - alert: EtcdBackupNeverVerified
        expr: max by (job) (etcd_backup_archivers{kind="continuous"}) > 0 unless on (job) etcd_backup_verification_age_seconds
        for: 3d
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} has never been verified"
          action: "On an archiver's host, check that etcd-archive-verify.timer is active, and run systemctl start etcd-archive-verify. For an upstream cluster, the name is etcd-archiver-verify"
      - alert: EtcdBackupVerificationOverdue
        expr: min by (job) (etcd_backup_verification_age_seconds{kind="continuous"}) > 3 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} has not been verified for 3 days"
          action: "On an archiver's host, check that etcd-archive-verify.timer is active, and run systemctl start etcd-archive-verify. For an upstream cluster, the name is etcd-archiver-verify"
      # Each archiver of an upstream cluster serves only its own metrics.
      - alert: EtcdArchiverDown
        expr: up{job=~".*etcd-archiver.*"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The archiver {{ $labels.instance }} of {{ $labels.job }} is unreachable"
          action: "On that host, run: systemctl status etcd-archiver"
      - alert: EtcdArchiverFailing
        expr: etcd_backup_failing_archivers{job=~".*etcd-archiver.*"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The archiver {{ $labels.instance }} of {{ $labels.job }} keeps reporting an error, or has left a gap in the last hour"
          action: "On that host, run: systemctl status etcd-archiver"
      - alert: EtcdArchiverVerificationFailed
        expr: etcd_backup_failed_verifications{job=~".*etcd-archiver.*"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The archive of {{ $labels.job }} failed a test restore on {{ $labels.instance }}"
          action: "On that host, see journalctl -u etcd-archiver-verify. Remove the cause, and run systemctl start etcd-archiver-verify"
      - alert: EtcdBackupMissing
        # Members restored from a snapshot file have no record of earlier backups. Deregistered archivers leave the value 0.
        expr: >
          max by (job) (last_over_time(etcd_backup_archivers[7d])) > 0
          and on (job) etcd_server_has_leader
          unless on (job) etcd_backup_archivers
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} had backups, but no archiver has reported since its members were restored or replaced"
          action: "On the backup host, run: systemctl status etcd-backup"
