//! `version` and `options`.

use super::{global, print};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation, help};
use etcd_config::{COMPATIBLE_VERSION, release_text};

pub(crate) static COMMAND: Command = Command {
    name: "version",
    group: etcd_cli::groups::UTILITY,
    short: "Prints the versions of this program and its API",
    // Only on request, because scripts parse the whole output.
    flags: &[Flag::bool(
        "release",
        "also print the commit and the release of this implementation",
    )
    .beyond()],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

pub(crate) static OPTIONS: Command = Command {
    name: "options",
    group: etcd_cli::groups::UTILITY,
    short: "Lists the global flags",
    run: Some(|invocation| Box::pin(options(invocation))),
    ..Command::NEW
};

async fn run(invocation: Invocation) -> Result<(), Failure> {
    let program = invocation.path.root().name;
    let (api, _patch) = COMPATIBLE_VERSION.rsplit_once('.').unwrap_or_default();
    print::say(format_args!(
        "{program} version: {COMPATIBLE_VERSION}\nAPI version: {api}"
    ))?;
    if invocation.flags.bool("release") {
        print::say(format_args!("{}", release_text()))
    } else {
        Ok(())
    }
}

async fn options(_: Invocation) -> Result<(), Failure> {
    let usages = help::flag_usages(global::FLAGS.iter());
    let usages = usages.trim_end();
    print::say(format_args!(
        "The following options can be passed to any command:\n\n{usages}"
    ))
}
