//! Which members can apply a request. One that some member would apply differently must not be
//! proposed (ADR 47).

use super::rights::check_command;
use super::{Command, Request};
use crate::auth::{Auth, AuthError, Caller, Rules};
use etcd_base::keys::ALL_KEYS;
use etcd_base::pb::etcdserverpb::request_op::Request::{
    RequestDeleteRange, RequestPut, RequestTxn,
};
use etcd_base::pb::etcdserverpb::{RequestHeader, TxnRequest};
use etcd_base::pb::names::is_escaped;
use etcd_storage::bbolt::KEY_BYTES_MAX;

/// Incremented by each release that corrects the effect of some entries. Releases that do not
/// report it have level 0.
pub const APPLY_LEVEL: u32 = 2;

/// Lower levels have [`Rules::Earlier`].
const PERMISSIONS_LEVEL: u32 = 2;

/// Level 0 skips entries whose messages are nested deeper.
const LEVEL_0_DEPTH_MAX: usize = 100;

/// The lowest apply level at which a command is decoded as by etcd.
pub fn apply_level(command: &Command) -> u32 {
    match command {
        Command::Txn(txn) if message_depth(txn) > LEVEL_0_DEPTH_MAX => 1,
        _ => 0,
    }
}

/// The lowest apply level at which a command has etcd's effect with these users and roles. `lease`
/// checks the permissions for a lease.
pub fn permissions_level(
    auth: &Auth,
    caller: &Caller,
    command: &Command,
    lease: &dyn Fn(i64) -> Result<(), AuthError>,
) -> u32 {
    let differs = match command {
        Command::AuthRoleGrantPermission(grant) => {
            auth.role_after(Rules::Etcd, grant) != auth.role_after(Rules::Earlier, grant)
        }
        _ => auth.under_earlier_rules(caller).is_some_and(|earlier| {
            // The earlier rules permit every lease that etcd's do, and may permit any other.
            check_command(auth, caller, command, lease)
                != check_command(&earlier, caller, command, &|_| Ok(()))
        }),
    };
    if differs { PERMISSIONS_LEVEL } else { 0 }
}

/// The rules that an entry's proposer applies. Upstream etcd writes no time, and earlier releases
/// no level.
pub(super) fn rules(header: &RequestHeader) -> Rules {
    if header.time_milliseconds != 0 && header.apply_level < PERMISSIONS_LEVEL {
        Rules::Earlier
    } else {
        Rules::Etcd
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
    /// Whether the request's header needs an apply level. `auth` is the state that the header was
    /// made from. Later changes of `auth` get the request rejected anyway, unless it is a grant or
    /// its token has a newer auth revision.
    pub fn depends_on_level(&self, auth: &Auth) -> bool {
        matches!(self.command, Command::AuthRoleGrantPermission(_))
            || self.header.auth_revision > auth.revision()
            || auth.has_invalid_permission(&self.header.username)
    }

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
