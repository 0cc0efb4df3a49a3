//! The commands that etcd 3.6 moved to `etcdutl`. Most runbooks and installers are older than that.

use crate::print::eprint;
use etcd_cli::exit::Failure;
use etcd_cli::{Arg, Command, Flag, FlagValue, Invocation};

pub(super) static RESTORE: Command = Command {
    name: "restore",
    usage: "<filename>",
    short: "Deprecated alias of `etcdutl snapshot restore`",
    flags: &[
        Flag::text("data-dir", "data directory to create"),
        Flag::text("wal-dir", "directory for the write-ahead log (WAL)"),
        Flag::text(
            "initial-cluster",
            "members of the new cluster, as name=url,...",
        ),
        Flag::text(
            "initial-cluster-token",
            "token that makes the IDs of the new cluster unique",
        ),
        Flag::text("initial-advertise-peer-urls", "peer URLs of this member"),
        Flag::text("name", "name of this member"),
        Flag::bool(
            "skip-hash-check",
            "skip the integrity hash check (for a database copied from a data directory)",
        ),
        Flag::text("initial-memory-map-size", "has no effect"),
        Flag::text("bump-revision", "increase the revision by this amount"),
        Flag::bool(
            "mark-compacted",
            "mark all revisions up to the bumped revision as compacted",
        ),
    ],
    run: Some(|invocation| Box::pin(run(invocation, &["snapshot", "restore"]))),
    ..DEPRECATED
};

pub(super) static STATUS: Command = Command {
    name: "status",
    usage: "<filename>",
    short: "Deprecated alias of `etcdutl snapshot status`",
    run: Some(|invocation| Box::pin(run(invocation, &["snapshot", "status"]))),
    ..DEPRECATED
};

const DEPRECATED: Command = Command {
    hidden: true,
    beyond: true,
    ..Command::NEW
};

/// Runs a command of `etcdutl` with the flags and arguments of this one. As in etcd 3.5, flags for
/// connections have no effect.
pub(super) async fn run(invocation: Invocation, command: &[&str]) -> Result<(), Failure> {
    let name = command.join(" ");
    let missing = || Failure::error(format!("use `etcdutl {name}` with the same arguments"));
    let etcdutl = invocation.program.companion.ok_or_else(missing)?;
    eprint(format_args!("Deprecated: Use `etcdutl {name}` instead.\n"));
    let flags = &invocation.flags;
    let names = invocation.path.command().flags.iter().map(|flag| flag.name);
    let given = names
        .chain(["write-out"])
        .filter(|name| flags.is_given(name));
    let given = given.map(|name| match flags.get(name) {
        FlagValue::Bool(is_on) => format!("--{name}={is_on}").into_bytes(),
        _ => [format!("--{name}=").into_bytes(), flags.bytes(name)].concat(),
    });
    let words = ["etcdutl"]
        .iter()
        .chain(command)
        .map(|word| Arg::from(*word));
    let mut argv: Vec<Arg> = words.chain(given).collect();
    argv.push(b"--".to_vec());
    argv.extend(invocation.args);
    // It has a runtime of its own.
    let ran = tokio::task::spawn_blocking(move || etcdutl.run(argv)).await;
    ran.map_err(Failure::error)?
}
