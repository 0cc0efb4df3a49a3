//! Messages between the threads of a member.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::oneshot;

use super::writes::admission::Permit;
use super::writes::proposal_trace::Stages;
use crate::node::error::NodeError;
use crate::node::queue::Sender;
use crate::node::reads::frozen_view::FrozenView;
use crate::node::startup::state::Received;
use etcd_accounting::ClientAddress;
use etcd_base::pb::raftpb::{ConfState, Entry, Message, Snapshot};
use etcd_base::types::{LeaseId, MemberId, Revision};
use etcd_core::machine::{Machine, Response};
use etcd_core::membership::Membership;
use etcd_core::mvcc::KvHash;
use etcd_core::raft::{CoreStatus, Driver, Fetch, Interest, Proposal, Proposer, Write};
use etcd_datadir::state::State;
use etcd_storage::store::{Checkpoint, ScrubView, Store, StoreError};
use etcd_storage::wal::{Wal, WalError};

/// Keep-alives that a follower may merge with others.
pub(crate) struct Renewal {
    pub(crate) leases: Vec<LeaseId>,
    /// Gets the TTLs if all were renewed. Otherwise it is dropped.
    pub(crate) responder: oneshot::Sender<Vec<i64>>,
}

/// A caller waiting until its request is applied.
pub(crate) struct Waiter {
    pub(crate) responder: Responder,
    /// Only if the call is traced.
    pub(crate) stages: Option<Stages>,
    /// Only for clients' writes; released once the entry is applied or rejected.
    pub(crate) permit: Option<Box<Permit>>,
    /// Whether the caller waits at another member.
    pub(crate) is_forwarded: bool,
}

impl Proposer for Box<Waiter> {
    fn interest(&self) -> Interest {
        let may_be_abandoned = self
            .permit
            .as_ref()
            .is_some_and(|permit| permit.meter.may_be_abandoned());
        match (
            self.is_forwarded,
            self.responder.is_closed() || may_be_abandoned,
        ) {
            (true, _) => Interest::Remote,
            (false, true) => Interest::Abandoned,
            (false, false) => Interest::Waiting,
        }
    }
}

/// Receives the response to a request.
pub(crate) type Responder = oneshot::Sender<Result<Response, NodeError>>;

/// Notified when a read may proceed.
pub(crate) type ReadResponder = oneshot::Sender<Result<(), NodeError>>;

/// Notified when a defragmentation has ended.
pub(crate) type DefragmentResponder = oneshot::Sender<Result<(), NodeError>>;

/// Committed entries with the callers waiting for them.
pub(crate) type Committed = Vec<(Entry, Option<Box<Waiter>>)>;

/// The raft driver with this server's waiters. Writers are boxed because they pass through three
/// queues, which this way hold one word for each.
pub(crate) type RaftDriver = Driver<Box<Waiter>, ReadResponder>;

/// Input of the raft thread.
pub(crate) enum RaftInput {
    /// Check the progress of other threads.
    Wake,
    Propose(Proposal<Box<Waiter>>),
    /// Append a configuration change to the log, after those before it.
    ChangeMembers(Proposal<Box<Waiter>>),
    /// Notify when a read may be served.
    Read(ReadResponder),
    /// Notify when a quorum has confirmed the leader, without waiting for the apply thread.
    ConfirmLeader(ReadResponder),
    /// Report the state of raft; on the leader with the progress of all members.
    Status(oneshot::Sender<CoreStatus>),
    /// A checkpoint is durable and should be recorded in the log.
    Checkpointed {
        index: u64,
        term: u64,
        conf_state: ConfState,
    },
    /// A snapshot from the leader with its message. Returned if raft does not need it.
    Snapshot {
        message: Box<Message>,
        received: Box<Received>,
        rejected: oneshot::Sender<Option<Box<Received>>>,
    },
    /// A message from another member.
    Message(Box<Message>),
    /// A message to this member could not be sent.
    Unreachable(MemberId),
    /// See `Core::report_dead`.
    Dead(MemberId),
    /// The outcome of a request to this witness.
    Witness(u64, etcd_witness::StoreResponse),
    /// A snapshot was delivered to this member, or lost.
    SnapshotSent {
        to: MemberId,
        is_delivered: bool,
    },
    /// Old entries from the log files; empty if they no longer exist.
    Fetched(Fetch, Vec<Entry>),
    /// Transfer leadership to this member.
    TransferLeader(MemberId),
    /// Transfer leadership to any other member, now and whenever this one leads again: it is about
    /// to stop.
    Leave,
    /// The last step before this member stops.
    ReleaseWitness,
    /// Move leadership to another member, before the leader is removed.
    RequestLeadershipTransfer,
    /// Pause the writes of all members but the one that leaves, until a deadline or
    /// [`RaftInput::ReleaseWrites`].
    HoldWrites {
        leaving: MemberId,
        until: Instant,
    },
    /// Resume the paused writes.
    ReleaseWrites,
    /// Start the first election early, because the other members are connected.
    FastForwardElection,
    /// A snapshot for a member that needs one, or `None` if there is none. `message` receives the
    /// message to send it with, and is dropped if the member does not need it any more.
    OfferSnapshot {
        to: u64,
        snapshot: Option<Snapshot>,
        message: oneshot::Sender<Message>,
    },
    /// No more input follows.
    Stop,
}

impl Sender<RaftInput> {
    /// Wakes the raft thread to check for progress. If its inbox is full, it is awake anyway.
    pub(crate) fn wake(&self) {
        let _ = self.try_send(RaftInput::Wake);
    }
}

pub(crate) enum WalTask {
    /// Entries and hard state, in the order given by raft.
    Write(Write),
    /// A durable checkpoint covers entries up to `index`: record it, and release segments without
    /// entries after `kept_behind`.
    Snapshot {
        index: u64,
        term: u64,
        conf_state: ConfState,
        kept_behind: u64,
    },
    /// Maintenance between two writes.
    Run(Box<dyn FnOnce(&mut Wal) -> Result<(), WalError> + Send>),
    /// No more input follows.
    Stop,
}

/// The responses to one batch of applied entries.
pub(crate) type Responses = Vec<(Responder, Result<Response, NodeError>)>;

/// Input of the apply thread.
pub(crate) enum ApplyInput {
    Entries(Committed),
    /// Make everything applied so far durable, then do this.
    Checkpoint(AfterCheckpoint),
    /// Run a query on the applied state.
    Ask(Box<dyn FnOnce(&Machine) + Send>),
    /// A compaction's hash is ready.
    Wake,
    /// Replace the state by a received snapshot.
    Install(Box<Received>),
    /// No more input follows.
    Stop,
}

/// Input of the checkpoint thread.
pub(crate) enum CheckpointInput {
    /// Make changes durable.
    Write(CheckpointTask),
    /// Replace the database by a received snapshot.
    Install {
        received: Box<Received>,
        responder: oneshot::Sender<Installed>,
        then: Vec<AfterCheckpoint>,
    },
}

/// The result of [`CheckpointInput::Install`].
pub(crate) struct Installed {
    pub(crate) state: State,
    /// What waited for purges of the replaced database.
    pub(crate) waiting: Vec<AfterCheckpoint>,
}

/// What a compaction has removed from the index, and has yet to remove from the database.
pub(crate) struct Purge {
    pub(crate) revision: i64,
    /// Sorted.
    pub(crate) removed: Vec<Revision>,
    pub(crate) hash: Option<KvHash>,
    /// The start of the compaction.
    pub(crate) began: Instant,
}

/// A checkpoint, and what to do once it is durable.
pub(crate) struct CheckpointTask {
    pub(crate) checkpoint: Checkpoint,
    /// Main revision of the last change up to the end of the checkpoint.
    pub(crate) revision: i64,
    /// Size of the log entries since the previous checkpoint.
    pub(crate) log_bytes: usize,
    /// The disk space that its changes may take.
    pub(crate) disk_bytes: u64,
    /// If a snapshot of raft is due: the index of the previous one.
    pub(crate) snapshot: Option<u64>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) then: Vec<AfterCheckpoint>,
}

/// An operation that waits for a checkpoint.
pub(crate) enum AfterCheckpoint {
    /// Take a view of exactly this state for a client.
    Freeze(
        ClientAddress,
        oneshot::Sender<Result<Arc<FrozenView>, NodeError>>,
    ),
    /// Take a view for a scrub, after the purges so far: under a view, they would grow the file.
    Scrub(oneshot::Sender<Result<Arc<FrozenView<ScrubView>>, StoreError>>),
    Purge(Box<Purge>),
    /// Replace the database by a copy without its unused space, after the purges so far.
    Defragment(DefragmentResponder),
    /// Record the checkpoint in the log, whether or not that is due.
    Mark,
    /// Maintenance between two checkpoints.
    Run(Box<dyn FnOnce(&mut Store) + Send>),
    /// Respond to a physical compaction, after the purges so far.
    Respond(Responder, Box<Result<Response, NodeError>>),
}

impl AfterCheckpoint {
    pub(crate) fn awaits_purges(&self) -> bool {
        matches!(
            self,
            Self::Scrub(_) | Self::Defragment(_) | Self::Respond(..)
        )
    }
}
