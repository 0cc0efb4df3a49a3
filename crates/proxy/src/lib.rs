//! `etcd gateway` and `etcd grpc-proxy`: proxies between clients and a cluster.
//!
//! [`tcp`] is a layer 4 proxy that gives clients a single address. [`grpc`] is a layer 7 proxy: it
//! multiplexes many clients over a few connections, and coalesces watchers of the same keys into
//! one watch.
//!
//! Both read their settings from flags or, as an extension to etcd, from variables such as
//! `ETCD_GATEWAY_LISTEN_ADDR`, so that systemd units can use an environment file. Both are
//! stateless.

mod abandoned;
mod commands;
mod endpoints;
mod error;
mod grpc;
mod process;
mod tcp;

pub use grpc::pages::page_patterns;

use etcd_cli::Program;
use etcd_cli::clap::to_clap;

static PROGRAM: Program = Program {
    root: &commands::ROOT,
    help_with_text: true,
    footer: "",
    hint: |_| None,
    repeats_mistakes: false,
    companion: None,
};

/// Whether the first argument of the program asks for one of these commands.
pub fn is_command(word: &str) -> bool {
    let mut commands = commands::ROOT.children.iter();
    commands.any(|command| command.name == word)
}

/// Both commands, for completions and the man page.
pub fn commands() -> Vec<clap::Command> {
    let commands = commands::ROOT.children.iter();
    commands.map(|command| to_clap(command)).collect()
}

/// Runs the command that the arguments of the process name; returns the exit code.
pub fn main() -> u8 {
    PROGRAM.main()
}
