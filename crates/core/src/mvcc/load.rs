//! Loads the index from stored rows at startup without reading values.
//!
//! The database has rows in the order of history, and the index needs them by key. They are
//! collected and sorted (`collected.rs`), and the tree is built bottom-up (`build.rs`), which
//! avoids an insertion per row. Parts of the key space can be built on several cores.
//!
//! Rows must arrive in ascending revisions; one that contradicts the others fails the load. An
//! unfinished compaction is resumed.

use std::sync::Arc;

use bytes::Bytes;

use super::MvccError;
use super::build::Builder;
use super::collected::{Collected, RowPosition};
use super::engine::{Mvcc, Pruning};
use super::fork::{Fork, Sequential};
use super::leaf::Head;
use super::limits::StoreLimits;
use super::record::stored_bytes;
use etcd_base::types::{LeaseId, Revision};
use etcd_storage::store::{Change, RowRef, Values};

/// The state of compaction stored with the rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactMarks {
    /// The last requested compaction.
    pub scheduled: Option<i64>,
    /// The last compaction whose revisions have all been removed.
    pub finished: Option<i64>,
}

/// Collects all rows of the history, oldest first, and builds the store from them.
#[derive(Default)]
pub struct Loader {
    rows: Collected,
    last: Revision,
    broken: Option<MvccError>,
}

impl Loader {
    pub fn with_limits(limits: &'static StoreLimits) -> Self {
        let mut loader = Self::default();
        loader.rows.limits = limits;
        loader
    }

    /// Adds the next row. Errors are reported by [`Loader::finish`].
    pub fn push(&mut self, row: RowRef<'_>) {
        if self.broken.is_some() {
            return;
        }
        let row = with_marker_alive(row);
        if let Err(reason) = check(&row, self.last) {
            self.broken = Some(MvccError::Broken {
                revision: row.revision,
                reason,
            });
            return;
        }
        self.last = row.revision;
        self.rows.push(row.key, head(&row), row.tombstone);
    }

    /// Adds rows that are all newer.
    pub fn append(&mut self, newer: Self) {
        self.broken = self.broken.take().or(newer.broken);
        self.rows.append(newer.rows);
        self.last = self.last.max(newer.last);
    }

    /// Builds the store from the collected rows.
    ///
    /// Resumes an unfinished compaction: [`Mvcc::prune`] then has work to do.
    pub fn finish(self, marks: CompactMarks, values: Arc<Values>) -> Result<Mvcc, MvccError> {
        Ok(self.finish_on(&Sequential, marks, values)?.0)
    }

    /// Like [`Loader::finish`], but on several cores. Also returns the keys that are attached to
    /// leases.
    pub fn finish_on(
        mut self,
        cores: &impl Fork,
        marks: CompactMarks,
        values: Arc<Values>,
    ) -> Result<(Mvcc, Vec<(Bytes, LeaseId)>), MvccError> {
        if let Some(broken) = self.broken.take() {
            return Err(broken);
        }
        let mut mvcc = Mvcc::new(values);
        mvcc.revision = mvcc.revision.max(self.last.main);
        let places = self.rows.sort(cores);
        let built = self.build(cores, &places);
        mvcc.stored_bytes = built.stored_bytes;
        mvcc.tombstone_bytes = built.tombstone_bytes;
        mvcc.tree = built.tree.finish(self.rows.limits);
        mvcc.load_marks(marks);
        Ok((mvcc, built.leased))
    }

    /// Builds the leaves for some keys.
    fn build(&self, cores: &impl Fork, places: &[RowPosition]) -> Built {
        if places.len() > self.rows.limits.forked_rows_min {
            let middle = places.len() / 2;
            let next_key = places[middle..].iter().position(|row| row.begins_key());
            if let Some(more) = next_key {
                let (one, other) = places.split_at(middle + more);
                let (mut one, other) =
                    cores.both(|| self.build(cores, one), || self.build(cores, other));
                one.append(other);
                return one;
            }
        }
        let mut built = Built::default();
        for places in places.chunk_by(|_, next| !next.begins_key()) {
            self.build_key(&mut built, places);
        }
        built
    }

    /// Adds a key with its revisions, oldest first.
    fn build_key(&self, built: &mut Built, places: &[RowPosition]) {
        for (number, place) in places.iter().rev().enumerate() {
            let (head, tombstone) = self.rows.row(*place);
            match number {
                0 => {
                    let key = self.rows.key(*place);
                    built.tree.key(key, head, self.rows.limits);
                    if !tombstone {
                        built.tombstone_bytes += Change::tombstone_bytes(key.len());
                    }
                    if head.lease != 0 {
                        let key = Bytes::copy_from_slice(key);
                        built.leased.push((key, LeaseId(head.lease)));
                    }
                }
                _ => built.tree.older(head),
            }
            built.stored_bytes += stored_bytes(head.record_bytes, tombstone);
        }
    }
}

/// What is built from the rows of some keys.
#[derive(Default)]
struct Built {
    tree: Builder,
    stored_bytes: u64,
    tombstone_bytes: u64,
    leased: Vec<(Bytes, LeaseId)>,
}

impl Built {
    /// Adds what was built from greater keys.
    fn append(&mut self, mut greater: Self) {
        self.tree.append(greater.tree);
        self.stored_bytes += greater.stored_bytes;
        self.tombstone_bytes += greater.tombstone_bytes;
        self.leased.append(&mut greater.leased);
    }
}

impl Mvcc {
    fn load_marks(&mut self, marks: CompactMarks) {
        let compacted = marks.finished.max(marks.scheduled);
        self.compact_revision = compacted.unwrap_or(self.compact_revision);
        // A compaction of everything may have left no row with the current revision.
        self.revision = self.revision.max(self.compact_revision);
        if let Some(revision) = marks.scheduled.filter(|_| marks.scheduled > marks.finished) {
            self.pruning.push_back(Pruning {
                revision,
                from: Vec::new(),
                puts: None,
            });
        }
    }
}

fn head(row: &RowRef<'_>) -> Head {
    Head {
        revision: row.revision,
        create_revision: row.create_revision,
        version: if row.tombstone { 0 } else { row.version },
        lease: row.lease,
        record_bytes: row.record_bytes,
    }
}

/// A restore with a raised revision leaves a row without any content. etcd treats it as a put of
/// the empty key, which no request can name, and includes it in its hashes as long as that key
/// exists.
fn with_marker_alive(mut row: RowRef<'_>) -> RowRef<'_> {
    if row.key.is_empty() && !row.tombstone && row.version == 0 {
        row.version = 1;
        row.create_revision = row.revision.main;
    }
    row
}

fn check(row: &RowRef<'_>, last: Revision) -> Result<(), &'static str> {
    if row.revision <= last {
        return Err("it is not above the previous one");
    }
    if u32::try_from(row.revision.sub).is_err() {
        return Err("its sub revision is out of range");
    }
    if !row.tombstone && row.version < 1 {
        return Err("its version is not positive");
    }
    Ok(())
}
