//! The distinct ranges being watched, organised so that those containing a key are found quickly.
//!
//! This is a treap sorted by start and then end. Every node knows which node below it has the
//! highest end, so a search skips all subtrees that end before the key: O(log n + number of ranges
//! found). Watchers of the same range share a node and are linked in a ring that starts at the
//! node's `head`. The bounds are stored in the watchers.

use std::cmp::Ordering;

use slab::Slab;

use super::ring;
use super::watcher::{WatchRange, Watcher};

#[derive(Default)]
pub(super) struct RangeTree {
    nodes: Slab<RangeNode>,
    root: Option<u32>,
    created: u64,
}

struct RangeNode {
    head: u32,
    /// The subtrees of smaller and of larger ranges.
    children: [Option<u32>; 2],
    /// The node with the highest end in this subtree.
    furthest: u32,
    /// Random heap priority, which keeps the tree balanced.
    priority: u64,
}

impl RangeTree {
    pub(super) fn insert(&mut self, watchers: &mut Slab<Watcher>, watcher: u32) {
        self.root = Some(self.insert_below(watchers, self.root, watcher));
    }

    pub(super) fn remove(&mut self, watchers: &mut Slab<Watcher>, watcher: u32) {
        self.root = self.remove_below(watchers, self.root, watcher);
    }

    /// Calls `found` with the first watcher of every range that contains `key`.
    pub(super) fn holding(
        &self,
        watchers: &Slab<Watcher>,
        key: &[u8],
        found: &mut impl FnMut(u32),
    ) {
        self.search(watchers, self.root, key, found);
    }

    /// Returns the number of watchers in the tree.
    #[cfg(any(test, feature = "test-support"))]
    pub(super) fn check_invariants(&self, watchers: &Slab<Watcher>) -> usize {
        let nodes = self.check_below(watchers, self.root, u64::MAX);
        assert_eq!(nodes.len(), self.nodes.len(), "unreachable node");
        assert!(nodes.is_sorted_by(|a, b| self.compare(watchers, self.node(*a).head, *b).is_lt()));
        let ring = |node| ring::check_invariants(watchers, self.node(node).head);
        nodes.into_iter().map(ring).sum()
    }

    /// Returns the nodes of a subtree in order.
    #[cfg(any(test, feature = "test-support"))]
    fn check_below(
        &self,
        watchers: &Slab<Watcher>,
        node: Option<u32>,
        priority_max: u64,
    ) -> Vec<u32> {
        let Some(node) = node else { return Vec::new() };
        let this = self.node(node);
        assert!(this.priority <= priority_max, "heap order");
        let below = |child| self.check_below(watchers, child, this.priority);
        let nodes = this.children.map(below).join(&node);
        let end = |node| self.range(watchers, node).end();
        assert!(nodes.contains(&this.furthest));
        assert!(
            nodes
                .iter()
                .all(|node| compare_ends(end(*node), end(this.furthest)).is_le())
        );
        nodes
    }

    fn node(&self, node: u32) -> &RangeNode {
        &self.nodes[node as usize]
    }

    fn range<'w>(&self, watchers: &'w Slab<Watcher>, node: u32) -> &'w WatchRange {
        &watchers[self.node(node).head as usize].range
    }

    fn search(
        &self,
        watchers: &Slab<Watcher>,
        node: Option<u32>,
        key: &[u8],
        found: &mut impl FnMut(u32),
    ) {
        let Some(node) = node else { return };
        let this = self.node(node);
        if !reaches(self.range(watchers, this.furthest), key) {
            return;
        }
        self.search(watchers, this.children[0], key, found);
        let range = self.range(watchers, node);
        if range.start() <= key {
            if reaches(range, key) {
                found(this.head);
            }
            self.search(watchers, this.children[1], key, found);
        }
    }

    fn insert_below(
        &mut self,
        watchers: &mut Slab<Watcher>,
        node: Option<u32>,
        watcher: u32,
    ) -> u32 {
        let Some(node) = node else {
            return self.leaf(watchers, watcher);
        };
        let side = match self.compare(watchers, watcher, node) {
            Ordering::Less => 0,
            Ordering::Greater => 1,
            Ordering::Equal => {
                ring::join(watchers, self.node(node).head, watcher);
                return node;
            }
        };
        let child = self.insert_below(watchers, self.node(node).children[side], watcher);
        self.set_child(watchers, node, side, Some(child));
        if self.node(child).priority <= self.node(node).priority {
            return node;
        }
        // The child takes the place of its parent, and the parent that of a child.
        let between = self.node(child).children[1 - side];
        self.set_child(watchers, node, side, between);
        self.set_child(watchers, child, 1 - side, Some(node));
        child
    }

    fn leaf(&mut self, watchers: &mut Slab<Watcher>, watcher: u32) -> u32 {
        ring::join(watchers, watcher, watcher);
        self.created += 1;
        let vacant = self.nodes.vacant_entry();
        let node = vacant.key() as u32;
        vacant.insert(RangeNode {
            head: watcher,
            children: [None, None],
            furthest: node,
            priority: mix(self.created),
        });
        node
    }

    fn remove_below(
        &mut self,
        watchers: &mut Slab<Watcher>,
        node: Option<u32>,
        watcher: u32,
    ) -> Option<u32> {
        let node = node?;
        let children = self.node(node).children;
        let side = match self.compare(watchers, watcher, node) {
            Ordering::Less => 0,
            Ordering::Greater => 1,
            Ordering::Equal => {
                let Some(next) = ring::leave(watchers, watcher) else {
                    self.nodes.remove(node as usize);
                    return self.merge(watchers, children);
                };
                let head = &mut self.nodes[node as usize].head;
                if *head == watcher {
                    *head = next;
                }
                return Some(node);
            }
        };
        let child = self.remove_below(watchers, children[side], watcher);
        self.set_child(watchers, node, side, child);
        Some(node)
    }

    /// Merges two trees, where everything in the first sorts before everything in the second.
    fn merge(&mut self, watchers: &Slab<Watcher>, trees: [Option<u32>; 2]) -> Option<u32> {
        let [Some(smaller), Some(larger)] = trees else {
            return trees[0].or(trees[1]);
        };
        // The inner subtree of the one that stays on top is merged with the other.
        let mut inner = trees;
        let (top, side) = if self.node(smaller).priority > self.node(larger).priority {
            (smaller, 1)
        } else {
            (larger, 0)
        };
        inner[1 - side] = self.node(top).children[side];
        let inner = self.merge(watchers, inner);
        self.set_child(watchers, top, side, inner);
        Some(top)
    }

    fn set_child(&mut self, watchers: &Slab<Watcher>, node: u32, side: usize, child: Option<u32>) {
        self.nodes[node as usize].children[side] = child;
        let mut furthest = node;
        for child in self.node(node).children.into_iter().flatten() {
            let candidate = self.node(child).furthest;
            let best = self.range(watchers, furthest).end();
            let end = self.range(watchers, candidate).end();
            if compare_ends(end, best) == Ordering::Greater {
                furthest = candidate;
            }
        }
        self.nodes[node as usize].furthest = furthest;
    }

    /// Compares a watcher's range with that of a node.
    fn compare(&self, watchers: &Slab<Watcher>, watcher: u32, node: u32) -> Ordering {
        let (a, b) = (
            &watchers[watcher as usize].range,
            self.range(watchers, node),
        );
        let starts = a.start().cmp(b.start());
        starts.then_with(|| compare_ends(a.end(), b.end()))
    }
}

/// Whether the range extends beyond `key`.
fn reaches(range: &WatchRange, key: &[u8]) -> bool {
    range.end().is_none_or(|end| key < end)
}

/// Compares ends; `None` is the highest.
fn compare_ends(a: Option<&[u8]>, b: Option<&[u8]>) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) => a.cmp(b),
        (a, b) => a.is_none().cmp(&b.is_none()),
    }
}

/// Distributes a counter over all bits (the finalizer of SplitMix64).
fn mix(counter: u64) -> u64 {
    let mut z = counter.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
