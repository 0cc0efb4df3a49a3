//! The deterministic core: consensus, the replicated state machine and the fan-out to watchers.
//!
//! It has no clock, thread, channel or random number: time is an argument, and I/O is a result that
//! the caller performs. `tests/sim` therefore runs the same code as a member.

#![forbid(unsafe_code)]

pub mod admission;
pub mod alarm;
pub mod auth;
pub mod backups;
pub mod learner_lag;
pub mod lease;
pub mod machine;
pub mod membership;
pub mod mvcc;
pub mod quota;
pub mod raft;
pub mod reaction;
pub mod watch;
