//! A summary of each lease's keys that is sufficient to check permissions.
//!
//! Renewing a lease requires write permission on its keys, which only the state machine knows. The
//! bounds of all permissions divide the key space into zones, within which all keys have the same
//! permissions. A count of keys per lease and zone is small enough to share with other threads, so
//! a keep-alive does not wait for writes.

use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;

use super::Table;
use crate::auth::{Access, Auth, AuthError, Caller};
use etcd_base::types::LeaseId;
use etcd_storage::store::Change;

#[derive(Debug)]
pub struct Zones {
    auth: Arc<Auth>,
    /// The first key of each zone, in order, starting with the empty one.
    bounds: Vec<Bytes>,
    /// For leases with keys: zones, and the number of keys in each.
    leases: HashMap<LeaseId, Vec<(usize, u64)>>,
}

impl Zones {
    pub fn of(table: &Table, auth: Arc<Auth>) -> Self {
        let mut zones = Self {
            bounds: auth.bounds(),
            auth,
            leases: HashMap::new(),
        };
        for (id, lease) in table.iter() {
            lease.keys.iter().for_each(|key| zones.attach(id, key));
        }
        zones
    }

    /// Adopts changed users and roles. False if they need other zones, and nothing has changed.
    pub fn adopt(&mut self, auth: &Arc<Auth>) -> bool {
        let is_known = |bound: &Bytes| self.bounds.binary_search(bound).is_ok();
        let fits = auth.bounds().iter().all(is_known);
        if fits {
            self.auth = auth.clone();
        }
        fits
    }

    /// Applies the changes of a write transaction, after `table` has.
    pub fn follow(&mut self, table: &Table, changes: &[Change]) {
        for change in changes {
            let (old, new) = (LeaseId(change.previous_lease), LeaseId(change.row.lease));
            if old != new {
                self.detach(old, &change.row.key);
                if table.get(new).is_some() {
                    self.attach(new, &change.row.key);
                }
            }
        }
    }

    pub fn revoked(&mut self, id: LeaseId) {
        self.leases.remove(&id);
    }

    /// Checks the caller's permission for all keys of a lease.
    pub fn check(&self, caller: &Caller, access: Access, id: LeaseId) -> Result<(), AuthError> {
        let mut zones = self.leases.get(&id).into_iter().flatten();
        zones.try_for_each(|(zone, _)| self.auth.check(caller, access, &self.bounds[*zone], &[]))
    }

    /// The number of keys attached to a lease.
    pub fn keys(&self, id: LeaseId) -> u64 {
        self.leases
            .get(&id)
            .into_iter()
            .flatten()
            .map(|(_, keys)| keys)
            .sum()
    }

    fn zone_of(&self, key: &[u8]) -> usize {
        self.bounds.partition_point(|bound| **bound <= *key) - 1
    }

    fn attach(&mut self, id: LeaseId, key: &[u8]) {
        let zone = self.zone_of(key);
        let zones = self
            .leases
            .entry(id)
            .or_insert_with(|| Vec::with_capacity(1));
        match zones.binary_search_by_key(&zone, |(zone, _)| *zone) {
            Ok(at) => zones[at].1 += 1,
            Err(at) => zones.insert(at, (zone, 1)),
        }
    }

    fn detach(&mut self, id: LeaseId, key: &[u8]) {
        let zone = self.zone_of(key);
        let Some(zones) = self.leases.get_mut(&id) else {
            return;
        };
        if let Ok(at) = zones.binary_search_by_key(&zone, |(zone, _)| *zone) {
            zones[at].1 -= 1;
            if zones[at].1 == 0 {
                zones.remove(at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mvcc::{Mvcc, StoreLimits};
    use etcd_base::pb::authpb::Permission;
    use etcd_base::pb::etcdserverpb::*;
    use etcd_storage::store::Values;

    /// Authentication enabled, with a user `u` that has the role `u`.
    fn users() -> Auth {
        let mut auth = Auth::default();
        for name in ["root", "u"].map(str::to_owned) {
            auth.add_role(&AuthRoleAddRequest { name: name.clone() })
                .unwrap();
            auth.add_user(&AuthUserAddRequest {
                name: name.clone(),
                ..Default::default()
            })
            .unwrap();
            auth.grant_role(&AuthUserGrantRoleRequest {
                user: name.clone(),
                role: name,
            })
            .unwrap();
        }
        auth.enable().unwrap();
        auth
    }

    proptest! {
        #[test]
        fn zone_checks_match_per_key_checks(steps in prop::collection::vec(
            (0..10_u8, prop::collection::vec(0..3_u8, 1..3), prop::collection::vec(0..3_u8, 0..3), 0..3_i64), 1..60)
        ) {
            let (mut mvcc, mut table, mut auth) = (Mvcc::with_limits(Values::new(None, 1, 0), StoreLimits::SMALL), Table::new(1), Arc::new(users()));
            for id in [1, 2] {
                table.grant(LeaseId(id), 60).unwrap();
            }
            let mut zones = Zones::of(&table, auth.clone());
            for (kind, key, range_end, number) in steps {
                let (key, range_end) = (Bytes::from(key), Bytes::from(range_end));
                let changes = match kind {
                    0..5 => mvcc.put(&PutRequest { key, lease: number, ..Default::default() }, &|_| true).unwrap().1,
                    5 => mvcc.delete_range(&DeleteRangeRequest { key, range_end, prev_kv: false }).unwrap().1,
                    _ => {
                        let (role, changed) = ("u".to_owned(), Arc::make_mut(&mut auth));
                        let _ = match kind {
                            6 => changed.revoke_permission(&AuthRoleRevokePermissionRequest { role, key, range_end }),
                            _ => {
                                let perm = Some(Permission { perm_type: number as i32, key, range_end });
                                changed.grant_permission(&AuthRoleGrantPermissionRequest { name: role, perm })
                            }
                        };
                        if !zones.adopt(&auth) {
                            zones = Zones::of(&table, auth.clone());
                        }
                        None
                    }
                };
                let changes = changes.as_deref().unwrap_or_default();
                table.follow(changes);
                zones.follow(&table, changes);
                let user = Caller::User { name: "u".to_owned(), revision: None };
                for (id, lease) in table.iter() {
                    prop_assert_eq!(zones.keys(id), lease.keys.len() as u64);
                    for access in [Access::Read, Access::Write] {
                        let expected = lease.keys.iter().try_for_each(|key| auth.check(&user, access, key, &[]));
                        prop_assert_eq!(zones.check(&user, access, id), expected);
                    }
                }
            }
        }
    }
}
