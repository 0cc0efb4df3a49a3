//! Passes messages from other members to the raft thread.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use parking_lot::MutexGuard;
use tokio::sync::{mpsc, oneshot, watch};

use crate::node::directory_ids::KnownDirectories;
use crate::node::error::Failure;
use crate::node::messages::RaftInput;
use crate::node::queue::{SendError, Sender};
use crate::node::startup::bootstrap::BOOTSTRAP_TERM;
use crate::node::tasks::forwarded::Diversion;
use crate::node::tasks::snapshot_receiver::Incoming;
use crate::node::threads::apply::status::ApplyStatus;
use crate::node::threads::raft::status::{RaftStatus, Role};
use etcd_base::types::MemberId;
use etcd_core::membership::{Member, Membership};
use etcd_core::raft::eraftpb::Message;
use etcd_core::reaction::directory_ids::{Acquaintances, DirectoryIds};
use etcd_core::reaction::handshake::History;
use etcd_core::reaction::rejection::{self, Standing};
use etcd_peer::{Receiver, SnapshotBody, SnapshotRejected};
use etcd_platform::metrics;

/// The receiver of the transport. Nothing here waits: if the raft thread's inbox is full, messages
/// are dropped, and raft sends them again.
pub(crate) struct Inbox {
    pub(crate) member_id: MemberId,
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
    /// The members at startup. One that joins has them from the others, long before it applies
    /// their entries.
    pub(crate) known_members: Membership,
    pub(crate) directories: Arc<KnownDirectories>,
    /// The members that reject the data of this one now.
    pub(crate) objectors: watch::Sender<BTreeSet<MemberId>>,
    pub(crate) snapshots: mpsc::Sender<Incoming>,
    pub(crate) diversion: Diversion,
}

impl Inbox {
    fn acquaintances(&self) -> MutexGuard<'_, Acquaintances> {
        let mut known = self.directories.lock();
        if self.raft_status.leader() != 0 || self.published.load().applied_term > BOOTSTRAP_TERM {
            known.settle();
        }
        known
    }

    /// The verdict on the current objections.
    pub(crate) fn standing(&self) -> Standing {
        let (own, published) = (self.member_id, self.published.load());
        // The start of a log has a past membership, in which one member may be a quorum.
        let is_current = published.applied_index >= self.replayed_index
            && published.membership.member(own).is_some();
        let voters = match self.known_members.member(own) {
            _ if is_current => published.membership.voter_ids(),
            Some(_) if self.replayed_index == 0 => self.known_members.voter_ids(),
            _ => Vec::new(),
        };
        rejection::judge(&voters, &self.objectors.borrow())
    }
}

impl Receiver for Inbox {
    fn message(&self, mut message: Message) {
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
        // Must not be lost: raft sends nothing to the member until then. A full inbox is drained
        // within moments.
        let _ = self.raft.send(RaftInput::SnapshotSent { to, is_delivered });
    }

    fn removed(&self) {
        self.removed.send_replace(true);
    }

    fn objection(&self, member: MemberId, is_standing: bool) {
        self.objectors.send_if_modified(|objectors| {
            if is_standing {
                objectors.insert(member)
            } else {
                objectors.remove(&member)
            }
        });
    }

    fn has_leader(&self) -> bool {
        self.raft_status.leader() != 0 && self.raft_status.role() != Role::Learner
    }

    fn is_published(&self, member: MemberId) -> bool {
        let published = self.published.load();
        let lists = [&*published.membership, &self.known_members];
        let find = |id| lists.iter().filter_map(move |it| it.member(id));
        // A joiner that has restarted before it has caught up cannot tell.
        find(member).any(Member::is_published) || find(self.member_id).next().is_none()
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
        if self.raft_status.leader() != 0 {
            self.is_new.store(false, Ordering::Relaxed);
        }
        self.is_new.load(Ordering::Relaxed)
    }

    fn directory_ids(&self) -> DirectoryIds {
        self.acquaintances().named()
    }

    fn compare(&self, sender: MemberId, ids: &DirectoryIds) -> History {
        self.acquaintances().compare(sender, ids)
    }

    fn admit(&self, member: MemberId, ids: DirectoryIds) -> BoxFuture<'_, History> {
        let history = self.acquaintances().admit(member, &ids);
        Box::pin(async move {
            self.directories.save().await;
            history
        })
    }

    fn disconnected(&self, member: MemberId) {
        self.acquaintances().disconnect(member);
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
