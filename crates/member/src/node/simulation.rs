//! A member's pipeline without threads, for `tests/sim`: the caller decides which stage steps next,
//! and when (ADR 48).

use std::collections::VecDeque;
use std::io::{self, Cursor};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::writes::responses::respond;
use crate::node::clock::Clock;
pub use crate::node::disk_space::StartSpace;
use crate::node::error::{NodeError, StartError};
use crate::node::handle::NodeHandle;
pub use crate::node::host::Limits;
use crate::node::host::{Host, Job};
use crate::node::messages::{RaftInput, ReadResponder, Waiter};
use crate::node::queue::OrderedOutbox;
use crate::node::settings::Settings;
use crate::node::startup::open::Opened;
use crate::node::startup::pipeline::{Assembled, Channels, Parts, Surroundings, assemble};
use crate::node::startup::tasks::space_keeper;
pub use crate::node::tasks::full_disk::SpaceActions;
use crate::node::tasks::full_disk::SpaceKeeper;
use crate::node::tasks::snapshot_receiver::is_needed;
use crate::node::tasks::snapshot_sender::describe;
use crate::node::threads::apply::ApplyStage;
use crate::node::threads::checkpoint::CheckpointStage;
use crate::node::threads::fetch::FetchStage;
use crate::node::threads::raft::RaftStage;
use crate::node::threads::stage::{Next, PipelineStage, Stepped};
use crate::node::threads::wal::WalStage;
use crate::node::threads::watch::WatchStage;
use etcd_base::disk::{Disk, ReserveDisk};
use etcd_base::pb::raftpb::{Entry, Message, Snapshot};
use etcd_base::types::{BoxError, LeaseId, MemberId};
use etcd_core::lease::Expiry;
use etcd_core::machine::{Applied, Machine, Response};
use etcd_core::membership::Membership;
use etcd_core::raft::{
    Actions, Connectivity, Core, Proposal, Rejected, SoftState, WitnessRequest, Write,
};
pub use etcd_core::reaction::disk_space::Measurement;
use etcd_core::reaction::rejection::Standing;
use etcd_peer::Receiver;
use etcd_storage::bbolt;
use etcd_storage::store::{self, Frozen, STREAM_MAGIC, Store, StreamReader, StreamWriter};
use etcd_storage::wal::Wal;
use etcd_witness::StoreResponse;

/// What has a thread in the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thread {
    Raft,
    Wal,
    Apply,
    Checkpoint,
    Watch,
    Fetch,
    /// Hashes of compactions, cold reads for watchers, and deletions of WAL segments.
    Background,
}

impl Thread {
    pub const ALL: [Self; 7] = [
        Self::Raft,
        Self::Wal,
        Self::Apply,
        Self::Checkpoint,
        Self::Watch,
        Self::Fetch,
        Self::Background,
    ];
}

/// What a step has done, in order.
pub enum Output {
    Send(Box<Message>),
    SnapshotWanted(u64),
    Witness(WitnessRequest),
    State(SoftState),
    Committed(Entry),
    Installing,
    Fetching,
    Line(String),
    /// Why a message was rejected as malformed.
    Malformed(String),
    Synced(Box<Write>),
    /// With the revision afterwards.
    Applied(Entry, Box<Applied>, i64),
}

/// What background tasks tell raft. Like them, the caller waits for room in its queue.
pub enum Notice {
    SnapshotSent(u64, bool),
    Witness(u64, StoreResponse),
    TransferLeader(u64),
    Leave,
    ReleaseWitness,
    Stop,
}

#[derive(Default)]
struct Recorder {
    outputs: Mutex<Vec<Output>>,
    jobs: Mutex<VecDeque<Job>>,
    connectivity: Mutex<Connectivity>,
}

impl Host for Recorder {
    fn send(&self, messages: Vec<Message>) {
        let sent = messages.into_iter().map(|it| Output::Send(it.into()));
        self.outputs.lock().extend(sent);
    }

    /// The simulated network connects everybody.
    fn set_members(&self, _: &Membership) {}

    fn connectivity(&self) -> Connectivity {
        self.connectivity.lock().clone()
    }

    fn spawn(&self, _: &'static str, job: Job) -> io::Result<()> {
        Ok(self.jobs.lock().push_back(job))
    }

    fn acting(&self, actions: &Actions<Box<Waiter>, ReadResponder>) {
        let mut outputs = self.outputs.lock();
        outputs.extend(actions.state.map(Output::State));
        outputs.extend(actions.install.map(|_| Output::Installing));
        outputs.extend(actions.fetches.iter().map(|_| Output::Fetching));
        outputs.extend(
            actions
                .committed
                .iter()
                .map(|it| Output::Committed(it.0.clone())),
        );
        outputs.extend(actions.lines.iter().map(|it| Output::Line(it.text.clone())));
    }

    fn rejected(&self, reason: &Rejected) {
        if reason.is_malformed() {
            self.outputs
                .lock()
                .push(Output::Malformed(reason.to_string()));
        }
    }

    fn synced(&self, writes: Vec<Write>) {
        let synced = writes.into_iter().map(|it| Output::Synced(it.into()));
        self.outputs.lock().extend(synced);
    }

    fn applied(&self, entry: &Entry, applied: &Applied, revision: i64) {
        let applied = Output::Applied(entry.clone(), applied.clone().into(), revision);
        self.outputs.lock().push(applied);
    }
}

/// Dropping it is a crash. A stage is `None` once it has stopped.
pub struct Pipeline {
    pub node: NodeHandle,
    raft: Option<RaftStage>,
    wal: Option<WalStage>,
    apply: Option<ApplyStage>,
    checkpoint: Option<CheckpointStage>,
    watch: Option<WatchStage>,
    fetch: Option<FetchStage>,
    /// The result and the time of each thread's last step.
    last: [(Next, Instant); Thread::ALL.len()],
    host: Arc<Recorder>,
    parts: Parts,
    channels: Channels,
    retry: Duration,
    notices: OrderedOutbox<RaftInput>,
}

impl Pipeline {
    /// Needs the context of a tokio runtime, on which nothing runs.
    pub fn start(
        opened: Opened,
        settings: Settings,
        limits: Limits,
        disk: Arc<dyn Disk>,
        now: fn() -> Instant,
    ) -> Result<Self, StartError> {
        let host = Arc::new(Recorder::default());
        let retry = limits.retry;
        let surroundings = Surroundings {
            disk,
            clock: Clock::start(now),
            limits,
            cores: 1,
            directories: Arc::default(),
            simulated_host: Some(host.clone()),
        };
        let Assembled {
            node,
            parts,
            stages,
            channels,
        } = assemble(opened, settings, surroundings)?;
        Ok(Self {
            raft: Some(stages.raft),
            wal: Some(stages.wal),
            apply: Some(stages.apply),
            checkpoint: Some(stages.checkpoint),
            watch: Some(stages.watch),
            fetch: Some(stages.fetch),
            last: Thread::ALL.map(|_| (Next::Now, now())),
            notices: OrderedOutbox::new(parts.raft.clone()),
            node,
            host,
            parts,
            channels,
            retry,
        })
    }

    /// From when the thread would be runnable, which may be in the past.
    pub fn due(&self, thread: Thread) -> Option<Instant> {
        match self.last[thread as usize] {
            (Next::Input(deadline), _) if !self.has_input(thread) => deadline,
            (Next::Now | Next::Input(_), stepped) => Some(stepped),
            (Next::Retry, stepped) => Some(stepped + self.retry),
            (Next::Stopped, _) => None,
        }
    }

    pub fn has_input(&self, thread: Thread) -> bool {
        match thread {
            Thread::Raft => self.raft.as_ref().is_some_and(|it| it.inputs.is_ready()),
            Thread::Wal => self.wal.as_ref().is_some_and(|it| it.inputs.is_ready()),
            Thread::Apply => self.apply.as_ref().is_some_and(|it| it.inputs.is_ready()),
            Thread::Checkpoint => self
                .checkpoint
                .as_ref()
                .is_some_and(|it| it.inputs.is_ready()),
            Thread::Watch => self.node.watches.0.is_ready(),
            Thread::Fetch => self.fetch.as_ref().is_some_and(|it| it.inputs.is_ready()),
            Thread::Background => {
                !self.host.jobs.lock().is_empty() || self.node.read_pool.has_steps()
            }
        }
    }

    /// Takes one step. After an error, the member must be dropped.
    pub fn step(&mut self, thread: Thread) -> (Vec<Output>, Result<(), BoxError>) {
        let stepped = match thread {
            Thread::Raft => step(&mut self.raft),
            Thread::Wal => step(&mut self.wal),
            Thread::Apply => step(&mut self.apply),
            Thread::Checkpoint => step(&mut self.checkpoint),
            Thread::Watch => step(&mut self.watch),
            Thread::Fetch => step(&mut self.fetch),
            Thread::Background => {
                let job = self.host.jobs.lock().pop_front();
                job.into_iter().for_each(|job| job());
                self.node.read_pool.run_step();
                Ok(Next::Input(None))
            }
        };
        let mut outputs = std::mem::take(&mut *self.host.outputs.lock());
        let channels = &mut self.channels.tasks;
        if thread == Thread::Raft {
            self.notices.flush();
            while let Ok(member) = channels.snapshots_wanted.try_recv() {
                outputs.push(Output::SnapshotWanted(member));
            }
            while let Ok(request) = channels.witness_requests.try_recv() {
                outputs.push(Output::Witness(request));
            }
        } else if thread == Thread::Apply {
            while let Ok(batch) = channels.responses.try_recv() {
                respond(batch);
            }
        }
        let now = self.node.observer.clock.now();
        (
            outputs,
            stepped.map(|next| self.last[thread as usize] = (next, now)),
        )
    }

    /// Whether the next step of `wal` is an fsync.
    pub fn is_syncing(&self) -> bool {
        self.last[Thread::Wal as usize].0 == Next::Now
    }

    /// Whether the thread waits for another one.
    pub fn is_blocked(&self, thread: Thread) -> bool {
        self.last[thread as usize].0 == Next::Retry
    }

    /// Whether an orderly stop is complete.
    pub fn has_stopped(&self) -> bool {
        self.last[..Thread::Background as usize]
            .iter()
            .all(|it| it.0 == Next::Stopped)
    }

    /// What the transport calls.
    pub fn inbox(&self) -> &impl Receiver {
        &*self.parts.inbox
    }

    /// What the task `objections` acts on.
    pub fn standing(&self) -> Standing {
        self.parts.inbox.standing()
    }

    pub fn set_connectivity(&self, connectivity: Connectivity) {
        *self.host.connectivity.lock() = connectivity;
    }

    pub fn notify(&mut self, notice: Notice) {
        self.notices.send(match notice {
            Notice::SnapshotSent(to, is_delivered) => RaftInput::SnapshotSent {
                to: MemberId(to),
                is_delivered,
            },
            Notice::Witness(id, response) => RaftInput::Witness(id, response),
            Notice::TransferLeader(to) => RaftInput::TransferLeader(MemberId(to)),
            Notice::Leave => RaftInput::Leave,
            Notice::ReleaseWitness => RaftInput::ReleaseWitness,
            Notice::Stop => RaftInput::Stop,
        });
    }

    /// Like `Node::propose`, but the caller chooses the ID and the bytes, and may wait for
    /// room in raft's queue.
    pub fn propose(
        &mut self,
        proposal: Proposal<()>,
        changes_members: bool,
        waits: bool,
    ) -> impl Future<Output = Result<Response, NodeError>> + use<> {
        let (responder, response) = oneshot::channel();
        let waiter = Box::new(Waiter {
            responder,
            stages: None,
            permit: None,
            is_forwarded: false,
        });
        let input = if changes_members {
            RaftInput::ChangeMembers
        } else {
            RaftInput::Propose
        };
        let Proposal {
            id,
            data,
            only_in_term,
            ..
        } = proposal;
        let input = input(Proposal {
            id,
            data,
            waiter,
            only_in_term,
        });
        let sent = if waits {
            Ok(self.notices.send(input))
        } else {
            self.node.proposals.send(input)
        };
        async move {
            sent?;
            response.await.unwrap_or(Err(NodeError::Stopped))
        }
    }

    /// Resolves to the message, if the member still needs the snapshot.
    pub fn offer_snapshot(
        &mut self,
        to: u64,
        snapshot: Option<Snapshot>,
    ) -> oneshot::Receiver<Message> {
        let (message, response) = oneshot::channel();
        self.notices.send(RaftInput::OfferSnapshot {
            to,
            snapshot,
            message,
        });
        response
    }

    /// Imports a snapshot. The future resolves to whether its sender is told that it was delivered.
    pub fn receive_snapshot(
        &mut self,
        message: Message,
        body: Bytes,
    ) -> Result<impl Future<Output = bool> + use<>, BoxError> {
        let mut response = None;
        let receiver = &self.parts.snapshot_receiver;
        let needed = is_needed(self.node.status(), &message).ok();
        if needed == Some(true) && !receiver.is_installing_snapshot() {
            let (input, rejected) = if body.starts_with(&STREAM_MAGIC) {
                let stream = StreamReader::open(Cursor::new(body))?;
                receiver.import_snapshot(message, stream.into())?
            } else {
                let file = bbolt::File::from_bytes("snapshot", body)?;
                receiver.import_snapshot(message, (&file).into())?
            };
            self.notices.send(input);
            response = Some(rejected);
        }
        Ok(async move {
            match response {
                Some(rejected) => rejected.await.map(|it| it.map(|it| it.discard())).is_ok(),
                None => needed == Some(false),
            }
        })
    }

    /// `None` once raft takes no more input.
    pub fn core(&self) -> Option<&Core> {
        let raft = self
            .raft
            .as_ref()
            .filter(|_| !self.parts.raft.has_ended())?;
        Some(&raft.driver.core)
    }

    /// Index of the latest snapshot that raft has accepted.
    pub fn snapshot_index(&self) -> u64 {
        self.node.observer.raft_status.snapshot_index()
    }

    pub fn machine(&self) -> Option<&Machine> {
        Some(&self.apply.as_ref()?.applier.machine)
    }

    pub fn store(&self) -> Option<&Store> {
        Some(&self.checkpoint.as_ref()?.store)
    }

    /// For maintenance between two steps.
    pub fn files(&mut self) -> Option<(&mut Wal, &mut Store)> {
        Some((
            &mut self.wal.as_mut()?.wal,
            &mut self.checkpoint.as_mut()?.store,
        ))
    }

    pub fn with_lease_clock<R>(&self, act: impl FnOnce(&mut Expiry, u64) -> R) -> R {
        self.node.lease_state.deadlines.with(act)
    }

    /// The number of keys that a lease's permission check covers; `None` if there is no check.
    pub fn protected_keys(&self, lease: LeaseId) -> Option<u64> {
        Some(self.node.lease_state.zones.read().as_ref()?.keys(lease))
    }
}

/// The policy for full disks, on a single volume that the caller measures.
pub struct Space(SpaceKeeper);

impl Space {
    pub fn at_start(disk: Arc<dyn Disk>, settings: &Settings, now: Measurement) -> StartSpace {
        StartSpace::new(disk, settings, |_| Some(now))
    }

    pub fn new(pipeline: &Pipeline, disk: ReserveDisk) -> Self {
        Self(space_keeper(&pipeline.node, &pipeline.parts, disk))
    }

    pub fn check(&mut self, measure: impl Fn() -> Measurement) -> SpaceActions {
        self.0.check(|_| Some(measure()))
    }
}

fn step(slot: &mut Option<impl PipelineStage>) -> Stepped {
    let next = slot
        .as_mut()
        .map_or(Ok(Next::Stopped), PipelineStage::step)?;
    if let Some(stage) = slot.take_if(|_| next == Next::Stopped) {
        stage.close()?;
    }
    Ok(next)
}

/// A snapshot of a checkpoint, with its whole body.
pub fn snapshot_of(frozen: &Frozen, is_native: bool) -> Result<(Snapshot, Bytes), BoxError> {
    let (mut file, mut stream, mut body) = (
        store::Snapshot::default(),
        StreamWriter::default(),
        Vec::new(),
    );
    while !is_native && file.plan(frozen)?.is_none() {}
    loop {
        let piece = if is_native {
            stream.write(frozen)?
        } else {
            file.write(frozen)?
        };
        if piece.is_empty() {
            return Ok((describe(frozen)?, body.into()));
        }
        body.extend(piece);
    }
}
