//! Permissions of log entries, and entries that change users and roles.

use std::sync::Arc;

use super::apply::Outcome;
use super::rights::check_command;
use super::{ApplyError, Command, Effect, Machine, Response};
use crate::auth::{Access, Auth, AuthError, Caller, Right, Rules};
use crate::lease::Lease;
use etcd_base::pb::etcdserverpb::{
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthenticateResponse,
    InternalAuthenticateRequest,
};
use etcd_base::types::LeaseId;

fn check_leases<'a>(
    auth: &Auth,
    caller: &Caller,
    access: Access,
    leases: impl IntoIterator<Item = &'a Lease>,
) -> Result<(), AuthError> {
    if auth.check_right(caller, Right::Root).is_ok() {
        return Ok(());
    }
    let mut keys = leases.into_iter().flat_map(|lease| &lease.keys);
    keys.try_for_each(|key| auth.check(caller, access, key, &[]))
}

impl Machine {
    /// Checks the caller's permissions for a command.
    pub(super) fn check_rights(
        &self,
        rules: Rules,
        caller: &Caller,
        command: &Command,
    ) -> Result<(), AuthError> {
        let earlier = match rules {
            Rules::Etcd => None,
            Rules::Earlier => self.auth.under_earlier_rules(caller),
        };
        let auth = earlier.as_ref().unwrap_or(&self.auth);
        let lease = |id| check_leases(auth, caller, Access::Write, self.leases.get(LeaseId(id)));
        check_command(auth, caller, command, &lease)
    }

    /// Checks the caller's permissions for all keys attached to these leases.
    pub fn check_leases<'a>(
        &self,
        caller: &Caller,
        access: Access,
        leases: impl IntoIterator<Item = &'a Lease>,
    ) -> Result<(), AuthError> {
        check_leases(&self.auth, caller, access, leases)
    }

    /// Applies a command about users, roles or passwords.
    pub(super) fn change_users(
        &mut self,
        rules: Rules,
        command: Command,
    ) -> Result<Outcome, ApplyError> {
        if let Command::Authenticate(login) = &command {
            return self.log_in(login);
        }
        let auth = Arc::make_mut(&mut self.auth);
        let rows = match &command {
            Command::AuthEnable(_) => auth.enable()?,
            Command::AuthDisable(_) => auth.disable(),
            Command::AuthUserAdd(request) => auth.add_user(request)?,
            Command::AuthUserDelete(request) => auth.delete_user(request)?,
            Command::AuthUserChangePassword(request) => auth.change_password(request)?,
            Command::AuthUserGrantRole(request) => auth.grant_role(request)?,
            Command::AuthUserRevokeRole(request) => auth.revoke_role(request)?,
            Command::AuthRoleAdd(request) => auth.add_role(request)?,
            Command::AuthRoleDelete(request) => auth.delete_role(request)?,
            Command::AuthRoleGrantPermission(request) => {
                auth.grant_permission_under(rules, request)?
            }
            Command::AuthRoleRevokePermission(request) => auth.revoke_permission(request)?,
            // Read requests, which etcd writes to the log. Here they are served from the view.
            _ => Vec::new(),
        };
        self.write(rows);
        if matches!(
            command,
            Command::AuthRoleAdd(_) | Command::AuthRoleDelete(_)
        ) {
            self.refresh_quotas();
        }
        let effect = match command {
            Command::AuthDisable(_) => Some(Effect::TokensEnded(None)),
            Command::AuthUserDelete(AuthUserDeleteRequest { name })
            | Command::AuthUserChangePassword(AuthUserChangePasswordRequest { name, .. }) => {
                Some(Effect::TokensEnded(Some(name)))
            }
            _ => None,
        };
        Ok(Outcome::new(Response::Done, effect))
    }

    /// The member that received the login has verified the password. All members create the same
    /// token.
    fn log_in(&self, login: &InternalAuthenticateRequest) -> Result<Outcome, ApplyError> {
        let known = self.auth.password_hash(&login.name);
        known.map_err(|error| match error {
            AuthError::NoPasswordUser => AuthError::Failed,
            error => error,
        })?;
        let mut token = String::new();
        if !login.simple_token.is_empty() {
            let last_applied = self.pending.applied_index - 1;
            token = format!("{}.{last_applied}", login.simple_token);
        }
        let effect = (!token.is_empty()).then(|| Effect::LoggedIn {
            user: login.name.clone(),
            token: token.clone(),
        });
        let response = AuthenticateResponse {
            header: self.header(),
            token,
        };
        Ok(Outcome::new(Response::Authenticate(response), effect))
    }
}
