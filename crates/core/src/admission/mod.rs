//! Admission control: how clients share the apply thread and memory (ADR 35).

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
