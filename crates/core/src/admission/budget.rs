//! The memory budget, which slow and stalled clients cannot monopolise (ADR 42).
//!
//! Waiting requests are served by fair queuing, per connection and purpose. While there are any,
//! the memory of slow calls moves to a second pool, the overflow, and that of stalled ones is
//! reclaimed.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::time::Duration;

use hashbrown::{HashMap, HashSet};

use super::ceiling::Ceiling;
use super::pool::{Flow, GROUP_FACTOR, Holder, Pool, Purpose};
use super::stall::{Progress, Stall, streak};
use etcd_base::mutation::{Mutation, is_mutated};

/// The interval of [`Budget::tick`].
pub const TICK: Duration = Duration::from_millis(250);
/// A call is slow once it was waiting for its client at this many ticks in a row.
const SLOW_TICKS: u32 = 2;
/// How long a flow that holds nothing waits for slow calls.
const OVERDRAFT_TICKS: u32 = 3;
/// A request that has waited this long is a reason to cancel stalled calls.
const STARVED_TICKS: u32 = 8;
/// While memory is short: how long a watch stream may stall, and how long events may stay in its
/// buffer in any case.
const EVICT_TICKS: u32 = 4;
const BUFFERED_TICKS_MAX: u32 = 60;
/// How long a call may stall while only its own connection waits, and how long in any case.
const STALL_FOR_OWN_TICKS: u32 = 60;
const STALL_TICKS_MAX: u32 = 180;
/// How long the transport may keep the memory of a cancelled call.
const DISCONNECT_TICKS: u32 = 4;

/// What the owner of a share must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reclaim {
    /// Drop the watch buffer. Its share is already free.
    Evict,
    Cancel,
    Disconnect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShareId(u64);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    InBudget,
    InOverflow,
    /// In no pool, because other streams have the same events.
    Live,
}

struct Share<G, C, T> {
    flow: Flow<G, C>,
    bytes: u64,
    stage: Stage,
    owner: T,
    /// Ticks since the request or, once granted, since the grant.
    ticks: u32,
    slow_ticks: u32,
    stall: Stall,
    /// `ticks` when its call was cancelled.
    cancelled: Option<u32>,
}

/// Every share has an owner `T`.
pub struct Budget<G, C, T> {
    pool: Pool<G, C>,
    overflow: Pool<G, C>,
    live_bytes: u64,
    shares: BTreeMap<ShareId, Share<G, C, T>>,
    /// Each flow's turn, and its waiting requests.
    waiting: HashMap<Flow<G, C>, (u64, BTreeSet<ShareId>)>,
    turns: BTreeMap<u64, Flow<G, C>>,
    /// The last number given to a share or a turn.
    sequence: u64,
}

impl<G: Clone + Eq + Hash, C: Clone + Eq + Hash, T> Budget<G, C, T> {
    pub fn new(ceiling: Ceiling) -> Self {
        Self {
            pool: Pool::new(ceiling.budget_bytes()),
            overflow: Pool::new(ceiling.overflow_bytes()),
            live_bytes: 0,
            shares: BTreeMap::new(),
            waiting: HashMap::new(),
            turns: BTreeMap::new(),
            sequence: 0,
        }
    }

    pub fn used(&self) -> u64 {
        self.pool.used
    }

    pub fn overflow(&self) -> u64 {
        self.overflow.used + self.live_bytes
    }

    /// Queues a request. It is charged at most an eighth of the budget, so that it fits beside one
    /// greedy group. Call [`Budget::grant`] after this and every other change.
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
        let bytes = match purpose {
            Purpose::LargeRead => bytes,
            _ => self.charge(bytes),
        };
        self.insert(id, flow, (bytes, Stage::Waiting), owner)
    }

    /// Makes a stream's live events subject to eviction. Their memory is part of
    /// [`Budget::set_live_bytes`].
    pub fn register_events(&mut self, holder: Holder<G, C>, bytes: u64, owner: T) -> ShareId {
        self.sequence += 1;
        self.insert(
            ShareId(self.sequence),
            (holder, Purpose::Events),
            (bytes, Stage::Live),
            owner,
        )
    }

    /// Sets the size of a share of [`Budget::register_events`].
    pub fn resize_events(&mut self, id: ShareId, bytes: u64) {
        if let Some(share) = self
            .shares
            .get_mut(&id)
            .filter(|it| it.stage == Stage::Live)
        {
            share.bytes = bytes;
        }
    }

    pub fn is_live(&self, id: ShareId) -> bool {
        self.shares
            .get(&id)
            .is_some_and(|it| it.stage == Stage::Live)
    }

    /// Sets the memory of all live events, each counted once. It takes what the overflow has left.
    pub fn set_live_bytes(&mut self, bytes: u64) {
        self.live_bytes = bytes;
    }

    fn insert(
        &mut self,
        id: ShareId,
        flow: Flow<G, C>,
        (bytes, stage): (u64, Stage),
        owner: T,
    ) -> ShareId {
        let share = Share {
            flow,
            bytes,
            stage,
            owner,
            ticks: 0,
            slow_ticks: 0,
            stall: Stall::default(),
            cancelled: None,
        };
        self.shares.insert(id, share);
        id
    }

    /// False if a request would certainly have to wait. Unlike [`Budget::grant`], this takes
    /// constant time.
    pub fn may_fit(&self, holder: Holder<G, C>, purpose: Purpose, bytes: u64) -> bool {
        let flow = (holder, purpose);
        !self.waiting.contains_key(&flow) && self.pool.fits(&flow, self.charge(bytes))
    }

    /// What a request is charged, unless it is a [`Purpose::LargeRead`].
    pub fn charge(&self, bytes: u64) -> u64 {
        bytes.min(self.pool.total / (GROUP_FACTOR + 1))
    }

    /// The owner of a share, and whether it still waits.
    pub fn owner(&mut self, id: ShareId) -> Option<(&mut T, bool)> {
        let share = self.shares.get_mut(&id)?;
        Some((&mut share.owner, share.stage == Stage::Waiting))
    }

    /// The granted shares: their owners, their sizes, and how long they have stalled.
    pub fn granted(&self) -> impl Iterator<Item = (&T, u64, Duration)> {
        let granted = self
            .shares
            .values()
            .filter(|share| share.stage != Stage::Waiting);
        granted.map(|share| (&share.owner, share.bytes, TICK * share.stall.ticks))
    }

    /// Returns a part of a granted share.
    pub fn shrink(&mut self, id: ShareId, bytes: u64) {
        let Some(share) = self.shares.get_mut(&id) else {
            return;
        };
        let pool = match share.stage {
            Stage::Waiting => return,
            Stage::Live => return share.bytes = share.bytes.min(bytes),
            Stage::InBudget => &mut self.pool,
            Stage::InOverflow => &mut self.overflow,
        };
        let freed = share.bytes.saturating_sub(bytes);
        share.bytes -= freed;
        pool.remove(&share.flow, freed);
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
    /// A flow that holds nothing and does not fit would starve if later ones took what is released.
    /// It therefore blocks the narrowest set that holds memory: its connection, else its group,
    /// else all flows.
    pub fn grant(&mut self, mut granted: impl FnMut(&mut T)) {
        let (mut blocked_holders, mut blocked_groups) = (HashSet::new(), HashSet::new());
        let (mut next, mut are_large_reads_blocked) = (0, false);
        while let Some((&turn, flow)) = self.turns.range(next..).next() {
            next = turn + 1;
            let holder = &flow.0;
            if blocked_holders.contains(holder) || blocked_groups.contains(&holder.group) {
                continue;
            }
            let Some((id, share)) = self.first(flow) else {
                continue;
            };
            if flow.1 == Purpose::LargeRead {
                // One can always run, whatever its size. They block only each other.
                let mut held = self.overflow.flows.keys();
                let fits = self.overflow.fits(flow, share.bytes) || held.all(|it| it.1 != flow.1);
                if fits && !are_large_reads_blocked {
                    self.take(id, Stage::InOverflow)
                        .into_iter()
                        .for_each(&mut granted);
                } else {
                    are_large_reads_blocked |=
                        share.ticks >= STARVED_TICKS && !self.overflow.flows.contains_key(flow);
                }
            } else if self.pool.fits(flow, share.bytes) {
                self.take(id, Stage::InBudget)
                    .into_iter()
                    .for_each(&mut granted);
            } else if self.pool.flows.contains_key(flow) {
                continue;
            } else if self.pool.holders.contains_key(holder) {
                blocked_holders.insert(holder.clone());
            } else if self.pool.groups.contains_key(&holder.group) {
                blocked_groups.insert(holder.group.clone());
            } else {
                return;
            }
        }
    }

    fn first(&self, flow: &Flow<G, C>) -> Option<(ShareId, &Share<G, C, T>)> {
        let id = *self.waiting.get(flow)?.1.first()?;
        Some((id, self.shares.get(&id)?))
    }

    /// Grants the first request of a flow, whose next one goes to the end of the queue.
    fn take(&mut self, id: ShareId, stage: Stage) -> Option<&mut T> {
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
        match stage {
            Stage::InOverflow => self.overflow.add(flow, bytes),
            _ => self.pool.add(flow, bytes),
        }
        (share.stage, share.ticks) = (stage, 0);
        Some(&mut share.owner)
    }

    /// Signals that a [`TICK`] has passed, and makes room for waiting requests. Returns whether
    /// that took the overflow.
    pub fn tick(
        &mut self,
        mut progress: impl FnMut(&mut T) -> Progress,
        mut granted: impl FnMut(&mut T),
        mut reclaim: impl FnMut(&T, Reclaim),
    ) -> bool {
        for share in self.shares.values_mut() {
            share.ticks = share.ticks.saturating_add(1);
            if share.stage != Stage::Waiting {
                let progress = progress(&mut share.owner);
                share.slow_ticks = streak(share.slow_ticks, progress.awaits_client);
                share.stall.tick(progress);
            }
        }
        if is_mutated(Mutation::KeepStalledMemory) {
            return false;
        }
        self.evict(&mut reclaim);
        if self.waiting.is_empty() {
            return false;
        }
        self.reclaim(reclaim);
        let before = self.overflow.used;
        let are_slow_left = self.is_budget_short() && self.move_slow_calls();
        self.grant(&mut granted);
        if are_slow_left {
            self.overdraw(&mut granted);
            self.grant(granted);
        }
        self.overflow.used > before
    }

    /// Whether a request waits for the budget. Large reads wait only for the overflow.
    fn is_budget_short(&self) -> bool {
        self.waiting.keys().any(|flow| flow.1 != Purpose::LargeRead)
    }

    /// Returns whether some have not fitted into the overflow.
    fn move_slow_calls(&mut self) -> bool {
        let mut are_left = false;
        for share in self.shares.values_mut() {
            if share.stage != Stage::InBudget || share.slow_ticks < SLOW_TICKS {
                continue;
            }
            if self.overflow.fits(&share.flow, share.bytes) {
                self.pool.remove(&share.flow, share.bytes);
                self.overflow.add(&share.flow, share.bytes);
                share.stage = Stage::InOverflow;
            } else {
                are_left = true;
            }
        }
        are_left
    }

    /// Grants one request of each flow that holds nothing, beyond all limits, except large reads.
    fn overdraw(&mut self, mut granted: impl FnMut(&mut T)) {
        let holds_nothing = |flow: &&Flow<G, C>| {
            !self.pool.flows.contains_key(*flow) && !self.overflow.flows.contains_key(*flow)
        };
        let first = self
            .turns
            .values()
            .filter(|flow| flow.1 != Purpose::LargeRead && holds_nothing(flow))
            .filter_map(|flow| self.first(flow));
        let due: Vec<_> = first
            .filter(|(_, share)| share.ticks >= OVERDRAFT_TICKS)
            .map(|(id, _)| id)
            .collect();
        for id in due {
            self.take(id, Stage::InOverflow)
                .into_iter()
                .for_each(&mut granted);
        }
    }

    /// Frees the buffers of watch streams that do not keep up, if their memory is short.
    fn evict(&mut self, mut reclaim: impl FnMut(&T, Reclaim)) {
        let mut evicted = Vec::new();
        // Events that are being sent cannot be evicted, and must not cost other streams theirs.
        // Nor may slow calls take all room.
        let live = self.shares.values().filter(|it| it.stage == Stage::Live);
        let evictable_bytes = self.live_bytes.min(live.map(|it| it.bytes).sum());
        let Pool { used, total, .. } = self.overflow;
        let is_overdrawn = evictable_bytes + used.min(total / 2) > total;
        let is_budget_short = self.is_budget_short();
        for (id, share) in &self.shares {
            let (is_short, stall_ticks) = match share.stage {
                Stage::Waiting => continue,
                // The streams of a saturated connection wait for each other.
                Stage::Live => (is_overdrawn, share.stall.idle_ticks),
                Stage::InBudget => (is_budget_short, share.stall.ticks),
                Stage::InOverflow => (!self.waiting.is_empty(), share.stall.ticks),
            };
            let holds = is_short && share.flow.1 == Purpose::Events && share.bytes > 0;
            if holds && (stall_ticks >= EVICT_TICKS || share.ticks >= BUFFERED_TICKS_MAX) {
                evicted.push(*id);
                reclaim(&share.owner, Reclaim::Evict);
            }
        }
        evicted.into_iter().for_each(|id| self.shrink(id, 0));
    }

    fn reclaim(&mut self, mut reclaim: impl FnMut(&T, Reclaim)) {
        let is_starved = |flow| {
            self.first(flow)
                .is_some_and(|(_, share)| share.ticks >= STARVED_TICKS)
        };
        let is_urgent =
            self.overflow.used > self.overflow.total || self.waiting.keys().any(is_starved);
        let waiting: HashSet<_> = self.waiting.keys().map(|(holder, _)| holder).collect();
        let is_budget_short = self.is_budget_short();
        let holds = |share: &&mut Share<G, C, T>| {
            let is_wanted = share.stage == Stage::InOverflow
                || is_budget_short && share.stage == Stage::InBudget;
            share.flow.1 != Purpose::Events && is_wanted && share.bytes > 0
        };
        for share in self.shares.values_mut().filter(holds) {
            let ((holder, _), stall) = (&share.flow, &share.stall);
            let has_waiting = waiting.contains(holder);
            let may_cancel =
                waiting.len() > usize::from(has_waiting) || stall.ticks >= STALL_FOR_OWN_TICKS;
            let is_certain =
                stall.is_certain(self.pool.held_by(holder) + self.overflow.held_by(holder));
            if let Some(cancelled) = share.cancelled {
                if share.ticks - cancelled >= DISCONNECT_TICKS {
                    reclaim(&share.owner, Reclaim::Disconnect);
                }
            } else if is_urgent && (may_cancel && is_certain || stall.ticks >= STALL_TICKS_MAX) {
                share.cancelled = Some(share.ticks);
                // The waiting requests of a paused process would take the memory from the others
                // again, and stall in turn.
                let action = if has_waiting && waiting.len() > 1 && stall.is_paused() {
                    Reclaim::Disconnect
                } else {
                    Reclaim::Cancel
                };
                reclaim(&share.owner, action);
            }
        }
    }
}

#[cfg(test)]
mod tests;
