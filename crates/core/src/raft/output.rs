//! The output of a [`Core`](super::Core), and its status.

pub(super) use ::raft::ProgressState;
pub use ::raft::StateRole as Role;
use etcd_witness::StoreRequest;
use raft_proto::eraftpb::{Entry, HardState, Message, Snapshot};

use super::lines::LogLine;

/// Term, role and leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SoftState {
    pub term: u64,
    pub role: Role,
    /// ID of the leader; 0: unknown.
    pub leader: u64,
}

/// Work for the driver. Every part may be empty.
#[derive(Debug, Default)]
pub struct Output {
    /// Send immediately.
    pub messages: Vec<Message>,
    /// Append to the log and sync.
    pub write: Option<Write>,
    /// Replace the state machine by the received snapshot that ends at this index. It has been
    /// recorded in the log.
    pub install: Option<u64>,
    /// Afterwards apply these in order.
    pub committed: Vec<Entry>,
    /// Reads that may be served once `index` is applied.
    pub reads: Vec<ReadReady>,
    /// Set if term, role or leader has changed.
    pub state: Option<SoftState>,
    /// Read from disk in the background.
    pub fetches: Vec<Fetch>,
    /// Members that need a snapshot; each is listed once until a snapshot is offered.
    pub snapshots_wanted: Vec<u64>,
    pub witness: Option<WitnessRequest>,
    /// Log lines for the logger `raft`.
    pub lines: Vec<LogLine>,
}

/// A durable write: first the snapshot, then the entries (replacing existing ones from the first
/// new index on), then the hard state.
#[derive(Debug, Default)]
pub struct Write {
    /// To be passed to [`Core::persisted`](super::Core::persisted) after the sync.
    pub number: u64,
    /// Replaces the log. The state follows with `Output::install`.
    pub snapshot: Option<Snapshot>,
    /// Directly follow the log or the snapshot.
    pub entries: Vec<Entry>,
    /// Set if it differs from the last one written.
    pub hard_state: Option<HardState>,
    /// Messages that promise what is written here: send them after the sync.
    pub messages: Vec<Message>,
}

/// A range of the log to read from disk for slow followers. Its entries are committed; the log may
/// contain other entries with the same indices but different terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// Index of the first entry to read.
    pub first: u64,
    /// Index of the last entry to read. Reading fewer is fine; see [`FETCH_BYTES_MAX`].
    pub last: u64,
    /// The term of all entries in the range.
    pub term: u64,
}

/// Recommended maximum size of the entries read for one [`Fetch`].
pub const FETCH_BYTES_MAX: usize = 4 << 20;

/// Linearizable reads that were confirmed together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadReady {
    /// The tickets passed to [`Core::read_index`](super::Core::read_index).
    pub tickets: Vec<u64>,
    /// The reads may be served once this index is applied.
    pub index: u64,
}

/// A leader's view of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    pub id: u64,
    pub is_learner: bool,
    /// Last index known to be on the member's disk.
    pub matched: u64,
    /// Next index to send.
    pub next: u64,
    pub state: ProgressState,
    /// Whether a message from it arrived within the last election timeout.
    pub recent_active: bool,
}

/// The status of a member.
#[derive(Clone, Debug, Default)]
pub struct CoreStatus {
    pub id: u64,
    pub term: u64,
    /// The vote in this term; 0: none.
    pub vote: u64,
    pub role: Role,
    /// ID of the leader; 0: unknown.
    pub leader: u64,
    /// Last committed index.
    pub commit: u64,
    /// Last index reported as applied (and durable in the log).
    pub applied: u64,
    /// Last index known to be on this member's disk.
    pub persisted: u64,
    /// Index of the oldest entry that can be sent to followers.
    pub first_index: u64,
    /// Index of the last entry.
    pub last_index: u64,
    /// Memory used by the log.
    pub log_bytes: u64,
    /// All members including this one, sorted by ID. Empty unless leader.
    pub progress: Vec<MemberProgress>,
    /// The members that report that they cannot dial this one.
    pub failing_to_dial: Vec<u64>,
}

/// What earlier outputs have established.
pub(super) struct Watermarks {
    pub(super) hard_state: HardState,
    /// Index and term of the latest entry or snapshot for the state machine.
    pub(super) delivered: (u64, u64),
}

/// A request to the store of a witness. Its response goes to
/// [`Core::witness_responded`](super::Core::witness_responded).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WitnessRequest {
    pub witness: u64,
    pub request: StoreRequest,
}
