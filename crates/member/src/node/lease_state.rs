//! What a member derives from its leases, for use outside the `apply` thread.

use parking_lot::RwLock;

use crate::node::clock::{Clock, Timed};
use etcd_core::lease::{Expiry, Zones};

pub(crate) struct LeaseState {
    /// The `apply` thread adds and removes leases; clients renew them, and the lease clock expires
    /// them.
    pub(crate) deadlines: Timed<Expiry>,
    /// Maintained by the `apply` thread while authentication is enabled.
    pub(crate) zones: RwLock<Option<Zones>>,
}

impl LeaseState {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            deadlines: Timed::new(clock, Expiry::default()),
            zones: RwLock::default(),
        }
    }
}
