//! The store's workloads with the production constants; as unit tests, they run with the `cfg!(test)` ones.

use etcd_core::{mvcc, watch};

#[path = "../src/mvcc/workloads/mod.rs"]
mod workloads;
