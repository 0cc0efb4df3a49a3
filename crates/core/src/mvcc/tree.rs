//! The key index: a copy-on-write B+tree.
//!
//! A clone is O(1) and immutable: a writer copies the path it changes unless it already owns it.
//! Each child is stored with a [`Summary`] of its subtree. Counting at the current revision is
//! therefore O(log n), counting at a recent one only visits what has changed since, and compaction
//! skips subtrees without prunable keys.
//!
//! Inner nodes have a small fan-out, because copying a node costs one reference count update per
//! child.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use super::keys::{KeyRef, Keys, separator};
use super::leaf::{Found, Head, Leaf, Summary};
use super::limits::StoreLimits;
use super::range::KeyRange;
use etcd_base::pb::inspectpb::Usage;
use etcd_base::types::Revision;

#[derive(Clone)]
pub(super) enum TreeNode {
    Leaf(Leaf),
    Inner(Inner),
}

#[derive(Clone, Default)]
pub(super) struct Inner {
    pub(super) children: Vec<Child>,
    /// One fewer than children: keys below separator `i` are in children up to `i`, all others
    /// after it.
    pub(super) separators: Keys,
}

#[derive(Clone)]
pub(super) struct Child {
    pub(super) node: Arc<TreeNode>,
    pub(super) summary: Summary,
}

/// An ordered map from keys to their revisions.
#[derive(Clone)]
pub(super) struct Tree {
    pub(super) root: Child,
    pub(super) limits: &'static StoreLimits,
}

impl Child {
    pub(super) fn new(node: TreeNode) -> Self {
        Self {
            summary: node.summary(),
            node: Arc::new(node),
        }
    }
}

impl TreeNode {
    pub(super) fn summary(&self) -> Summary {
        match self {
            Self::Leaf(leaf) => leaf.summary(),
            Self::Inner(inner) => {
                let mut sum = Summary::default();
                for child in &inner.children {
                    sum.add(child.summary);
                }
                sum
            }
        }
    }
}

impl Inner {
    /// The child that contains a key.
    pub(super) fn child_of(&self, key: &[u8]) -> usize {
        match self.separators.search(key) {
            Ok(at) => at + 1,
            Err(at) => at,
        }
    }

    /// The children that may contain keys of a range.
    fn children_of(&self, range: &KeyRange<'_>) -> std::ops::RangeInclusive<usize> {
        let last = match range.upper() {
            Bound::Unbounded => self.children.len() - 1,
            Bound::Included(end) | Bound::Excluded(end) => self.child_of(end),
        };
        self.child_of(range.start)..=last
    }
}

/// The result of a put on the way down the tree.
struct Put {
    previous: Option<Head>,
    /// The upper half of a node that was split.
    split: Option<(Vec<u8>, Child)>,
}

impl Tree {
    pub(super) fn new(limits: &'static StoreLimits) -> Self {
        Self {
            root: Child::new(TreeNode::Leaf(Leaf::default())),
            limits,
        }
    }

    /// Number of existing keys.
    pub(super) fn live(&self) -> u64 {
        self.root.summary.usage.keys
    }

    /// A key's latest revision, which may be a tombstone.
    pub(super) fn head(&self, key: &[u8]) -> Option<Head> {
        let leaf = self.leaf(key);
        leaf.keys().search(key).ok().map(|at| leaf.head(at))
    }

    /// A key at a main revision, if it existed.
    pub(super) fn get(&self, key: &[u8], main: i64) -> Option<Found<'_>> {
        let leaf = self.leaf(key);
        leaf.found(leaf.keys().search(key).ok()?, main)
    }

    /// Calls `visit` with the revisions of a key, newest first, and whether each is a tombstone.
    pub(super) fn revisions(
        &self,
        key: &[u8],
        mut visit: impl FnMut(Revision, bool) -> ControlFlow<()>,
    ) {
        let leaf = self.leaf(key);
        if let Ok(at) = leaf.keys().search(key) {
            let _ = leaf.revisions(at, |revision, is_tombstone, _| {
                visit(revision, is_tombstone)
            });
        }
    }

    fn leaf(&self, key: &[u8]) -> &Leaf {
        let mut node = &self.root.node;
        loop {
            match &**node {
                TreeNode::Leaf(leaf) => return leaf,
                TreeNode::Inner(inner) => node = &inner.children[inner.child_of(key)].node,
            }
        }
    }

    /// Number of keys in a range that existed at a main revision.
    pub(super) fn count(&self, range: &KeyRange<'_>, main: i64) -> u64 {
        if range.is_point() {
            return u64::from(self.get(range.start, main).is_some());
        }
        count(&self.root.node, range, main)
    }

    /// The space usage of the keys in a range, including their history.
    pub(super) fn usage(&self, range: &KeyRange<'_>) -> Usage {
        let mut sum = Usage::default();
        add_up(&self.root.node, range, Leaf::usage, &mut sum);
        sum
    }

    /// The space usage of the existing keys in a range, without history, which is never walked.
    pub(super) fn live_usage(&self, range: &KeyRange<'_>) -> Usage {
        let mut sum = Usage::default();
        add_up(
            &self.root.node,
            range,
            |leaf, at| leaf.head(at).usage(),
            &mut sum,
        );
        Usage {
            history_bytes: 0,
            changes: 0,
            ..sum
        }
    }

    /// Estimates the keys that a range had at a main revision and their `live_bytes`, which
    /// `history_bytes` completes to an upper bound. Only the two ends of the range are visited.
    pub(super) fn usage_at(&self, range: &KeyRange<'_>, main: i64) -> Usage {
        let mut sum = Usage::default();
        add_up_at(&self.root.node, range, main, &mut sum);
        sum
    }

    /// Number of leaves in a range that changed after a main revision, up to `leaves_max`.
    pub(super) fn changed_leaves(&self, range: &KeyRange<'_>, main: i64, leaves_max: u64) -> u64 {
        changed_leaves(&self.root, range, main, leaves_max)
    }

    /// The key at which the running sum of a measure over a range reaches `size`. The time does not
    /// depend on the number of keys passed.
    pub(super) fn reach(
        &self,
        range: &KeyRange<'_>,
        measure: fn(&Usage) -> u64,
        size: u64,
    ) -> Option<KeyRef<'_>> {
        let mut left = size.max(1);
        reach(&self.root.node, range, measure, &mut left)
    }

    /// Calls `visit` with the keys of a range that existed at a main revision, in order, except the
    /// first `skip`.
    pub(super) fn walk<'a, B>(
        &'a self,
        range: &KeyRange<'_>,
        main: i64,
        skip: u64,
        mut visit: impl FnMut(Found<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        if range.is_point() {
            return match self.get(range.start, main) {
                Some(found) if skip == 0 => visit(found),
                _ => ControlFlow::Continue(()),
            };
        }
        let mut skip = skip;
        walk(&self.root.node, range, main, &mut skip, &mut visit)
    }

    /// Calls `visit` with the keys of a range that changed at or after a main revision: the leaf,
    /// and the index in it.
    pub(super) fn walk_changed<'a, B>(
        &'a self,
        range: &KeyRange<'_>,
        from: i64,
        mut visit: impl FnMut(&'a Leaf, usize) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        walk_changed(&self.root, range, from, &mut visit)
    }

    /// Adds a revision of a key, newer than all others, computed by `head` from the previous one.
    /// Returns the previous one.
    pub(super) fn put(
        &mut self,
        key: &[u8],
        head: impl FnOnce(Option<&Head>) -> Head,
    ) -> Option<Head> {
        let put = put(&mut self.root, key, head, self.limits);
        if let Some((key, right)) = put.split {
            let left = std::mem::replace(&mut self.root, right.clone());
            let mut separators = Keys::default();
            separators.insert(0, &key);
            self.root = Child::new(TreeNode::Inner(Inner {
                children: vec![left, right],
                separators,
            }));
        }
        put.previous
    }
}

fn put(
    child: &mut Child,
    key: &[u8],
    make: impl FnOnce(Option<&Head>) -> Head,
    limits: &StoreLimits,
) -> Put {
    let node = Arc::make_mut(&mut child.node);
    match node {
        TreeNode::Leaf(leaf) => put_in_leaf(leaf, &mut child.summary, key, make, limits),
        TreeNode::Inner(inner) => {
            let at = inner.child_of(key);
            let before = inner.children[at].summary;
            let mut put = put(&mut inner.children[at], key, make, limits);
            let Some((separator, right)) = put.split.take() else {
                child.summary.replace(before, inner.children[at].summary);
                return put;
            };
            inner.children.insert(at + 1, right);
            inner.separators.insert(at, &separator);
            if inner.children.len() > limits.inner_children_max {
                let append = at + 2 == inner.children.len();
                put.split = Some(split_inner(inner, append));
            }
            child.summary = node.summary();
            put
        }
    }
}

fn put_in_leaf(
    leaf: &mut Leaf,
    summary: &mut Summary,
    key: &[u8],
    make: impl FnOnce(Option<&Head>) -> Head,
    limits: &StoreLimits,
) -> Put {
    let at = match leaf.keys().search(key) {
        Ok(at) => {
            let previous = leaf.head(at);
            let head = make(Some(&previous));
            let was_prunable = leaf.is_prunable(at);
            leaf.update(at, head, limits);
            head.supersede(&previous, &mut summary.usage);
            summary.prunable += u64::from(!was_prunable);
            summary.newest = head.revision.main;
            return Put {
                previous: Some(previous),
                split: None,
            };
        }
        Err(at) => at,
    };
    let head = make(None);
    let split = leaf.is_full(limits).then(|| {
        // Keys inserted in ascending order should leave full leaves behind.
        let half = leaf.len() / 2;
        let cut = if at == leaf.len() { at - 1 } else { half };
        let mut right = leaf.split_off(cut, limits);
        if at > cut {
            right.insert(at - cut, key, head, limits);
        } else {
            leaf.insert(at, key, head, limits);
        }
        let last = leaf.keys().get(leaf.len() - 1);
        let between = separator(last, right.keys().get(0));
        (between, Child::new(TreeNode::Leaf(right)))
    });
    if split.is_none() {
        leaf.insert(at, key, head, limits);
        summary.usage.add(head.usage());
        summary.prunable += u64::from(head.is_tombstone());
        summary.newest = head.revision.main;
    } else {
        *summary = leaf.summary();
    }
    Put {
        previous: None,
        split,
    }
}

fn split_inner(inner: &mut Inner, append: bool) -> (Vec<u8>, Child) {
    let count = inner.children.len();
    let cut = if append { count - 2 } else { count / 2 };
    let children = inner.children.split_off(cut);
    let mut separators = inner.separators.split_off(cut - 1);
    let between = separators.get(0).to_vec();
    separators.remove(0);
    let right = Inner {
        children,
        separators,
    };
    (between, Child::new(TreeNode::Inner(right)))
}

/// The indices of a range's keys in a leaf.
fn slots(leaf: &Leaf, range: &KeyRange<'_>) -> std::ops::Range<usize> {
    let place = |key| leaf.keys().search(key).unwrap_or_else(|at| at);
    let end = match range.upper() {
        Bound::Unbounded => leaf.len(),
        Bound::Excluded(end) => place(end),
        Bound::Included(key) => match leaf.keys().search(key) {
            Ok(at) => at + 1,
            Err(at) => at,
        },
    };
    place(range.start)..end
}

fn count(node: &TreeNode, range: &KeyRange<'_>, main: i64) -> u64 {
    match node {
        TreeNode::Leaf(leaf) => slots(leaf, range)
            .filter(|&at| leaf.found(at, main).is_some())
            .count() as u64,
        TreeNode::Inner(inner) => {
            let some = inner.children_of(range);
            some.clone()
                .map(|at| match &inner.children[at] {
                    // The whole child is in the range and unchanged since.
                    child if is_inside(at, &some, range) && child.summary.newest <= main => {
                        child.summary.usage.keys
                    }
                    child => count(&child.node, range, main),
                })
                .sum()
        }
    }
}

/// Whether all keys of a child are in a range that overlaps with some children.
fn is_inside(at: usize, some: &std::ops::RangeInclusive<usize>, range: &KeyRange<'_>) -> bool {
    at > *some.start() && (at < *some.end() || range.upper() == Bound::Unbounded)
}

fn add_up(
    node: &TreeNode,
    range: &KeyRange<'_>,
    of_key: fn(&Leaf, usize) -> Usage,
    sum: &mut Usage,
) {
    match node {
        TreeNode::Leaf(leaf) => slots(leaf, range).for_each(|at| sum.add(of_key(leaf, at))),
        TreeNode::Inner(inner) => {
            let some = inner.children_of(range);
            for at in some.clone() {
                let child = &inner.children[at];
                if is_inside(at, &some, range) {
                    sum.add(child.summary.usage)
                } else {
                    add_up(&child.node, range, of_key, sum)
                }
            }
        }
    }
}

fn add_up_at(node: &TreeNode, range: &KeyRange<'_>, main: i64, sum: &mut Usage) {
    let inner = match node {
        TreeNode::Inner(inner) => inner,
        TreeNode::Leaf(leaf) => {
            for found in slots(leaf, range).filter_map(|at| leaf.found(at, main)) {
                sum.keys += 1;
                sum.live_bytes += u64::from(found.record_bytes);
            }
            return;
        }
    };
    let some = inner.children_of(range);
    for at in some.clone() {
        let Child { node, summary } = &inner.children[at];
        if !is_inside(at, &some, range) {
            add_up_at(node, range, main, sum);
            continue;
        }
        let usage = summary.usage;
        sum.keys += usage.keys;
        sum.live_bytes += usage.live_bytes;
        if summary.newest > main {
            // Deleted keys are prunable, so at most as many as `usage.keys` are missed.
            let deleted = summary.prunable.saturating_sub(usage.keys);
            let deleted_bytes = usage.history_bytes / usage.changes.max(deleted).max(1) * deleted;
            sum.keys += deleted;
            sum.live_bytes += deleted_bytes;
            sum.history_bytes += usage.history_bytes - deleted_bytes;
            sum.changes += usage.changes.saturating_sub(deleted);
        }
    }
}

fn changed_leaves(child: &Child, range: &KeyRange<'_>, main: i64, leaves_max: u64) -> u64 {
    match &*child.node {
        _ if child.summary.newest <= main || leaves_max == 0 => 0,
        TreeNode::Leaf(_) => 1,
        TreeNode::Inner(inner) => inner.children_of(range).fold(0, |leaves, at| {
            leaves + changed_leaves(&inner.children[at], range, main, leaves_max - leaves)
        }),
    }
}

fn reach<'a>(
    node: &'a TreeNode,
    range: &KeyRange<'_>,
    measure: fn(&Usage) -> u64,
    left: &mut u64,
) -> Option<KeyRef<'a>> {
    let pass = |usage: &Usage, left: &mut u64| {
        let size = measure(usage);
        let is_passed = size < *left;
        *left -= if is_passed { size } else { 0 };
        is_passed
    };
    match node {
        TreeNode::Leaf(leaf) => {
            let found = slots(leaf, range).find(|at| !pass(&leaf.usage(*at), left));
            found.map(|at| leaf.keys().get(at))
        }
        TreeNode::Inner(inner) => {
            let some = inner.children_of(range);
            some.clone().find_map(|at| {
                let child = &inner.children[at];
                if is_inside(at, &some, range) && pass(&child.summary.usage, left) {
                    return None;
                }
                reach(&child.node, range, measure, left)
            })
        }
    }
}

fn walk<'a, B>(
    node: &'a TreeNode,
    range: &KeyRange<'_>,
    main: i64,
    skip: &mut u64,
    visit: &mut impl FnMut(Found<'a>) -> ControlFlow<B>,
) -> ControlFlow<B> {
    match node {
        TreeNode::Leaf(leaf) => {
            for found in slots(leaf, range).filter_map(|at| leaf.found(at, main)) {
                match skip.checked_sub(1) {
                    Some(less) => *skip = less,
                    None => visit(found)?,
                }
            }
        }
        TreeNode::Inner(inner) => {
            let some = inner.children_of(range);
            for at in some.clone() {
                let child = &inner.children[at];
                let inside = at > *some.start() && at < *some.end();
                let live = child.summary.usage.keys;
                if inside && child.summary.newest <= main && live <= *skip {
                    *skip -= live;
                } else {
                    walk(&child.node, range, main, skip, visit)?;
                }
            }
        }
    }
    ControlFlow::Continue(())
}

fn walk_changed<'a, B>(
    child: &'a Child,
    range: &KeyRange<'_>,
    from: i64,
    visit: &mut impl FnMut(&'a Leaf, usize) -> ControlFlow<B>,
) -> ControlFlow<B> {
    if child.summary.newest < from {
        return ControlFlow::Continue(());
    }
    match &*child.node {
        TreeNode::Leaf(leaf) => {
            for at in slots(leaf, range) {
                if leaf.head(at).revision.main >= from {
                    visit(leaf, at)?;
                }
            }
        }
        TreeNode::Inner(inner) => {
            for at in inner.children_of(range) {
                walk_changed(&inner.children[at], range, from, visit)?;
            }
        }
    }
    ControlFlow::Continue(())
}
