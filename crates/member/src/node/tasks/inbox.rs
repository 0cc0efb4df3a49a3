//! Passes messages from other members to the raft thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};

use crate::node::error::Failure;
use crate::node::messages::RaftInput;
use crate::node::queue::{SendError, Sender};
use crate::node::tasks::forwarded::Diversion;
use crate::node::tasks::snapshot_receiver::Incoming;
use crate::node::threads::apply::status::ApplyStatus;
use crate::node::threads::raft::status::RaftStatus;
use etcd_base::types::MemberId;
use etcd_core::membership::{Member, Membership};
use etcd_core::raft::eraftpb::Message;
use etcd_core::reaction::rejection::{self, Objection, Standing};
use etcd_peer::{Receiver, SnapshotBody, SnapshotRejected};
use etcd_platform::metrics;

/// The receiver of the transport. Nothing here waits: if the raft thread's inbox is full, messages are dropped, and raft
/// sends them again.
pub(crate) struct Inbox {
    pub(crate) raft: Sender<RaftInput>,
    /// Whether this member has never received a message or had a leader, in earlier runs either.
    pub(crate) is_new: AtomicBool,
    /// Whether this member has been removed from the cluster.
    pub(crate) removed: watch::Sender<bool>,
    /// Index of the last entry that is replayed from the log.
    pub(crate) replayed_index: u64,
    pub(crate) raft_status: Arc<RaftStatus>,
    pub(crate) published: Arc<ApplyStatus>,
    pub(crate) failures: mpsc::UnboundedSender<Failure>,
    /// The members at startup. One that joins has them from the others, long before it applies their entries.
    pub(crate) known_members: Membership,
    /// Of the members that reject this one now.
    pub(crate) objections: watch::Sender<BTreeMap<MemberId, Objection>>,
    /// A member says that this one was removed.
    pub(crate) is_suspended: AtomicBool,
    pub(crate) snapshots: mpsc::Sender<Incoming>,
    pub(crate) diversion: Diversion,
}

impl Inbox {
    /// The verdict on the current objections.
    pub(crate) fn standing(&self, own: MemberId) -> Standing {
        let published = self.published.load();
        // The start of a log has a past membership, in which one member may be a quorum.
        let is_current = published.applied_index >= self.replayed_index
            && published.membership.member(own).is_some();
        let voters = match self.known_members.member(own) {
            _ if is_current => published.membership.voter_ids(),
            Some(_) if self.replayed_index == 0 => self.known_members.voter_ids(),
            _ => Vec::new(),
        };
        rejection::judge(&voters, &self.objections.borrow())
    }
}

impl Receiver for Inbox {
    fn message(&self, mut message: Message) {
        // Members that were removed together must not continue as a second cluster.
        if self.is_suspended.load(Ordering::Relaxed) {
            return;
        }
        self.is_new.store(false, Ordering::Relaxed);
        let diverted = match self.raft_status.led_term() {
            0 => Vec::new(),
            _ => self.diversion.divert(&mut message, &self.published),
        };
        if !diverted.is_empty() && message.entries.is_empty() {
            return self.diversion.start(diverted);
        }
        let from = MemberId(message.from);
        let input = RaftInput::Message(Box::new(message));
        // After the raft thread has ended, the others still send for a moment.
        if let Err(SendError::Full(_)) = self.raft.try_send(input) {
            let failures = &metrics::global().peer_received_failures;
            failures.with(&[&from.to_string()]).inc();
            tracing::warn!(
                "remote-peer-id" = %from,
                "dropped internal Raft message since receiving buffer is full (overloaded network)"
            );
        }
        self.diversion.start(diverted);
    }

    fn unreachable(&self, member: MemberId) {
        let _ = self.raft.try_send(RaftInput::Unreachable(member));
    }

    fn dead(&self, member: MemberId) {
        let _ = self.raft.try_send(RaftInput::Dead(member));
    }

    fn snapshot_sent(&self, to: MemberId, is_delivered: bool) {
        // Must not be lost: raft sends nothing to the member until then. A full inbox is drained within moments.
        let _ = self.raft.send(RaftInput::SnapshotSent { to, is_delivered });
    }

    fn objection(&self, member: MemberId, objection: Option<Objection>) {
        self.objections.send_if_modified(|objections| {
            let former = match objection {
                Some(objection) => objections.insert(member, objection),
                None => objections.remove(&member),
            };
            let is_suspended = objections.values().any(|it| *it == Objection::Removed);
            self.is_suspended.store(is_suspended, Ordering::Relaxed);
            former != objection
        });
    }

    fn has_leader(&self) -> bool {
        self.raft_status.leader() != 0
    }

    fn is_published(&self, member: MemberId) -> bool {
        let published = self.published.load();
        let lists = [&*published.membership, &self.known_members];
        lists
            .iter()
            .filter_map(|it| it.member(member))
            .any(Member::is_published)
    }

    fn has_participated(&self, member: MemberId) -> Option<bool> {
        let published = self.published.load();
        if published.applied_index < self.replayed_index {
            return None;
        }
        let member = published.membership.member(member);
        Some(member.is_some_and(|member| member.is_published() && !member.is_learner))
    }

    fn is_new(&self) -> bool {
        // A member that was alone had a leader without receiving a message.
        if self.has_leader() {
            self.is_new.store(false, Ordering::Relaxed);
        }
        self.is_new.load(Ordering::Relaxed)
    }

    fn snapshot(
        &self,
        message: Message,
        database: SnapshotBody,
    ) -> BoxFuture<'_, Result<(), SnapshotRejected>> {
        let (responder, response) = oneshot::channel();
        let incoming = Incoming {
            message,
            database,
            responder,
        };
        let queued = self.snapshots.try_send(incoming);
        Box::pin(async move {
            let not_saved = |reason: &str| SnapshotRejected::NotSaved(reason.to_owned());
            queued.map_err(|_| not_saved("another snapshot is being received"))?;
            let response = response.await;
            response.unwrap_or_else(|_| Err(not_saved("the member is stopping")))
        })
    }
}
