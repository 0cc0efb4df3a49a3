//! Raft messages between members over HTTP/1.1, compatible with etcd's `rafthttp`.
//!
//! [`Peers`] sends messages and serves the paths under `/raft`. Received messages go to a
//! [`Receiver`]. Each member opens two streams to every other one and receives messages on them
//! (`reader`), so messages are sent in the bodies of responses (`writer`). While there is no
//! stream, and to members not known yet, messages are sent by POST (`post`). Snapshots have a
//! request of their own, in which the database follows the message (`snapshot_sender`).
//!
//! Members whose data has diverged reject each other (`etcd_core::reaction::handshake`), and a
//! member that has lost its data is rejected by those that have seen it run.
//!
//! Invariants: sending never blocks, and lost messages are reported; a misbehaving peer loses its
//! connection and affects no other; no input from a peer can cause a panic; only members known to
//! be removed are told so, because etcd exits when it is told.
//!
//! Deliberately absent: the meaning of messages (`etcd_core::raft`), creating and storing snapshots
//! (`etcd-member`), and requests between members that have nothing to do with raft (`etcd-api`).

#![forbid(unsafe_code)]

mod append_reorderer;
mod clock_offset;
mod codec;
#[cfg(any(test, feature = "fuzz"))]
mod fuzz;
mod handshake;
mod local;
mod peers;
mod post;
mod probe;
mod queue;
mod reader;
mod receiver;
mod rejection;
mod remote;
mod restore_id;
mod serve;
mod snapshot_receiver;
mod snapshot_sender;
mod status;
mod stream_kind;
mod transfer;
mod writer;

#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
#[cfg(test)]
mod tests;

#[cfg(any(test, feature = "fuzz"))]
pub use fuzz::read_stream;
pub use local::Settings;
pub use peers::Peers;
pub use receiver::{Receiver, SnapshotBody, SnapshotRejected};
pub use restore_id::{RESTORE_ID, has_other_data, known_restore_id, question};
pub use restore_id::{has_same_data, header as restore_id_header};
pub use restore_id::{name_directories, named_directories};
pub use transfer::Transfer;
