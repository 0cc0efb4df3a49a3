//! The hidden commands behind the programs `etcd-backup` and `etcd-backup-setup`, which the backup
//! units, cron jobs and package scripts call. Units and scripts of 0.7.0 use the same arguments.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use super::status::verified_status;
use crate::archive_keys::variable;
use crate::backup::{self, BackupError, BackupTask, LOCATION_VARIABLE, RunOptions};
use etcd_cli::exit::{Failure, reported};
use etcd_cli::{Command, Flag, Invocation};

pub(super) static RUN: Command = Command {
    name: "run",
    usage: "[directory]",
    short: "Saves a snapshot and applies retention or, with ETCD_BACKUP_TO and no directory, runs the archiver",
    long: "Saves a snapshot and applies retention or, with ETCD_BACKUP_TO and no directory, runs the archiver.

The exit status is 1 after a failure, or if another backup to the directory is running. It is 3 if
the snapshot is saved, but nothing is deleted because its revision is lower than the previous one's.",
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
    run: Some(|invocation| Box::pin(run(invocation))),
    hidden: true,
    beyond: true,
    ..Command::NEW
};

pub(super) static SETUP: Command = Command {
    name: "setup",
    usage: "<step>",
    short: "Runs a step of a backup unit or of an installation",
    long: "Runs a step of a backup unit or of an installation.

  prepare   before each start, as root: creates a new archive's directory, and hands the service
            its keys and the address of this host's member
  reader    opens the private files of an upstream member for its archiver, until it is stopped
  verifies  the condition of the units that need an archive
  verified  after a verification: cleans up, and records a failure that has left no result
  boot      starts the archiver if ETCD_BACKUP_TO is set
  protect   takes the store's credentials away from the user and the group etcd
  schedule  starts the timer of the verification if backups are on
  restart   does the same, and restarts the archiver if it runs",
    choices: &[
        "prepare", "reader", "verifies", "verified", "boot", "protect", "schedule", "restart",
    ],
    run: Some(|invocation| Box::pin(set_up(invocation))),
    hidden: true,
    beyond: true,
    ..Command::NEW
};

async fn run(invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(0..=1, "specify at most one directory")?;
    backup::log::prefer_journal();
    let directory = invocation.args.first().cloned();
    let task = if invocation.flags.bool("verify") {
        BackupTask::Verify
    } else if invocation.flags.bool("now") {
        BackupTask::Once
    } else {
        BackupTask::Regular
    };
    let options = RunOptions {
        task,
        directory: directory.map(|it| OsString::from_vec(it).into()),
        program: invocation.program,
        check_snapshot: |path| Ok(verified_status(path)?.revision),
    };
    let result = Box::pin(backup::run(options)).await;
    result.map_err(BackupError::report)
}

async fn set_up(invocation: Invocation) -> Result<(), Failure> {
    backup::log::prefer_journal();
    let result = match invocation.text(0).as_str() {
        "prepare" => backup::prepare(),
        "reader" => backup::serve_files(),
        // Snapshots without an archive are verified when they are saved.
        "verifies" => return reported(variable(LOCATION_VARIABLE, &[]).is_some()),
        "verified" => backup::clean_up_verification(),
        "boot" => (backup::start_archiver_after_boot().await).map_err(BackupError::from),
        "protect" => {
            backup::protect();
            Ok(())
        }
        "schedule" => backup::schedule_verification().map_err(BackupError::from),
        "restart" => backup::restart_archiver().map_err(BackupError::from),
        step => return Err(Failure::args(format!("unknown step {step}"))),
    };
    result.map_err(BackupError::report)
}
