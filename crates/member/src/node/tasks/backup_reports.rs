//! Polls the other members for the reports of archivers that they have accepted.
//!
//! A member is polled as soon as it connects. It thereby confirms this member's proof before this
//! one needs it to fetch a corrupt value (ADR 50).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::node::backups::Backups;
use crate::node::observer::Observer;
use crate::node::peer_client::{BACKUPS_REPORT_URI, PeerClient};
use etcd_base::types::MemberId;

/// Shorter than the 5 s after which idle connections are closed.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(observer: Arc<Observer>, client: Arc<PeerClient>, backups: Arc<Backups>) {
    let polling = async {
        loop {
            let _ = tokio::time::timeout(POLL_INTERVAL, observer.new_connection()).await;
            poll(&observer, &client, &backups).await;
        }
    };
    tokio::select! {
        () = polling => {}
        () = backups.keep_saved() => {}
    }
}

pub(crate) async fn poll(observer: &Observer, client: &PeerClient, backups: &Backups) {
    let membership = observer.view().membership.clone();
    // A connected member belongs to this cluster and has the same restore ID.
    let connected = membership
        .members()
        .filter(|member| observer.is_connected(MemberId(member.id)));
    let polls = connected.map(async |member| {
        let asking = tokio::time::timeout(
            POLL_TIMEOUT,
            client.ask_for_report(member, BACKUPS_REPORT_URI),
        );
        // The transport logs members that are unreachable.
        if let Ok(Ok(report)) = asking.await {
            backups.change(|table| table.merge(report.backups));
        }
    });
    join_all(polls).await;
}
