//! The rules for permissions in entries below apply level 2, which old logs and archives contain.
//! A replay gives them the effect that their proposer acknowledged (ADR 47).

use super::{Auth, Caller};
use etcd_base::pb::authpb::Permission;

/// The rules under which an entry is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rules {
    /// An empty key is above all others, so a permission that begins there includes none. Roles are
    /// sorted as by Go.
    Etcd,
    /// An empty key is below all others. Roles are sorted stably.
    Earlier,
}

impl Rules {
    /// Whether a permission includes any key. etcd up to 3.4.24 and 3.5.7 also stored others.
    pub(super) fn is_valid(self, permission: &Permission) -> bool {
        let Permission { key, range_end, .. } = permission;
        let has_keys = range_end.is_empty() || range_end > key || range_end[..] == [0];
        has_keys && (self == Self::Earlier || !key.is_empty())
    }
}

impl Auth {
    /// Whether the verdicts for a user can depend on the rules.
    pub(crate) fn has_invalid_permission(&self, name: &str) -> bool {
        let user = self.users.get(name);
        user.is_some_and(|user| user.has_invalid_permission && !user.is_root())
    }

    /// A state with only this caller, which gives the verdicts of [`Rules::Earlier`]. `None`: they
    /// are etcd's.
    pub(crate) fn under_earlier_rules(&self, caller: &Caller) -> Option<Self> {
        if !self.has_invalid_permission(caller.name()) {
            return None;
        }
        let (name, user) = self.users.get_key_value(caller.name())?;
        let roles = user.record.roles.iter();
        let roles = roles.filter_map(|role| Some((role.clone(), self.roles.get(role)?.clone())));
        let earlier = Self {
            is_enabled: self.is_enabled,
            revision: self.revision,
            users: [(name.clone(), user.clone())].into(),
            roles: roles.collect(),
            rules: Rules::Earlier,
        };
        Some(earlier.restored())
    }
}
