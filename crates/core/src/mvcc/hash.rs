//! HashKV: a hash that is equal on members with the same history.
//!
//! Like etcd's hash of its `key` bucket, it is the CRC-32C of the word `key` followed by the
//! database key and record of each revision in historical order. Revisions that a compaction
//! removes must not count, whether or not they have already been removed: at or below the compact
//! revision, only the latest revision of each existing key counts.
//!
//! etcd has one exception: if its set of revisions to keep is empty, all that the last compaction
//! left counts. For HashKV, that set omits every key with a tombstone at the hashed revision. For a
//! compaction it includes those tombstones, so the exception never applies.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use super::MvccError;
use super::leaf::Found;
use super::range::KeyRange;
use super::read::batches;
use super::record::tombstone;
use super::view::View;
use etcd_storage::store::{Lookup, RevisionRow};

/// Number of rows read at a time.
pub(super) const ROWS: usize = 1024;
/// Number of compaction hashes kept.
const COMPACTION_HASHES_MAX: usize = 10;

/// A hash and the history it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    pub hash: u32,
    /// The compact revision at the time; -1: none.
    pub compact_revision: i64,
    /// The last revision covered.
    pub revision: i64,
    /// Another hash of the same data, which only a revision that deletes all keys can have. A
    /// member computes it until it has applied the compaction at that revision, and the records of
    /// releases up to 0.2.0+d6e76ab contain it. A mismatch with another member is then no
    /// evidence of corruption.
    pub legacy_hash: Option<u32>,
}

impl KvHash {
    /// Whether a hash that any release has recorded is of the same data.
    pub fn matches(&self, recorded: u32) -> bool {
        self.hash == recorded || self.legacy_hash == Some(recorded)
    }
}

/// A hash being computed.
pub struct Hashing {
    view: View,
    so_far: KvHash,
    /// The revision at which keys must exist for their compacted revisions to count.
    state: i64,
    /// The same for [`KvHash::legacy_hash`].
    legacy_state: i64,
    /// Start of the next step.
    from: i64,
}

impl Hashing {
    fn new(view: &View, compact_revision: i64, revision: i64, keeps_any: bool) -> Self {
        let state = |any| if any { revision } else { compact_revision };
        let (state, legacy_state) = (state(keeps_any), state(view.any_alive(revision, |_| true)));
        let hash = crc32c::crc32c(b"key");
        Self {
            so_far: KvHash {
                hash,
                compact_revision,
                revision,
                legacy_hash: (legacy_state != state).then_some(hash),
            },
            state,
            legacy_state,
            view: view.clone(),
            from: 0,
        }
    }

    /// Processes about a thousand records; returns the hash when it is complete.
    ///
    /// Fails with [`MvccError::Stale`] if a compaction has removed records in the meantime; start
    /// again with a new view.
    pub fn step(&mut self) -> Result<Option<KvHash>, MvccError> {
        let KvHash {
            compact_revision,
            revision,
            ..
        } = self.so_far;
        if self.from <= revision {
            let rows = self.view.values.rows(self.from, revision + 1, ROWS)?;
            if let Some(last) = rows.last() {
                self.from = last.revision.main + 1;
                let append = |hash, state| {
                    let counted = rows.iter().filter(|row| {
                        row.revision.main > compact_revision
                            || !row.tombstone && self.view.is_newest(row, state)
                    });
                    let counted: Vec<_> = counted.collect();
                    batches(&counted, |row| row.record_bytes)
                        .try_fold(hash, |hash, rows| self.view.append(hash, rows))
                };
                self.so_far.hash = append(self.so_far.hash, self.state)?;
                if let Some(hash) = &mut self.so_far.legacy_hash {
                    *hash = append(*hash, self.legacy_state)?;
                }
                return Ok(None);
            }
        }
        if self.view.values.pruned_revision() > compact_revision {
            return Err(MvccError::Stale);
        }
        self.so_far
            .legacy_hash
            .take_if(|hash| *hash == self.so_far.hash);
        Ok(Some(self.so_far))
    }

    /// Runs all steps, for background threads.
    pub fn finish(mut self) -> Result<KvHash, MvccError> {
        loop {
            if let Some(hash) = self.step()? {
                return Ok(hash);
            }
        }
    }
}

impl View {
    /// Starts hashing all revisions up to `revision`; 0: all. This reads every record.
    pub fn hash_kv(&self, revision: i64) -> Result<Hashing, MvccError> {
        let at = match revision {
            at if at > self.revision => return Err(MvccError::FutureRevision),
            at if at > 0 && at < self.compact_revision => return Err(MvccError::Compacted),
            0 => self.revision,
            at => at,
        };
        let keeps_any = self.any_alive(at, |found| {
            found.revision.main < at || !self.has_tombstone(&found.key.to_vec(), at)
        });
        Ok(Hashing::new(self, self.compact_revision, at, keeps_any))
    }

    /// Starts computing the hash for a compaction at `revision`: of everything up to there, as left
    /// by the previous compaction at `previous`. [`prune`](super::Mvcc::prune) must not run between
    /// the compaction and the end of hashing; if it does, this fails with [`MvccError::Stale`].
    pub fn hash_compaction(&self, previous: i64, revision: i64) -> Result<KvHash, MvccError> {
        Hashing::new(self, previous, revision, true).finish()
    }

    pub(super) fn any_alive(&self, revision: i64, matches: impl Fn(Found<'_>) -> bool) -> bool {
        let all = KeyRange::new(&[], &[0]);
        let walk = self.tree.walk(&all, revision, 0, |found| {
            if matches(found) {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        walk.is_break()
    }

    /// Whether a transaction deleted a key, even if it then put it again.
    fn has_tombstone(&self, key: &[u8], main: i64) -> bool {
        let mut found = false;
        self.tree.revisions(key, |revision, is_tombstone| {
            if revision.main < main {
                return ControlFlow::Break(());
            }
            found |= is_tombstone && revision.main == main;
            ControlFlow::Continue(())
        });
        found
    }

    pub(super) fn is_newest(&self, row: &RevisionRow, revision: i64) -> bool {
        let newest = self.tree.get(&row.key, revision);
        newest.is_some_and(|newest| newest.revision == row.revision)
    }

    fn append(&self, mut hash: u32, rows: &[&RevisionRow]) -> Result<u32, MvccError> {
        self.hashed_bytes(rows, |_, part| hash = crc32c::crc32c_append(hash, part))?;
        Ok(hash)
    }

    /// Calls `visit` with the parts of what a hash covers of some rows, each with its main
    /// revision.
    pub(super) fn hashed_bytes(
        &self,
        rows: &[&RevisionRow],
        mut visit: impl FnMut(i64, &[u8]),
    ) -> Result<(), MvccError> {
        let puts = rows.iter().filter(|row| !row.tombstone);
        let revisions: Vec<_> = puts.map(|row| row.revision).collect();
        let mut rows = rows.iter();
        // Visits the tombstones before the next put, and that put with its record.
        let mut advance = |record: &[u8]| {
            for row in &mut rows {
                let main = row.revision.main;
                visit(main, &row.revision.to_key());
                if !row.tombstone {
                    return visit(main, record);
                }
                visit(main, b"t");
                visit(main, &tombstone(&row.key));
            }
        };
        let mut lookup = Lookup::UNCACHED;
        if self.values.visit(&revisions, &mut lookup, &mut advance)? < revisions.len() {
            return Err(MvccError::Stale);
        }
        // Only tombstones are left.
        advance(&[]);
        Ok(())
    }
}

/// Hashes of the latest compactions. HashKV at their revisions is served from here, and members
/// compare them with each other.
#[derive(Clone, Debug, Default)]
pub struct CompactionHashes(VecDeque<KvHash>);

impl CompactionHashes {
    pub fn push(&mut self, hash: KvHash) {
        self.0.push_back(hash);
        if self.0.len() > COMPACTION_HASHES_MAX {
            self.0.pop_front();
        }
    }

    /// The hash of the compaction at `revision`.
    pub fn at(&self, revision: i64) -> Option<KvHash> {
        self.iter().find(|hash| hash.revision == revision)
    }

    /// All hashes, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = KvHash> + '_ {
        self.0.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::super::usage::tests::store;

    #[test]
    fn a_compaction_at_the_last_deletion_hashes_only_the_tombstone() {
        let mut mvcc = store(&[("k", 1)]);
        mvcc.compact(2).unwrap();
        let mut write = mvcc.write();
        write.delete_keys(["k"]);
        write.finish();
        let plain = mvcc.view().hash_kv(3).unwrap().finish().unwrap();
        let compaction = mvcc.view().hash_compaction(2, 3).unwrap();
        let hashed = b"key\0\0\0\0\0\0\0\x03_\0\0\0\0\0\0\0\0t\x0a\x01k";
        assert_eq!(compaction.hash, crc32c::crc32c(hashed));
        assert_eq!(compaction.legacy_hash, Some(plain.hash));
        assert_eq!(plain.legacy_hash, None);
    }
}
