//! Users and roles for the hub's model test, with an independent model of what they may watch.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;

use crate::auth::tests::permission;
use crate::auth::{Auth, ROOT};
use crate::watch::Reader;
use etcd_base::pb::etcdserverpb::*;

/// Each has a role of its own name.
const NAMES: [&str; 2] = ["u", "v"];
/// Ranges that touch, overlap and include each other. `~` is the end of the key space.
const GRANTS: [&str; 6] = ["a..~", "a..b", "b..c", "aa..bb", "c..~", "b"];
/// Every piece into which the grants and the watchers cut the key space has one of these keys.
const PROBES: [&str; 12] = [
    "a", "a\0", "aa", "aa\0", "b", "b\0", "bb", "bb\0", "c", "c\0", "d", "d\0",
];

#[derive(Clone, Copy, Debug)]
pub(super) enum AuthChange {
    ToggleEnabled,
    ToggleGrant(usize, usize),
    ToggleRoot(usize),
    ToggleUser(usize),
    Password(usize),
}

pub(super) fn auth_change() -> impl Strategy<Value = AuthChange> {
    let user = || 0..NAMES.len();
    prop_oneof![
        2 => Just(AuthChange::ToggleEnabled),
        10 => (user(), 0..GRANTS.len()).prop_map(|(user, at)| AuthChange::ToggleGrant(user, at)),
        1 => user().prop_map(AuthChange::ToggleRoot),
        2 => user().prop_map(AuthChange::ToggleUser),
        1 => user().prop_map(AuthChange::Password),
    ]
}

#[derive(Clone, Default)]
struct User {
    /// `None`: the user does not exist.
    password: Option<u32>,
    is_root: bool,
    grants: BTreeSet<usize>,
}

#[derive(Clone, Default)]
pub(super) struct Users {
    pub(super) auth: Arc<Auth>,
    is_enabled: bool,
    users: [User; 2],
    passwords: u32,
}

fn includes(key: &[u8], range_end: &[u8], probe: &str) -> bool {
    match range_end {
        [] => key == probe.as_bytes(),
        [0] => key <= probe.as_bytes(),
        end => (key..end).contains(&probe.as_bytes()),
    }
}

impl Users {
    /// Authentication is enabled, and both users may read most keys.
    pub(super) fn new() -> Self {
        let mut this = Self::default();
        this.add_user(ROOT);
        this.grant_role(ROOT, ROOT);
        for (user, name) in NAMES.into_iter().enumerate() {
            let role = AuthRoleAddRequest { name: name.into() };
            Arc::make_mut(&mut this.auth).add_role(&role).unwrap();
            this.change(AuthChange::ToggleUser(user));
            for grant in [1, 2, 4] {
                this.change(AuthChange::ToggleGrant(user, grant));
            }
        }
        this.change(AuthChange::ToggleEnabled);
        this
    }

    /// A text that is valid base64.
    fn next_hash(&mut self) -> String {
        self.passwords += 1;
        format!("{:04}", self.passwords)
    }

    fn add_user(&mut self, name: &str) {
        let request = AuthUserAddRequest {
            name: name.into(),
            hashed_password: self.next_hash(),
            ..Default::default()
        };
        Arc::make_mut(&mut self.auth).add_user(&request).unwrap();
    }

    fn grant_role(&mut self, user: &str, role: &str) {
        let request = AuthUserGrantRoleRequest {
            user: user.into(),
            role: role.into(),
        };
        Arc::make_mut(&mut self.auth).grant_role(&request).unwrap();
    }

    pub(super) fn change(&mut self, change: AuthChange) {
        let hashed_password = self.next_hash();
        let auth = Arc::make_mut(&mut self.auth);
        match change {
            AuthChange::ToggleEnabled => {
                self.is_enabled ^= true;
                if self.is_enabled {
                    auth.enable().unwrap();
                } else {
                    auth.disable();
                }
            }
            AuthChange::ToggleGrant(user, at) => {
                let (name, perm) = (
                    NAMES[user].into(),
                    permission(&format!("read {}", GRANTS[at])),
                );
                if self.users[user].grants.insert(at) {
                    let perm = Some(perm);
                    let request = AuthRoleGrantPermissionRequest { name, perm };
                    auth.grant_permission(&request).unwrap();
                } else {
                    self.users[user].grants.remove(&at);
                    let request = AuthRoleRevokePermissionRequest {
                        role: name,
                        key: perm.key,
                        range_end: perm.range_end,
                    };
                    auth.revoke_permission(&request).unwrap();
                }
            }
            AuthChange::ToggleUser(user) if self.users[user].password.is_none() => {
                self.add_user(NAMES[user]);
                self.grant_role(NAMES[user], NAMES[user]);
                self.users[user].password = Some(self.passwords);
            }
            AuthChange::ToggleUser(user) => {
                let name = NAMES[user].into();
                auth.delete_user(&AuthUserDeleteRequest { name }).unwrap();
                (self.users[user].password, self.users[user].is_root) = (None, false);
            }
            AuthChange::ToggleRoot(user) | AuthChange::Password(user)
                if self.users[user].password.is_none() => {}
            AuthChange::ToggleRoot(user) => {
                self.users[user].is_root ^= true;
                if self.users[user].is_root {
                    self.grant_role(NAMES[user], ROOT);
                } else {
                    let (name, role) = (NAMES[user].into(), ROOT.into());
                    let request = AuthUserRevokeRoleRequest { name, role };
                    auth.revoke_role(&request).unwrap();
                }
            }
            AuthChange::Password(user) => {
                let request = AuthUserChangePasswordRequest {
                    name: NAMES[user].into(),
                    hashed_password,
                    ..Default::default()
                };
                auth.change_password(&request).unwrap();
                self.users[user].password = Some(self.passwords);
            }
        }
    }

    /// Stream 0 belongs to a client with a password, and the others to clients with certificates.
    pub(super) fn reader(&self, stream: usize) -> Reader {
        let name = NAMES[stream % 2].into();
        match stream {
            0 if self.is_enabled => Reader::Token(name),
            0 => Reader::Anonymous,
            _ => Reader::Certificate(name),
        }
    }

    pub(super) fn permits(&self, stream: usize, watch: &WatchCreateRequest) -> bool {
        let user = &self.users[stream % 2];
        let is_granted = |probe: &&str| {
            let grants = user.grants.iter();
            let mut grants = grants.map(|at| permission(&format!("read {}", GRANTS[*at])));
            grants.any(|it| includes(&it.key, &it.range_end, probe))
        };
        let mut watched = (PROBES.iter()).filter(|it| includes(&watch.key, &watch.range_end, it));
        !self.is_enabled || user.password.is_some() && (user.is_root || watched.all(is_granted))
    }

    /// Whether a stream that has lost no permission must end, because its login has.
    pub(super) fn ends_login(&self, former: &Self, stream: usize) -> bool {
        let has_new_password = self.users[0].password != former.users[0].password;
        stream == 0 && self.is_enabled && (!former.is_enabled || has_new_password)
    }

    /// Whether it may be told to log in, as any stream may when authentication is enabled.
    pub(super) fn may_end_login(&self, former: &Self, stream: usize) -> bool {
        self.is_enabled && !former.is_enabled || self.ends_login(former, stream)
    }
}
