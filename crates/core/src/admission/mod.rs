//! Admission control: how clients share the apply thread and memory (ADR 35).
//!
//! - `scheduler`: fair queuing of expensive requests, so that clients are served in proportion to
//!   cost.
//! - `order`: a write that waits is not overtaken by its client's later writes of the same keys.
//! - `budget`: requests wait for memory, which is divided by `pool` and reclaimed from the clients
//!   that `stall` identifies.
//! - `ceiling`: the figure from which the limits on memory follow.
//!
//! All are plain values. They decide who may proceed; the caller supplies ticks, waits and wakes.
//! None of this is replicated state.

mod budget;
mod ceiling;
mod order;
mod pool;
mod scheduler;
mod stall;

pub use budget::{Budget, Reclaim, ShareId, TICK};
pub use ceiling::Ceiling;
pub use order::{KeySet, Order, Position};
pub use pool::{Holder, Purpose};
pub use scheduler::{Scheduler, Ticket};
pub use stall::Progress;
