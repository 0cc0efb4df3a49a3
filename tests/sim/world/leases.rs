//! Holders of leases, and what a leader does for them: renewals, checkpoints and revocations.

use bytes::Bytes;
use etcd_base::types::LeaseId;
use etcd_core::raft::Role;
use etcd_member::node;

use super::{Event, World};
use crate::member::{Reader, Writer};
use crate::random::{MILLISECOND, Micros, SECOND};
use crate::request::{checkpoint, grant, put, revoke};
use crate::swarm::Implementation;

/// A revocation is proposed again after this time, in milliseconds.
const REVOKE_RETRY: u64 = 3_000;

impl World {
    /// A lease holder requests a lease or sends a keep-alive.
    pub(super) fn lease_holder_calls(&mut self, id: u64) {
        if self.is_healed {
            return;
        }
        // Longer TTLs get pauses in which a checkpoint matters.
        let pause_max = self.swarm.lease_seconds as u64 * 700 * MILLISECOND - 500 * MILLISECOND;
        self.after(200 * MILLISECOND, pause_max, Event::LeaseHolderCalls(id));
        let keeps_for = self.random.between(SECOND, 10 * SECOND);
        let (now, request, is_sticky) = (self.now, self.next_id(), self.random.one_in(2));
        let Some(holder) = self.lease_holders.get_mut(&id) else {
            return;
        };
        if holder.lease.is_none() || now > holder.keeps_until {
            let lease = LeaseId(request as i64);
            (holder.lease, holder.is_granted) = (Some(lease), false);
            (holder.is_sticky, holder.member) = (is_sticky, None);
            holder.keeps_until = now + keeps_for;
            let Some(at) = self.somebody() else { return };
            let data = grant(request, lease.0, self.swarm.lease_seconds);
            self.propose(at, request, data, Writer::LeaseHolder(id, now));
        } else if holder.is_granted {
            let last = holder.member.filter(|_| holder.is_sticky);
            // Only a leader renews leases.
            let at = last
                .or_else(|| self.some_leader())
                .filter(|at| self.role(*at) == Role::Leader);
            let Some(at) = at else { return };
            self.lease_holders.entry(id).or_default().member = Some(at);
            if self.swarm.implementation(at) != Implementation::Upstream {
                let term = self.status(at).term;
                self.ask_to_read(at, Reader::LeaseHolder(id, now, term));
            } else if self.renews_unconfirmed(at) {
                self.renew(at, id, now, false);
            }
        }
    }

    /// A lease holder receives its grant, and attaches a key to the lease.
    pub(super) fn has_lease(&mut self, id: u64, called: Micros) {
        let Some(holder) = self.lease_holders.get_mut(&id) else {
            return;
        };
        let Some(lease) = holder.lease else { return };
        holder.is_granted = true;
        self.promise(
            lease,
            called + self.swarm.lease_seconds as u64 * SECOND,
            true,
        );
        let Some(at) = self.somebody() else { return };
        let (request, key) = (self.next_id(), Bytes::from(format!("of {id}")));
        let data = put(request, key, lease.0.to_string().into(), lease.0);
        self.propose(at, request, data, Writer::Nobody);
    }

    /// As `Leases::keep_alive`.
    pub(super) fn renew(&mut self, id: u64, holder: u64, called: Micros, is_confirmed: bool) {
        let lease = self.lease_holders.get(&holder).and_then(|it| it.lease);
        let (Some(lease), Some(up)) = (lease, self.up(id)) else {
            return;
        };
        let Some(ttl_seconds) = up.pipeline.with_lease_clock(|it, now| it.renew(lease, now)) else {
            return;
        };
        let until = called + ttl_seconds as u64 * SECOND;
        if up
            .pipeline
            .with_lease_clock(|it, _| it.has_checkpoint(lease))
        {
            let cleared = |request| checkpoint(request, &[(lease, 0)]);
            self.propose_as_leader(id, cleared, Writer::Renewal(lease, until));
        } else {
            self.promise(lease, until, is_confirmed);
        }
    }

    pub(super) fn promise(&mut self, lease: LeaseId, until: Micros, is_confirmed: bool) {
        let text = format_args!("{lease} lives until {until}, confirmed: {is_confirmed}");
        self.note("promise", &[lease.0 as u64], text);
        self.checks
            .judge(|checks| checks.leases.lives(lease, until, is_confirmed));
    }

    /// The lease clock: proposes to revoke what has expired, and checkpoints.
    pub(super) fn tick_leases(&mut self, id: u64) {
        let is_checkpoint_due = self.swarm.lease_checkpoints && self.random.one_in(10);
        let Some(up) = self.up(id) else { return };
        let leads = up.pipeline.node.status().role == node::Role::Leader;
        let (expired, remaining) = up.pipeline.with_lease_clock(|clock, now| {
            let expired = clock.tick(now, leads, REVOKE_RETRY);
            (
                expired,
                (is_checkpoint_due && clock.is_leading()).then(|| clock.begin_checkpoint(now, 0)),
            )
        });
        if let Some(remaining) = remaining {
            self.propose_as_leader(
                id,
                |request| checkpoint(request, &remaining),
                Writer::Nobody,
            );
        }
        self.summary.expired_leases += expired.len() as u64;
        for lease in expired {
            self.note("revoke", &[id], format_args!("{id} asks to revoke {lease}"));
            let request =
                self.propose_as_leader(id, |request| revoke(request, lease.0), Writer::Nobody);
            self.revokers.insert(request, id);
        }
    }

    /// Proposes in the term whose start the member has applied, or not at all. Returns the
    /// request's ID.
    fn propose_as_leader(
        &mut self,
        id: u64,
        data: impl FnOnce(u64) -> Bytes,
        waiter: Writer,
    ) -> u64 {
        let request = self.next_id();
        let term = self.up(id).map(|up| up.view().applied_term);
        self.propose_in(term, id, request, data(request), waiter);
        request
    }
}
