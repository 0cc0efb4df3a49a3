//! Which requests may be proposed. One on which a member of upstream etcd would panic must not
//! enter the log (ADR 47).

use super::{Command, Request};
use etcd_base::keys::ALL_KEYS;
use etcd_base::pb::etcdserverpb::TxnRequest;
use etcd_base::pb::etcdserverpb::request_op::Request::{
    RequestDeleteRange, RequestPut, RequestTxn,
};
use etcd_base::pb::names::is_escaped;
use etcd_storage::bbolt::KEY_BYTES_MAX;

/// Whether a put may keep the value or lease of a key that the transaction has deleted.
/// `deleted_from` tracks the lowest start key of the open-ended deletions that may have run.
/// Validation already rejects puts that overlap other deletions.
fn keeps_deleted_key<'a>(txn: &'a TxnRequest, deleted_from: &mut Option<&'a [u8]>) -> bool {
    let before = *deleted_from;
    [&txn.success, &txn.failure].into_iter().any(|branch| {
        let mut from = before;
        let is_found = branch.iter().any(|op| match &op.request {
            Some(RequestDeleteRange(delete)) if delete.range_end == ALL_KEYS => {
                from = from.into_iter().chain([&delete.key[..]]).min();
                false
            }
            Some(RequestPut(put)) if put.ignore_value || put.ignore_lease => {
                from.is_some_and(|from| *from <= put.key[..])
            }
            Some(RequestTxn(nested)) => keeps_deleted_key(nested, &mut from),
            _ => false,
        });
        *deleted_from = deleted_from.iter().copied().chain(from).min();
        is_found
    })
}

impl Request {
    /// Whether a request that has passed [`check_txn`](crate::mvcc::check_txn) may delete a key and
    /// then put it with `ignore_value` or `ignore_lease`. etcd panics on that, also in a replay.
    pub fn keeps_deleted_key(&self) -> bool {
        matches!(&self.command, Command::Txn(txn) if keeps_deleted_key(txn, &mut None))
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
