//! The command tree of `etcdctl`: commands in the order suggestions use.

use super::{
    alarm, auth, check, compaction, defrag, del, doctor, downgrade, elect, endpoint, export, get,
    history, lease, lock, member, mirror, move_leader, put, quota, restore, role, scrub, snapshot,
    top, txn, usage, user, watch,
};
use crate::{completion, global, man, version};
use etcd_cli::Command;
use etcd_cli::groups::{AUTHENTICATION, CONCURRENCY, KEY_VALUE, MAINTENANCE, UTILITY};

pub(super) static ROOT: Command = Command {
    name: "etcdctl",
    short: "The command-line client for etcd.",
    groups: &[KEY_VALUE, MAINTENANCE, CONCURRENCY, AUTHENTICATION, UTILITY],
    persistent: &global::FLAGS,
    children: &[
        &get::COMMAND,
        &put::COMMAND,
        &del::COMMAND,
        &txn::COMMAND,
        &compaction::COMMAND,
        &alarm::COMMAND,
        &defrag::COMMAND,
        &endpoint::COMMAND,
        &move_leader::COMMAND,
        &watch::COMMAND,
        &version::COMMAND,
        &lease::COMMAND,
        &member::COMMAND,
        &snapshot::COMMAND,
        &mirror::COMMAND,
        &lock::COMMAND,
        &elect::COMMAND,
        &auth::COMMAND,
        &user::COMMAND,
        &role::COMMAND,
        &check::COMMAND,
        &completion::COMMAND,
        &downgrade::COMMAND,
        &version::OPTIONS,
        &etcd_cli::HELP_COMMAND,
        &doctor::COMMAND,
        &top::COMMAND,
        &usage::COMMAND,
        &quota::COMMAND,
        &history::COMMAND,
        &restore::COMMAND,
        &export::COMMAND,
        &restore::IMPORT,
        &scrub::COMMAND,
        &man::COMMAND,
    ],
    ..Command::NEW
};
