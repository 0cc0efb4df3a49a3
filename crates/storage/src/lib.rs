//! The on-disk formats: the write-ahead log, the database (redb) and etcd's bbolt files, which
//! snapshots use.
//!
//! This crate owns durability and corruption detection. It does not interpret what it stores.

#![forbid(unsafe_code)]

pub mod bbolt;
pub mod store;
pub mod wal;
