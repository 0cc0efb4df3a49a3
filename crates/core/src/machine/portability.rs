//! Which members can apply a request. One that some member would apply differently must not be proposed (ADR 47).

use super::{Command, Request};
use crate::mvcc::KeyRange;
use etcd_base::pb::etcdserverpb::TxnRequest;
use etcd_base::pb::etcdserverpb::request_op::Request::{
    RequestDeleteRange, RequestPut, RequestTxn,
};
use etcd_base::pb::names::is_escaped;
use etcd_storage::bbolt::KEY_BYTES_MAX;

/// Incremented by each release that corrects the effect of some entries. Releases that do not report it have level 0.
pub const APPLY_LEVEL: u32 = 1;

/// Level 0 skips entries whose messages are nested deeper.
const LEVEL_0_DEPTH_MAX: usize = 100;

/// The lowest apply level at which a command has etcd's effect.
pub fn apply_level(command: &Command) -> u32 {
    match command {
        Command::Txn(txn) if message_depth(txn) > LEVEL_0_DEPTH_MAX => 1,
        _ => 0,
    }
}

fn message_depth(txn: &TxnRequest) -> usize {
    let ops = txn.success.iter().chain(&txn.failure);
    let depths = ops.map(|op| match &op.request {
        Some(RequestTxn(nested)) => 1 + message_depth(nested),
        _ => 2,
    });
    1 + depths.max().unwrap_or(txn.compare.len().min(1))
}

/// Adds the deletions that may run to `deleted`, which has those that may have run before.
fn keeps_deleted_key<'a>(txn: &'a TxnRequest, deleted: &mut Vec<KeyRange<'a>>) -> bool {
    let (before, mut of_branches) = (deleted.len(), Vec::new());
    for branch in [&txn.success, &txn.failure] {
        let is_found = branch.iter().any(|op| match &op.request {
            Some(RequestDeleteRange(delete)) => {
                deleted.push(KeyRange::new(&delete.key, &delete.range_end));
                false
            }
            Some(RequestPut(put)) if put.ignore_value || put.ignore_lease => {
                deleted.iter().any(|range| range.contains(&put.key))
            }
            Some(RequestTxn(nested)) => keeps_deleted_key(nested, deleted),
            _ => false,
        });
        if is_found {
            return true;
        }
        of_branches.extend(deleted.drain(before..));
    }
    deleted.append(&mut of_branches);
    false
}

impl Request {
    /// Whether it may delete a key and then put it with `ignore_value` or `ignore_lease`. etcd panics on that, also in a replay.
    pub fn keeps_deleted_key(&self) -> bool {
        matches!(&self.command, Command::Txn(txn) if keeps_deleted_key(txn, &mut Vec::new()))
    }

    /// Whether a new name fits a bbolt key. Otherwise etcd panics, and no snapshot can be written.
    pub fn is_storable(&self) -> bool {
        match &self.command {
            Command::AuthUserAdd(it) => it.name.len() <= KEY_BYTES_MAX,
            Command::AuthRoleAdd(it) => it.name.len() <= KEY_BYTES_MAX,
            _ => true,
        }
    }

    /// Whether all strings that a client can choose are UTF-8. etcd 3.7 panics on other entries.
    pub fn is_utf8(&self) -> bool {
        let strings: &[&String] = match &self.command {
            Command::Authenticate(it) => &[&it.name],
            Command::AuthUserAdd(it) => &[&it.name, &it.password, &it.hashed_password],
            Command::AuthUserChangePassword(it) => &[&it.name, &it.password, &it.hashed_password],
            Command::AuthUserDelete(it) => &[&it.name],
            Command::AuthUserGrantRole(it) => &[&it.user, &it.role],
            Command::AuthUserRevokeRole(it) => &[&it.name, &it.role],
            Command::AuthRoleAdd(it) => &[&it.name],
            Command::AuthRoleDelete(it) => &[&it.role],
            Command::AuthRoleGrantPermission(it) => &[&it.name],
            Command::AuthRoleRevokePermission(it) => &[&it.role],
            _ => &[],
        };
        !is_escaped(&self.header.username) && !strings.iter().any(|it| is_escaped(it))
    }
}
