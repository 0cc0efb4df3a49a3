//! Checks the invariants of the index. Only tests call this.

use super::engine::Mvcc;
use super::limits::StoreLimits;
use super::tree::{Child, Tree, TreeNode};

/// The shape of the index, from which tests tell which paths they have reached.
#[derive(Default)]
pub struct Shape {
    /// The first key under each node, level by level from the leaves up.
    pub levels: Vec<Vec<Vec<u8>>>,
    /// The longest chain of history blocks.
    pub blocks: usize,
}

impl Mvcc {
    /// Panics if an invariant of the index, the tallies or the value cache is violated.
    pub fn check_invariants(&self) -> Shape {
        self.values.check_invariants();
        if let Some(tallies) = self.tallies.as_ref().filter(|_| self.pruning.is_empty()) {
            tallies.check_invariants(&self.tree);
        }
        self.tree.check_invariants()
    }
}

impl Tree {
    pub(super) fn check_invariants(&self) -> Shape {
        let mut shape = Shape::default();
        match &*self.root.node {
            TreeNode::Leaf(leaf) if leaf.len() == 0 => return shape,
            TreeNode::Leaf(_) => {}
            TreeNode::Inner(root) => assert!(root.children.len() > 1, "a root with one child"),
        }
        check(&self.root, None, None, &mut shape, self.limits);
        shape
    }
}

/// Returns the height and the first key of a subtree.
fn check(
    child: &Child,
    low: Option<&[u8]>,
    high: Option<&[u8]>,
    shape: &mut Shape,
    limits: &StoreLimits,
) -> (usize, Vec<u8>) {
    let summary = child.node.summary();
    assert_eq!(child.summary.usage, summary.usage);
    assert_eq!(child.summary.prunable, summary.prunable);
    assert!(child.summary.newest >= summary.newest);
    let (height, first) = match &*child.node {
        TreeNode::Leaf(leaf) => {
            leaf.check_invariants(limits);
            assert!(leaf.len() > 0, "an empty leaf");
            let (first, last) = (leaf.keys().get(0), leaf.keys().get(leaf.len() - 1));
            assert!(low.is_none_or(|low| first.compare(low).is_ge()));
            assert!(high.is_none_or(|high| last.compare(high).is_lt()));
            shape.blocks = shape.blocks.max(leaf.block_count());
            (0, first.to_vec())
        }
        TreeNode::Inner(inner) => {
            inner.separators.check_invariants();
            assert!(inner.children.len() <= limits.inner_children_max);
            assert_eq!(inner.separators.len() + 1, inner.children.len());
            let separators: Vec<_> = inner.separators.iter().map(|key| key.to_vec()).collect();
            let bound = |at: usize| separators.get(at).map(Vec::as_slice);
            let (height, first) = check(&inner.children[0], low, bound(0).or(high), shape, limits);
            for (at, child) in inner.children.iter().enumerate().skip(1) {
                assert_eq!(
                    check(child, bound(at - 1), bound(at).or(high), shape, limits).0,
                    height
                );
            }
            (height + 1, first)
        }
    };
    if shape.levels.len() == height {
        shape.levels.push(Vec::new());
    }
    shape.levels[height].push(first.clone());
    (height, first)
}
