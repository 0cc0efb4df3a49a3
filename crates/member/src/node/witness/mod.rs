//! The I/O for a witness (ADR 46). The rules are in `etcd-witness`, and raft's side in `etcd-core`.

pub(super) mod changes;
mod command;
mod conditions;
mod error;
mod fencing_token;
pub(super) mod health;
mod location;
mod object;
pub(super) mod removal;
pub(super) mod store;
pub(crate) mod task;
mod verdict;

pub use changes::{Witness, WitnessState};
pub use command::{CommandError, WITNESS_PATH, WitnessCommand};
pub use error::WitnessError;
pub use fencing_token::FENCING_TOKEN_INTERVAL;
pub use object::{witness_record_name, witness_test_name};
