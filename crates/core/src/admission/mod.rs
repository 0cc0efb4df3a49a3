//! Admission control: how clients share the apply thread and memory (ADR 35).

mod budget;
mod scheduler;

pub use budget::{Budget, Holder, Queued};
pub use scheduler::{Scheduler, Ticket};
