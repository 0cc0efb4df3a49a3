//! `etcdutl`: offline administration of data directories, snapshots and archives.
//!
//! There are two database formats: bbolt, used by upstream etcd and by all snapshots, and this
//! server's native format. [`database`] opens both; each command documents how it handles each. For
//! the commands that upstream etcd has, output, errors and exit codes are etcd's, and so are the
//! log lines on stderr and their order. `backup`, `log`, `snapshot save`, `snapshot restore --from`
//! and `migrate --to` or `--dry-run` are extensions. `etcdctl` also offers some of these commands.
//!
//! bbolt files are replaced atomically: the new file is written next to the old one, synced and
//! renamed, while the old one is locked. An interruption at any time leaves one complete file.
//!
//! Deliberately absent: `ETCDUTL_*` variables. The network is used for an archive in an object
//! store, and to ask members whether they have a later state than its latest.

mod backup;
mod backup_service;
mod bootstrap;
mod bump;
mod database;
mod defrag;
mod diagnosis;
mod downgrade;
mod edited;
mod etcd_version;
mod hashkv;
mod log_command;
mod member;
mod migrate;
mod migration_dry_run;
mod recovery;
mod requested_changes;
pub mod restore;
mod restore_id;
mod retention;
mod rewrite_advice;
mod save;
mod status;
mod stopped_member;
#[cfg(test)]
mod tests;
mod upstream_member;
mod verify;
mod wal_reader;
mod wal_version;

pub use bump::{Bump, MARGIN as BUMP_MARGIN, database_revision};
pub use recovery::Recovery;
pub use status::check_snapshot;
pub use stopped_member::committed_revision;

use crate::global::WRITE_OUT;
use crate::{completion, man, version};
use etcd_cli::{Command, Flag};
use etcd_cli::{HELP_COMMAND, Program};

pub(crate) static PROGRAM: Program = Program {
    root: &ROOT,
    help_with_text: false,
    footer: "",
    hint: |_| None,
    repeats_mistakes: true,
    companion: None,
};

static ROOT: Command = Command {
    name: "etcdutl",
    short: "The offline administration tool for etcd.",
    flags: &[Flag::bool("help", "help for etcdutl").short('h')],
    persistent: &[
        Flag::duration(
            "timeout",
            "time to wait for the lock on a database in use, 0 for no limit",
        )
        .or("10s"),
        WRITE_OUT,
    ],
    children: &[
        &defrag::COMMAND,
        &SNAPSHOT,
        &hashkv::COMMAND,
        &version::COMMAND,
        &COMPLETION,
        &migrate::COMMAND,
        &man::COMMAND,
        &HELP_COMMAND,
        &backup::COMMAND,
        &log_command::COMMAND,
    ],
    ..Command::NEW
};

static SNAPSHOT: Command = Command {
    name: "snapshot",
    short: "Inspects and restores snapshots",
    children: &[&restore::COMMAND, &save::COMMAND, &status::COMMAND],
    ..Command::NEW
};

static COMPLETION: Command = Command {
    // The long text has the examples for etcdctl.
    long: "",
    ..completion::COMMAND
};
