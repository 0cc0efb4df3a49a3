//! A member's status report, for clients and for other members that run cluster diagnostics,
//! and the reports that archivers send to it.

use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;

use crate::node::backups::{BackupTable, RejectedReport};
use crate::node::handle::Node;
use crate::node::peer_client::REPORT_PATH;
use crate::node::tasks::backup_reports;
use crate::node::threads::raft::status::Role;
use etcd_base::pb::archivepb::ReportRequest;
use etcd_base::pb::etcdserverpb::{DowngradeInfo, ResponseHeader, StatusResponse};
use etcd_base::pb::inspectpb::{MemberReport, SettingsResponse};
use etcd_core::membership::Member;
use etcd_platform::metrics;
use etcd_platform::net::ConnectError;

/// The quota reported if there is none.
const NO_QUOTA: i64 = -1;
/// The metrics in a report. A tidy test checks that they include all that `doctor` reads.
const METRICS: &[&str] = &[
    "etcd_debugging_mvcc_compact_revision",
    "etcd_debugging_mvcc_current_revision",
    "etcd_debugging_mvcc_db_compaction_last",
    "etcd_debugging_mvcc_keys_total",
    "etcd_disk_backend_commit_duration_seconds",
    "etcd_disk_damaged_files",
    "etcd_disk_damaged_values",
    "etcd_disk_free_bytes",
    "etcd_disk_full",
    "etcd_disk_last_repair_timestamp_seconds",
    "etcd_disk_space_low",
    "etcd_disk_wal_fsync_duration_seconds",
    "etcd_network_active_peers",
    "etcd_network_peer_links",
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_prefix_quota_allotted_bytes",
    "etcd_prefix_quota_usage_ratio",
    "etcd_server_admission_memory_budget_bytes",
    "etcd_server_admission_memory_exhausted_timestamp_seconds",
    "etcd_server_admission_memory_used_bytes",
    "etcd_server_audit_records_dropped_total",
    "etcd_server_auto_compaction_enabled",
    "etcd_server_build_info",
    "etcd_server_configuration_problems",
    "etcd_server_contradicted_settings",
    "etcd_server_drill",
    "etcd_server_learner_hash_mismatch",
    "etcd_server_learner_lag_revisions",
    "etcd_server_learner_lag_seconds",
    "etcd_server_second_data_directory",
    "etcd_tls_agent_running",
    "etcd_tls_application_certificate_expiry_timestamp_seconds",
    "etcd_tls_certificate_expiry_timestamp_seconds",
    "etcd_tls_files_rejected",
    "etcd_tls_registry_version",
    "etcd_tls_client_cas",
    "etcd_tls_superseded_certificate_in_use",
    "etcd_tls_cluster_crl_ignored",
    "etcd_backup_key_replaced",
    "etcd_witness_state",
    "process_start_time_seconds",
];

impl Node {
    /// The status that clients see, without errors.
    pub fn status_response(&self) -> StatusResponse {
        let (view, status, identity) = (self.view(), self.status(), self.identity());
        let downgrade = view.membership.downgrade();
        StatusResponse {
            header: Some(ResponseHeader {
                cluster_id: identity.cluster_id.0,
                member_id: identity.member_id.0,
                revision: view.mvcc.revision(),
                raft_term: status.term,
            }),
            version: self.settings.server_version.to_owned(),
            db_size: view.size_bytes,
            leader: status.leader,
            raft_index: status.commit_index,
            raft_term: status.term,
            raft_applied_index: status.applied_index,
            errors: Vec::new(),
            db_size_in_use: view.size_bytes,
            is_learner: status.role == Role::Learner,
            storage_version: view
                .membership
                .storage_version()
                .unwrap_or_default()
                .to_owned(),
            db_size_quota: self.settings.quota_bytes.unwrap_or(NO_QUOTA),
            downgrade_info: Some(DowngradeInfo {
                enabled: downgrade.enabled,
                target_version: downgrade.target_version.clone(),
            }),
        }
    }

    pub fn settings_response(&self) -> SettingsResponse {
        SettingsResponse {
            settings: self.settings.compared.clone(),
            has_unenforced_permissions: self.view().auth.is_unenforced(),
        }
    }

    /// What this member knows about the cluster's backups.
    pub fn backups(&self) -> BackupTable {
        self.backups.table()
    }

    /// Accepts the report of an archiver, or forgets backups.
    pub async fn report_backup(&self, report: &ReportRequest) -> Result<(), RejectedReport> {
        if report.forget {
            // Only what is known here can be forgotten.
            backup_reports::poll(&self.observer, &self.client, &self.backups).await;
        }
        let now = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0);
        let own = self.identity().member_id;
        let view = self.view();
        self.backups.change(|table| {
            table.accept(report, own, now)?;
            table.forget_succeeded(
                report,
                |id| view.membership.member(id).is_some(),
                (own, now),
            )
        })
    }

    /// The status report for other members.
    pub fn report(&self) -> MemberReport {
        let mut families = metrics::global().gather();
        families.retain(|family| METRICS.contains(&family.name()));
        let mut text = String::new();
        metrics::encode_text(&families, &mut text);
        MemberReport {
            status: Some(self.status_response()),
            metrics: text,
            backups: self.backups.table().all().to_vec(),
            settings: Some(self.settings_response()),
        }
    }

    /// The reports of all members, or why there is none. Takes no longer than `timeout`. Members of
    /// upstream etcd respond with an empty report.
    pub async fn reports(
        &self,
        timeout: Duration,
    ) -> Vec<(Member, Result<MemberReport, ConnectError>)> {
        let own = self.identity().member_id.0;
        let membership = self.view().membership.clone();
        let asking = membership.members().map(async |member| {
            let report = if member.id == own {
                Ok(self.report())
            } else {
                tokio::time::timeout(timeout, self.client.ask_for_report(member, REPORT_PATH))
                    .await
                    .unwrap_or_else(|_| Err(ConnectError::no_response()))
            };
            (member.clone(), report)
        });
        join_all(asking).await
    }
}
