//! Running totals of the usage of chosen prefixes.
//!
//! The index can sum any range, but it walks the history of the keys at both ends, which is slow if
//! they are rewritten often.

use std::sync::Arc;

use bytes::Bytes;

use super::leaf::Head;
use super::range::KeyRange;
use super::tree::Tree;
use etcd_base::keys::prefix_end;
use etcd_base::pb::inspectpb::Usage;

#[derive(Clone, Debug)]
pub(crate) struct Tallies {
    /// The prefixes in order, each with the index of its longest proper prefix among them.
    prefixes: Arc<[(Bytes, Option<usize>)]>,
    usage: Vec<Usage>,
}

impl Tallies {
    /// `prefixes` are distinct and in order.
    pub(super) fn new(prefixes: impl Iterator<Item = Bytes>, tree: &Tree) -> Self {
        let mut linked = Vec::new();
        for prefix in prefixes {
            let parent = covering(&linked, &prefix).next();
            linked.push((prefix, parent));
        }
        let mut tallies = Self {
            prefixes: linked.into(),
            usage: Vec::new(),
        };
        tallies.recount(tree);
        tallies
    }

    /// The totals, in the order of the prefixes.
    pub(crate) fn usage(&self) -> &[Usage] {
        &self.usage
    }

    /// The positions of the prefixes that a key begins with.
    pub(crate) fn covering<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
        covering(&self.prefixes, key)
    }

    pub(super) fn recount(&mut self, tree: &Tree) {
        let usage =
            |(prefix, _): &(Bytes, _)| tree.usage(&KeyRange::new(prefix, &prefix_end(prefix)));
        self.usage = self.prefixes.iter().map(usage).collect();
    }

    /// Holds only while no compaction is being pruned.
    #[cfg(any(test, feature = "test-support"))]
    pub(super) fn check_invariants(&self, tree: &Tree) {
        assert!(self.prefixes.is_sorted_by(|a, b| a.0 < b.0));
        for (at, (prefix, parent)) in self.prefixes.iter().enumerate() {
            let mut earlier = self.prefixes[..at].iter();
            assert_eq!(
                *parent,
                earlier.rposition(|other| prefix.starts_with(&other.0))
            );
        }
        let mut recounted = self.clone();
        recounted.recount(tree);
        assert_eq!(self.usage, recounted.usage);
    }

    /// Accounts for a new revision of a key.
    pub(super) fn follow(&mut self, key: &[u8], head: &Head, previous: Option<&Head>) {
        for at in covering(&self.prefixes, key) {
            match previous {
                Some(previous) => head.supersede(previous, &mut self.usage[at]),
                None => self.usage[at].add(head.usage()),
            }
        }
    }
}

/// Every prefix of a key is also a prefix of the last one that sorts before the key.
fn covering<'a>(
    prefixes: &'a [(Bytes, Option<usize>)],
    key: &'a [u8],
) -> impl Iterator<Item = usize> + 'a {
    let last = prefixes
        .partition_point(|(prefix, _)| **prefix <= *key)
        .checked_sub(1);
    let ancestors = std::iter::successors(last, |at| prefixes[*at].1);
    ancestors.filter(|at| key.starts_with(&prefixes[*at].0))
}
