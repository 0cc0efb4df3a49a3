//! The running member: threads around the pure engines, and the handle through which all other code
//! uses them.
//!
//! ARCHITECTURE.md lists the threads, with what each owns and waits for.
//!
//! Work flows down through bounded channels; results come back as oneshot responses or atomic
//! marks, so threads cannot wait for each other in a cycle. `raft` never waits for another thread:
//! it keeps what the next thread has no room for, and rejects new proposals in the meantime.
//!
//! No value gives a thread or a task access to everything. Each reads through the `Observer`, and
//! acts through the handles that `startup` has given it: `Proposals`, `Storage`, `PeerClient`, and
//! those built on them, such as [`Members`]. [`Node`] combines them for the services.
//!
//! A thread that cannot continue (after an I/O error, or if state contradicts the log) reports a
//! [`Failure`], and the process stops: nothing is retried after an unknown outcome.

mod backups;
mod clock;
mod directory_ids;
mod disk_space;
mod drain;
mod error;
mod handle;
mod host;
mod lease_state;
mod leases;
mod logout;
mod members;
mod messages;
mod observer;
mod passwords;
mod peer_client;
mod proof;
mod queue;
mod reads;
mod repair;
mod reports;
mod senders;
mod settings;
#[cfg(any(test, feature = "test-support"))]
pub mod simulation;
mod snap_files;
mod space_alarm;
mod startup;
mod storage;
mod tasks;
#[cfg(test)]
mod tests;
mod threads;
mod v2_keys;
mod watch;
mod witness;
mod writes;

pub use backups::{BackupTable, RejectedReport};
pub use drain::{DRAIN_PATH, Drain};
pub use error::{Diagnosis, Exclusion, Failure, NodeError, StartError};
pub use etcd_accounting::{
    BacklogShare, ClientAddress, Clients, Connection, MemoryUsage, Meter, OrderedWrite,
    RequestMemory, Reservation, UNCOUNTED_BYTES_MAX,
};
pub use etcd_core::reaction::disk_space::SpaceState;
pub use etcd_witness::REVOKED_TOKEN;
pub use handle::{Node, NodeHandle};
pub use leases::{LeaseLeft, Leases};
pub use logout::LOGOUT_PATH;
pub use members::Members;
pub use peer_client::{BACKUPS_REPORT_URI, REPORT_PATH};
pub use proof::{PROOF_PATH, ProofKey};
pub use reads::frozen_view::FrozenView;
pub use reads::read_pool::LongRead;
pub use repair::offline::{Repairer, dependent_voters, diagnose, others_can_repair};
pub use repair::online::Repairs;
pub use repair::rebuild::{Rebuild, set_member_aside};
pub use repair::serve::RepairServer;
pub use repair::state::{RepairKind, RepairRequest, RepairState};
pub use senders::{Senders, UnknownSender};
pub use settings::{
    AutoCompaction, AutoRepair, CorruptionChecks, Identity, Logins, MEMORY_BUDGET_BYTES_MIN,
    Settings,
};
pub use startup::bootstrap::Bootstrap;
pub use startup::error::UnusableData;
pub use startup::file_failure::FileFailure;
pub use startup::forcing::{Forcing, ForcingRefused};
pub use startup::foreign_data::reject_foreign_data;
pub use startup::open::{has_begun, open};
pub use startup::start::{Running, start};
pub use startup::state::Received;
pub use storage::Storage;
pub use tasks::corruption::LEARNER_HASH_QUERY;
#[cfg(any(test, feature = "test-support"))]
pub(crate) use tasks::forwarded::{diversion, run as propose_diverted};
pub use tasks::renewals::LIVE_LEASES_PATH;
pub use threads::raft::status::Role;
pub use watch::streams::WatchStream;
pub use witness::store::{ObjectVersion, WitnessSettings, WitnessStore, witness_timeout};
pub use witness::{
    CommandError, FENCING_TOKEN_INTERVAL, WITNESS_PATH, Witness, WitnessCommand, WitnessError,
    WitnessState, witness_record_name, witness_test_name,
};
pub use writes::admission::{CHEAP_WORK_MAX, Permit};
