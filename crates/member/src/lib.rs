//! A running member: the threads around `etcd-core`, and its gRPC services and HTTP endpoints.
//!
//! This crate owns time, concurrency and sockets. Decisions about data belong to the core, configuration to the caller.

pub mod endpoints;
pub mod node;
pub mod rpc;
#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
