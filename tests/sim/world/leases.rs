//! Holders of leases, and what a leader does for them: renewals, checkpoints and revocations.

use bytes::Bytes;
use etcd_base::types::LeaseId;
use etcd_core::raft::{Proposal, Role};

use super::{Event, World};
use crate::member::{Reader, Writer};
use crate::random::{MILLISECOND, Micros, SECOND};
use crate::request::{checkpoint, grant, put, revoke};
use crate::swarm::Implementation;

/// A tick as members are configured, and the election timeout.
const TICK_MILLISECONDS: u64 = 100;
const ELECTION_MILLISECONDS: u64 = 1_000;
/// A revocation is proposed again after this time, in milliseconds.
const REVOKE_RETRY: u64 = 7_000;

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

    /// As `NodeHandle::keep_alive`.
    pub(super) fn renew(&mut self, id: u64, holder: u64, called: Micros, is_confirmed: bool) {
        let (now, lease) = (
            self.now,
            self.lease_holders.get(&holder).and_then(|it| it.lease),
        );
        let (Some(lease), Some(up)) = (lease, self.up(id)) else {
            return;
        };
        let Some(ttl_seconds) = up.lease_clock.renew(lease, up.milliseconds(now)) else {
            return;
        };
        let until = called + ttl_seconds as u64 * SECOND;
        if up.lease_clock.has_checkpoint(lease) {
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

    /// What a new leader adds to every lease, in milliseconds.
    pub(super) fn lease_extension(&self, id: u64) -> u64 {
        let core = self
            .core(id)
            .filter(|_| self.swarm.implementation(id) == Implementation::Current);
        ELECTION_MILLISECONDS
            + TICK_MILLISECONDS * core.map_or(0, |core| core.extra_lease_ticks() as u64)
    }

    /// The lease clock: proposes to revoke what has expired, and checkpoints.
    pub(super) fn tick_leases(&mut self, id: u64) {
        let now = self.now;
        let is_checkpoint_due = self.swarm.lease_checkpoints && self.random.one_in(10);
        let Some(up) = self.up(id) else { return };
        let milliseconds = up.milliseconds(now);
        let leads = up.driver.core.soft_state().role == Role::Leader;
        let expired = up.lease_clock.tick(milliseconds, leads, REVOKE_RETRY);
        if is_checkpoint_due && up.lease_clock.is_leading() {
            let remaining = up.lease_clock.begin_checkpoint(milliseconds, 0);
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

    /// Proposes in the term whose start the member has applied, or not at all. Returns the request's ID.
    fn propose_as_leader(
        &mut self,
        id: u64,
        data: impl FnOnce(u64) -> Bytes,
        waiter: Writer,
    ) -> u64 {
        let request = self.next_id();
        self.with(id, |up| {
            up.driver.propose(Proposal {
                id: request,
                data: data(request),
                waiter,
                only_in_term: Some(up.machine.publish().applied_term),
            });
        });
        request
    }
}
