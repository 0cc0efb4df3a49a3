//! The interface through which a member handles input from its peers.

use std::io;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;

use etcd_base::types::MemberId;
use etcd_core::raft::eraftpb::Message;
use etcd_core::reaction::directory_ids::DirectoryIds;
use etcd_core::reaction::handshake::History;

/// Handles what is received from other members. Only `admit` and `snapshot` may take time.
pub trait Receiver: Send + Sync + 'static {
    fn message(&self, message: Message);
    /// A message to this member was lost. [`Peers::send`](super::Peers::send) may call this, too.
    fn unreachable(&self, member: MemberId);
    /// This member's process seems to be gone: it has closed its streams and refuses connections.
    /// Repeated while that holds.
    fn dead(&self, member: MemberId);
    /// The outcome of [`Peers::send_snapshot`](super::Peers::send_snapshot), reported exactly once.
    fn snapshot_sent(&self, member: MemberId, is_delivered: bool);
    /// A member of this cluster says that this one was removed. May be called repeatedly.
    fn removed(&self);
    /// A member that has a leader rejects the data of this one, or no longer does. May be called
    /// repeatedly.
    fn objection(&self, member: MemberId, is_standing: bool);
    /// Whether this member is a voter, and follows or is a leader. A learner never notices the loss
    /// of one.
    fn has_leader(&self) -> bool;
    /// Whether a member has run in this member's cluster and published itself.
    fn is_published(&self, member: MemberId) -> bool;
    /// Whether a member has voted or acknowledged entries, so that it must not take part without
    /// its data. `None`: this member is still reading its log.
    fn has_participated(&self, member: MemberId) -> Option<bool>;
    /// Whether this member has never taken part: all that it has is what it began with.
    fn is_new(&self) -> bool;
    /// The directory IDs that this member names to the others.
    fn directory_ids(&self) -> DirectoryIds;
    /// What the directory IDs that a sender names say about its history.
    fn compare(&self, sender: MemberId, ids: &DirectoryIds) -> History;
    /// Compares again, and stores the IDs of a member whose messages are about to be accepted.
    fn admit(&self, member: MemberId, ids: DirectoryIds) -> BoxFuture<'_, History>;
    /// A stream of this member has ended, or could not be opened.
    fn disconnected(&self, member: MemberId);
    /// Stores a snapshot with its database (a bbolt file) and passes the message to raft. The
    /// sender is told only after that. The future is dropped if the sender disconnects.
    fn snapshot(
        &self,
        message: Message,
        database: SnapshotBody,
    ) -> BoxFuture<'_, Result<(), SnapshotRejected>>;
}

/// The database of a snapshot while it is received.
pub type SnapshotBody = BoxStream<'static, io::Result<Bytes>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotRejected {
    /// The database could not be received or stored.
    NotSaved(String),
    /// Raft did not accept the message.
    Rejected(String),
}
