//! The I/O for a witness (ADR 46). The rules are in `etcd-witness`, and raft's side in `etcd-core`.

mod changes;
mod claim;
pub(super) mod conditions;
pub(super) mod health;
mod location;
mod object;
pub(super) mod store;
pub(crate) mod task;
mod verdict;

pub use changes::{WITNESS_PATH, WitnessCommand, WitnessState};
pub use claim::CLAIM_INTERVAL;
pub use object::{witness_record_name, witness_test_name};
