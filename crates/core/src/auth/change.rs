//! Changes of users and roles.
//!
//! Checks run in the same order as etcd's, and lists are ordered the same way, duplicates included,
//! because members of mixed clusters compare hashes of these rows.

use std::sync::Arc;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use prost::Message;

use super::earlier::Rules;
use super::order::sort_last;
use super::{Auth, AuthError, ENABLED, REVISION, ROOT, User};
use etcd_base::pb::authpb;
use etcd_base::pb::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use etcd_base::pb::names::{escape, unescape};
use etcd_storage::store::{Bucket, BucketWrite};

use super::rights::Access;

/// Rows to store; none if nothing changes.
type Rows = Vec<BucketWrite>;

/// Like Go's decoder, ignores trailing bits.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// The password hash in a request. Before 3.5 every member hashed the password itself; a user added
/// that way has no hash here, and cannot log in until the password is changed.
fn password_hash(encoded: &str) -> Result<Bytes, AuthError> {
    let hash = BASE64.decode(encoded.replace(['\r', '\n'], ""));
    hash.map(Bytes::from).map_err(|_| AuthError::NoPasswordUser)
}

fn stored(name: &str) -> Bytes {
    unescape(name).into_owned().into()
}

impl Auth {
    /// Enables authentication.
    pub fn enable(&mut self) -> Result<Rows, AuthError> {
        if self.is_enabled {
            return Ok(Rows::new());
        }
        let root = self.users.get(ROOT).ok_or(AuthError::RootUserNotFound)?;
        if !root.is_root() {
            return Err(AuthError::RootRoleNotGranted);
        }
        self.is_enabled = true;
        Ok(vec![BucketWrite::put(Bucket::Auth, ENABLED, vec![1])])
    }

    /// Disables authentication.
    pub fn disable(&mut self) -> Rows {
        if !self.is_enabled {
            return Rows::new();
        }
        self.is_enabled = false;
        self.changed(vec![BucketWrite::put(Bucket::Auth, ENABLED, vec![0])])
    }

    /// Adds a user.
    pub fn add_user(&mut self, request: &AuthUserAddRequest) -> Result<Rows, AuthError> {
        if request.name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if self.users.contains_key(&request.name) {
            return Err(AuthError::UserExists);
        }
        let options = request.options.unwrap_or_default();
        let password = if options.no_password {
            Bytes::new()
        } else {
            password_hash(&request.hashed_password)?
        };
        let user = authpb::User {
            name: stored(&request.name),
            password,
            roles: Vec::new(),
            options: Some(options),
        };
        let rows = vec![self.put_user(user)];
        Ok(self.changed(rows))
    }

    /// Removes a user.
    pub(crate) fn delete_user(
        &mut self,
        request: &AuthUserDeleteRequest,
    ) -> Result<Rows, AuthError> {
        if self.is_enabled && request.name == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        let removed = self.users.remove(&request.name);
        removed.ok_or(AuthError::UserNotFound)?;
        let row = BucketWrite::delete(Bucket::AuthUsers, stored(&request.name));
        Ok(self.changed(vec![row]))
    }

    /// Changes a user's password.
    pub(crate) fn change_password(
        &mut self,
        request: &AuthUserChangePasswordRequest,
    ) -> Result<Rows, AuthError> {
        let mut user = self.record(&request.name)?;
        user.password = match user.options {
            Some(options) if options.no_password => Bytes::new(),
            _ => password_hash(&request.hashed_password)?,
        };
        let rows = vec![self.put_user(user)];
        Ok(self.changed(rows))
    }

    /// Grants a role to a user. The role `root` does not have to exist.
    pub fn grant_role(&mut self, request: &AuthUserGrantRoleRequest) -> Result<Rows, AuthError> {
        let mut user = self.record(&request.user)?;
        if request.role != ROOT && !self.roles.contains_key(&request.role) {
            return Err(AuthError::RoleNotFound);
        }
        let Err(at) = user
            .roles
            .binary_search_by_key(&unescape(&request.role), |it| unescape(it))
        else {
            return Ok(Rows::new());
        };
        user.roles.insert(at, request.role.clone());
        let rows = vec![self.put_user(user)];
        Ok(self.changed(rows))
    }

    /// Revokes a role from a user.
    pub fn revoke_role(&mut self, request: &AuthUserRevokeRoleRequest) -> Result<Rows, AuthError> {
        if self.is_enabled && request.name == ROOT && request.role == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        let mut user = self.record(&request.name)?;
        let before = user.roles.len();
        user.roles.retain(|role| *role != request.role);
        if user.roles.len() == before {
            return Err(AuthError::RoleNotGranted);
        }
        let rows = vec![self.put_user(user)];
        Ok(self.changed(rows))
    }

    /// Adds a role.
    pub fn add_role(&mut self, request: &AuthRoleAddRequest) -> Result<Rows, AuthError> {
        if request.name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if self.roles.contains_key(&request.name) {
            return Err(AuthError::RoleExists);
        }
        let role = authpb::Role {
            name: stored(&request.name),
            key_permission: Vec::new(),
        };
        Ok(self.put_role(&request.name, role))
    }

    /// Removes a role and revokes it from all users.
    pub(crate) fn delete_role(
        &mut self,
        request: &AuthRoleDeleteRequest,
    ) -> Result<Rows, AuthError> {
        if self.is_enabled && request.role == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        let removed = self.roles.remove(&request.role);
        removed.ok_or(AuthError::RoleNotFound)?;
        let mut rows = vec![BucketWrite::delete(
            Bucket::AuthRoles,
            stored(&request.role),
        )];
        let holders = self.users.values().map(|user| &user.record);
        let holders = holders.filter(|user| user.roles.contains(&request.role));
        for mut user in holders.cloned().collect::<Vec<_>>() {
            user.roles.retain(|role| *role != request.role);
            rows.push(self.put_user(user));
        }
        Ok(self.changed(rows))
    }

    /// Grants a permission to a role.
    pub fn grant_permission(
        &mut self,
        request: &AuthRoleGrantPermissionRequest,
    ) -> Result<Rows, AuthError> {
        self.grant_permission_under(Rules::Etcd, request)
    }

    pub(crate) fn grant_permission_under(
        &mut self,
        rules: Rules,
        request: &AuthRoleGrantPermissionRequest,
    ) -> Result<Rows, AuthError> {
        let new = request.perm.as_ref();
        let new = new.ok_or(AuthError::PermissionNotGiven)?;
        if !Rules::Etcd.is_valid(new) {
            return Err(AuthError::InvalidManagement);
        }
        let role = self.roles.get(&request.name);
        let role = role.ok_or(AuthError::RoleNotFound)?;
        // Slices would keep their entry in memory, and after a restart its part of the WAL.
        let copy = authpb::Permission {
            perm_type: new.perm_type,
            key: Bytes::copy_from_slice(&new.key),
            range_end: Bytes::copy_from_slice(&new.range_end),
        };
        let mut permissions = Vec::from_iter(&role.key_permission);
        // As in etcd, only the first permission with this key can be replaced, so duplicates are
        // possible.
        let first = permissions.partition_point(|known| known.key < new.key);
        match permissions.get_mut(first) {
            Some(known) if (&known.key, &known.range_end) == (&new.key, &new.range_end) => {
                *known = &copy;
            }
            _ => {
                permissions.push(&copy);
                match rules {
                    Rules::Etcd => sort_last(&mut permissions, |it| &it.key),
                    Rules::Earlier => permissions.sort_by(|one, other| one.key.cmp(&other.key)),
                }
            }
        }
        let role = authpb::Role {
            name: role.name.clone(),
            key_permission: permissions.into_iter().cloned().collect(),
        };
        Ok(self.put_role(&request.name, role))
    }

    /// Revokes a permission from a role.
    pub fn revoke_permission(
        &mut self,
        request: &AuthRoleRevokePermissionRequest,
    ) -> Result<Rows, AuthError> {
        let role = self.roles.get(&request.role);
        let mut role = authpb::Role::clone(role.ok_or(AuthError::RoleNotFound)?);
        let before = role.key_permission.len();
        role.key_permission
            .retain(|known| known.key != request.key || known.range_end != request.range_end);
        if role.key_permission.len() == before {
            return Err(AuthError::PermissionNotGranted);
        }
        Ok(self.put_role(&request.role, role))
    }

    fn record(&self, name: &str) -> Result<authpb::User, AuthError> {
        let user = self.users.get(name).ok_or(AuthError::UserNotFound)?;
        Ok(user.record.clone())
    }

    /// Stores a user with the combined permissions of its roles.
    fn put_user(&mut self, record: authpb::User) -> BucketWrite {
        let value = record.encode_to_vec();
        let row = BucketWrite::put(Bucket::AuthUsers, record.name.clone(), value);
        let name = escape(record.name.to_vec());
        let user = self.added_up(record);
        self.users.insert(name, Arc::new(user));
        row
    }

    fn put_role(&mut self, name: &str, role: authpb::Role) -> Rows {
        let row = BucketWrite::put(Bucket::AuthRoles, stored(name), role.encode_to_vec());
        self.roles.insert(name.to_owned(), Arc::new(role));
        self.add_up(|user| user.roles.iter().any(|role| role == name));
        self.changed(vec![row])
    }

    fn added_up(&self, record: authpb::User) -> User {
        let is_valid = self.permissions(&record).all(|it| Rules::Etcd.is_valid(it));
        User {
            readable: self.permitted(&record, Access::Read),
            writable: self.permitted(&record, Access::Write),
            has_invalid_permission: !is_valid,
            record,
        }
    }

    /// Recomputes the combined permissions of some users.
    pub(super) fn add_up(&mut self, is_concerned: impl Fn(&authpb::User) -> bool) {
        let records = self.users.iter().map(|(name, user)| (name, &user.record));
        let concerned = records.filter(|(_, record)| is_concerned(record));
        let users: Vec<_> = concerned
            .map(|(name, record)| (name.clone(), Arc::new(self.added_up(record.clone()))))
            .collect();
        self.users.extend(users);
    }

    /// Increments the revision.
    fn changed(&mut self, mut rows: Rows) -> Rows {
        self.revision += 1;
        rows.push(self.revision_row());
        rows
    }

    pub(crate) fn revision_row(&self) -> BucketWrite {
        BucketWrite::put(Bucket::Auth, REVISION, self.revision.to_be_bytes().to_vec())
    }
}
