//! Sends snapshots to members that need entries the log no longer has.
//!
//! Each member gets the state as of a checkpoint written for it, read from a view of the database while writes continue.
//! The view (`checkpoint/pins.rs`) and the log after it (`raft::Space`) are kept as far as the disk has room for them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt};
use hashbrown::HashMap;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::node::messages::RaftInput;
use crate::node::reads::frozen_view::FrozenView;
use crate::node::reads::read_pool::{LongRead, ReadKind};
use crate::node::storage::Storage;
use etcd_accounting::{ClientAddress, Connection, Meter};
use etcd_base::go::GoDuration;
use etcd_base::pb::raftpb::{Snapshot, SnapshotMetadata};
use etcd_base::types::{BoxError, MemberId};
use etcd_core::membership::Membership;
use etcd_platform::logging::HumanBytes;
use etcd_storage::bbolt::RowSource as _;
use etcd_storage::store::{self, Bucket, Frozen, StreamWriter};

/// Counts reads for other members separately from those of clients. No client has this address.
const MEMBERS: ClientAddress = Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0));
/// Minimum time between two snapshots for the same member.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Maximum backoff for a member that cannot install snapshots, for instance because its disk is full.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// A member that needs another snapshot within this time has failed to install the last one.
const BACKOFF_WINDOW: Duration = Duration::from_secs(60);

/// When a member got its last snapshot, and how long it waits for another one.
#[derive(Clone, Copy, Debug)]
struct Backoff {
    last: Instant,
    pause: Duration,
}

impl Backoff {
    fn new(now: Instant) -> Self {
        Self {
            last: now,
            pause: PAUSE_MIN,
        }
    }

    /// Doubles the backoff if the member failed to install the last snapshot.
    fn again(&mut self, now: Instant) {
        let due = self.last + self.pause;
        self.pause = if now < due + self.pause.max(BACKOFF_WINDOW) {
            (2 * self.pause).min(PAUSE_MAX)
        } else {
            PAUSE_MIN
        };
        self.last = now.max(due);
    }
}

enum Writer {
    Bbolt(Box<store::Snapshot>),
    Native(StreamWriter),
}

/// A snapshot ready to be sent.
pub(crate) struct Prepared {
    pub(crate) snapshot: Snapshot,
    writer: Writer,
    /// An estimate for the native format.
    file_bytes: u64,
    view: Arc<FrozenView>,
    read: LongRead,
}

/// Serves the members for which raft wants a snapshot.
pub(crate) async fn run(storage: Arc<Storage>, mut wanted: mpsc::UnboundedReceiver<u64>) {
    let mut backoffs: HashMap<u64, Backoff> = HashMap::new();
    while let Some(to) = wanted.recv().await {
        let now = Instant::now();
        let backoff = backoffs.entry(to).and_modify(|backoff| backoff.again(now));
        let backoff = *backoff.or_insert_with(|| Backoff::new(now));
        let begin = backoff.last;
        if backoff.pause > 2 * PAUSE_MIN {
            tracing::warn!(
                to = %MemberId(to),
                "next-attempt-in" = %GoDuration::from(begin.saturating_duration_since(now)),
                "a member cannot accept the snapshots that it needs; see its log for the cause"
            );
        }
        let storage = storage.clone();
        tokio::spawn(async move {
            tokio::time::sleep_until(begin).await;
            send(&storage, to).await;
        });
    }
}

async fn send(storage: &Arc<Storage>, to: u64) {
    let peers = &storage.shared.peers;
    let is_native = peers.accepts_native_snapshots(MemberId(to)).await;
    let prepared = prepare(storage, is_native).await.inspect_err(|error| {
        tracing::warn!(to = %MemberId(to), %error, "failed to create a snapshot for a member");
    });
    let prepared = prepared.ok();
    let (message, response) = oneshot::channel();
    let offer = RaftInput::OfferSnapshot {
        to,
        snapshot: prepared.as_ref().map(|prepared| prepared.snapshot.clone()),
        message,
    };
    // Waits for room in the inbox: raft does not ask again before it has a response.
    let raft = storage.shared.raft.clone();
    let offered = tokio::task::spawn_blocking(move || raft.send(offer)).await;
    // There is no message if the member does not need the snapshot any more.
    if let (Ok(Ok(())), Ok(message), Some(prepared)) = (offered, response.await, prepared) {
        tracing::info!(
            from = %storage.shared.identity.member_id,
            to = %MemberId(to),
            bytes = prepared.file_bytes,
            size = %HumanBytes(prepared.file_bytes),
            "sending merged snapshot"
        );
        let (storage, bytes) = (storage.clone(), prepared.file_bytes);
        let pieces = prepared.into_stream().inspect_err(move |_| {
            // Another leader may have all values.
            if storage.shared.corruption.count() > 0 {
                let _ = storage
                    .shared
                    .raft
                    .try_send(RaftInput::RequestLeadershipTransfer);
            }
        });
        if is_native {
            peers.send_native_snapshot(message, bytes, pieces)
        } else {
            peers.send_snapshot(message, bytes, pieces)
        }
    }
}

pub(crate) async fn prepare(storage: &Arc<Storage>, is_native: bool) -> Result<Prepared, BoxError> {
    let shared = &storage.shared;
    let meter = Meter::new(
        &shared.clients,
        "SendSnapshot",
        true,
        Connection::new(MEMBERS),
        Some("(peers)".into()),
    );
    let read = shared.read_pool.begin(&meter, ReadKind::Call).await?;
    let view = storage.freeze(MEMBERS).await?;
    let frozen = view.get().ok_or("the view was released")?;
    let snapshot = read.step(move |_| describe(&frozen)).await??;
    if is_native {
        return Ok(Prepared {
            snapshot,
            writer: Writer::Native(StreamWriter::default()),
            file_bytes: shared.view().size_bytes.unsigned_abs(),
            view,
            read,
        });
    }
    // The layout is computed first: the receiver waits at most 5 s for the next byte.
    let mut file = store::Snapshot::default();
    let file_bytes = loop {
        let frozen = view.get().ok_or("the view was released")?;
        let step = read.step(move |_| (file.plan(&frozen), file));
        let (planned, rest) = step.await?;
        file = rest;
        if let Some(bytes) = planned? {
            break bytes;
        }
    };
    Ok(Prepared {
        snapshot,
        writer: Writer::Bbolt(Box::new(file)),
        file_bytes,
        view,
        read,
    })
}

/// The raft snapshot that belongs to a state.
pub(crate) fn describe(frozen: &Frozen) -> Result<Snapshot, BoxError> {
    let mut membership = Membership::default();
    for bucket in [Bucket::Members, Bucket::MembersRemoved, Bucket::Cluster] {
        frozen.rows(bucket.name(), &mut |key, value| {
            let known = membership.restore(bucket, key, value);
            known.ok_or_else(|| io::ErrorKind::InvalidData.into())
        })??;
    }
    let metadata = SnapshotMetadata {
        conf_state: Some(membership.conf_state()),
        index: frozen.applied_index(),
        term: frozen.applied_term(),
    };
    Ok(Snapshot {
        data: membership.to_tree(),
        metadata: Some(metadata),
    })
}

impl Prepared {
    /// The database file in pieces, each read when the previous one is taken.
    pub(crate) fn into_stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        let Self {
            mut writer,
            view,
            read,
            ..
        } = self;
        let mut is_over = false;
        let pieces = read.results(move || {
            if is_over {
                return None;
            }
            let piece = match (view.get(), &mut writer) {
                (Some(frozen), Writer::Bbolt(file)) => {
                    file.write(&frozen).map_err(io::Error::other)
                }
                (Some(frozen), Writer::Native(stream)) => {
                    stream.write(&frozen).map_err(io::Error::other)
                }
                (None, _) => Err(io::Error::other("the receiver is too slow")),
            };
            is_over = piece.is_err();
            let is_end = piece.as_ref().is_ok_and(Vec::is_empty);
            (!is_end).then(|| piece.map(Bytes::from))
        });
        pieces.map(|piece| piece.unwrap_or_else(|error| Err(io::Error::other(error))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_snapshots_back_off_exponentially() {
        let start = Instant::now();
        let mut backoff = Backoff::new(start);
        let mut waits = Vec::new();
        for _ in 0..12 {
            // It fails ten seconds after it was begun.
            let now = backoff.last + Duration::from_secs(10);
            backoff.again(now);
            waits.push((backoff.last - now).as_secs());
        }
        assert_eq!(waits, [0, 0, 0, 0, 6, 22, 54, 118, 246, 290, 290, 290]);
        backoff.again(backoff.last + Duration::from_secs(3600));
        assert_eq!(backoff.pause, PAUSE_MIN);
    }
}
