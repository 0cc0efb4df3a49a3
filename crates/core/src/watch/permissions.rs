//! Decides whether a client may watch a range.
//!
//! Most changes of roles take nothing away from any watcher. To see that without a look at each
//! watcher, the hub keeps the readable intervals on which each user's watchers rely.
//!
//! Invariant: a user may read all of its intervals. While authentication is enabled, each of its
//! watchers lies within one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::watcher::WatchRange;
use crate::auth::{Auth, AuthError};

/// On whose behalf a stream watches. A token is checked only when a watcher is created, so the
/// watcher outlives it, but not its password.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Reader {
    #[default]
    Anonymous,
    /// A user who has logged in with a password.
    Token(Arc<str>),
    /// The common name of a client certificate.
    Certificate(Arc<str>),
}

impl Reader {
    pub(super) fn name(&self) -> Option<&Arc<str>> {
        match self {
            Self::Anonymous => None,
            Self::Token(name) | Self::Certificate(name) => Some(name),
        }
    }
}

#[derive(Default)]
pub(super) struct Permissions {
    pub(super) auth: Arc<Auth>,
    /// For each user, the beginning and the end of intervals. One stays after its watchers have
    /// ended, until the user loses a part of it.
    used: BTreeMap<Arc<str>, BTreeMap<Bytes, Bytes>>,
}

impl Permissions {
    /// Checks the permission for a watcher, and notes which interval gives it.
    pub(super) fn admit(&mut self, reader: &Reader, range: &WatchRange) -> Result<(), AuthError> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        let name = reader.name().ok_or(AuthError::UserEmpty)?;
        let around = self.auth.readable_around(name, &range.keys());
        let (begin, end) = around.ok_or(AuthError::PermissionDenied)?;
        self.used
            .entry(name.clone())
            .or_default()
            .insert(begin, end);
        Ok(())
    }

    /// Forgets the users whose watchers a change may concern, and returns them.
    pub(super) fn take_concerned(&mut self, former: &Auth) -> BTreeSet<Arc<str>> {
        let mut concerned = BTreeSet::new();
        for name in self.auth.users_changed_since(former) {
            let is_unaffected = |used: &BTreeMap<Bytes, Bytes>| {
                !self.auth.has_new_password(former, name)
                    && (used.iter()).all(|(begin, end)| self.auth.may_read(name, begin, end))
            };
            if !self.used.get(name).is_none_or(is_unaffected) {
                concerned.extend(self.used.remove_entry(name).map(|(name, _)| name));
            }
        }
        concerned
    }
}
