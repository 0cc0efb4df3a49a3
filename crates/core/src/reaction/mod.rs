//! Decisions about what a member does unasked, each a pure function from facts to a verdict (ADR
//! 56).
//!
//! - A member stays down for good only on a lasting local fact, or on the word of a quorum of its
//!   own cluster.
//! - Silence is not evidence. What affects the whole cluster is decided with the leader's view.
//! - An action is harmless if it fires on all members at once.
//! - Nothing deletes or moves data, or advises that, on one observation.
//!
//! Decisions about leadership are in `raft`.

pub mod directory_ids;
pub mod disk_space;
pub mod early_compaction;
pub mod full_disk;
pub mod handshake;
pub mod rejection;
pub mod space_alarm;
