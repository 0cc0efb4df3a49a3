//! Removes compacted revisions from the index leaf by leaf, so that it can be done in small steps.
//!
//! Each node's summary says whether it has prunable keys, so a step skips all subtrees without any.
//! It replaces one leaf, copies the nodes above it if a view shares them, and merges small
//! neighbours. The position between steps is a key, so writes may change the tree meanwhile.

use std::sync::Arc;

use super::history::Row;
use super::keys::{KeyRef, Keys};
use super::leaf::{Leaf, Summary};
use super::limits::StoreLimits;
use super::tree::{Child, Inner, Tree, TreeNode};

impl Tree {
    /// Prunes the next leaf with prunable keys, starting with the one that contains `from`. Returns
    /// where to continue (`None`: this was the last) and the number of keys examined.
    pub(super) fn prune_next(
        &mut self,
        from: &[u8],
        revision: i64,
        removed: impl FnMut(Row),
    ) -> (Option<Vec<u8>>, usize) {
        let Some((leaf, upper)) = next_prunable(&self.root, from, None) else {
            return (None, 0);
        };
        let upper = upper.map(KeyRef::to_vec);
        let looked_at = leaf.len();
        if let Some(pruned) = leaf.pruned(revision, self.limits, removed) {
            let key = leaf.keys().get(0).to_vec();
            replace(&mut self.root, &key, pruned, self.limits);
            self.lower_root();
        }
        (upper, looked_at)
    }

    fn lower_root(&mut self) {
        while let TreeNode::Inner(inner) = &*self.root.node {
            match inner.children.as_slice() {
                [] => self.root = Child::new(TreeNode::Leaf(Leaf::default())),
                [only] => self.root = only.clone(),
                _ => break,
            }
        }
    }
}

/// The first leaf with prunable keys that may have keys at or above `from`, and the separator after
/// it.
fn next_prunable<'a>(
    child: &'a Child,
    from: &[u8],
    upper: Option<KeyRef<'a>>,
) -> Option<(&'a Leaf, Option<KeyRef<'a>>)> {
    if child.summary.prunable == 0 {
        return None;
    }
    match &*child.node {
        TreeNode::Leaf(leaf) => Some((leaf, upper)),
        TreeNode::Inner(inner) => (inner.child_of(from)..inner.children.len()).find_map(|at| {
            let last = at + 1 == inner.children.len();
            let upper = if last {
                upper
            } else {
                Some(inner.separators.get(at))
            };
            next_prunable(&inner.children[at], from, upper)
        }),
    }
}

/// Replaces the leaf that contains `key`. `child` may end up without keys or children.
fn replace(child: &mut Child, key: &[u8], leaf: Leaf, limits: &StoreLimits) {
    let node = Arc::make_mut(&mut child.node);
    match node {
        TreeNode::Leaf(old) => *old = leaf,
        TreeNode::Inner(inner) => {
            let at = inner.child_of(key);
            replace(&mut inner.children[at], key, leaf, limits);
            inner.rebalance(at, limits);
        }
    }
    child.summary = Summary {
        newest: child.summary.newest,
        ..node.summary()
    };
}

impl TreeNode {
    fn is_empty(&self) -> bool {
        match self {
            Self::Leaf(leaf) => leaf.len() == 0,
            Self::Inner(inner) => inner.children.is_empty(),
        }
    }

    fn is_small(&self, limits: &StoreLimits) -> bool {
        match self {
            Self::Leaf(leaf) => leaf.len() < limits.leaf_keys_max / 4,
            Self::Inner(inner) => inner.children.len() < limits.inner_children_max / 4,
        }
    }
}

impl Inner {
    /// Removes a child that has become empty, and merges one that has become small with a
    /// neighbour.
    fn rebalance(&mut self, at: usize, limits: &StoreLimits) {
        if self.children[at].node.is_empty() {
            self.children.remove(at);
            if self.separators.len() > 0 {
                self.separators.remove(at.saturating_sub(1));
            }
        } else if self.children[at].node.is_small(limits) {
            let _ = self.join(at, limits) || at > 0 && self.join(at - 1, limits);
        }
    }

    /// Merges a child with the next one if they fit.
    fn join(&mut self, at: usize, limits: &StoreLimits) -> bool {
        let Some(right) = self.children.get(at + 1) else {
            return false;
        };
        let joined = match (&*self.children[at].node, &*right.node) {
            (TreeNode::Leaf(left), TreeNode::Leaf(right)) => {
                let mut left = left.clone();
                left.join(right, limits).then_some(TreeNode::Leaf(left))
            }
            (TreeNode::Inner(left), TreeNode::Inner(right)) => left
                .joined(self.separators.get(at), right, limits)
                .map(TreeNode::Inner),
            _ => None,
        };
        let Some(joined) = joined else {
            return false;
        };
        self.children[at] = Child::new(joined);
        self.children.remove(at + 1);
        self.separators.remove(at);
        true
    }

    fn joined(&self, between: KeyRef<'_>, right: &Self, limits: &StoreLimits) -> Option<Self> {
        if self.children.len() + right.children.len() > limits.inner_children_max * 3 / 4 {
            return None;
        }
        let left = self.separators.iter();
        let separators = left.chain([between]).chain(right.separators.iter());
        Some(Self {
            separators: Keys::pack(separators),
            children: [self.children.as_slice(), &right.children].concat(),
        })
    }
}
