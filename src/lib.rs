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

pub use utl::{etcdctl, main as etcdutl};

/// The program `etcd`: the server, the proxies and the commands for hosts.
pub fn etcd() -> std::process::ExitCode {
    let first = std::env::args_os().nth(1).unwrap_or_default();
    if first.to_str().is_some_and(cluster::is_command) {
        return cluster::main();
    }
    server::main(cluster::commands)
}
