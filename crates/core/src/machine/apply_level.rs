//! The apply level in an entry's header, which selects the rules for its permissions. An old entry
//! thereby keeps the effect that its proposer acknowledged (ADR 47).

use super::{Command, Request};
use crate::auth::{Auth, Rules};
use etcd_base::pb::etcdserverpb::RequestHeader;

/// The level of entries that have etcd's effect. Those of lower levels have [`Rules::Earlier`].
pub const APPLY_LEVEL: u32 = 2;

/// The rules under which an entry was proposed. Upstream etcd writes neither a time nor a level.
pub(super) fn rules(header: &RequestHeader) -> Rules {
    if header.time_milliseconds != 0 && header.apply_level < APPLY_LEVEL {
        Rules::Earlier
    } else {
        Rules::Etcd
    }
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
}
