//! The store's workloads with the production constants; as unit tests, they run with the `cfg!(test)` ones.

use etcd_core::{mvcc, watch};

mod workloads;
