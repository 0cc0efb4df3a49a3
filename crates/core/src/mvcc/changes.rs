//! Past changes, for watchers that start at an old revision or have fallen behind.
//!
//! There are two ways to find them. If a range has few changes, the index lists their revisions,
//! which are then sorted. Otherwise the rows of all keys are scanned in revision order, and
//! filtered.
//!
//! Either way, a batch is in the order of history, has whole main revisions, and lacks no change of
//! the range before its `next`. If a compaction may have removed one, the read fails.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::MvccError;
use super::keys::KeyRef;
use super::range::KeyRange;
use super::record::fields;
use super::view::View;
use etcd_base::types::Revision;
use etcd_storage::store::{RevisionRow, StoreError};

/// A past change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastChange {
    /// Revision, key and metadata.
    pub row: RevisionRow,
    /// The stored record of a put; empty for a deletion.
    pub record: Bytes,
}

/// A batch of past changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// In historical order; main revisions are never split.
    pub changes: Vec<PastChange>,
    /// The main revision to continue from.
    pub next: i64,
}

impl View {
    /// The changes to a range's keys at main revisions >= `from`, in order. Returns about
    /// `changes_max`, or fewer if they are large or there are many unrelated changes in between.
    /// There may be more unless `next` is above the view's revision.
    ///
    /// Fails with [`MvccError::Compacted`] if changes may be missing, and with the store's error if
    /// a record at `from` is corrupt. Changes before a corrupt record are returned first.
    pub fn changes(
        &self,
        range: &KeyRange<'_>,
        from: i64,
        changes_max: usize,
    ) -> Result<Changes, MvccError> {
        self.changes_within(range, from, changes_max, u64::MAX)
    }

    /// Like [`Self::changes`], but reads no further main revision once the records have reached
    /// `bytes_max`.
    pub(crate) fn changes_within(
        &self,
        range: &KeyRange<'_>,
        from: i64,
        changes_max: usize,
        bytes_max: u64,
    ) -> Result<Changes, MvccError> {
        let bytes_max = bytes_max.min(self.limits().changes_bytes_max);
        if from < self.compact_revision {
            return Err(MvccError::Compacted);
        }
        match self.indexed_revisions(range, from) {
            Some(revisions) => self.read_index(revisions, from, changes_max.max(1), bytes_max),
            None => self.read_rows(range, from, changes_max.max(1), bytes_max),
        }
    }

    /// The revisions of a range's keys at or above `from`, unless there are too many.
    fn indexed_revisions(
        &self,
        range: &KeyRange<'_>,
        from: i64,
    ) -> Option<Vec<(Revision, bool, KeyRef<'_>, u32)>> {
        let mut revisions = Vec::new();
        let full = self.tree.walk_changed(range, from, |leaf, at| {
            let key = leaf.keys().get(at);
            let end = leaf.revisions(at, |revision, tombstone, record_bytes| {
                if revision.main < from {
                    return ControlFlow::Break(false);
                }
                revisions.push((revision, tombstone, key, record_bytes));
                if revisions.len() >= self.limits().index_revisions_max {
                    return ControlFlow::Break(true);
                }
                ControlFlow::Continue(())
            });
            match end {
                ControlFlow::Break(true) => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            }
        });
        full.is_continue().then_some(revisions)
    }

    fn read_index(
        &self,
        mut revisions: Vec<(Revision, bool, KeyRef<'_>, u32)>,
        from: i64,
        changes_max: usize,
        bytes_max: u64,
    ) -> Result<Changes, MvccError> {
        revisions.sort_unstable_by_key(|one| one.0);
        let count = fitting(revisions.iter().map(|one| one.3), bytes_max);
        let next = cut(&mut revisions, changes_max.min(count), |one| one.0.main);
        let rows = revisions.into_iter().map(|(revision, tombstone, key, _)| {
            (
                RevisionRow {
                    revision,
                    tombstone,
                    key: key.to_bytes(),
                    create_revision: 0,
                    version: 0,
                    lease: 0,
                    record_bytes: 0,
                },
                true,
            )
        });
        let (changes, corrupt) = self.with_records(rows.collect(), from)?;
        Ok(Changes {
            changes,
            next: corrupt.or(next).unwrap_or(self.revision + 1),
        })
    }

    fn read_rows(
        &self,
        range: &KeyRange<'_>,
        from: i64,
        rows_max: usize,
        bytes_max: u64,
    ) -> Result<Changes, MvccError> {
        let rows = self.values.rows(from, self.revision + 1, rows_max)?;
        let next = match rows.last() {
            Some(last) => last.revision.main + 1,
            None => self.revision + 1,
        };
        let matching = rows.into_iter().filter(|row| range.contains(&row.key));
        let mut matching: Vec<_> = matching.map(|row| (row, false)).collect();
        let count = fitting(matching.iter().map(|(row, _)| row.record_bytes), bytes_max);
        let next = cut(&mut matching, count, |(row, _)| row.revision.main).unwrap_or(next);
        let (changes, corrupt) = self.with_records(matching, from)?;
        if self.values.pruned_revision() > from {
            return Err(MvccError::Compacted);
        }
        let next = corrupt.unwrap_or(next);
        Ok(Changes { changes, next })
    }

    /// Adds the records and, if the rows lack it, the metadata they contain. If a record at a main
    /// revision after `from` is corrupt, stops before that revision and returns it.
    fn with_records(
        &self,
        mut rows: Vec<(RevisionRow, bool)>,
        from: i64,
    ) -> Result<(Vec<PastChange>, Option<i64>), MvccError> {
        let mut corrupt = None;
        let mut records = loop {
            let puts = rows.iter().filter(|(row, _)| !row.tombstone);
            let revisions: Vec<_> = puts.map(|(row, _)| row.revision).collect();
            match self.values.records(&revisions, false) {
                Err(StoreError::DamagedRecord { revision, .. }) if revision.main > from => {
                    rows.retain(|(row, _)| row.revision.main < revision.main);
                    corrupt = Some(revision.main);
                }
                read => break read?.into_iter(),
            }
        };
        let changes = rows.into_iter().map(|(mut row, lacks_metadata)| {
            if row.tombstone {
                let record = Bytes::new();
                return Ok(PastChange { row, record });
            }
            let record = records.next().flatten().ok_or(MvccError::Compacted)?;
            if lacks_metadata {
                let fields = fields(row.revision, &record)?;
                row.create_revision = fields.create_revision;
                row.version = fields.version;
                row.lease = fields.lease;
                row.record_bytes = record.len() as u32;
            }
            Ok(PastChange { row, record })
        });
        Ok((changes.collect::<Result<_, MvccError>>()?, corrupt))
    }
}

/// How many records of these lengths are read at once: at least one.
fn fitting(lengths: impl Iterator<Item = u32>, bytes_max: u64) -> usize {
    let mut bytes = 0;
    let has_room = |length: &u32| {
        let had_room = bytes < bytes_max;
        bytes += u64::from(*length);
        had_room
    };
    lengths.take_while(has_room).count()
}

/// Truncates a list to `max` items, but never within the first main revision, and returns the main
/// revision at which it was truncated.
fn cut<T>(items: &mut Vec<T>, max: usize, main: impl Fn(&T) -> i64) -> Option<i64> {
    let over = main(items.get(max)?);
    let mut end = items.partition_point(|item| main(item) < over);
    if end == 0 {
        end = items.partition_point(|item| main(item) <= over);
    }
    let next = items.get(end).map(&main);
    items.truncate(end);
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncation_never_splits_a_main_revision() {
        let cases: [(&[i64], usize, &[i64], Option<i64>); 5] = [
            (&[2, 3, 4], 5, &[2, 3, 4], None),
            (&[2, 3, 4], 2, &[2, 3], Some(4)),
            (&[2, 3, 3, 4], 2, &[2], Some(3)),
            (&[2, 2, 2, 4], 2, &[2, 2, 2], Some(4)),
            (&[2, 2, 2], 2, &[2, 2, 2], None),
        ];
        for (mains, max, left, next) in cases {
            let mut items = mains.to_vec();
            assert_eq!(cut(&mut items, max, |main| *main), next);
            assert_eq!(items, left);
        }
    }
}
