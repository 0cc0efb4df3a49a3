//! Keeps the shared summary of leases' keys up to date. Only permissions need it, so it costs
//! nothing without authentication.

use std::sync::Arc;

use parking_lot::RwLock;

use etcd_core::auth::Auth;
use etcd_core::lease::Zones;
use etcd_core::machine::{Applied, Effect, Machine};

pub(super) fn lease_zones(machine: &Machine) -> Option<Zones> {
    let auth = machine.auth();
    auth.is_enabled()
        .then(|| Zones::of(machine.leases(), auth.clone()))
}

/// Updates the lease zones for an applied entry before it is published. `known` holds the users and
/// roles as of the previous entry.
pub(super) fn follow(
    shared: &RwLock<Option<Zones>>,
    known: &mut Arc<Auth>,
    machine: &Machine,
    applied: &Applied,
) {
    let auth = machine.auth();
    if !Arc::ptr_eq(known, auth) {
        *known = auth.clone();
        if !auth.is_enabled()
            || !shared
                .write()
                .as_mut()
                .is_some_and(|zones| zones.adopt(auth))
        {
            // Built before the lock is taken, since keep-alives need it.
            let zones = lease_zones(machine);
            *shared.write() = zones;
        }
    } else if auth.is_enabled() {
        let changes = applied.changes.as_deref().unwrap_or_default();
        if let Some(Effect::LeaseRevoked(id)) = applied.effect {
            shared
                .write()
                .iter_mut()
                .for_each(|zones| zones.revoked(id));
        } else if changes
            .iter()
            .any(|change| change.row.lease != change.previous_lease)
        {
            shared
                .write()
                .iter_mut()
                .for_each(|zones| zones.follow(machine.leases(), changes));
        }
    }
}
