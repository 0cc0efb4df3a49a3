//! The threads of a member, one file each, and the work that they do in steps.

pub(crate) mod apply;
pub(crate) mod checkpoint;
pub(crate) mod defragmentation;
pub(crate) mod fetch;
pub(crate) mod heartbeats;
pub(crate) mod raft;
mod shrink;
pub(crate) mod wal;
pub(crate) mod watch;
