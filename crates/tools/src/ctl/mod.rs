//! `etcdctl`: one file per command, with its flags in a table and its output in [`crate::print`].
//!
//! Except as listed in `docs/reference/compatibility.md`, and for input on which etcd fails,
//! everything visible to scripts is identical to etcd's, byte for byte: output, errors, exit codes
//! and the order of events. Commands check their arguments before they create a client, and print
//! after the request; both orders are observable.

mod alarm;
mod archive;
mod auth;
mod backup_report;
mod check;
mod child;
mod commands;
mod compaction;
mod decode;
mod defrag;
mod del;
mod doctor;
mod downgrade;
mod elect;
mod endpoint;
mod export;
mod get;
mod hints;
mod history;
mod key_file;
mod lease;
mod lock;
mod lock_guard;
mod member;
mod member_address;
mod member_change;
mod member_name;
mod member_replace;
mod member_stop;
mod member_v2_keys;
mod mirror;
mod move_leader;
mod offline;
mod process_tree;
mod put;
mod quota;
mod restore;
mod role;
mod scrub;
mod snapshot;
mod top;
mod txn;
mod usage;
mod user;
mod watch;
mod words;

use etcd_cli::Program;

/// Without the commands of `etcdutl`, which [`crate::etcdctl`] adds.
pub(crate) const PROGRAM: Program = Program {
    root: &commands::ROOT,
    help_with_text: true,
    footer: "Use \"etcdctl options\" for a list of global command-line options (applies to all commands).",
    hint: hints::hint,
    repeats_mistakes: false,
    companion: None,
};
