//! Consensus. This is the only module that uses the `raft` crate, through the adapter in `node.rs`.
//! `docs/internals/protocol.md` describes what it adds to Raft, and why that is safe.
//!
//! [`Core`] is one member of a raft group as a plain value. Inputs are method calls (a tick, a
//! message from a peer, proposals, "this write is on disk", "this entry is applied"); all resulting
//! work is returned by [`Core::take_output`]. It uses no clock, random numbers or files, and no
//! lock that another thread could hold, so a run can be replayed exactly from its seed.
//!
//! [`Driver`] combines a core with the callers waiting for its entries and reads. It is used by
//! both the server and the simulation. Inputs that concern callers go to the driver instead of the
//! core, and have the same names.
//!
//! # The owner's responsibilities
//!
//! 1. Call [`Core::tick`] every heartbeat interval, however slow the disk is.
//! 2. After feeding inputs, call [`Driver::take_actions`] until there are none.
//! 3. Send [`Actions::messages`] at once. For an [`Actions::write`]: append it to the log, sync,
//!    call [`Core::persisted`], and send the messages it contains, which depend on it. Writes are
//!    numbered; keep their order. One sync may cover several of them, reported by the last number.
//! 4. Apply [`Actions::committed`] in order. A configuration change goes through
//!    [`Core::apply_conf_change`] when (and only if) the state machine accepted it. Then report
//!    [`Core::applied`]; a report may arrive before the matching [`Core::persisted`].
//! 5. For each member in [`Actions::snapshots_wanted`] call [`Core::offer_snapshot`] once; when the
//!    body has been sent or lost, [`Core::report_snapshot`].
//! 6. Pass a snapshot to [`Core::step`] only when its body is on disk. If [`Core::takes_snapshot`],
//!    it has to stay there: once the log begins after it, [`Actions::install`] requests that it
//!    replace the state machine (after everything committed that was returned before), then report
//!    `applied`. A restart does the same. A checkpoint's configuration is the one of its applied
//!    index: what `apply_conf_change` returned last, or the installed snapshot's.
//!    [`Core::conf_state`] may be ahead of it.
//! 7. Read each of [`Actions::fetches`] from the log on the disk and pass the entries to
//!    [`Core::fetched`].
//! 8. Call [`Core::checkpointed`] when a checkpoint is durable; it returns which part of the log
//!    can be deleted. That depends on the last [`Core::report_space`].
//! 9. Execute [`Actions::witness`], and pass its outcome to [`Core::witness_responded`].
//!
//! # Invariants
//!
//! `core/invariants.rs` asserts those of the log, the hard state and the order of writes and
//! messages.
//!
//! * Nothing a peer sends can cause a panic: [`validate`] checks messages before `raft`, whose own
//!   checks panic. [`Rejected`] says why a message was rejected.
//! * No vote, acknowledgement or message of a new leader is sent before the write it depends on is
//!   synced. Heartbeat responses and forwarded requests do not wait for the disk.
//! * What waits for the disk or the state machine is bounded (`core/backpressure.rs`), so the owner
//!   may queue it.
//! * A proposal with a term is appended in that term or never, and is not forwarded (ADR 40).
//! * No campaign starts while a write is in progress: the crate would panic on winning, and a
//!   member whose disk hangs should not lead.
//! * The commit index in the HardState is written together with other changes. It causes a write of
//!   its own only if it covers a configuration change, which is applied after that write.
//!
//! # Deliberately absent
//!
//! Joint consensus (etcd never uses it, and such entries are rejected), clock-based leases,
//! `raft`'s own priorities (they reject votes; see `core/preference.rs`), `request_snapshot`.

mod conf_change;
mod config;
mod core;
mod disks;
mod driver;
mod failover;
mod lines;
mod links;
mod log;
mod node;
mod output;
mod pace;
mod pending;
mod preference;
mod proposal;
mod reads;
mod rejected;
mod restore;
mod retention;
mod succession;
mod validate;
mod witness;
mod write_queue;
mod writes;

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod scripts;

pub use config::Config;
pub use core::Core;
pub use driver::{Actions, Driver};
pub use lines::{LineKind, LineLevel, LogLine, message_name};
pub use links::Connectivity;
pub use output::{
    CoreStatus, FETCH_BYTES_MAX, Fetch, MemberProgress, Role, SoftState, WitnessRequest, Write,
};
pub use proposal::{Interest, Proposal, Proposer};
pub use raft_proto::eraftpb;
pub use rejected::RequestRejected;
pub use restore::{CoreError, Restored};
pub use retention::Space;
pub use validate::Rejected;
pub use witness::WitnessStatus;
