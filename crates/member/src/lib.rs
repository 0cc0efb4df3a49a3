//! A running member: the threads around `etcd-core`, its background tasks and its startup.
//!
//! This crate owns time and concurrency. Decisions about data belong to the core, configuration to
//! the caller.

#![cfg_attr(
    not(feature = "test-support"),
    allow(unreachable_pub, reason = "test-support exports more")
)]

pub mod node;
pub mod status;
#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
