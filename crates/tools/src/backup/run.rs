//! `backup run`: what the backup units run, through `packaging/etcd-backup`.
//!
//! Whatever connects to a member is left to `etcdctl`, which owns the `ETCDCTL_*` settings.

mod settings;
mod snapshots;
mod verification;

use std::os::unix::process::CommandExt;

use nix::sys::stat::{Mode, umask};

use self::settings::{BackupSettings, COMPRESS_VARIABLE, KEEP_VARIABLES};
use super::backup_location::LOCATION_VARIABLE;
use crate::archive_keys::{IDENTITY_VARIABLE, variable};
use crate::print::eprint;
use etcd_archive::Retention;
use etcd_base::go::path_error;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};

pub(super) static COMMAND: Command = Command {
    name: "run",
    usage: "[directory]",
    short: "Saves a snapshot and applies retention or, with ETCD_BACKUP_TO and no directory, runs the archiver",
    flags: &[
        Flag::bool(
            "now",
            "save one snapshot that is exempt from retention, and exit",
        ),
        Flag::bool(
            "verify",
            "verify the archive, and leave the result for the archiver",
        )
        .excluding(&["now"]),
    ],
    run: Some(|invocation| Box::pin(async move { run(&invocation).await.map_err(announce) })),
    hidden: true,
    beyond: true,
    ..Command::NEW
};

/// The service's messages all have the same prefix.
fn announce(failure: Failure) -> Failure {
    if let Some(message) = failure.message {
        eprint(format_args!("etcd-backup: {message}"));
    }
    Failure::silent(failure.code)
}

async fn run(invocation: &Invocation) -> Result<(), Failure> {
    invocation.takes(0..=1, "specify at most one directory")?;
    umask(Mode::from_bits_truncate(0o077));
    let settings = BackupSettings::read(invocation.args.first().cloned())?;
    let location = variable(LOCATION_VARIABLE, &[]).filter(|_| settings.is_service);
    let is_once = invocation.flags.bool("now");
    match (location, invocation.flags.bool("verify")) {
        (Some(location), true) => verification::run(&settings, &location).await,
        (None, true) => Err(Failure::args(format!(
            "--verify requires {LOCATION_VARIABLE}, and takes no directory"
        ))),
        (Some(location), false) => become_archiver(&settings, &location, is_once),
        (None, false) => {
            // No reason to go without a backup.
            if settings.compresses {
                eprint(format_args!(
                    "etcd-backup: {COMPRESS_VARIABLE} is ignored: only snapshots in an archive ({LOCATION_VARIABLE}) are compressed"
                ));
            }
            snapshots::run(&settings, is_once)
        }
    }
}

/// Except for a single snapshot, it only returns if that fails.
fn become_archiver(
    settings: &BackupSettings,
    location: &str,
    is_once: bool,
) -> Result<(), Failure> {
    let mut archiver = settings.command(&settings.etcdctl);
    archiver.args(["snapshot", "archive", location]);
    archiver.args(settings.compresses.then_some("--compress"));
    if is_once {
        // The archiver may be running, and owns the rest of the directory.
        let state = settings.directory.join("once");
        std::fs::create_dir_all(&state)
            .map_err(|error| Failure::error(path_error("mkdir", &state, &error)))?;
        let status = archiver
            .env("STATE_DIRECTORY", state)
            .arg("--once")
            .status();
        let status = status.map_err(|error| settings.cannot_run_etcdctl(&error))?;
        if status.success() {
            return Ok(());
        }
        // A snapshot's place in the archive needs a quorum.
        if snapshots::is_encryption_required(settings).is_some() {
            return Err(Failure::silent(1));
        }
        snapshots::run(settings, true)?;
        return Err(Failure::error(format!(
            "the cluster has no quorum, so the snapshot is in {}, not in the archive",
            settings.directory.display()
        )));
    }
    // A default must not pass for a setting, which may shorten the archive's retention.
    let Retention { hours, days, weeks } = settings.retention;
    for ((name, flag), count) in KEEP_VARIABLES.into_iter().zip([hours, days, weeks]) {
        archiver.args(settings.variable(name).map(|_| format!("--{flag}={count}")));
    }
    let source = variable(IDENTITY_VARIABLE, &[]);
    if source != settings.variable(IDENTITY_VARIABLE) {
        archiver.args(source.map(|it| format!("--identity-source={it}")));
    }
    Err(settings.cannot_run_etcdctl(&archiver.exec()))
}
