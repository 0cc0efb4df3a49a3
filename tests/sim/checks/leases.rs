//! A lease lives for as long as its holder was promised: its time to live, counted from when the holder sent the last
//! grant or keep-alive that was answered.

use std::collections::BTreeMap;

use etcd_base::types::LeaseId;

use super::Verdict;
use crate::random::Micros;

#[derive(Default)]
pub(crate) struct Leases {
    /// Until when each lease must live, and when it was revoked.
    leases: BTreeMap<LeaseId, (Micros, Option<Micros>)>,
}

impl Leases {
    /// A holder is promised that its lease lives until a moment.
    pub(crate) fn lives(&mut self, id: LeaseId, until: Micros) -> Verdict {
        let lease = self.leases.entry(id).or_default();
        lease.0 = lease.0.max(until);
        check(id, *lease)
    }

    /// A member applies the revocation of a lease.
    pub(crate) fn ends(&mut self, id: LeaseId, now: Micros) -> Verdict {
        let lease = self.leases.entry(id).or_default();
        lease.1.get_or_insert(now);
        check(id, *lease)
    }
}

fn check(id: LeaseId, (until, revoked): (Micros, Option<Micros>)) -> Verdict {
    match revoked {
        Some(revoked) if revoked < until => Err(format!(
            "leases: {id} was revoked at {revoked}, its holder was promised it until {until}"
        )),
        _ => Ok(()),
    }
}
