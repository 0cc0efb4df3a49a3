//! Keeps waiting writes that touch the same keys in their order of arrival, whichever queue they
//! take (ADR 42).

use std::collections::BTreeMap;

use bytes::Bytes;

use etcd_base::keys::ALL_KEYS;
use etcd_base::pb::etcdserverpb::TxnRequest;
use etcd_base::pb::etcdserverpb::internal_raft_request::Command;
use etcd_base::pb::etcdserverpb::request_op::Request;

/// A write is compared with this many predecessors, and waits for any before them. That bounds the
/// work per write.
const COMPARED_MAX: usize = 128;

/// A key and a range end, as in requests.
#[derive(Clone, Debug)]
struct Range(Bytes, Bytes);

impl Range {
    fn ends_before(&self, key: &[u8]) -> bool {
        match &self.1[..] {
            [] => *self.0 < *key,
            end => end != ALL_KEYS && end <= key,
        }
    }
}

/// The keys that a write reads or changes, as ranges in the order of their starts.
#[derive(Clone, Debug, Default)]
pub struct KeySet(Vec<Range>);

impl KeySet {
    pub fn all() -> Self {
        Self(vec![Range(Bytes::new(), Bytes::from_static(ALL_KEYS))])
    }

    pub fn of(command: &Command) -> Self {
        let mut ranges = Vec::new();
        match command {
            Command::Put(put) => ranges.push(Range(put.key.clone(), Bytes::new())),
            Command::DeleteRange(delete) => {
                ranges.push(Range(delete.key.clone(), delete.range_end.clone()))
            }
            Command::Txn(txn) => add_txn(txn, &mut ranges),
            // Earlier writes may attach any key to the lease.
            Command::LeaseRevoke(_) => return Self::all(),
            _ => {}
        }
        ranges.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        Self(ranges)
    }

    fn overlaps(&self, other: &Self) -> bool {
        let (mut ours, mut theirs) = (&self.0[..], &other.0[..]);
        while let (Some(one), Some(other)) = (ours.first(), theirs.first()) {
            if one.ends_before(&other.0) {
                ours = &ours[1..];
            } else if other.ends_before(&one.0) {
                theirs = &theirs[1..];
            } else {
                return true;
            }
        }
        false
    }
}

fn add_txn(txn: &TxnRequest, ranges: &mut Vec<Range>) {
    ranges.extend(
        txn.compare
            .iter()
            .map(|it| Range(it.key.clone(), it.range_end.clone())),
    );
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestRange(it)) => {
                ranges.push(Range(it.key.clone(), it.range_end.clone()))
            }
            Some(Request::RequestDeleteRange(it)) => {
                ranges.push(Range(it.key.clone(), it.range_end.clone()))
            }
            Some(Request::RequestPut(it)) => ranges.push(Range(it.key.clone(), Bytes::new())),
            Some(Request::RequestTxn(nested)) => add_txn(nested, ranges),
            None => {}
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(u64);

/// The waiting writes of one client. `W` is returned when a write should check again whether it may
/// proceed.
#[derive(Debug)]
pub struct Order<W> {
    /// Each write, with the later ones that wait for it.
    writes: BTreeMap<Position, (KeySet, Vec<W>)>,
    positions: u64,
    compared_max: usize,
}

impl<W> Default for Order<W> {
    fn default() -> Self {
        Self {
            writes: BTreeMap::new(),
            positions: 0,
            compared_max: COMPARED_MAX,
        }
    }
}

impl<W> Order<W> {
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub fn enter(&mut self, keys: KeySet) -> Position {
        self.positions += 1;
        self.writes
            .insert(Position(self.positions), (keys, Vec::new()));
        Position(self.positions)
    }

    /// Sets the keys of a write that entered before they were known.
    pub fn set_keys(&mut self, position: Position, keys: KeySet) -> Vec<W> {
        let write = self.writes.get_mut(&position);
        write.map_or_else(Vec::new, |write| {
            std::mem::replace(write, (keys, Vec::new())).1
        })
    }

    /// The earlier write that this one has to wait for, if any.
    pub fn blocker(&self, position: Position) -> Option<Position> {
        let (keys, _) = self.writes.get(&position)?;
        let mut earlier = self.writes.range(..position).rev().enumerate();
        let blocker = earlier.find(|(distance, (_, write))| {
            *distance >= self.compared_max || write.0.overlaps(keys)
        });
        blocker.map(|(_, (position, _))| *position)
    }

    pub fn wait_for(&mut self, blocker: Position, waiter: W) {
        if let Some((_, waiters)) = self.writes.get_mut(&blocker) {
            waiters.push(waiter);
        }
    }

    /// Removes a write that has been proposed or cancelled.
    pub fn leave(&mut self, position: Position) -> Vec<W> {
        self.writes
            .remove(&position)
            .map_or_else(Vec::new, |(_, waiters)| waiters)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use etcd_base::pb::etcdserverpb::Compare;

    type Ranges = Vec<(&'static str, &'static str)>;

    const KEYS: [&str; 5] = ["a", "a\0", "b", "c", "d"];

    fn ranges() -> impl Strategy<Value = Ranges> {
        let end = prop::sample::select(&["", "", "", "", "\0", "b", "c", "e"][..]);
        let range = (prop::sample::select(&KEYS[..]), end)
            .prop_filter("not empty", |(key, end)| *end <= "\0" || key < end);
        prop::collection::vec(range, 1..3)
    }

    fn key_set(ranges: &Ranges) -> KeySet {
        let compare = ranges.iter().map(|(key, end)| Compare {
            key: (*key).into(),
            range_end: (*end).into(),
            ..Compare::default()
        });
        KeySet::of(&Command::Txn(TxnRequest {
            compare: compare.collect(),
            ..TxnRequest::default()
        }))
    }

    fn share_a_key(one: &Ranges, other: &Ranges) -> bool {
        let has = |ranges: &Ranges, key: &str| {
            ranges
                .iter()
                .any(|(start, end)| *start == key || *start < key && (*end == "\0" || key < *end))
        };
        KEYS.iter().any(|key| has(one, key) && has(other, key))
    }

    proptest! {
        #[test]
        fn no_write_overtakes_one_with_the_same_key_or_waits_in_vain(
            events in prop::collection::vec((0..5_u8, ranges(), any::<prop::sample::Index>()), 0..60),
            compared_max in prop::sample::select(vec![4, COMPARED_MAX]),
        ) {
            let mut order = Order::<Position> { compared_max, ..Order::default() };
            // The ranges of each write, whether the order knows them, and whether the write may
            // proceed.
            let mut writes = BTreeMap::<Position, (Ranges, bool, bool)>::new();
            for (kind, ranges, index) in events {
                let chosen = writes.keys().nth(index.index(writes.len().max(1))).copied();
                let woken = match (kind, chosen) {
                    (0 | 1, Some(position)) => {
                        writes.remove(&position);
                        order.leave(position)
                    }
                    (2, Some(position)) if !writes[&position].1 => {
                        writes.get_mut(&position).unwrap().1 = true;
                        [order.set_keys(position, key_set(&writes[&position].0)), vec![position]].concat()
                    }
                    _ => {
                        let is_known = kind != 3;
                        let position = order.enter(if is_known { key_set(&ranges) } else { KeySet::all() });
                        writes.insert(position, (ranges, is_known, false));
                        is_known.then_some(position).into_iter().collect()
                    }
                };
                for position in woken {
                    match (order.blocker(position), writes.get_mut(&position)) {
                        (Some(blocker), _) => order.wait_for(blocker, position),
                        (None, Some(write)) => write.2 = true,
                        (None, None) => {}
                    }
                }
                for (position, (ranges, _, proceeds)) in writes.iter().filter(|(_, write)| write.1) {
                    let earlier: Vec<_> = writes.range(..position).map(|(_, write)| write).collect();
                    prop_assert!(!proceeds || !earlier.iter().any(|write| share_a_key(&write.0, ranges)));
                    let is_clear = earlier.iter().all(|write| write.1 && !share_a_key(&write.0, ranges));
                    // One that once had too many predecessors still waits for the write that was
                    // too far away.
                    let was_far = position.0 - writes.keys().next().unwrap().0 > compared_max as u64;
                    prop_assert!(*proceeds || !is_clear || was_far);
                }
            }
        }
    }
}
