//! Authentication, and the state that members derive for it: tokens, and the permissions of leases.

use etcd_base::pb::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
    InternalAuthenticateRequest,
};
use etcd_core::auth::ROOT;
use etcd_core::machine::Command;

use super::World;
use crate::member::Writer;
use crate::request::encode;

impl World {
    /// Enables authentication, and then logs in or changes the password.
    pub(super) fn change_users(&mut self, at: u64) {
        let (name, unique) = (ROOT.to_owned(), format!("{:08}", self.next_id()));
        let commands = if self.up(at).is_some_and(|up| !up.view().auth.is_enabled()) {
            vec![
                Command::AuthUserAdd(AuthUserAddRequest {
                    name: name.clone(),
                    ..Default::default()
                }),
                Command::AuthUserGrantRole(AuthUserGrantRoleRequest {
                    user: name.clone(),
                    role: name,
                }),
                Command::AuthEnable(AuthEnableRequest {}),
            ]
        } else if self.random.one_in(4) {
            vec![Command::AuthUserChangePassword(
                AuthUserChangePasswordRequest {
                    name,
                    hashed_password: unique,
                    ..Default::default()
                },
            )]
        } else {
            vec![Command::Authenticate(InternalAuthenticateRequest {
                name,
                simple_token: unique,
                ..Default::default()
            })]
        };
        for command in commands {
            let id = self.next_id();
            self.propose(at, id, encode(id, command), Writer::Nobody);
        }
    }

    /// A token is valid from its login until the next change of the password, and a lease is
    /// protected by all its keys.
    pub(super) fn check_users(&self, id: u64) -> Result<(), String> {
        let Some((up, machine)) = self.members[&id]
            .up
            .as_ref()
            .and_then(|up| Some((up, up.pipeline.machine()?)))
        else {
            return Ok(());
        };
        for (login, token) in &up.tokens {
            let is_valid = self
                .password_changes
                .range(*login..=machine.applied_index())
                .next()
                .is_none();
            if up.pipeline.node.known_token_user(token).is_some() != is_valid {
                return Err(format!(
                    "tokens: the validity of {token} at {id} must be {is_valid}"
                ));
            }
        }
        for (lease, stored) in machine.leases().iter() {
            let expected = machine
                .auth()
                .is_enabled()
                .then_some(stored.keys.len() as u64);
            let found = up.pipeline.protected_keys(lease);
            if found != expected {
                return Err(format!(
                    "lease permissions: {id} checks {found:?} keys of {lease}, not {expected:?}"
                ));
            }
        }
        Ok(())
    }
}
