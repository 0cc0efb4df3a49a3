//! A memory budget with dynamic thresholds, which takes memory back from stalled clients (ADR 42).
//!
//! A connection gets more only while it would hold no more than is free. So one connection can take about half of the budget,
//! and one group of connections about seven eighths, for all purposes together. Waiting requests take turns by connection
//! and purpose.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::time::Duration;

use hashbrown::{HashMap, HashSet};

use etcd_base::fault::{Fault, is_planted};

/// A group may hold this multiple of the free memory.
const GROUP_FACTOR: u64 = 7;

/// The interval of [`Budget::tick`].
pub const TICK: Duration = Duration::from_millis(250);
/// How long events may stay in a watch buffer while others wait.
const RETRACT_TICKS: u32 = 4;
/// How long a call may stall while other connections wait, unless its connection is merely slow.
const CANCEL_TICKS: u32 = 20;
/// How long it may stall in any case, while anybody waits.
const STALL_TICKS_MAX: u32 = 180;
/// A connection that transfers less in [`CANCEL_TICKS`] is idle.
const IDLE_BYTES: u64 = 64 << 10;
/// How long the transport may keep the memory of a cancelled call.
const DISCONNECT_TICKS: u32 = 4;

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
}

/// What has happened since the last tick.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// The call has been waiting for its client.
    pub is_stalled: bool,
    /// The traffic of its whole connection.
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// What the owner of a share must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reclaim {
    /// Drop the watch buffer. Its share is already free.
    Retract,
    Cancel,
    Disconnect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShareId(u64);

/// The requests of one connection for one purpose. They are granted in order.
type Flow<G, C> = (Holder<G, C>, Purpose);

struct Share<G, C, T> {
    flow: Flow<G, C>,
    bytes: u64,
    is_waiting: bool,
    owner: T,
    held_ticks: u32,
    stall: Stall,
    /// `held_ticks` when its call was cancelled.
    cancelled: Option<u32>,
}

/// What has happened since a call last made progress.
#[derive(Default)]
struct Stall {
    ticks: u32,
    /// The traffic of its connection.
    transferred_bytes: u64,
    /// Since that last grew by [`IDLE_BYTES`].
    idle_ticks: u32,
    /// Since anything was received.
    silent_ticks: u32,
}

impl Stall {
    fn tick(&mut self, progress: Progress) {
        if !progress.is_stalled {
            *self = Self::default();
            return;
        }
        let before = self.transferred_bytes;
        self.transferred_bytes += progress.received_bytes + progress.sent_bytes;
        let count = |ticks: u32, continues| {
            if continues {
                ticks.saturating_add(1)
            } else {
                0
            }
        };
        self.ticks = count(self.ticks, true);
        self.idle_ticks = count(
            self.idle_ticks,
            before / IDLE_BYTES == self.transferred_bytes / IDLE_BYTES,
        );
        self.silent_ticks = count(self.silent_ticks, progress.received_bytes == 0);
    }

    /// The calls of a slow connection share its bandwidth, and each may pause for long. One that has been passed by twice the
    /// connection's memory is not being read.
    fn is_certain(&self, connection_bytes: u64) -> bool {
        self.idle_ticks >= CANCEL_TICKS
            || self.ticks >= CANCEL_TICKS
                && self.transferred_bytes > 2 * connection_bytes.max(IDLE_BYTES)
    }
}

/// Every share has an owner `T`.
pub struct Budget<G, C, T> {
    total: u64,
    used: u64,
    shares: BTreeMap<ShareId, Share<G, C, T>>,
    /// The bytes held by each.
    groups: HashMap<G, u64>,
    holders: HashMap<Holder<G, C>, u64>,
    flows: HashMap<Flow<G, C>, u64>,
    /// Each flow's turn, and its waiting requests.
    waiting: HashMap<Flow<G, C>, (u64, BTreeSet<ShareId>)>,
    turns: BTreeMap<u64, Flow<G, C>>,
    /// The last number given to a share or a turn.
    sequence: u64,
}

impl<G: Clone + Eq + Hash, C: Clone + Eq + Hash, T> Budget<G, C, T> {
    pub fn new(total: u64) -> Self {
        Self {
            total,
            used: 0,
            shares: BTreeMap::new(),
            groups: HashMap::new(),
            holders: HashMap::new(),
            flows: HashMap::new(),
            waiting: HashMap::new(),
            turns: BTreeMap::new(),
            sequence: 0,
        }
    }

    pub fn used(&self) -> u64 {
        self.used
    }

    /// Queues a request. It is charged at most an eighth of the budget, so that it fits beside one greedy group. Call
    /// [`Budget::grant`] after this and every other change.
    pub fn request(
        &mut self,
        holder: Holder<G, C>,
        purpose: Purpose,
        bytes: u64,
        owner: T,
    ) -> ShareId {
        self.sequence += 1;
        let (id, flow) = (ShareId(self.sequence), (holder, purpose));
        let (_, queue) = self.waiting.entry(flow.clone()).or_insert_with(|| {
            self.turns.insert(id.0, flow.clone());
            (id.0, BTreeSet::new())
        });
        queue.insert(id);
        let share = Share {
            flow,
            bytes: self.charge(bytes),
            is_waiting: true,
            owner,
            held_ticks: 0,
            stall: Stall::default(),
            cancelled: None,
        };
        self.shares.insert(id, share);
        id
    }

    /// False if a request would certainly have to wait. Unlike [`Budget::grant`], this takes constant time.
    pub fn may_fit(&self, holder: Holder<G, C>, purpose: Purpose, bytes: u64) -> bool {
        let flow = (holder, purpose);
        !self.waiting.contains_key(&flow) && self.fits(&flow, self.charge(bytes))
    }

    fn charge(&self, bytes: u64) -> u64 {
        bytes.min(self.total / (GROUP_FACTOR + 1))
    }

    /// The owner of a share, and whether it still waits.
    pub fn owner(&mut self, id: ShareId) -> Option<(&mut T, bool)> {
        let share = self.shares.get_mut(&id)?;
        Some((&mut share.owner, share.is_waiting))
    }

    /// The granted shares: their owners, their sizes, and how long they have stalled.
    pub fn granted(&self) -> impl Iterator<Item = (&T, u64, Duration)> {
        let granted = self.shares.values().filter(|share| !share.is_waiting);
        granted.map(|share| (&share.owner, share.bytes, TICK * share.stall.ticks))
    }

    /// Returns a part of a granted share.
    pub fn shrink(&mut self, id: ShareId, bytes: u64) {
        let Some(share) = self.shares.get_mut(&id).filter(|share| !share.is_waiting) else {
            return;
        };
        let freed = share.bytes.saturating_sub(bytes);
        share.bytes -= freed;
        self.used -= freed;
        subtract(&mut self.groups, &share.flow.0.group, freed);
        subtract(&mut self.holders, &share.flow.0, freed);
        subtract(&mut self.flows, &share.flow, freed);
    }

    /// Ends a share, whether it was granted or still waits.
    pub fn release(&mut self, id: ShareId) -> Option<T> {
        self.shrink(id, 0);
        let share = self.shares.remove(&id)?;
        if let Some((turn, queue)) = self.waiting.get_mut(&share.flow)
            && queue.remove(&id)
            && queue.is_empty()
        {
            self.turns.remove(turn);
            self.waiting.remove(&share.flow);
        }
        Some(share.owner)
    }

    /// Grants what fits, in turns.
    ///
    /// A flow that holds nothing and does not fit would starve if later ones took what is released. It therefore blocks the
    /// narrowest set that holds memory: its connection, else its group, else everybody.
    pub fn grant(&mut self, mut granted: impl FnMut(&mut T)) {
        let (mut blocked_holders, mut blocked_groups) = (HashSet::new(), HashSet::new());
        let mut next = 0;
        while let Some((&turn, flow)) = self.turns.range(next..).next() {
            next = turn + 1;
            let holder = &flow.0;
            if blocked_holders.contains(holder) || blocked_groups.contains(&holder.group) {
                continue;
            }
            let first = self.waiting.get(flow).and_then(|(_, queue)| queue.first());
            let Some((&id, share)) = first.and_then(|id| self.shares.get_key_value(id)) else {
                continue;
            };
            if self.fits(flow, share.bytes) {
                self.take(id).into_iter().for_each(&mut granted);
            } else if self.flows.contains_key(flow) {
                continue;
            } else if self.holders.contains_key(holder) {
                blocked_holders.insert(holder.clone());
            } else if self.groups.contains_key(&holder.group) {
                blocked_groups.insert(holder.group.clone());
            } else {
                return;
            }
        }
    }

    fn fits(&self, (holder, purpose): &Flow<G, C>, bytes: u64) -> bool {
        let mut by_group = self.groups.get(&holder.group).copied().unwrap_or(0);
        if is_planted(Fault::SharePerPurpose) {
            let flows = self.flows.iter();
            let alike =
                flows.filter(|(flow, _)| flow.0.group == holder.group && flow.1 == *purpose);
            by_group = alike.map(|(_, bytes)| bytes).sum();
        }
        let by_holder = self.holders.get(holder).copied().unwrap_or(0);
        let free = self.total - self.used;
        let group_max = free.saturating_sub(bytes).saturating_mul(GROUP_FACTOR);
        by_holder + bytes <= free && by_group + bytes <= group_max.max(bytes)
    }

    /// Grants the first request of a flow, whose next one goes to the end of the turns.
    fn take(&mut self, id: ShareId) -> Option<&mut T> {
        let share = self.shares.get_mut(&id)?;
        let (flow, bytes) = (&share.flow, share.bytes);
        let (turn, queue) = self.waiting.get_mut(flow)?;
        queue.remove(&id);
        self.turns.remove(turn);
        if queue.is_empty() {
            self.waiting.remove(flow);
        } else {
            self.sequence += 1;
            *turn = self.sequence;
            self.turns.insert(self.sequence, flow.clone());
        }
        if bytes > 0 {
            self.used += bytes;
            *self.groups.entry(flow.0.group.clone()).or_default() += bytes;
            *self.holders.entry(flow.0.clone()).or_default() += bytes;
            *self.flows.entry(flow.clone()).or_default() += bytes;
        }
        share.is_waiting = false;
        Some(&mut share.owner)
    }

    /// Signals that a [`TICK`] has passed. If requests wait, takes back the memory that makes no progress.
    pub fn tick(
        &mut self,
        mut progress: impl FnMut(&mut T) -> Progress,
        reclaim: impl FnMut(&T, Reclaim),
    ) {
        for share in self.shares.values_mut().filter(|share| !share.is_waiting) {
            share.held_ticks = share.held_ticks.saturating_add(1);
            share.stall.tick(progress(&mut share.owner));
        }
        if !self.waiting.is_empty() && !is_planted(Fault::KeepStalledMemory) {
            self.reclaim(reclaim);
        }
    }

    fn reclaim(&mut self, mut reclaim: impl FnMut(&T, Reclaim)) {
        let waiting: HashSet<_> = self.waiting.keys().map(|(holder, _)| holder).collect();
        let mut retracted = Vec::new();
        for (id, share) in self
            .shares
            .iter_mut()
            .filter(|(_, share)| !share.is_waiting && share.bytes > 0)
        {
            let ((holder, purpose), stall) = (&share.flow, &share.stall);
            let has_waiting = waiting.contains(holder);
            let do_others_wait = waiting.len() > usize::from(has_waiting);
            let connection_bytes = self.holders.get(holder).copied().unwrap_or(0);
            if *purpose == Purpose::Events {
                if share.held_ticks >= RETRACT_TICKS {
                    retracted.push(*id);
                    reclaim(&share.owner, Reclaim::Retract);
                }
            } else if let Some(cancelled) = share.cancelled {
                if share.held_ticks - cancelled >= DISCONNECT_TICKS {
                    reclaim(&share.owner, Reclaim::Disconnect);
                }
            } else if stall.ticks >= STALL_TICKS_MAX
                || do_others_wait && stall.is_certain(connection_bytes)
            {
                share.cancelled = Some(share.held_ticks);
                // The waiting requests of a paused process would take the memory again, and stall in turn.
                let is_paused =
                    has_waiting && stall.silent_ticks.min(stall.idle_ticks) >= CANCEL_TICKS;
                reclaim(
                    &share.owner,
                    if is_paused {
                        Reclaim::Disconnect
                    } else {
                        Reclaim::Cancel
                    },
                );
            }
        }
        drop(waiting);
        retracted.into_iter().for_each(|id| self.shrink(id, 0));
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

#[cfg(test)]
mod tests;
