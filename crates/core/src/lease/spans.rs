//! For each lease, a key range that contains all of its keys.
//!
//! Renewing a lease requires write permission on its keys, which only the state machine knows. A caller that may write the whole
//! range is authorized without asking it, so a keep-alive does not wait for writes. Ranges only grow until their lease is revoked.

use hashbrown::HashMap;

use super::Table;
use etcd_base::types::LeaseId;
use etcd_storage::store::Change;

#[derive(Debug, Default)]
pub struct Spans(HashMap<LeaseId, Span>);

#[derive(Debug)]
struct Span {
    first: Box<[u8]>,
    /// Exclusive; empty if the lease has only had one key.
    end: Box<[u8]>,
}

impl Spans {
    pub fn of(table: &Table) -> Self {
        let mut spans = Self::default();
        for (id, lease) in table.iter() {
            lease.keys.iter().for_each(|key| spans.attach(id, key));
        }
        spans
    }

    /// Follows a write transaction, like [`Table::follow`].
    pub fn follow(&mut self, changes: &[Change]) {
        let attached = changes
            .iter()
            .filter(|it| it.row.lease != 0 && it.row.lease != it.previous_lease);
        attached.for_each(|it| self.attach(LeaseId(it.row.lease), &it.row.key));
    }

    pub fn revoked(&mut self, id: LeaseId) {
        self.0.remove(&id);
    }

    /// The key and range end that cover a lease's keys; `None` if it has never had any.
    pub fn get(&self, id: LeaseId) -> Option<(&[u8], &[u8])> {
        self.0.get(&id).map(|span| (&*span.first, &*span.end))
    }

    fn attach(&mut self, id: LeaseId, key: &[u8]) {
        let after = |key: &[u8]| [key, &[0]].concat().into_boxed_slice();
        let span = self.0.entry(id).or_insert_with(|| Span {
            first: key.into(),
            end: Box::default(),
        });
        if *key != *span.first && span.end.is_empty() {
            span.end = after(&span.first);
        }
        if *key < *span.first {
            span.first = key.into();
        } else if *key != *span.first && *key >= *span.end {
            span.end = after(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_span_is_the_smallest_range_with_all_keys(keys in prop::collection::vec(prop::collection::vec(0..3_u8, 1..4), 1..8)) {
            let mut spans = Spans::default();
            keys.iter().for_each(|key| spans.attach(LeaseId(1), key));
            let (first, last) = (keys.iter().min().unwrap(), keys.iter().max().unwrap());
            let end = if first == last { Vec::new() } else { [&last[..], &[0]].concat() };
            prop_assert_eq!(spans.get(LeaseId(1)), Some((&first[..], &end[..])));
            spans.revoked(LeaseId(1));
            prop_assert_eq!(spans.get(LeaseId(1)), None);
        }
    }
}
