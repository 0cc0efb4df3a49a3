//! Lease expiry. Only the leader's queue has deadlines.
//!
//! Every member tracks the TTL and the last checkpoint of each lease, so that it can take over. A
//! new leader discards the deadlines that it has noted, and restarts each lease from its checkpoint
//! or its TTL. See "Lease succession" in `docs/internals/protocol.md`.
//!
//! Invariants:
//! - On the leader, the queue has every lease exactly once. On other members it is empty.
//! - An expired lease cannot be renewed in the same term. It stays, and is returned again at
//!   intervals, until its revocation is applied.
//! - A renewal does not cancel the allowance for what an earlier leader may still acknowledge.
//! - A checkpoint counts from the moment it is begun, so that no renewal overlooks one in flight.

use std::collections::BTreeSet;

use hashbrown::HashMap;

use super::Table;
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};
use etcd_base::types::LeaseId;

/// Milliseconds on a monotonic clock chosen by the caller.
pub type Deadline = u64;

/// Maximum number of leases that expire per tick: a mass expiry takes seconds and leaves room for
/// other requests.
const EXPIRED_PER_TICK_MAX: usize = 2000;
/// As in etcd, a new leader spreads out the deadlines if there are at least this many leases.
const SPREAD_LEASES_MIN: usize = 1000;
/// Of the leases that are spread out, at most this many expire per second.
const SPREAD_PER_SECOND_MAX: usize = 750;

/// Leases and their deadlines. The time that is passed in must never decrease.
#[derive(Debug, Default)]
pub struct Expiry {
    leases: HashMap<LeaseId, Entry>,
    /// On the leader, every lease once, under its `due`. Otherwise empty.
    queue: BTreeSet<(Deadline, LeaseId)>,
    /// Number of grants and renewals so far; orders those of the same millisecond.
    armed: u64,
    /// Whether this member is the leader and tracks expiry.
    leading: bool,
    /// Until when an earlier leader may renew the leases that this one has inherited.
    overlap_end: Deadline,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    ttl_seconds: i64,
    /// Remaining time from the last lease checkpoint; 0: the full TTL.
    remaining_seconds: i64,
    /// Checkpoints that this leader has proposed and that are not applied yet.
    checkpoints_pending: u8,
    /// Whether it was granted before this member's election.
    is_inherited: bool,
    deadline: Deadline,
    /// Number of the grant or renewal that set the deadline.
    armed: u64,
    /// When it is to be revoked: at its deadline, then again at intervals until a revocation is
    /// applied.
    due: Deadline,
}

impl Expiry {
    /// The leases of a restored state. None expires before this member is the leader.
    pub fn of(leases: &Table) -> Self {
        let mut expiry = Self::default();
        for (id, lease) in leases.iter() {
            expiry.granted(id, lease.ttl_seconds, lease.remaining_seconds, 0);
        }
        expiry
    }

    /// Adds a lease that was granted, or found at startup.
    pub fn granted(
        &mut self,
        id: LeaseId,
        ttl_seconds: i64,
        remaining_seconds: i64,
        now: Deadline,
    ) {
        self.revoked(id);
        let deadline = now + milliseconds(ttl_seconds);
        self.armed += 1;
        let entry = Entry {
            ttl_seconds,
            remaining_seconds,
            checkpoints_pending: 0,
            is_inherited: false,
            deadline,
            armed: self.armed,
            due: deadline,
        };
        self.leases.insert(id, entry);
        if self.leading {
            self.queue.insert((deadline, id));
        }
    }

    /// Removes a revoked lease.
    pub fn revoked(&mut self, id: LeaseId) {
        if let Some(entry) = self.leases.remove(&id) {
            self.queue.remove(&(entry.due, id));
        }
    }

    /// Applies a lease checkpoint.
    pub fn checkpointed(&mut self, id: LeaseId, remaining_seconds: i64) {
        if let Some(entry) = self.leases.get_mut(&id) {
            entry.remaining_seconds = remaining_seconds;
        }
        if remaining_seconds > 0 {
            self.end_checkpoint(id);
        }
    }

    /// A checkpoint from [`Expiry::begin_checkpoint`] was applied, or never will be.
    pub fn end_checkpoint(&mut self, id: LeaseId) {
        if let Some(entry) = self.leases.get_mut(&id) {
            entry.checkpoints_pending = entry.checkpoints_pending.saturating_sub(1);
        }
    }

    /// Whether the next leader may give a lease less than its TTL. A renewal must then wait for a
    /// checkpoint of 0.
    pub fn has_checkpoint(&self, id: LeaseId) -> bool {
        let has = |entry: &Entry| entry.remaining_seconds > 0 || entry.checkpoints_pending > 0;
        self.leases.get(&id).is_some_and(has) && !is_mutated(Mutation::KeepLeaseCheckpoint)
    }

    /// Starts tracking expiry on a new leader: every lease gets its remaining time plus
    /// `extend_milliseconds`, and large numbers of leases are spread out so that they do not expire
    /// all at once.
    pub fn lead(&mut self, now: Deadline, extend_milliseconds: u64) {
        (self.leading, self.overlap_end) = (true, now + extend_milliseconds);
        let mut deadlines: Vec<_> = self
            .leases
            .iter_mut()
            .map(|(id, entry)| {
                let seconds = match entry.remaining_seconds {
                    0 => entry.ttl_seconds,
                    left => left,
                };
                (entry.checkpoints_pending, entry.is_inherited) = (0, true);
                if is_mutated(Mutation::LocalLeaseClock) {
                    return (entry.deadline, *id);
                }
                (now + milliseconds(seconds) + extend_milliseconds, *id)
            })
            .collect();
        deadlines.sort_unstable();
        if deadlines.len() >= SPREAD_LEASES_MIN {
            for at in SPREAD_PER_SECOND_MAX..deadlines.len() {
                let earliest = deadlines[at - SPREAD_PER_SECOND_MAX].0 + 1000;
                deadlines[at].0 = deadlines[at].0.max(earliest);
            }
        }
        for (deadline, id) in &deadlines {
            if let Some(entry) = self.leases.get_mut(id) {
                (entry.deadline, entry.due) = (*deadline, *deadline);
            }
        }
        self.queue = deadlines.into_iter().collect();
    }

    pub fn is_leading(&self) -> bool {
        self.leading
    }

    /// Stops tracking expiry because another member leads.
    fn follow(&mut self) {
        self.leading = false;
        self.queue.clear();
    }

    /// Renews a lease. Returns its TTL in seconds; `None` if it does not exist or has expired.
    pub fn renew(&mut self, id: LeaseId, now: Deadline) -> Option<i64> {
        let entry = self.leases.get_mut(&id)?;
        if now >= entry.deadline {
            return None;
        }
        self.armed += 1;
        entry.armed = self.armed;
        // The holder may return to the earlier leader. The deadline may still be earlier than one
        // that was spread out.
        let overlap_end = if entry.is_inherited {
            self.overlap_end
        } else {
            0
        };
        entry.deadline = now.max(overlap_end) + milliseconds(entry.ttl_seconds);
        if self.queue.remove(&(entry.due, id)) {
            self.queue.insert((entry.deadline, id));
        }
        entry.due = entry.deadline;
        Some(entry.ttl_seconds)
    }

    /// Whether a lease is known and has expired.
    pub fn is_expired(&self, id: LeaseId, now: Deadline) -> bool {
        self.leases
            .get(&id)
            .is_some_and(|entry| now >= entry.deadline)
    }

    /// Remaining seconds (truncated; negative if overdue) and granted seconds. Some time has always
    /// passed since the grant, so a TTL of 60 seconds reads as 59 immediately.
    pub fn time_to_live(&self, id: LeaseId, now: Deadline) -> Option<(i64, i64)> {
        let entry = self.leases.get(&id)?;
        let left = entry.deadline as i64 - now as i64 - 1;
        Some((left / 1000, entry.ttl_seconds))
    }

    /// Every lease with its sort keys; sorting puts the next one to expire first.
    pub fn deadlines(&self) -> Vec<(Deadline, u64, LeaseId)> {
        let leases = self.leases.iter();
        leases.map(|(id, e)| (e.deadline, e.armed, *id)).collect()
    }

    /// Returns the leases that have expired by `now`, for the caller to revoke. Only a leader's
    /// leases expire. One that is not revoked within `retry_milliseconds` is returned again.
    pub fn tick(&mut self, now: Deadline, leads: bool, retry_milliseconds: u64) -> Vec<LeaseId> {
        if !leads {
            self.follow();
        }
        if self.leading {
            self.take_expired(now, EXPIRED_PER_TICK_MAX, retry_milliseconds)
        } else {
            Vec::new()
        }
    }

    fn take_expired(
        &mut self,
        now: Deadline,
        count_max: usize,
        retry_milliseconds: u64,
    ) -> Vec<LeaseId> {
        let mut expired = Vec::new();
        while expired.len() < count_max
            && let Some(&(due, id)) = self.queue.first()
            && due <= now
        {
            self.queue.pop_first();
            if let Some(entry) = self.leases.get_mut(&id) {
                entry.due = now + retry_milliseconds;
                self.queue.insert((entry.due, id));
                expired.push(id);
            }
        }
        expired
    }

    /// The remaining times of leases with a TTL above `interval_seconds`. The caller must propose
    /// them before it handles another renewal.
    pub fn begin_checkpoint(
        &mut self,
        now: Deadline,
        interval_seconds: i64,
    ) -> Vec<(LeaseId, i64)> {
        let remaining = self.leases.iter_mut().filter_map(|(id, entry)| {
            let left = entry.deadline.saturating_sub(now).div_ceil(1000) as i64;
            let is_due =
                entry.ttl_seconds > interval_seconds && (1..entry.ttl_seconds).contains(&left);
            entry.checkpoints_pending = entry.checkpoints_pending.saturating_add(u8::from(is_due));
            is_due.then_some((*id, left))
        });
        let mut remaining: Vec<_> = remaining.collect();
        // The order of the map is random.
        remaining.sort_unstable();
        remaining
    }
}

/// The log entry that records remaining times.
pub fn checkpoint_request(remaining: &[(LeaseId, i64)]) -> LeaseCheckpointRequest {
    let checkpoint = |&(id, remaining_ttl): &(LeaseId, i64)| LeaseCheckpoint {
        id: id.0,
        remaining_ttl,
    };
    LeaseCheckpointRequest {
        checkpoints: remaining.iter().map(checkpoint).collect(),
    }
}

fn milliseconds(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: u64 = 3000;

    #[test]
    fn a_checkpoint_counts_from_its_proposal_until_it_is_cleared() {
        let (mut expiry, id) = (leading(), LeaseId(1));
        expiry.granted(id, 10, 0, 0);
        assert_eq!(expiry.begin_checkpoint(500, 5), [], "it has its full TTL");
        assert_eq!(expiry.begin_checkpoint(2_500, 5), [(id, 8)]);
        expiry.renew(id, 2_600);
        assert!(expiry.has_checkpoint(id));
        expiry.checkpointed(id, 8);
        assert!(expiry.has_checkpoint(id));
        expiry.checkpointed(id, 0);
        assert!(!expiry.has_checkpoint(id));
    }

    fn leading() -> Expiry {
        let mut expiry = Expiry::default();
        expiry.lead(0, 0);
        expiry
    }

    #[test]
    fn a_renewed_lease_outlives_its_first_deadline_once() {
        let mut expiry = leading();
        expiry.granted(LeaseId(1), 2, 0, 0);
        assert_eq!(expiry.renew(LeaseId(1), 1500), Some(2));
        assert!(expiry.take_expired(2000, 10, RETRY).is_empty());
        assert_eq!(expiry.take_expired(3500, 10, RETRY), [LeaseId(1)]);
        assert_eq!(
            expiry.renew(LeaseId(1), 3500),
            None,
            "an expired lease cannot be renewed"
        );
        assert!(
            expiry.take_expired(3600, 10, RETRY).is_empty(),
            "reported once"
        );
        assert_eq!(
            expiry.take_expired(3500 + RETRY, 10, RETRY),
            [LeaseId(1)],
            "reported again"
        );
    }

    #[test]
    fn a_follower_expires_nothing_and_a_new_leader_starts_from_the_checkpoint() {
        let mut expiry = Expiry::default();
        expiry.granted(LeaseId(1), 100, 0, 0);
        expiry.granted(LeaseId(2), 100, 0, 0);
        expiry.checkpointed(LeaseId(2), 30);
        assert!(expiry.take_expired(1_000_000, 10, RETRY).is_empty());
        expiry.lead(1000, 500);
        assert_eq!(expiry.time_to_live(LeaseId(2), 1000), Some((30, 100)));
        assert_eq!(expiry.tick(31_500, true, RETRY), [LeaseId(2)]);
        assert_eq!(expiry.tick(1_000_000, false, RETRY), []);
        assert_eq!(
            expiry.tick(1_000_000, true, RETRY),
            [],
            "not before its own term starts"
        );
    }

    #[test]
    fn mass_expiry_is_spread_out_after_a_leader_change() {
        let per_second = |leases| {
            let mut expiry = Expiry::default();
            for id in 0..leases {
                expiry.granted(LeaseId(id), 10, 0, 0);
            }
            expiry.lead(0, 0);
            [10_000, 11_000, 12_000].map(|now| expiry.tick(now, true, RETRY).len())
        };
        assert_eq!(per_second(999), [999, 0, 0]);
        assert_eq!(per_second(1000), [750, 250, 0]);
        assert_eq!(per_second(2000), [750, 750, 500]);
    }

    #[test]
    fn leases_are_sorted_by_deadline_then_by_grant_order() {
        let mut expiry = leading();
        for id in [7, 3, 5] {
            expiry.granted(LeaseId(id), 60, 0, 0);
        }
        expiry.granted(LeaseId(1), 10, 0, 0);
        expiry.renew(LeaseId(7), 0);
        let mut leases = expiry.deadlines();
        leases.sort_unstable();
        let leases: Vec<_> = leases.iter().map(|(.., id)| id.0).collect();
        assert_eq!(leases, [1, 3, 5, 7]);
        assert_eq!(expiry.time_to_live(LeaseId(3), 0), Some((59, 60)));
    }

    #[test]
    fn overdue_time_is_negative() {
        let mut expiry = leading();
        expiry.granted(LeaseId(1), 2, 0, 0);
        assert_eq!(expiry.time_to_live(LeaseId(1), 3500), Some((-1, 2)));
        assert_eq!(expiry.time_to_live(LeaseId(9), 0), None);
    }
}
