//! Random grants, renewals, revocations and elections, against a model of when each lease may and
//! must end.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Expiry;
use etcd_base::types::LeaseId;

const RETRY: u64 = 3000;

#[derive(Default)]
struct Lease {
    ttl: u64,
    checkpoint: u64,
    /// The bounds of its next revocation. They differ only while a new leader may have spread it
    /// out.
    earliest: u64,
    latest: u64,
    is_expired: bool,
    /// Until when an earlier leader may renew it.
    overlap_end: u64,
}

#[derive(Default)]
struct Comparison {
    seed: u64,
    expiry: Expiry,
    model: BTreeMap<LeaseId, Lease>,
    now: u64,
    leads: bool,
    /// The old deadlines of IDs that are free again.
    freed: BTreeMap<LeaseId, u64>,
    reached: BTreeSet<&'static str>,
}

impl Comparison {
    fn reach(&mut self, path: &'static str, is_reached: bool) {
        self.reached.extend(is_reached.then_some(path));
    }

    fn grant(&mut self, id: LeaseId, ttl: u64) {
        if self.model.contains_key(&id) {
            return;
        }
        let is_early = self.freed.remove(&id).is_some_and(|due| due > self.now);
        self.reach("ID reused while it was due", is_early && self.leads);
        self.expiry.granted(id, ttl as i64, 0, self.now);
        let end = self.now + ttl * 1000;
        let lease = Lease {
            ttl,
            earliest: end,
            latest: end,
            ..Lease::default()
        };
        self.model.insert(id, lease);
    }

    fn revoke(&mut self, id: LeaseId) {
        self.expiry.revoked(id);
        self.freed
            .extend(self.model.remove(&id).map(|it| (id, it.earliest)));
    }

    fn renew(&mut self, id: LeaseId) {
        let (seed, now) = (self.seed, self.now);
        let ttl = self.expiry.renew(id, now);
        let Some(lease) = self.model.get_mut(&id) else {
            return assert_eq!(ttl, None, "seed {seed}");
        };
        if ttl.is_none() {
            assert!(
                lease.is_expired || now >= lease.earliest,
                "seed {seed}: {id} is refused early"
            );
            return self.reach("renewal refused", true);
        }
        assert!(
            !lease.is_expired && now < lease.latest,
            "seed {seed}: {id} is renewed late"
        );
        let (end, overlaps) = (
            now.max(lease.overlap_end) + lease.ttl * 1000,
            now < lease.overlap_end,
        );
        let (is_shorter, was_postponed) = (end < lease.latest, now >= lease.earliest);
        (lease.earliest, lease.latest) = (end, end);
        self.reach("renewal beside an earlier leader", overlaps);
        self.reach("renewal shortens", is_shorter);
        self.reach("renewal after a spread", was_postponed);
    }

    fn lead(&mut self, extension: u64) {
        self.leads = true;
        self.expiry.lead(self.now, extension);
        let count = self.model.len() as u64;
        let spread = if count < 1000 {
            0
        } else {
            (count - 1) / 750 * 1000
        };
        let is_pending = self.model.values().any(|it| it.is_expired);
        self.reach("election during a revocation", is_pending);
        for lease in self.model.values_mut() {
            let seconds = if lease.checkpoint > 0 {
                lease.checkpoint
            } else {
                lease.ttl
            };
            lease.earliest = self.now + seconds * 1000 + extension;
            lease.latest = lease.earliest + spread;
            (lease.is_expired, lease.overlap_end) = (false, self.now + extension);
        }
    }

    fn tick(&mut self) -> Vec<LeaseId> {
        let (seed, now) = (self.seed, self.now);
        let expired = self.expiry.tick(now, self.leads, RETRY);
        assert!(self.leads || expired.is_empty(), "seed {seed}");
        for id in &expired {
            let lease = self.model.get_mut(id).expect("a revoked lease has expired");
            assert!(
                now >= lease.earliest,
                "seed {seed}: {id} ends early or twice"
            );
            (lease.earliest, lease.latest) = (now + RETRY, now + RETRY);
            let is_repeated = std::mem::replace(&mut lease.is_expired, true);
            self.reach("revocation repeated", is_repeated);
        }
        let is_full = expired.len() == 2000;
        self.reach("full tick", is_full);
        if self.leads && !is_full {
            let overdue = self.model.iter().find(|(_, lease)| now >= lease.latest);
            assert_eq!(overdue.map(|(id, _)| id), None, "seed {seed}: ends late");
        }
        expired
    }

    fn step(&mut self, random: &mut StdRng) {
        // The highest IDs are spread out the furthest.
        let id = LeaseId(random.random_range(5000..5008));
        match random.random_range(0..100) {
            0..20 => self.grant(id, random.random_range(2..6)),
            20..26 => self.revoke(id),
            26..55 if self.leads => self.renew(id),
            55..58 => {
                let seconds = random.random_range(0..3);
                self.expiry.checkpointed(id, seconds as i64);
                self.model
                    .entry(id)
                    .and_modify(|it| it.checkpoint = seconds);
            }
            58..62 => self.lead(random.random_range(1000..2200)),
            62 => {
                self.leads = false;
                self.tick();
            }
            63 if self.seed.is_multiple_of(8) => {
                (0..random.random_range(900..2600)).for_each(|id| self.grant(LeaseId(id), 2));
            }
            _ => {
                self.now += random.random_range(0..5) * 100 + random.random_range(0..2);
                let is_lost = random.random_ratio(1, 4);
                for id in self.tick().into_iter().filter(|_| !is_lost) {
                    self.revoke(id);
                }
            }
        }
    }
}

#[test]
fn a_lease_ends_once_at_its_ttl() {
    let mut reached = BTreeSet::new();
    for seed in 0..64 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut run = Comparison {
            seed,
            ..Comparison::default()
        };
        (0..600).for_each(|_| run.step(&mut random));
        reached.append(&mut run.reached);
    }
    let paths = [
        "ID reused while it was due",
        "election during a revocation",
        "full tick",
        "renewal after a spread",
        "renewal beside an earlier leader",
        "renewal refused",
        "renewal shortens",
        "revocation repeated",
    ];
    assert_eq!(reached, BTreeSet::from(paths));
}
