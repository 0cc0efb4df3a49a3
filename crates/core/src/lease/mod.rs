//! Leases: the replicated table ([`Table`]) and, separately, their expiry ([`Expiry`]).
//!
//! The table changes only through log entries and is identical on every member. Deadlines exist
//! only on the leader: they are kept in memory, use the leader's clock (passed in as an argument),
//! and move with every keep-alive without involving the log.

mod expiry;
#[cfg(test)]
mod expiry_tests;
mod table;
mod zones;

pub use expiry::{Deadline, Expiry, checkpoint_request};
pub use table::{Lease, LeaseError, Table};
pub use zones::Zones;
