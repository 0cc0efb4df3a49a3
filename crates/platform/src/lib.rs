//! Integration with the host: logging, metrics, tracing, networking, TLS and systemd, and the
//! type in which problems are reported to operators.
//!
//! Servers, proxies and command-line tools share it. It knows nothing about raft or stored data.

pub mod diagnostic;
pub mod environment;
pub mod logging;
pub mod metrics;
pub mod net;
pub mod process;
pub mod systemd;
pub mod tls;
pub mod traces;
