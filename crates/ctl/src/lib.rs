//! `etcdctl`: one file per command, with its flags in a table and its output in [`mod@print`].
//!
//! Except as listed in `docs/reference/compatibility.md`, everything visible to scripts is identical to etcd's, byte for byte: output,
//! errors, exit codes and the order of events. Commands check their arguments before they create a client, and print after
//! the request; both orders are observable.

#![forbid(unsafe_code)]

mod alarm;
mod archive;
pub mod archive_keys;
mod auth;
pub mod backup_details;
mod backup_report;
mod check;
mod child;
mod commands;
mod compaction;
pub mod completion;
mod defrag;
mod del;
mod destination;
mod doctor;
mod downgrade;
mod download;
mod download_writer;
mod elect;
mod endpoint;
mod get;
mod global;
mod hints;
mod input;
pub mod latest_state;
mod lease;
mod local_member;
mod lock;
pub mod log;
pub mod man;
mod member;
mod member_address;
mod member_change;
pub mod member_disk;
mod member_name;
mod member_replace;
mod member_stop;
mod mirror;
mod move_leader;
mod offline;
pub mod print;
pub mod progress;
mod prompt;
mod put;
mod quota;
pub mod recovery_flags;
mod restore;
mod role;
pub mod scratch;
mod scrub;
mod signals;
mod snapshot;
mod top;
mod txn;
mod usage;
mod user;
pub mod version;
mod watch;
mod words;

pub use global::{GlobalFlags, WRITE_OUT};

use etcd_cli::Program;

/// `etcd-utl`, which is built on this crate, adds itself as the companion.
pub const PROGRAM: Program = Program {
    root: &commands::ROOT,
    help_with_text: true,
    footer: "Use \"etcdctl options\" for a list of global command-line options (applies to all commands).",
    hint: hints::hint,
    repeats_mistakes: false,
    companion: None,
};
