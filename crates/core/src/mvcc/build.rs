//! Builds the index bottom-up from sorted keys.

use super::history::Row;
use super::keys::{KeyRef, Keys, separator};
use super::leaf::{Head, Leaf};
use super::limits::StoreLimits;
use super::tree::{Child, Inner, Tree, TreeNode};

/// A new node is not quite full, so that the next put does not split it.
fn initial_size(size_max: usize) -> usize {
    size_max * 7 / 8
}

#[derive(Default)]
pub(super) struct Builder {
    /// The leaf being filled: all keys, and where each ends.
    keys: Vec<u8>,
    ends: Vec<usize>,
    heads: Vec<Head>,
    older: Vec<Row>,
    /// Finished nodes, each with the separator before it.
    nodes: Vec<(Vec<u8>, Child)>,
    last_key: Vec<u8>,
}

impl Builder {
    /// Adds the next key with its latest revision.
    pub(super) fn key(&mut self, key: &[u8], head: Head, limits: &StoreLimits) {
        if self.heads.len() == initial_size(limits.leaf_keys_max) {
            self.finish_leaf();
        }
        self.keys.extend_from_slice(key);
        self.ends.push(self.keys.len());
        self.heads.push(head);
    }

    /// Adds the next older revision of the last key.
    pub(super) fn older(&mut self, older: Head) {
        let tag = self.heads.len().saturating_sub(1) as u32;
        self.older.push(older.row(tag));
    }

    /// Adds what was built from greater keys.
    pub(super) fn append(&mut self, mut greater: Self) {
        self.finish_leaf();
        greater.finish_leaf();
        let last_key = self.last_key.as_slice();
        if let Some((between, first)) = greater.nodes.first_mut()
            && let TreeNode::Leaf(leaf) = &*first.node
            && !self.nodes.is_empty()
        {
            *between = separator(last_key.into(), leaf.keys().get(0));
        }
        self.nodes.append(&mut greater.nodes);
        self.last_key = greater.last_key;
    }

    pub(super) fn finish(mut self, limits: &'static StoreLimits) -> Tree {
        self.finish_leaf();
        while self.nodes.len() > 1 {
            self.nodes = level(std::mem::take(&mut self.nodes), limits);
        }
        match self.nodes.pop() {
            Some((_, root)) => Tree { root, limits },
            None => Tree::new(limits),
        }
    }

    fn finish_leaf(&mut self) {
        if self.heads.is_empty() {
            return;
        }
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        let places: Vec<_> = starts.zip(self.ends.iter().copied()).collect();
        let keys = places
            .iter()
            .map(|&(start, end)| KeyRef::from(&self.keys[start..end]));
        let between = match keys.clone().next() {
            Some(first) if !self.nodes.is_empty() => {
                separator(self.last_key.as_slice().into(), first)
            }
            _ => Vec::new(),
        };
        let last_key = keys.clone().next_back().map(KeyRef::to_vec);
        let older = std::mem::take(&mut self.older);
        let leaf = Leaf::load(keys, self.heads.drain(..), older);
        self.nodes.push((between, Child::new(TreeNode::Leaf(leaf))));
        self.last_key = last_key.unwrap_or_default();
        self.keys.clear();
        self.ends.clear();
    }
}

/// Builds the level above some nodes.
fn level(nodes: Vec<(Vec<u8>, Child)>, limits: &StoreLimits) -> Vec<(Vec<u8>, Child)> {
    // Distribute them evenly, so that the last node is not nearly empty.
    let parents = nodes
        .len()
        .div_ceil(initial_size(limits.inner_children_max));
    let (share, extra) = (nodes.len() / parents, nodes.len() % parents);
    let mut nodes = nodes.into_iter();
    (0..parents)
        .map(|at| {
            let some = nodes.by_ref().take(share + usize::from(at < extra));
            let (separators, children): (Vec<_>, Vec<_>) = some.unzip();
            let inner = Inner {
                separators: Keys::pack(separators[1..].iter().map(|key| key.as_slice().into())),
                children,
            };
            let before = separators.into_iter().next().unwrap_or_default();
            (before, Child::new(TreeNode::Inner(inner)))
        })
        .collect()
}
