//! `etcdutl`: works on data directories and snapshots without a server.
//!
//! There are two kinds of files: databases of etcd, which are bbolt files like all snapshots, and those of this
//! server. [`database`] opens both; each command documents what it does with which. Output, errors and exit codes are
//! etcd's, and so are the log lines on stderr and their order.
//!
//! A modified file is written next to the old one, synced and renamed, while the old one is locked: an interruption at
//! any time leaves one complete file.
//!
//! Deliberately absent: `ETCDUTL_*` variables, and connections to members.

mod backup;
mod bootstrap;
mod bump;
mod database;
mod defrag;
mod diagnosis;
mod downgrade;
mod edited;
mod etcd_version;
mod go_member;
mod hashkv;
mod history;
mod log;
mod member;
mod member_log;
mod migrate;
mod other_members;
mod restore;
mod restore_id;
mod restore_source;
mod save;
mod status;
mod take_over;
#[cfg(test)]
mod tests;
mod wal_version;

use crate::ctl::{WRITE_OUT, completion, man, version};
use etcd_cli::{Command, Flag};
use etcd_cli::{HELP_COMMAND, Program};

static PROGRAM: Program = Program {
    root: &ROOT,
    help_with_text: false,
    footer: "",
    hint: |_| None,
    repeats_mistakes: true,
};

/// Runs the program with the arguments of the process; returns the exit code.
pub fn main() -> u8 {
    PROGRAM.main()
}

/// Runs `etcdctl`, which has some of these commands as well. It cannot name them itself, because they are built on it.
pub fn etcdctl() -> u8 {
    crate::ctl::main(&PROGRAM)
}

static ROOT: Command = Command {
    name: "etcdutl",
    short: "The offline administration tool for etcd.",
    flags: &[Flag::bool("help", "help for etcdutl").short('h')],
    persistent: &[
        Flag::duration(
            "timeout",
            "timeout for locking a database in use, 0 for none",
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
        &history::COMMAND,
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
