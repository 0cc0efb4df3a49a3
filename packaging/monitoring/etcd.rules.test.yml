# promtool test rules packaging/monitoring/etcd.rules.test.yml
rule_files: [etcd.rules.yml]
evaluation_interval: 1m
tests:
  # A healthy member triggers no alerts.
  - interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="n1"}', values: '1x60'}
      - {series: 'etcd_server_has_leader{job="etcd", instance="n1"}', values: '1x60'}
      - {series: 'etcd_debugging_server_alarms{job="etcd", instance="n1", alarm_type="NOSPACE"}', values: '0x60'}
      - {series: 'etcd_disk_damaged_values{job="etcd", instance="n1"}', values: '0x60'}
      - {series: 'etcd_disk_damaged_files{job="etcd", instance="n1", file="wal"}', values: '0x60'}
      - {series: 'etcd_disk_last_repair_timestamp_seconds{job="etcd", instance="n1", kind="value"}', values: '0x60'}
      - {series: 'etcd_disk_space_low{job="etcd", instance="n1"}', values: '0x60'}
      - {series: 'etcd_disk_full{job="etcd", instance="n1"}', values: '0x60'}
      - {series: 'etcd_witness_state{job="etcd", instance="n1", state="available"}', values: '1x60'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="n1"}', values: '79x60'}
      - {series: 'etcd_prefix_quota_usage_ratio{job="etcd", instance="n1", prefix="/a/", limit="keys"}', values: '0.79x60'}
      - {series: 'etcd_server_admission_memory_exhausted_timestamp_seconds{job="etcd", instance="n1"}', values: '0x60'}
      - {series: 'etcd_server_admission_memory_used_bytes{job="etcd", instance="n1"}', values: '79x60'}
      - {series: 'etcd_server_admission_memory_budget_bytes{job="etcd", instance="n1"}', values: '100x60'}
      - {series: 'etcd_server_audit_records_dropped_total{job="etcd", instance="n1"}', values: '5x60'}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="n1"}', values: '100x60'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="n1", le="0.064"}', values: '0+995x60'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="n1", le="+Inf"}', values: '0+1000x60'}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="n1"}', values: '1x30 2x30'}
      - {series: 'etcd_tls_certificate_expiry_timestamp_seconds{job="etcd", instance="n1"}', values: '1300000x60'}
      - {series: 'etcd_tls_application_certificate_expiry_timestamp_seconds{job="etcd", instance="n1", name="web"}', values: '1300000x60'}
      - {series: 'etcd_tls_reloads_total{job="etcd", instance="n1", result="success"}', values: '0+1x60'}
      # The member has read the files between the replacement of the key and that of the certificate.
      - {series: 'etcd_tls_reloads_total{job="etcd", instance="n1", result="failure"}', values: '_x50 1x10'}
      - {series: 'etcd_tls_files_rejected{job="etcd", instance="n1", usage="peer"}', values: '_x50 1 stale'}
    alert_rule_test:
      - {eval_time: 50m, alertname: EtcdDown}
      - {eval_time: 50m, alertname: EtcdSingleCopy}
      - {eval_time: 50m, alertname: EtcdWitnessUnavailable}
      - {eval_time: 50m, alertname: EtcdNoLeader}
      - {eval_time: 50m, alertname: EtcdAlarm}
      - {eval_time: 50m, alertname: EtcdDamagedValues}
      - {eval_time: 50m, alertname: EtcdDamagedFiles}
      - {eval_time: 50m, alertname: EtcdDiskRepaired}
      - {eval_time: 50m, alertname: EtcdDiskFilling}
      - {eval_time: 50m, alertname: EtcdDiskFull}
      - {eval_time: 50m, alertname: EtcdQuotaNearlyUsed}
      - {eval_time: 50m, alertname: EtcdPrefixQuotaNearlyUsed}
      - {eval_time: 50m, alertname: EtcdMemoryBudgetExhausted}
      - {eval_time: 50m, alertname: EtcdAuditRecordsDropped}
      - {eval_time: 50m, alertname: EtcdSlowDisk}
      - {eval_time: 50m, alertname: EtcdLeaderChanges}
      - {eval_time: 50m, alertname: EtcdCertificateExpires}
      - {eval_time: 50m, alertname: EtcdApplicationCertificateExpires}
      - {eval_time: 50m, alertname: EtcdCertificatesRejected}
  # One member with every fault.
  - interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="n1"}', values: '0x60'}
      - {series: 'etcd_server_has_leader{job="etcd", instance="n1"}', values: '0x60'}
      - {series: 'etcd_debugging_server_alarms{job="etcd", instance="n1", alarm_type="NOSPACE", server_id="1"}', values: '1x60'}
      - {series: 'etcd_debugging_server_alarms{job="etcd", instance="n2", alarm_type="NOSPACE", server_id="1"}', values: '1x60'}
      - {series: 'etcd_disk_damaged_values{job="etcd", instance="n1"}', values: '2x60'}
      - {series: 'etcd_disk_damaged_files{job="etcd", instance="n1", file="wal"}', values: '1x60'}
      - {series: 'etcd_disk_last_repair_timestamp_seconds{job="etcd", instance="n1", kind="value"}', values: '60x60'}
      - {series: 'etcd_disk_space_low{job="etcd", instance="n1"}', values: '1x60'}
      - {series: 'etcd_disk_full{job="etcd", instance="n1"}', values: '1x60'}
      - {series: 'etcd_witness_state{job="etcd", instance="n1", state="unavailable"}', values: '1x60'}
      - {series: 'etcd_witness_state{job="etcd", instance="n1", state="single_copy"}', values: '1x60'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="n1"}', values: '90x60'}
      - {series: 'etcd_prefix_quota_usage_ratio{job="etcd", instance="n1", prefix="/a/", limit="keys"}', values: '0.9x60'}
      - {series: 'etcd_prefix_quota_usage_ratio{job="etcd", instance="n2", prefix="/a/", limit="keys"}', values: '0.9x60'}
      - {series: 'etcd_server_admission_memory_exhausted_timestamp_seconds{job="etcd", instance="n1"}', values: '0+60x60'}
      - {series: 'etcd_server_admission_memory_used_bytes{job="etcd", instance="n2"}', values: '81x60'}
      - {series: 'etcd_server_admission_memory_budget_bytes{job="etcd", instance="n2"}', values: '100x60'}
      - {series: 'etcd_server_audit_records_dropped_total{job="etcd", instance="n1"}', values: '0+1x60'}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="n1"}', values: '100x60'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="n1", le="0.128"}', values: '0+900x60'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="n1", le="0.256"}', values: '0+1000x60'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="n1", le="+Inf"}', values: '0+1000x60'}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="n1"}', values: '0+1x60'}
      - {series: 'etcd_tls_certificate_expiry_timestamp_seconds{job="etcd", instance="n1", file="server.crt"}', values: '1000000x60'}
      - {series: 'etcd_tls_application_certificate_expiry_timestamp_seconds{job="etcd", instance="n1", name="web"}', values: '1000000x60'}
      - {series: 'etcd_tls_files_rejected{job="etcd", instance="n1", usage="peer"}', values: '_x30 1x30'}
    promql_expr_test:
      - expr: ALERTS{alertname="EtcdDown", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdDown", alertstate="firing", job="etcd", severity="critical", instance="n1"}', value: 1}
      - expr: ALERTS{alertname="EtcdNoLeader", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdNoLeader", alertstate="firing", job="etcd", severity="critical", instance="n1"}', value: 1}
      - expr: ALERTS{alertname="EtcdAlarm", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdAlarm", alertstate="firing", job="etcd", severity="critical", alarm_type="NOSPACE", server_id="1"}', value: 1}
      - expr: ALERTS{alertname="EtcdDamagedValues", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdDamagedValues", alertstate="firing", job="etcd", severity="critical", instance="n1"}', value: 1}
      - expr: ALERTS{alertname="EtcdDamagedFiles", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdDamagedFiles", alertstate="firing", job="etcd", severity="critical", instance="n1", file="wal"}', value: 1}
      - expr: ALERTS{alertname="EtcdDiskRepaired", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdDiskRepaired", alertstate="firing", job="etcd", severity="warning", instance="n1", kind="value"}', value: 1}
      - expr: ALERTS{alertname="EtcdDiskFilling", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdDiskFilling", alertstate="firing", job="etcd", severity="warning", instance="n1"}', value: 1}
      - expr: ALERTS{alertname="EtcdDiskFull", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdDiskFull", alertstate="firing", job="etcd", severity="critical", instance="n1"}', value: 1}
      - expr: ALERTS{alertname="EtcdQuotaNearlyUsed", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdQuotaNearlyUsed", alertstate="firing", job="etcd", severity="warning", instance="n1"}', value: 1}
      - expr: ALERTS{alertname="EtcdPrefixQuotaNearlyUsed", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdPrefixQuotaNearlyUsed", alertstate="firing", job="etcd", severity="warning", prefix="/a/", limit="keys"}', value: 1}
      - expr: ALERTS{alertname="EtcdMemoryBudgetExhausted", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdMemoryBudgetExhausted", alertstate="firing", job="etcd", severity="warning", instance="n1"}', value: 1}
          - {labels: 'ALERTS{alertname="EtcdMemoryBudgetExhausted", alertstate="firing", job="etcd", severity="warning", instance="n2"}', value: 1}
      - expr: ALERTS{alertname="EtcdAuditRecordsDropped", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdAuditRecordsDropped", alertstate="firing", job="etcd", severity="warning", instance="n1"}', value: 1}
      - expr: ALERTS{alertname="EtcdSingleCopy", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdSingleCopy", alertstate="firing", job="etcd", severity="critical", instance="n1", state="single_copy"}', value: 1}
      - expr: ALERTS{alertname="EtcdWitnessUnavailable", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdWitnessUnavailable", alertstate="firing", job="etcd", severity="warning", instance="n1", state="unavailable"}', value: 1}
      - expr: ALERTS{alertname="EtcdSlowDisk", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdSlowDisk", alertstate="firing", job="etcd", severity="warning", instance="n1"}', value: 1}
      - expr: ALERTS{alertname="EtcdLeaderChanges", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdLeaderChanges", alertstate="firing", job="etcd", severity="warning", instance="n1"}', value: 1}
      - expr: ALERTS{alertname="EtcdCertificateExpires", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdCertificateExpires", alertstate="firing", job="etcd", severity="warning", instance="n1", file="server.crt"}', value: 1}
      - expr: ALERTS{alertname="EtcdApplicationCertificateExpires", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdApplicationCertificateExpires", alertstate="firing", job="etcd", severity="warning", name="web"}', value: 1}
      - expr: ALERTS{alertname="EtcdCertificatesRejected", alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="EtcdCertificatesRejected", alertstate="firing", job="etcd", severity="warning", instance="n1", usage="peer"}', value: 1}
  # Archivers of an upstream cluster: a healthy one hides no fault of another.
  - interval: 1m
    input_series:
      - {series: 'up{job="etcd-archiver", instance="n1"}', values: '1x20'}
      - {series: 'etcd_backup_failing_archivers{job="etcd-archiver", instance="n1", kind="continuous"}', values: '0x20'}
      - {series: 'etcd_backup_failed_verifications{job="etcd-archiver", instance="n1", kind="continuous"}', values: '0x20'}
      - {series: 'etcd_backup_failing_archivers{job="etcd-archiver", instance="n2", kind="continuous"}', values: '1x20'}
      - {series: 'etcd_backup_failed_verifications{job="etcd-archiver", instance="n2", kind="continuous"}', values: '1x20'}
      - {series: 'up{job="etcd-archiver", instance="n3"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="EtcdArchiverFailing", instance="n2"}', value: 1}
          - {labels: '{alertname="EtcdArchiverVerificationFailed", instance="n2"}', value: 1}
          - {labels: '{alertname="EtcdArchiverDown", instance="n3"}', value: 1}
  # Backups: one job per situation.
  - interval: 1m
    input_series:
      # Healthy, although one member is partitioned.
      - {series: 'etcd_backup_recovery_point_age_seconds{job="healthy", instance="n1", kind="continuous"}', values: '8x200'}
      - {series: 'etcd_backup_recovery_point_age_seconds{job="healthy", instance="n2", kind="continuous"}', values: '8+60x200'}
      - {series: 'etcd_backup_failing_archivers{job="healthy", instance="n1", kind="continuous"}', values: '0x200'}
      - {series: 'etcd_backup_failing_archivers{job="healthy", instance="n2", kind="continuous"}', values: '1x200'}
      - {series: 'etcd_backup_archivers{job="healthy", instance="n1", kind="continuous"}', values: '1x200'}
      - {series: 'etcd_server_has_leader{job="healthy", instance="n1"}', values: '1x200'}
      # The same cluster previously used hourly snapshots.
      - {series: 'etcd_backup_recovery_point_age_seconds{job="healthy", instance="n1", kind="snapshot"}', values: '9000+60x200'}
      - {series: 'etcd_backup_snapshot_age_seconds{job="healthy", instance="n1", kind="snapshot"}', values: '9000+60x200'}
      - {series: 'etcd_backup_recovery_point_age_seconds{job="dead", instance="n1", kind="continuous"}', values: '8+60x200'}
      - {series: 'etcd_backup_recovery_point_age_seconds{job="emptied", instance="n1", kind="continuous"}', values: '8x99 +Inf +Inf +Inf'}
      - {series: 'etcd_backup_recovery_point_age_seconds{job="hourly", instance="n1", kind="snapshot"}', values: '0+60x200'}
      - {series: 'etcd_backup_snapshot_age_seconds{job="hourly", instance="n1", kind="snapshot"}', values: '0+60x200'}
      - {series: 'etcd_backup_failing_archivers{job="failing", instance="n1", kind="continuous"}', values: '1x200'}
      - {series: 'etcd_backup_archivers{job="restored", instance="n1", kind="snapshot"}', values: '1x10 stale'}
      - {series: 'etcd_server_has_leader{job="restored", instance="n1"}', values: '1x200'}
      - {series: 'etcd_backup_archivers{job="forgotten", instance="n1", kind="snapshot"}', values: '1x10 0x190'}
      - {series: 'etcd_server_has_leader{job="forgotten", instance="n1"}', values: '1x200'}
      - {series: 'etcd_backup_archivers{job="shut-down", instance="n1", kind="snapshot"}', values: '1x10 stale'}
      - {series: 'etcd_server_has_leader{job="never", instance="n1"}', values: '1x200'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="EtcdBackupStale", job="dead"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 102m
        exp_samples:
          - {labels: '{alertname="EtcdBackupStale", job="dead"}', value: 1}
          - {labels: '{alertname="EtcdBackupStale", job="emptied"}', value: 1}
          - {labels: '{alertname="EtcdBackupFailing", job="failing"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 140m
        exp_samples:
          - {labels: '{alertname="EtcdBackupStale", job="dead"}', value: 1}
          - {labels: '{alertname="EtcdBackupSnapshotStale", job="hourly"}', value: 1}
          - {labels: '{alertname="EtcdBackupFailing", job="failing"}', value: 1}
          - {labels: '{alertname="EtcdBackupMissing", job="restored"}', value: 1}

  - name: verifications of the archive
    interval: 1m
    input_series:
      - {series: 'etcd_backup_failed_verifications{job="healthy", instance="n1", kind="continuous"}', values: '0x10'}
      - {series: 'etcd_backup_verification_age_seconds{job="healthy", instance="n1", kind="continuous"}', values: '90000+60x10'}
      - {series: 'etcd_backup_failed_verifications{job="corrupt", instance="n1", kind="continuous"}', values: '1x10'}
      - {series: 'etcd_backup_verification_age_seconds{job="stopped", instance="n1", kind="continuous"}', values: '259200+60x10'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EtcdBackupVerificationFailed", job="corrupt"}', value: 1}
          - {labels: '{alertname="EtcdBackupVerificationOverdue", job="stopped"}', value: 1}

  - name: an archive without any verification
    interval: 1m
    input_series:
      - {series: 'etcd_backup_archivers{job="healthy", instance="n1", kind="continuous"}', values: '1x10'}
      - {series: 'etcd_backup_verification_age_seconds{job="healthy", instance="n1", kind="continuous"}', values: '60x10'}
      - {series: 'etcd_backup_archivers{job="never", instance="n1", kind="continuous"}', values: '1x10'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="EtcdBackupNeverVerified", alertstate="pending"})
        eval_time: 10m
        exp_samples:
          - {labels: '{job="never"}', value: 1}

  - name: learners
    interval: 1m
    input_series:
      - {series: 'etcd_server_learner_connected{job="healthy", instance="n1", member="b"}', values: '1x10'}
      - {series: 'etcd_server_learner_lag_seconds{job="healthy", instance="n1", member="b"}', values: '1x10'}
      - {series: 'etcd_server_learner_connected{job="cut", instance="n1", member="b"}', values: '0x10'}
      - {series: 'etcd_server_learner_lag_seconds{job="slow", instance="n1", member="b"}', values: '0+20x10'}
      - {series: 'etcd_server_learner_hash_mismatch{job="corrupt", instance="n1", member="b"}', values: '1x10'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EtcdLearnerBehind", job="cut"}', value: 1}
          - {labels: '{alertname="EtcdLearnerBehind", job="slow"}', value: 1}
          - {labels: '{alertname="EtcdLearnerCorrupt", job="corrupt"}', value: 1}
