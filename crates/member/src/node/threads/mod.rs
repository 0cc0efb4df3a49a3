//! The stages of a member's pipeline. In the server, each has a thread.

pub(crate) mod apply;
pub(crate) mod checkpoint;
pub(crate) mod defragmentation;
pub(crate) mod fetch;
pub(crate) mod heartbeats;
pub(crate) mod raft;
mod shrink;
pub(crate) mod stage;
pub(crate) mod wal;
pub(crate) mod watch;
