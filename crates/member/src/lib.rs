//! A running member: the threads around `etcd-core`, the peer transport and the client-facing services.
//!
//! This crate owns time, concurrency and sockets. Decisions about data belong to the core, configuration to the caller.

pub mod http;
pub mod json_api;
pub mod node;
pub mod peer;
pub mod rpc;
pub mod takeover;
#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
