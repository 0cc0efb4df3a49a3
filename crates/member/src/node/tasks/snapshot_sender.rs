//! Sends snapshots to members that need entries the log no longer has.
//!
//! Each member gets the state as of a checkpoint written for it, read from a view of the database
//! while writes continue. The view (`checkpoint/pins.rs`) and the log after it (`raft::Space`) are
//! kept as far as the disk has room for them.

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
use crate::node::observer::Observer;
use crate::node::queue::Sender;
use crate::node::reads::frozen_view::FrozenView;
use crate::node::reads::read_pool::{LongRead, ReadKind, ReadPool};
use crate::node::storage::Storage;
use etcd_accounting::{ClientAddress, Clients, Connection, Meter};
use etcd_base::go::GoDuration;
use etcd_base::pb::raftpb::{Snapshot, SnapshotMetadata};
use etcd_base::types::{BoxError, MemberId};
use etcd_core::membership::Membership;
use etcd_peer::Peers;
use etcd_platform::logging::{HumanBytes, RateLimit};
use etcd_storage::bbolt::RowSource as _;
use etcd_storage::store::{self, Bucket, Corruption, Frozen, StreamWriter};

/// Counts reads for other members separately from those of clients. No client has this address.
const MEMBERS: ClientAddress = Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0));
/// Minimum time between two snapshots for the same member. It does not grow: the quorum may be
/// waiting for that member, and the leader cannot see when the cause of a failure ends.
const PAUSE: Duration = Duration::from_secs(2);
/// A member that needs another snapshot within this time has failed to install the last one.
const REPEAT_WINDOW: Duration = Duration::from_secs(60);
/// The operator is warned after this many failures.
const FAILURES_MIN: u32 = 2;

/// A snapshot for a member.
#[derive(Clone, Copy, Debug)]
struct SnapshotAttempt {
    begin: Instant,
    /// The number of consecutive failures before it.
    failures: u32,
}

impl SnapshotAttempt {
    fn after(last: Option<Self>, now: Instant) -> Self {
        let failed = last.filter(|last| now < last.begin + REPEAT_WINDOW);
        Self {
            begin: failed.map_or(now, |last| now.max(last.begin + PAUSE)),
            failures: failed.map_or(0, |last| last.failures.saturating_add(1)),
        }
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

#[derive(Clone)]
pub(crate) struct SnapshotSender {
    pub(crate) observer: Arc<Observer>,
    pub(crate) source: SnapshotSource,
    pub(crate) peers: Peers,
    pub(crate) raft: Sender<RaftInput>,
    pub(crate) corruption: Arc<Corruption>,
}

impl SnapshotSender {
    /// Serves the members for which raft wants a snapshot.
    pub(crate) async fn run(self, mut wanted: mpsc::UnboundedReceiver<u64>) {
        let mut attempts = HashMap::new();
        let warnings = RateLimit::default();
        while let Some(to) = wanted.recv().await {
            let now = Instant::now();
            let attempt = SnapshotAttempt::after(attempts.remove(&to), now);
            attempts.insert(to, attempt);
            let begin = attempt.begin;
            if attempt.failures >= FAILURES_MIN && warnings.allow(to, now.into_std()).is_some() {
                tracing::warn!(
                    to = %MemberId(to),
                    "next-attempt-in" = %GoDuration::from(begin.saturating_duration_since(now)),
                    "a member cannot accept the snapshots that it needs; see its log for the cause"
                );
            }
            let sender = self.clone();
            tokio::spawn(async move {
                tokio::time::sleep_until(begin).await;
                sender.send(to).await;
            });
        }
    }

    async fn send(&self, to: u64) {
        let peers = &self.peers;
        let is_native = peers.accepts_native_snapshots(MemberId(to)).await;
        let prepared = self.source.prepare(is_native).await.inspect_err(|error| {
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
        let raft = self.raft.clone();
        let offered = tokio::task::spawn_blocking(move || raft.send(offer)).await;
        // There is no message if the member does not need the snapshot any more.
        if let (Ok(Ok(())), Ok(message), Some(prepared)) = (offered, response.await, prepared) {
            tracing::info!(
                from = %self.observer.id(),
                to = %MemberId(to),
                bytes = prepared.file_bytes,
                size = %HumanBytes(prepared.file_bytes),
                "sending merged snapshot"
            );
            let bytes = prepared.file_bytes;
            let sender = self.clone();
            let pieces = prepared.into_stream().inspect_err(move |_| {
                // Another leader may have all values.
                if sender.corruption.count() > 0 {
                    let _ = sender.raft.try_send(RaftInput::RequestLeadershipTransfer);
                }
            });
            if is_native {
                peers.send_native_snapshot(message, bytes, pieces)
            } else {
                peers.send_snapshot(message, bytes, pieces)
            }
        }
    }
}

/// Makes snapshots of this member's state for other members.
#[derive(Clone)]
pub(crate) struct SnapshotSource {
    observer: Arc<Observer>,
    storage: Arc<Storage>,
    read_pool: Arc<ReadPool>,
    clients: Arc<Clients>,
}

impl SnapshotSource {
    pub(crate) fn new(
        observer: Arc<Observer>,
        storage: Arc<Storage>,
        read_pool: Arc<ReadPool>,
        clients: Arc<Clients>,
    ) -> Self {
        Self {
            observer,
            storage,
            read_pool,
            clients,
        }
    }

    pub(crate) async fn prepare(&self, is_native: bool) -> Result<Prepared, BoxError> {
        let meter = Meter::new(
            &self.clients,
            "SendSnapshot",
            true,
            Connection::new(MEMBERS),
            Some("(peers)".into()),
        );
        let read = self.read_pool.begin(&meter, ReadKind::Call).await?;
        let view = self.storage.freeze(MEMBERS).await?;
        let frozen = view.get().ok_or("the view was released")?;
        let snapshot = read.step(move |_| describe(&frozen)).await??;
        if is_native {
            return Ok(Prepared {
                snapshot,
                writer: Writer::Native(StreamWriter::default()),
                file_bytes: self.observer.view().size_bytes.unsigned_abs(),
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
    fn the_pause_after_failed_snapshots_does_not_grow() {
        let mut last = SnapshotAttempt::after(None, Instant::now());
        for failures in 1..20 {
            let next = SnapshotAttempt::after(Some(last), last.begin);
            assert_eq!((next.begin - last.begin, next.failures), (PAUSE, failures));
            last = next;
        }
        let later = last.begin + REPEAT_WINDOW;
        let next = SnapshotAttempt::after(Some(last), later);
        assert_eq!((next.begin, next.failures), (later, 0));
    }
}
