//! Users, roles and permissions.
//!
//! [`Auth`] is part of the replicated state: it is changed by log entries, all members reach the
//! same decisions, and stored rows are identical to etcd's. Readers get it in the same view as the
//! keys, so permissions and data always come from the same state.
//!
//! Every request has a [`Caller`], and every RPC requires a [`Right`] besides permissions for keys.
//! Both are only checked here.
//!
//! Deliberately absent: hashing passwords and signing tokens, which need randomness or the time.

mod backward;
mod caller;
mod change;
mod earlier;
mod explain;
mod order;
mod ranges;
mod rights;
#[cfg(test)]
pub(crate) mod tests;
mod tokens;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

pub use caller::{Caller, Right};
pub(crate) use earlier::Rules;
pub use explain::explain;
pub use rights::Access;
pub use tokens::Tokens;

use etcd_base::pb::{authpb, lenient, names, schema};
use etcd_storage::store::Bucket;
use ranges::Ranges;

/// While a role of this name exists, members stream their log only to archivers that encrypt (ADR
/// 52).
pub const ENCRYPTION_ROLE: &str = "etcd-backup:require-encryption";

/// Name of the user and role with all permissions.
pub const ROOT: &str = "root";

/// The initial revision.
const FIRST_REVISION: u64 = 1;
/// Key in [`Bucket::Auth`]: one byte, 1 if authentication is enabled.
const ENABLED: &[u8] = b"authEnabled";
/// Key in [`Bucket::Auth`]: the revision, eight bytes big-endian.
const REVISION: &[u8] = b"authRevision";

/// Why a request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error("auth: root user does not exist")]
    RootUserNotFound,
    #[error("auth: root user does not have root role")]
    RootRoleNotGranted,
    #[error("auth: user already exists")]
    UserExists,
    /// The user name is empty, or the caller did not identify itself.
    #[error("auth: user name is empty")]
    UserEmpty,
    #[error("auth: user not found")]
    UserNotFound,
    #[error("auth: role already exists")]
    RoleExists,
    #[error("auth: role not found")]
    RoleNotFound,
    #[error("auth: role name is empty")]
    RoleEmpty,
    #[error("auth: permission not given")]
    PermissionNotGiven,
    /// Wrong password or unknown user.
    #[error("auth: authentication failed, invalid user ID or password")]
    Failed,
    #[error("auth: authentication failed, password was given for no password user")]
    NoPasswordUser,
    #[error("auth: permission denied")]
    PermissionDenied,
    #[error("auth: role is not granted to the user")]
    RoleNotGranted,
    #[error("auth: permission is not granted to the role")]
    PermissionNotGranted,
    #[error("auth: authentication is not enabled")]
    NotEnabled,
    /// Users or roles have changed since the caller was identified.
    #[error("auth: revision in header is old")]
    OldRevision,
    #[error("auth: invalid auth token")]
    InvalidToken,
    /// A change that would lock out root, or an empty key range.
    #[error("auth: invalid auth management")]
    InvalidManagement,
}

/// All users and roles, as of one log entry.
#[derive(Clone, Debug)]
pub struct Auth {
    is_enabled: bool,
    /// Incremented by every change.
    revision: u64,
    users: BTreeMap<String, Arc<User>>,
    roles: BTreeMap<String, Arc<authpb::Role>>,
    rules: Rules,
}

/// A user with the combined permissions of its roles.
#[derive(Clone, Debug, Default)]
struct User {
    record: authpb::User,
    readable: Ranges,
    writable: Ranges,
    has_invalid_permission: bool,
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            is_enabled: false,
            revision: FIRST_REVISION,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            rules: Rules::Etcd,
        }
    }
}

impl Auth {
    /// Loads a row at startup; call [`Auth::restored`] after the last one. `None` if the row is
    /// invalid.
    pub fn restore(&mut self, bucket: Bucket, key: &[u8], value: &Bytes) -> Option<()> {
        let name = || names::escape(key.to_vec());
        match (bucket, key) {
            (Bucket::Auth, ENABLED) => self.is_enabled = value[..] == [1],
            (Bucket::Auth, REVISION) => {
                self.revision = u64::from_be_bytes(value[..].try_into().ok()?).max(FIRST_REVISION);
            }
            // Rows of newer etcd releases.
            (Bucket::Auth, _) => {}
            (Bucket::AuthUsers, _) => {
                let record = lenient::decode(value, &schema::AUTHPB_USER)?;
                let user = User {
                    record,
                    ..User::default()
                };
                self.users.insert(name(), Arc::new(user));
            }
            (Bucket::AuthRoles, _) => {
                let role = lenient::decode(value, &schema::AUTHPB_ROLE)?;
                self.roles.insert(name(), Arc::new(role));
            }
            _ => return None,
        }
        Some(())
    }

    /// Computes the permissions of all users after the last row was loaded.
    pub fn restored(mut self) -> Self {
        self.add_up(|_| true);
        self
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Incremented by every change of users and roles.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether users or roles exist while authentication is disabled. Roles named `etcd-…:…` only
    /// store something, such as a quota or [`ENCRYPTION_ROLE`].
    pub fn is_unenforced(&self) -> bool {
        let is_storage = |role: &str| role.starts_with("etcd-") && role.contains(':');
        !self.is_enabled && (!self.users.is_empty() || !self.roles().all(is_storage))
    }

    /// The names of all users, in order.
    pub fn users(&self) -> impl Iterator<Item = &str> {
        in_byte_order(&self.users)
    }

    /// The users of an earlier state that may have changed since, or were deleted.
    pub(crate) fn users_changed_since<'a>(
        &'a self,
        former: &'a Self,
    ) -> impl Iterator<Item = &'a str> {
        // States share their unchanged users, so most names need no comparison.
        let mut current = self.users.iter().peekable();
        let changed = former.users.iter().filter(move |(name, user)| {
            while (current.next_if(|(other, it)| !Arc::ptr_eq(it, user) && other < name)).is_some()
            {
            }
            current.next_if(|(_, it)| Arc::ptr_eq(it, user)).is_none()
        });
        changed.map(|(name, _)| name.as_str())
    }

    /// Whether a user's password differs from that in an earlier state. That also shows a user who
    /// was deleted and added again, which a snapshot or a batch of entries can hide.
    pub(crate) fn has_new_password(&self, former: &Self, name: &str) -> bool {
        let (then, now) = (former.users.get(name), self.users.get(name));
        (then.zip(now)).is_some_and(|(then, now)| then.record.password != now.record.password)
    }

    /// The names of all roles, in order.
    pub fn roles(&self) -> impl Iterator<Item = &str> {
        in_byte_order(&self.roles)
    }

    /// The roles of a user.
    pub fn user(&self, name: &str) -> Result<&[String], AuthError> {
        let user = self.users.get(name).ok_or(AuthError::UserNotFound)?;
        Ok(&user.record.roles)
    }

    /// The permissions of a role. Those of `root` are implicit.
    pub fn role(&self, name: &str) -> Result<Vec<authpb::Permission>, AuthError> {
        let role = self.roles.get(name).ok_or(AuthError::RoleNotFound)?;
        if name == ROOT {
            return Ok(vec![authpb::Permission {
                perm_type: authpb::permission::Type::Readwrite as i32,
                key: Bytes::new(),
                range_end: Bytes::from_static(&[0]),
            }]);
        }
        Ok(role.key_permission.clone())
    }

    /// The stored hash of a user's password.
    pub fn password_hash(&self, name: &str) -> Result<&Bytes, AuthError> {
        if !self.is_enabled {
            return Err(AuthError::NotEnabled);
        }
        let user = self.users.get(name).ok_or(AuthError::Failed)?;
        match user.record.options {
            Some(options) if options.no_password => Err(AuthError::NoPasswordUser),
            _ => Ok(&user.record.password),
        }
    }
}

fn in_byte_order<V>(map: &BTreeMap<String, V>) -> impl Iterator<Item = &str> {
    let mut all: Vec<_> = map.keys().map(String::as_str).collect();
    all.sort_by_key(|name| names::unescape(name));
    all.into_iter()
}
