//! The clients of a member: what each one costs, and its share of the memory budget (ADR 35).
//!
//! Every call has a [`Meter`], which travels with the work done for it and charges its client's account.

mod accounts;
mod connection;
mod memory;
mod meter;
mod registry;
mod report;
#[cfg(test)]
mod tests;

pub use accounts::ClientAddress;
pub use connection::Connection;
pub use memory::{Reservation, UNCOUNTED_BYTES_MAX};
pub use meter::Meter;
pub(crate) use meter::{Limit, Tenant};
pub use registry::Clients;
