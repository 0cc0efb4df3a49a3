//! etcd for systemd hosts. See ARCHITECTURE.md for the map.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

mod alarm;
mod archive;
mod auth;
mod bbolt;
mod client;
mod config;
mod ctl;
mod discovery;
mod disk;
mod failpoint;
mod fault;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod gateway;
mod go;
mod http;
#[doc(hidden)]
pub mod internals;
mod lease;
mod locks;
mod logging;
mod machine;
mod membership;
mod metrics;
mod mvcc;
mod net;
mod node;
mod pb;
mod peer;
mod proxy;
mod raft;
mod rpc;
mod secrets;
mod server;
mod store;
mod systemd;
mod takeover;
mod tls;
mod traces;
mod types;
mod utl;
mod wal;
mod watch;

pub use server::main as etcd;
pub use utl::{etcdctl, main as etcdutl};
