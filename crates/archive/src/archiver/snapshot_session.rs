//! Saves the snapshots of an upstream member whose WAL cannot be archived (ADR 65).
//!
//! They all come over one connection, so they are of one history. Their timeline has no entries and
//! no anchor, so no other archiver or connection continues it. A file without entries precedes each
//! snapshot, as the log does otherwise.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;

use super::collector::{Collector, Tip};
use super::context::{ArchiverContext, LocalSnapshot, SnapshotOrder};
use super::download::fetch;
use super::error::ArchiverError;
use super::member::Upstream;
use super::session::queue;
use crate::position::LogPosition;

/// Interval between checks of whether the WAL has become usable.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the archiver stops, the member fails or its WAL can be archived. Returns where the
/// timeline ends.
pub(super) async fn run(
    context: &ArchiverContext,
    upstream: Upstream,
    mut collector: Collector,
    orders: &mut mpsc::Receiver<SnapshotOrder>,
) -> (Tip, Result<(), ArchiverError>) {
    let serving = async {
        loop {
            tokio::select! {
                biased;
                Some(order) = orders.recv() => {
                    let _ = order.send(snapshot(context, &upstream, &mut collector).await);
                }
                () = sleep(CHECK_INTERVAL) => {
                    if upstream.is_wal_usable().await? {
                        return Ok(());
                    }
                }
            }
        }
    };
    let result = context.stop.run_until_cancelled(Box::pin(serving)).await;
    (collector.tip(), result.unwrap_or(Ok(())))
}

async fn snapshot(
    context: &ArchiverContext,
    upstream: &Upstream,
    collector: &mut Collector,
) -> Result<LocalSnapshot, ArchiverError> {
    let barrier = upstream.barrier().await?;
    let fetched = fetch(context, upstream).await?;
    let tip = Tip {
        revision: fetched.downloaded.revision,
        ..collector.tip()
    };
    let position = LogPosition {
        index: fetched.downloaded.index,
        ..collector.position()
    };
    *collector = Collector::new(tip, position, barrier);
    let snapshot = fetched.bind(context, collector, position.digest);
    queue(context, collector.close()).await;
    snapshot
}
