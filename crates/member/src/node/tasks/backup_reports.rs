//! Accepts the reports of archivers, and polls the other members for those that they have accepted.
//!
//! A member is polled as soon as it connects. It thereby confirms this member's proof before this
//! one needs it to fetch a corrupt value (ADR 50).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;

use crate::node::backups::{BackupTable, RejectedReport};
use crate::node::handle::NodeHandle;
use crate::node::reports::BACKUPS_REPORT_URI;
use crate::node::shared::Shared;
use etcd_base::pb::archivepb::ReportRequest;
use etcd_base::types::MemberId;

/// Shorter than the 5 s after which idle connections are closed.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

impl NodeHandle {
    /// What this member knows about the cluster's backups.
    pub fn backups(&self) -> BackupTable {
        self.shared.backups.table()
    }

    /// Accepts the report of an archiver, or forgets backups.
    pub async fn report_backup(&self, report: &ReportRequest) -> Result<(), RejectedReport> {
        if report.forget {
            // Only what is known here can be forgotten.
            poll(&self.shared).await;
        }
        let now = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0);
        let own = self.identity().member_id;
        self.shared
            .backups
            .change(|table| table.accept(report, own, now))
    }
}

pub(crate) async fn run(shared: Arc<Shared>) {
    let polling = async {
        loop {
            let _ = tokio::time::timeout(POLL_INTERVAL, shared.peers.new_connection()).await;
            poll(&shared).await;
        }
    };
    tokio::select! {
        () = polling => {}
        () = shared.backups.keep_saved() => {}
    }
}

async fn poll(shared: &Shared) {
    let membership = shared.view().membership.clone();
    // A connected member belongs to this cluster and has the same restore ID.
    let connected = membership
        .members()
        .filter(|member| shared.is_connected(MemberId(member.id)));
    let polls = connected.map(async |member| {
        let asking = tokio::time::timeout(
            POLL_TIMEOUT,
            shared.ask_for_report(member, BACKUPS_REPORT_URI),
        );
        // The transport logs members that are unreachable.
        if let Ok(Ok(report)) = asking.await {
            shared.backups.change(|table| table.merge(report.backups));
        }
    });
    join_all(polls).await;
}
