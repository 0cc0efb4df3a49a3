//! Interprets a data directory without running a member: loads its state, and migrates it from and
//! to upstream etcd.

#![forbid(unsafe_code)]

pub mod migration;
pub mod pairing;
pub mod state;
