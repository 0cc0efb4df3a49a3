//! A memory budget with dynamic thresholds: a connection gets more only while it would hold no more than is free.
//!
//! A client decides how long it holds memory, for example by not reading a response. So a waiting request never blocks other
//! connections, and the thresholds keep memory free for them: one connection can take about half of the budget, and one group
//! of connections about seven eighths.

use std::collections::BTreeMap;
use std::hash::Hash;

use hashbrown::HashMap;

/// A group may hold this multiple of the free memory.
const GROUP_FACTOR: u64 = 7;

/// A connection `C` in a group `G`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Holder<G, C> {
    pub group: G,
    pub connection: C,
}

/// Identifies a waiting request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Queued(u64);

/// `W` is returned when a waiting request gets its memory.
pub struct Budget<G, C, W> {
    total: u64,
    used: u64,
    groups: HashMap<G, u64>,
    holders: HashMap<Holder<G, C>, u64>,
    waiting: HashMap<Holder<G, C>, BTreeMap<Queued, (u64, W)>>,
    tickets: u64,
}

impl<G: Clone + Eq + Hash, C: Clone + Eq + Hash, W> Budget<G, C, W> {
    pub fn new(total: u64) -> Self {
        Self {
            total,
            used: 0,
            groups: HashMap::new(),
            holders: HashMap::new(),
            waiting: HashMap::new(),
            tickets: 0,
        }
    }

    pub fn used(&self) -> u64 {
        self.used
    }

    /// What a request of this size is charged, so that any request fits beside one greedy group. Pass the result to the other methods.
    pub fn charge(&self, bytes: u64) -> u64 {
        bytes.min(self.total / (GROUP_FACTOR + 1))
    }

    /// Takes memory if that needs no wait.
    pub fn try_take(&mut self, holder: &Holder<G, C>, bytes: u64) -> bool {
        let fits = !self.waiting.contains_key(holder) && self.fits(holder, bytes);
        if fits {
            self.take(holder, bytes);
        }
        fits
    }

    /// Queues a request after [`Budget::try_take`] has failed; `None` if `waiting_max` of the holder's are queued.
    pub fn wait(
        &mut self,
        holder: &Holder<G, C>,
        bytes: u64,
        waiting_max: usize,
        waiter: W,
    ) -> Option<Queued> {
        if self.waiting.get(holder).map_or(0, BTreeMap::len) >= waiting_max {
            return None;
        }
        self.tickets += 1;
        let queue = self.waiting.entry(holder.clone()).or_default();
        queue.insert(Queued(self.tickets), (bytes, waiter));
        Some(Queued(self.tickets))
    }

    /// Withdraws a request; false if it has been granted. Call [`Budget::grant`] afterwards.
    pub fn cancel(&mut self, holder: &Holder<G, C>, ticket: Queued) -> bool {
        self.dequeue(holder, ticket).is_some()
    }

    /// Call [`Budget::grant`] afterwards.
    pub fn release(&mut self, holder: &Holder<G, C>, bytes: u64) {
        self.used -= bytes;
        subtract(&mut self.groups, &holder.group, bytes);
        subtract(&mut self.holders, holder, bytes);
    }

    /// Grants the waiting request of whoever holds least. Call it until it returns `None`.
    pub fn grant(&mut self) -> Option<W> {
        let candidates = self.waiting.iter().filter_map(|(holder, queue)| {
            let (&ticket, &(bytes, _)) = queue.first_key_value()?;
            self.fits(holder, bytes)
                .then(|| (self.held(holder), ticket, holder))
        });
        let (_, ticket, holder) = candidates.min_by_key(|(held, ticket, _)| (*held, *ticket))?;
        let holder = holder.clone();
        let (bytes, waiter) = self.dequeue(&holder, ticket)?;
        self.take(&holder, bytes);
        Some(waiter)
    }

    fn dequeue(&mut self, holder: &Holder<G, C>, ticket: Queued) -> Option<(u64, W)> {
        let queue = self.waiting.get_mut(holder)?;
        let request = queue.remove(&ticket);
        if queue.is_empty() {
            self.waiting.remove(holder);
        }
        request
    }

    /// By the holder's group, and by the holder itself.
    fn held(&self, holder: &Holder<G, C>) -> (u64, u64) {
        let group = self.groups.get(&holder.group).copied();
        (
            group.unwrap_or(0),
            self.holders.get(holder).copied().unwrap_or(0),
        )
    }

    fn fits(&self, holder: &Holder<G, C>, bytes: u64) -> bool {
        let ((by_group, by_holder), free) = (self.held(holder), self.total - self.used);
        by_holder + bytes <= free
            && by_group + bytes
                <= free
                    .saturating_sub(bytes)
                    .saturating_mul(GROUP_FACTOR)
                    .max(bytes)
    }

    fn take(&mut self, holder: &Holder<G, C>, bytes: u64) {
        if bytes > 0 {
            self.used += bytes;
            *self.groups.entry(holder.group.clone()).or_default() += bytes;
            *self.holders.entry(holder.clone()).or_default() += bytes;
        }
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
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TOTAL: u64 = 800;
    const WAITING_MAX: usize = 4;

    type Who = Holder<u8, u8>;

    fn who(group: u8, connection: u8) -> Who {
        Holder { group, connection }
    }

    /// The open requests: holder, charge, and the ticket while it waits.
    struct Model {
        budget: Budget<u8, u8, usize>,
        open: BTreeMap<usize, (Who, u64, Option<Queued>)>,
    }

    impl Model {
        fn waiting(&self, holder: &Who) -> Vec<usize> {
            let waiting = self
                .open
                .iter()
                .filter(|(_, it)| it.0 == *holder && it.2.is_some());
            waiting.map(|(id, _)| *id).collect()
        }

        fn held(&self, by: impl Fn(&Who) -> bool) -> u64 {
            self.open
                .values()
                .filter(|it| it.2.is_none() && by(&it.0))
                .map(|it| it.1)
                .sum()
        }

        fn request(&mut self, id: usize, holder: Who, bytes: u64) {
            let (bytes, ahead) = (self.budget.charge(bytes), self.waiting(&holder).len());
            if self.budget.try_take(&holder, bytes) {
                assert_eq!(ahead, 0, "a connection's requests keep their order");
                self.open.insert(id, (holder, bytes, None));
            } else if let Some(ticket) = self.budget.wait(&holder, bytes, WAITING_MAX, id) {
                self.open.insert(id, (holder, bytes, Some(ticket)));
            } else {
                assert_eq!(ahead, WAITING_MAX);
            }
            self.check();
        }

        fn end(&mut self, id: usize) {
            let (holder, bytes, ticket) = self.open.remove(&id).unwrap();
            match ticket {
                Some(ticket) => assert!(self.budget.cancel(&holder, ticket)),
                None => self.budget.release(&holder, bytes),
            }
            while let Some(id) = self.budget.grant() {
                assert_eq!(self.waiting(&self.open[&id].0)[0], id);
                self.open.get_mut(&id).unwrap().2 = None;
            }
            self.check();
        }

        fn check(&self) {
            let used = self.held(|_| true);
            assert_eq!(
                self.budget.used(),
                used,
                "ended requests release their share"
            );
            assert!(used <= TOTAL);
            for (id, (holder, bytes, ticket)) in &self.open {
                let by_group = self.held(|it| it.group == holder.group);
                assert!(
                    by_group <= TOTAL * 7 / 8,
                    "one group leaves room for any request"
                );
                assert!(self.held(|it| it == holder) <= TOTAL * 9 / 16);
                if ticket.is_some() && by_group == 0 && self.waiting(holder)[0] == *id {
                    assert!(
                        used + bytes > TOTAL,
                        "a group that holds nothing only waits for a full budget"
                    );
                }
            }
        }
    }

    proptest! {
        #[test]
        fn bounds_hold_and_the_greedy_wait_alone(events in prop::collection::vec(
            (prop::bool::weighted(0.7), prop_oneof![3 => Just(0), 1 => 1..4_u8], 0..6_u8, 1..150_u64, any::<prop::sample::Index>()), 0..150)
        ) {
            let mut model = Model { budget: Budget::new(TOTAL), open: BTreeMap::new() };
            for (id, (is_request, group, connection, bytes, index)) in events.into_iter().enumerate() {
                if is_request {
                    model.request(id, who(group, connection), bytes);
                } else if !model.open.is_empty() {
                    model.end(*model.open.keys().nth(index.index(model.open.len())).unwrap());
                }
            }
            while let Some((id, _)) = model.open.iter().find(|(_, it)| it.2.is_none()) {
                model.end(*id);
            }
            let Budget { groups, holders, waiting, .. } = &model.budget;
            prop_assert!(groups.is_empty() && holders.is_empty() && waiting.is_empty(), "everybody was served");
        }
    }

    #[test]
    fn a_stalled_connection_leaves_room_for_others_of_its_user() {
        let mut budget = Budget::<u8, u8, ()>::new(TOTAL);
        let mut fill = |connection| {
            (0..)
                .take_while(|_| budget.try_take(&who(0, connection), 10))
                .count()
        };
        assert_eq!([fill(0), fill(1), fill(2), fill(3)], [40, 20, 10, 0]);
    }
}
