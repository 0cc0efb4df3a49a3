//! The network between members: each message travels on its own and may be lost, repeated or late.
//!
//! Proposals and snapshots are never repeated: each goes over one connection, once.

use std::collections::{BTreeMap, BTreeSet};

use etcd_core::raft::eraftpb::{Message, MessageType};

use crate::random::{MILLISECOND, Micros, Random, SECOND};

/// Probabilities are "one in n"; 0 is never.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quality {
    pub(crate) latency_max: Micros,
    pub(crate) lost_one_in: u64,
    pub(crate) repeated_one_in: u64,
    pub(crate) late_one_in: u64,
    pub(crate) snapshot_lost_one_in: u64,
}

impl Quality {
    pub(crate) const PERFECT: Self = Self {
        latency_max: 2 * MILLISECOND,
        lost_one_in: 0,
        repeated_one_in: 0,
        late_one_in: 0,
        snapshot_lost_one_in: 0,
    };
}

pub(crate) struct Net {
    pub(crate) quality: Quality,
    /// Links that lose everything, by direction.
    cut: BTreeSet<(u64, u64)>,
    /// Links that hold everything back until a moment.
    clogged: BTreeMap<(u64, u64), Micros>,
    /// For the entries of appends, which have a connection of their own; 0: unlimited.
    pub(crate) bytes_per_second: u64,
    /// Until when each link is transmitting entries.
    busy: BTreeMap<(u64, u64), Micros>,
}

impl Net {
    pub(crate) fn new(quality: Quality) -> Self {
        Self {
            quality,
            cut: BTreeSet::new(),
            clogged: BTreeMap::new(),
            bytes_per_second: 0,
            busy: BTreeMap::new(),
        }
    }

    /// When the copies of a message arrive; none when it is lost.
    pub(crate) fn arrivals(
        &mut self,
        message: &Message,
        now: Micros,
        random: &mut Random,
    ) -> Vec<Micros> {
        let quality = &self.quality;
        let link = (message.from, message.to);
        let kind = message.get_msg_type();
        let lost_one_in = match kind {
            MessageType::MsgSnapshot => quality.snapshot_lost_one_in,
            _ => quality.lost_one_in,
        };
        if self.cut.contains(&link) || random.one_in(lost_one_in) {
            return Vec::new();
        }
        let is_single = matches!(kind, MessageType::MsgPropose | MessageType::MsgSnapshot);
        let copies = 1 + u64::from(!is_single && random.one_in(quality.repeated_one_in));
        let mut start = self.clogged.get(&link).copied().unwrap_or(0).max(now);
        if kind == MessageType::MsgAppend && self.bytes_per_second > 0 {
            let bytes: usize = message.entries.iter().map(|it| it.data.len()).sum();
            let busy = self.busy.entry(link).or_default();
            // At least the jitter, because a connection keeps the order.
            let duration = bytes as u64 * SECOND / self.bytes_per_second;
            start = start.max(*busy) + duration.max(Quality::PERFECT.latency_max);
            *busy = start;
        }
        (0..copies)
            .map(|_| {
                let late = if random.one_in(quality.late_one_in) {
                    2 * SECOND
                } else {
                    0
                };
                start
                    + random.between(MILLISECOND / 5, quality.latency_max)
                    + random.between(0, late)
            })
            .collect()
    }

    /// Breaks the links between two groups, in one direction or both.
    pub(crate) fn split(&mut self, here: &[u64], there: &[u64], is_one_way: bool) {
        for &a in here {
            for &b in there {
                self.cut.insert((a, b));
                if !is_one_way {
                    self.cut.insert((b, a));
                }
            }
        }
    }

    pub(crate) fn is_partitioned(&self, id: u64) -> bool {
        self.cut.iter().any(|(_, to)| *to == id)
    }

    /// In either direction.
    pub(crate) fn is_cut_between(&self, a: u64, b: u64) -> bool {
        self.cut.contains(&(a, b)) || self.cut.contains(&(b, a))
    }

    /// Mends the links between a member and some others.
    pub(crate) fn mend_links(&mut self, id: u64, is_chosen: impl Fn(u64) -> bool) {
        self.cut
            .retain(|&(from, to)| !(from == id && is_chosen(to) || to == id && is_chosen(from)));
    }

    pub(crate) fn clog(&mut self, from: u64, to: u64, until: Micros) {
        self.clogged.insert((from, to), until);
    }

    /// When the slow links have delivered what they have accepted.
    pub(crate) fn drained_at(&self) -> Micros {
        self.busy.values().copied().max().unwrap_or(0)
    }

    pub(crate) fn mend(&mut self) {
        self.cut.clear();
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.clogged.clear();
        self.bytes_per_second = 0;
        self.quality = Quality::PERFECT;
    }
}
