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

use std::io::Write as _;
use std::process::ExitCode;

use etcd_base::go::escape_lines;
use etcd_base::secrets::without_secrets;
use etcd_base::terminal::TextOutput;
use etcd_config::{Done, Start};
use etcd_platform::logging::{self, Line, message_id};
use etcd_platform::systemd::Notifier;

pub use etcd_tools::{etcdctl, etcdutl};

/// The program `etcd`: the server, the proxies and the commands for hosts.
pub fn etcd() -> ExitCode {
    etcd_base::process::ignore_stray_signals();
    etcd_base::threads::exit_on_failed_start();
    let first = std::env::args_os().nth(1).unwrap_or_default();
    if first.to_str().is_some_and(etcd_cluster::is_command) {
        return etcd_cluster::main();
    }
    if let Some(code) = etcd_cluster::run_previous_program() {
        return code;
    }
    if first.to_str().is_some_and(etcd_proxy::is_command) {
        return etcd_proxy::main().into();
    }
    match etcd_config::of_this_process() {
        Start::Run(run) => server::run(*run).unwrap_or_else(end),
        Start::Check(check) => end(check::run(*check)),
        Start::CheckDiscovery(config, warnings) => {
            let mut done = discovery::check(&config);
            done.stderr.insert_str(0, &warnings);
            end(done)
        }
        Start::Describe(description) => {
            end(description.write([etcd_cluster::commands(), etcd_proxy::commands()].concat()))
        }
        Start::Done(done) => end(done),
    }
}

/// Prints the outcome of a command that runs no member.
fn end(done: Done) -> ExitCode {
    // A closed pipe does not change the exit status.
    let _ = std::io::stderr().write_all(escape_lines(&*without_secrets(&done.stderr)).as_bytes());
    let _ = TextOutput::print(&without_secrets(&done.stdout));
    if done.lines.is_empty() && !done.status.is_empty() {
        let line = Line::error("failed to verify flags").with("error", done.status.as_str());
        logging::emit_to_journal(line.exit_reason(message_id::CONFIGURATION_WRONG));
    }
    done.lines.into_iter().for_each(logging::emit);
    if !done.status.is_empty() {
        Notifier::default().failed(0, &done.status);
    }
    ExitCode::from(done.exit_code)
}
