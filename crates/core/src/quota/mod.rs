//! Quotas per key prefix (ADR 36).
//!
//! A quota is stored in the name of a role without permissions, so that every release of etcd
//! replicates, snapshots and restores it. Applying an entry never depends on a quota: the member
//! that receives a write checks it before it proposes it.

mod definition;
mod ledger;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use definition::{Quota, allotted_bytes};
pub use ledger::{Charges, EXCEEDED, Exceeded, Ledger, Limit, is_guarded};

use crate::mvcc::Tallies;
use etcd_base::pb::inspectpb::Usage;

/// The quotas in force and their usage, as of one applied entry.
#[derive(Clone, Debug)]
pub struct Quotas {
    /// The quotas, sorted by prefix like the tallies.
    quotas: Arc<[Quota]>,
    tallies: Arc<Tallies>,
}

impl Quotas {
    pub(crate) fn new(quotas: Arc<[Quota]>, tallies: Arc<Tallies>) -> Self {
        Self { quotas, tallies }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Quota, Usage)> {
        self.quotas.iter().zip(self.tallies.usage().iter().copied())
    }
}
