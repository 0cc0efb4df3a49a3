//! `version` and `options`.

use super::{global, print};
use crate::config::COMPATIBLE_VERSION;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Invocation, help};

pub(crate) static COMMAND: Command = Command {
    name: "version",
    group: etcd_cli::groups::UTILITY,
    short: "Prints the versions of this program and its API",
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

pub(super) static OPTIONS: Command = Command {
    name: "options",
    group: etcd_cli::groups::UTILITY,
    short: "Lists the global flags",
    run: Some(|invocation| Box::pin(options(invocation))),
    ..Command::NEW
};

async fn run(invocation: Invocation) -> Result<(), Failure> {
    let program = invocation.path.root().name;
    print::say(format_args!(
        "{program} version: {COMPATIBLE_VERSION}\nAPI version: 3.7"
    ))
}

async fn options(_: Invocation) -> Result<(), Failure> {
    let usages = help::flag_usages(global::FLAGS.iter());
    let usages = usages.trim_end();
    print::say(format_args!(
        "The following options can be passed to any command:\n\n{usages}"
    ))
}
