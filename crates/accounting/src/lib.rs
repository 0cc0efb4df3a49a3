//! The clients of a member: what each one costs, and its share of the memory budget (ADR 35).
//!
//! Every call has a [`Meter`], which travels with the work done for it and charges its client's
//! account.

#![forbid(unsafe_code)]

mod accounts;
mod backlog;
mod connection;
mod error;
mod fan_out;
mod memory;
mod meter;
mod registry;
mod report;
mod reserve;
mod stages;
mod task;
#[cfg(test)]
mod tests;
mod write_order;

pub use accounts::ClientAddress;
pub use accounts::Tenant;
pub use backlog::BacklogShare;
pub use connection::Connection;
pub use error::Overloaded;
pub use fan_out::{FanOut, IMMEDIATE_STREAMS_MAX, competing_piece, competing_polls};
pub use memory::Reclaimer;
pub use memory::Reservation;
pub use meter::Limit;
pub use meter::Meter;
pub use registry::{Clients, MemoryUsage, STREAM_WINDOW_BYTES_MIN};
pub use reserve::{CALL_BYTES, MEMORY_TIMEOUT};
pub use reserve::{RequestMemory, UNCOUNTED_BYTES_MAX};
pub use stages::{CallStage, CallTimes};
pub use task::cancellable;
pub use write_order::OrderedWrite;
pub use write_order::WriteOrders;
