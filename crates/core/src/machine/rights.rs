//! The permissions that each command requires.

use super::Command;
use crate::auth::{Access, Auth, AuthError, Caller, Right};

/// Checks the caller's permissions for a command. `lease` checks those for all keys attached to a
/// lease.
pub(super) fn check_command(
    auth: &Auth,
    caller: &Caller,
    command: &Command,
    lease: &dyn Fn(i64) -> Result<(), AuthError>,
) -> Result<(), AuthError> {
    match command {
        Command::Put(put) => auth.check_put(caller, put, lease),
        Command::DeleteRange(delete) => auth.check_delete(caller, delete),
        Command::Txn(txn) => auth.check_txn(caller, txn, lease),
        Command::Range(range) => auth.check(caller, Access::Read, &range.key, &range.range_end),
        Command::LeaseRevoke(revoke) => lease(revoke.id),
        Command::AuthEnable(_)
        | Command::AuthDisable(_)
        | Command::AuthUserAdd(_)
        | Command::AuthUserDelete(_)
        | Command::AuthUserChangePassword(_)
        | Command::AuthUserGrantRole(_)
        | Command::AuthUserRevokeRole(_)
        | Command::AuthRoleAdd(_)
        | Command::AuthRoleDelete(_)
        | Command::AuthRoleGrantPermission(_)
        | Command::AuthRoleRevokePermission(_) => auth.check_right(caller, Right::Root),
        _ => Ok(()),
    }
}
