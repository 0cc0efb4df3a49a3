//! Admission control: how clients share the apply thread and memory (ADR 35).

mod budget;
mod order;
mod scheduler;

pub use budget::{Budget, Holder, Progress, Purpose, Reclaim, ShareId, TICK};
pub use order::{KeySet, Order, Position};
pub use scheduler::{Scheduler, Ticket};
