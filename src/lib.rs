//! etcd for systemd hosts. See ARCHITECTURE.md for the map.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

mod cluster;
mod config;
mod ctl;
mod discovery;
mod doctor;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
#[doc(hidden)]
pub mod internals;
mod server;
mod utl;

pub use server::main as etcd;
pub use utl::{etcdctl, main as etcdutl};
