//! Permission checks for empty ranges, which end at or before their first key.
//!
//! Such a range is harmless, but in a mixed cluster all members must agree on whether to apply a
//! transaction that contains one. etcd's verdict depends on the shape of its interval tree.
//! Therefore the same tree (red-black, ordered by begin, then end) is built here whenever such a
//! range is checked.

use bytes::Bytes;

use super::ranges::reaches;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Begin {
    At(Bytes),
    AboveAll,
}

/// An empty end is above all keys. The end may be before the begin.
type Interval = (Begin, Bytes);

/// An index into [`IntervalTree::nodes`].
type NodeIndex = usize;

struct IntervalNode {
    interval: Interval,
    is_red: bool,
    /// The smaller child, then the larger one.
    children: [Option<NodeIndex>; 2],
}

#[derive(Default)]
struct IntervalTree {
    nodes: Vec<IntervalNode>,
    root: Option<NodeIndex>,
}

/// Whether etcd would find the range from `key` to `end` within these intervals. `end` is not above
/// `key`.
pub(super) fn covers(intervals: impl Iterator<Item = Interval>, key: &[u8], end: &[u8]) -> bool {
    let mut tree = IntervalTree::default();
    intervals.for_each(|interval| tree.insert(interval));
    tree.finds(tree.root, key, end)
}

/// Compares ends; the empty one is the highest.
fn is_before(end: &[u8], other: &[u8]) -> bool {
    !reaches(end, other)
}

impl IntervalTree {
    fn insert(&mut self, interval: Interval) {
        // The nodes from the root down, each with the side on which the path continues.
        let mut path: Vec<(NodeIndex, usize)> = Vec::new();
        let mut next = self.root;
        while let Some(place) = next {
            let (begin, end) = &self.nodes[place].interval;
            let is_smaller =
                interval.0 < *begin || interval.0 == *begin && is_before(&interval.1, end);
            let side = usize::from(!is_smaller);
            path.push((place, side));
            next = self.nodes[place].children[side];
        }
        let new = self.nodes.len();
        self.nodes.push(IntervalNode {
            interval,
            is_red: true,
            children: [None, None],
        });
        self.link_to_parent(path.last(), new);
        self.balance(path);
    }

    /// Links a node to its parent, or makes it the root.
    fn link_to_parent(&mut self, parent: Option<&(NodeIndex, usize)>, place: NodeIndex) {
        match parent {
            Some(&(parent, side)) => self.nodes[parent].children[side] = Some(place),
            None => self.root = Some(place),
        }
    }

    /// Restores the rule that no red node has a red child, after a node was added at the end of the
    /// path.
    fn balance(&mut self, mut path: Vec<(NodeIndex, usize)>) {
        while let [.., (grandparent, parents_side), (parent, side)] = path[..]
            && self.nodes[parent].is_red
        {
            path.truncate(path.len() - 2);
            let uncle = self.nodes[grandparent].children[1 - parents_side];
            if let Some(uncle) = uncle.filter(|&uncle| self.nodes[uncle].is_red) {
                self.nodes[parent].is_red = false;
                self.nodes[uncle].is_red = false;
                self.nodes[grandparent].is_red = true;
                continue;
            }
            let mut top = parent;
            if side != parents_side {
                top = self.rotate(parent, side);
                self.nodes[grandparent].children[parents_side] = Some(top);
            }
            self.nodes[top].is_red = false;
            self.nodes[grandparent].is_red = true;
            let top = self.rotate(grandparent, parents_side);
            self.link_to_parent(path.last(), top);
            break;
        }
        if let Some(root) = self.root {
            self.nodes[root].is_red = false;
        }
    }

    /// Moves a node's child into its place, and returns the child.
    fn rotate(&mut self, place: NodeIndex, side: usize) -> NodeIndex {
        let Some(child) = self.nodes[place].children[side] else {
            return place;
        };
        self.nodes[place].children[side] = self.nodes[child].children[1 - side];
        self.nodes[child].children[1 - side] = Some(place);
        child
    }

    /// The largest end at or below a node.
    fn last_end(&self, place: NodeIndex) -> &[u8] {
        let node = &self.nodes[place];
        let below = node.children.iter().flatten();
        below.fold(&node.interval.1[..], |last, &child| {
            let end = self.last_end(child);
            if is_before(last, end) { end } else { last }
        })
    }

    fn finds(&self, place: Option<NodeIndex>, key: &[u8], end: &[u8]) -> bool {
        let Some(place) = place else { return false };
        let node = &self.nodes[place];
        let (begin, interval_end) = &node.interval;
        let [smaller, larger] = node.children;
        let is_before_end = |end: &[u8]| end.is_empty() || key < end;
        match begin {
            Begin::At(begin) if &begin[..] <= key => {
                is_before_end(interval_end)
                    || is_before_end(self.last_end(place))
                        && &begin[..] < end
                        && (self.finds(smaller, key, end) || self.finds(larger, key, end))
            }
            _ => self.finds(smaller, key, end),
        }
    }
}
