//! etcd for systemd hosts. See ARCHITECTURE.md for the map.

#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

mod check;
mod diagnosis;
mod discovery;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod server;
mod startup;

pub use etcd_tools::{etcdctl, etcdutl};

/// The program `etcd`: the server, the proxies and the commands for hosts.
pub fn etcd() -> std::process::ExitCode {
    etcd_base::process::ignore_stray_signals();
    etcd_base::threads::exit_on_failed_start();
    let first = std::env::args_os().nth(1).unwrap_or_default();
    if first.to_str().is_some_and(etcd_cluster::is_command) {
        return etcd_cluster::main();
    }
    etcd_cluster::run_previous_program().unwrap_or_else(|| server::main(etcd_cluster::commands))
}
