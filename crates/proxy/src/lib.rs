//! `etcd gateway` and `etcd grpc-proxy`: programs between clients and a cluster.
//!
//! [`tcp`] passes on connections without looking into them: clients need to know one address only. [`grpc`] speaks the API:
//! many clients share a few connections, and thousands of watchers of the same keys one watch.
//!
//! Both take their settings from flags or, beyond etcd, from variables such as `ETCD_GATEWAY_LISTEN_ADDR`, so that units
//! have them in a file. Neither keeps data.

mod commands;
mod endpoints;
mod grpc;
mod process;
mod tcp;

use etcd_cli::Program;
use etcd_cli::clap::to_clap;

static PROGRAM: Program = Program {
    root: &commands::ROOT,
    help_with_text: true,
    footer: "",
    hint: |_| None,
    repeats_mistakes: false,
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
