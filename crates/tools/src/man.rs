//! The hidden command `__man DIRECTORY`, which generates man pages from the command tables for
//! packagers.

use etcd_cli::exit::Failure;
use etcd_cli::{Command, Invocation, clap};
use etcd_config::COMPATIBLE_VERSION;

pub(crate) static COMMAND: Command = Command {
    name: "__man",
    usage: "<directory>",
    short: "Writes man pages into a directory",
    hidden: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "__man takes one argument, a directory")?;
    let program = clap::to_clap(invocation.path.root()).version(COMPATIBLE_VERSION);
    clap_mangen::generate_to(program, invocation.text(0)).map_err(Failure::error)
}
