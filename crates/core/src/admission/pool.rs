//! An amount of memory with dynamic thresholds: a connection gets more only while it would hold no
//! more than is free.
//!
//! So one connection can take about half, and one group of connections about seven eighths, for all
//! purposes together.

use std::hash::Hash;

use hashbrown::HashMap;

use etcd_base::mutation::{Mutation, is_mutated};

/// A group may hold this multiple of the free memory.
pub(super) const GROUP_FACTOR: u64 = 7;

/// A connection `C` in a group `G`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Holder<G, C> {
    pub group: G,
    pub connection: C,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// Must be released before its call waits for [`Purpose::Response`], or the two could deadlock.
    Request,
    Response,
    Events,
    /// The messages of range streams. A client may leave many unread, and they must not delay its
    /// other responses.
    Stream,
    /// A read that needs more than the budget charges one request. It is counted in full, in the
    /// overflow.
    LargeRead,
}

/// The requests of one connection for one purpose. They are granted in order.
pub(super) type Flow<G, C> = (Holder<G, C>, Purpose);

pub(super) struct Pool<G, C> {
    pub(super) total: u64,
    pub(super) used: u64,
    /// Bytes held per group; groups that hold none are absent.
    pub(super) groups: HashMap<G, u64>,
    pub(super) holders: HashMap<Holder<G, C>, u64>,
    pub(super) flows: HashMap<Flow<G, C>, u64>,
}

impl<G: Clone + Eq + Hash, C: Clone + Eq + Hash> Pool<G, C> {
    pub(super) fn new(total: u64) -> Self {
        Self {
            total,
            used: 0,
            groups: HashMap::new(),
            holders: HashMap::new(),
            flows: HashMap::new(),
        }
    }

    pub(super) fn held_by(&self, holder: &Holder<G, C>) -> u64 {
        self.holders.get(holder).copied().unwrap_or(0)
    }

    pub(super) fn fits(&self, (holder, purpose): &Flow<G, C>, bytes: u64) -> bool {
        let mut by_group = self.groups.get(&holder.group).copied().unwrap_or(0);
        if is_mutated(Mutation::SharePerPurpose) {
            let flows = self.flows.iter();
            let alike =
                flows.filter(|(flow, _)| flow.0.group == holder.group && flow.1 == *purpose);
            by_group = alike.map(|(_, bytes)| bytes).sum();
        }
        let by_holder = self.held_by(holder);
        let free = self.total.saturating_sub(self.used);
        let group_max = free.saturating_sub(bytes).saturating_mul(GROUP_FACTOR);
        by_holder + bytes <= free && by_group + bytes <= group_max.max(bytes)
    }

    pub(super) fn add(&mut self, flow: &Flow<G, C>, bytes: u64) {
        if bytes > 0 {
            self.used += bytes;
            *self.groups.entry(flow.0.group.clone()).or_default() += bytes;
            *self.holders.entry(flow.0.clone()).or_default() += bytes;
            *self.flows.entry(flow.clone()).or_default() += bytes;
        }
    }

    pub(super) fn remove(&mut self, flow: &Flow<G, C>, bytes: u64) {
        self.used -= bytes;
        subtract(&mut self.groups, &flow.0.group, bytes);
        subtract(&mut self.holders, &flow.0, bytes);
        subtract(&mut self.flows, flow, bytes);
    }
}

fn subtract<K: Eq + Hash>(held: &mut HashMap<K, u64>, key: &K, bytes: u64) {
    if let Some(sum) = held.get_mut(key) {
        *sum -= bytes;
        if *sum == 0 {
            held.remove(key);
        }
    }
}
