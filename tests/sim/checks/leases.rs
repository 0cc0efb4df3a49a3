//! A lease lives for as long as its holder was promised: its time to live, counted from when the
//! holder sent the last grant or keep-alive that got a response.

use std::collections::BTreeMap;

use etcd_base::types::LeaseId;

use super::Verdict;
use crate::random::Micros;

#[derive(Default)]
pub(crate) struct Leases {
    leases: BTreeMap<LeaseId, Lease>,
}

#[derive(Default)]
struct Lease {
    until: Micros,
    /// The end of the lifetime promised by renewals that no quorum confirmed.
    unconfirmed_until: Micros,
    /// When it was revoked, and whether that leader has to honour unconfirmed renewals.
    revoked: Option<(Micros, bool)>,
}

impl Leases {
    /// A holder is promised that its lease lives until a moment.
    pub(crate) fn lives(&mut self, id: LeaseId, until: Micros, is_confirmed: bool) -> Verdict {
        let lease = self.leases.entry(id).or_default();
        let promise = if is_confirmed {
            &mut lease.until
        } else {
            &mut lease.unconfirmed_until
        };
        *promise = until.max(*promise);
        check(id, lease)
    }

    pub(crate) fn has_ended(&self, id: LeaseId) -> bool {
        self.leases.get(&id).is_some_and(|it| it.revoked.is_some())
    }

    /// A member applies the revocation of a lease.
    pub(crate) fn ends(&mut self, id: LeaseId, now: Micros, honours_unconfirmed: bool) -> Verdict {
        let lease = self.leases.entry(id).or_default();
        lease.revoked.get_or_insert((now, honours_unconfirmed));
        check(id, lease)
    }
}

fn check(id: LeaseId, lease: &Lease) -> Verdict {
    let Some((revoked, honours_unconfirmed)) = lease.revoked else {
        return Ok(());
    };
    let until = lease
        .until
        .max(lease.unconfirmed_until * u64::from(honours_unconfirmed));
    if revoked < until {
        return Err(format!(
            "leases: {id} was revoked at {revoked}, its holder was promised it until {until}"
        ));
    }
    Ok(())
}
