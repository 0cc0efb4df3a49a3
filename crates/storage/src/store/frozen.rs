//! The complete state as of one checkpoint, for hashes and snapshots.
//!
//! Both are exact, or fail at a corrupt record that cannot be fetched from another member.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use redb::ReadableTable;

use super::database::Database;
use super::loaded::BucketTable;
use super::revisions::{Revisions, corrupt_record, record_of_row, row_of};
use super::schema::{
    BUCKETS, META_CONF_STATE, META_INDEX, META_STORAGE_VERSION, META_TERM, bucket_key,
    revision_key, revision_of,
};
use super::{Bucket, RowRef, StoreError};
use crate::bbolt::{Builder, Layout, RowSource, RowVisitor, SizeVisitor, WriteError};
use etcd_base::pb::raftpb::ConfState;
use etcd_base::types::Revision;

/// Name of the bucket of revisions, which is not a [`Bucket`].
pub(super) const KEY_BUCKET: &str = "key";
/// Marks a tombstone in the key of a revision.
const TOMBSTONE_MARK: u8 = b't';

/// The complete state as of the last checkpoint at the time of creation.
///
/// Space freed by later checkpoints is not reused while this exists, so do not keep it for long.
pub struct Frozen {
    revisions: Revisions,
    buckets: BucketTable,
    applied_index: u64,
    applied_term: u64,
    /// Puts that appear as deletions.
    omitted: BTreeSet<Revision>,
    /// Declared last, so that it is dropped after the tables.
    database: Arc<Database>,
}

impl Frozen {
    pub(super) fn new(database: Arc<Database>) -> Result<Self, StoreError> {
        let txn = database.begin_read()?;
        let mut frozen = Self {
            buckets: database.check(|| Ok(txn.open_table(BUCKETS)?))?,
            revisions: Revisions::open(&database, txn)?,
            applied_index: 0,
            applied_term: 0,
            omitted: BTreeSet::new(),
            database,
        };
        let number = |stored: &[u8]| stored.try_into().map_or(0, u64::from_be_bytes);
        frozen.applied_index = frozen.meta(META_INDEX, number)?;
        frozen.applied_term = frozen.meta(META_TERM, number)?;
        Ok(frozen)
    }

    fn meta<T: Default>(&self, key: &[u8], decode: impl Fn(&[u8]) -> T) -> Result<T, StoreError> {
        let key = bucket_key(Bucket::Meta, key);
        let stored = self
            .database
            .check(|| Ok(self.buckets.get(key.as_slice())?))?;
        Ok(stored.map_or_else(T::default, |stored| decode(stored.value())))
    }

    /// Shows these revisions as deletions of their keys. Without their rows, earlier values would
    /// reappear.
    pub fn omitting(self, omitted: BTreeSet<Revision>) -> Self {
        Self { omitted, ..self }
    }

    /// A row as it appears, and its record if it is omitted.
    fn shown<'a>(&self, row: RowRef<'a>) -> (RowRef<'a>, Option<bytes::Bytes>) {
        if !self.omitted.contains(&row.revision) {
            return (row, None);
        }
        let mut row = RowRef {
            tombstone: true,
            ..row
        };
        let record = record_of_row(&row);
        row.record_bytes = record.as_ref().map_or(0, |it| it.len() as u32);
        (row, record)
    }

    pub(super) fn database(&self) -> &Database {
        &self.database
    }

    pub(super) fn bucket_table(&self) -> &BucketTable {
        &self.buckets
    }

    pub(super) fn tables(&self) -> &Revisions {
        &self.revisions
    }

    /// Voters and learners in this state.
    pub fn conf_state(&self) -> Result<ConfState, StoreError> {
        self.meta(META_CONF_STATE, |stored| {
            serde_json::from_slice(stored).unwrap_or_default()
        })
    }

    /// Index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Term of the last applied entry.
    pub fn applied_term(&self) -> u64 {
        self.applied_term
    }

    /// The checksum returned by Maintenance.Hash.
    pub fn hash(&self) -> Result<u32, StoreError> {
        let mut hashing = Hashing::default();
        loop {
            if let Some(hash) = hashing.step(self)? {
                return Ok(hash);
            }
        }
    }

    /// Calls `row` with the rows of a bucket from key `from` on, for a few milliseconds. Returns
    /// the key at which to continue, or `None` at the end of the bucket.
    fn rows_from(
        &self,
        bucket: &str,
        from: &[u8],
        row: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<Option<Vec<u8>>, StoreError> {
        match Bucket::ALL.into_iter().find(|known| known.name() == bucket) {
            Some(bucket) => self.visit_bucket(bucket, from, row),
            None => self.visit_revisions(from, row),
        }
    }

    /// Everything about all revisions except their values. Does not read records.
    pub fn revisions(&self, visit: &mut dyn FnMut(RowRef<'_>)) -> Result<(), StoreError> {
        let database = &self.database;
        self.revisions
            .scan_rows(database, Revision::default(), &mut |row| {
                visit(row);
                true
            })
    }

    /// [`Frozen::rows_from`] with sizes instead of values. Does not read records.
    fn sizes_from(
        &self,
        bucket: &str,
        from: &[u8],
        row: &mut dyn FnMut(&[u8], usize),
    ) -> Result<Option<Vec<u8>>, StoreError> {
        if bucket != KEY_BUCKET {
            return self.rows_from(bucket, from, &mut |key, value| row(key, value.len()));
        }
        let (database, mut rows, mut next) = (&self.database, 0, None);
        (self.revisions).scan_rows(database, first_revision(from), &mut |stored| {
            if rows == database.steps.plan_rows {
                next = Some(stored.revision.to_key().to_vec());
                return false;
            }
            rows += 1;
            let (stored, _) = self.shown(stored);
            row(
                bucket_row_key(&stored).as_bytes(),
                stored.record_bytes as usize,
            );
            true
        })?;
        Ok(next)
    }

    fn visit_bucket(
        &self,
        bucket: Bucket,
        from: &[u8],
        row: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let number = bucket as u8;
        let (from, to) = ([&[number], from].concat(), [number + 1]);
        let range = from.as_slice()..to.as_slice();
        let mut bytes = 0;
        for entry in self.database.check(|| Ok(self.buckets.range(range)?))? {
            let (key, value) = self.database.check(|| Ok(entry?))?;
            let (key, value) = (key.value().get(1..).unwrap_or_default(), value.value());
            if bytes >= self.database.steps.read_bytes {
                return Ok(Some(key.to_vec()));
            }
            bytes += key.len() + value.len();
            row(key, value);
        }
        Ok(None)
    }

    fn visit_revisions(
        &self,
        from: &[u8],
        row: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let (database, from) = (&self.database, revision_key(first_revision(from)));
        let next =
            (self.revisions).scan(database, from, database.steps.read_bytes, &mut |stored| {
                let revision = revision_of(&stored.key);
                let (decoded, deletion) = self.shown(row_of(database, revision, stored.row)?);
                let record = deletion.as_deref().or(stored.record());
                let record = record.ok_or_else(|| corrupt_record(&decoded))?;
                row(bucket_row_key(&decoded).as_bytes(), record);
                Ok(())
            })?;
        Ok(next.map(|key| revision_of(&key).to_key().to_vec()))
    }
}

/// The revision in a key of the `key` bucket; the first one for an empty key.
fn first_revision(key: &[u8]) -> Revision {
    Revision::from_key(key).map_or(Revision::default(), |(revision, _)| revision)
}

/// A revision's key in etcd's `key` bucket.
struct BucketRowKey {
    bytes: [u8; Revision::KEY_BYTES + 1],
    length: usize,
}

impl BucketRowKey {
    fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

fn bucket_row_key(row: &RowRef<'_>) -> BucketRowKey {
    let mut bytes = [TOMBSTONE_MARK; Revision::KEY_BYTES + 1];
    bytes[..Revision::KEY_BYTES].copy_from_slice(&row.revision.to_key());
    BucketRowKey {
        bytes,
        length: Revision::KEY_BYTES + usize::from(row.tombstone),
    }
}

/// Rows of the meta bucket that differ between members.
fn is_member_specific(key: &[u8]) -> bool {
    [META_INDEX, META_TERM, META_STORAGE_VERSION].contains(&key)
}

impl RowSource for Frozen {
    type Error = StoreError;

    fn buckets(&self) -> Vec<&str> {
        let mut names: Vec<&str> = Bucket::ALL.iter().map(|bucket| bucket.name()).collect();
        names.push(KEY_BUCKET);
        names.sort_unstable();
        names
    }

    fn sizes(&self, bucket: &str, row: &mut SizeVisitor<'_>) -> Result<(), StoreError> {
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            next = self.sizes_from(bucket, &from, row)?;
        }
        Ok(())
    }

    fn rows(&self, bucket: &str, row: &mut RowVisitor<'_>) -> Result<io::Result<()>, StoreError> {
        let (mut next, mut stopped) = (Some(Vec::new()), Ok(()));
        while let Some(from) = next.filter(|_| stopped.is_ok()) {
            next = self.rows_from(bucket, &from, &mut |key, value| {
                if stopped.is_ok() {
                    stopped = row(key, value);
                }
            })?;
        }
        Ok(stopped)
    }
}

/// The progress of a walk over all rows.
#[derive(Default)]
struct Cursor {
    /// Index of the bucket.
    bucket: usize,
    /// The key of the next row; empty at the start.
    from: Vec<u8>,
}

impl Cursor {
    fn bucket<'a>(&self, frozen: &'a Frozen) -> Option<&'a str> {
        frozen.buckets().get(self.bucket).copied()
    }

    /// Moves to the key at which a step has stopped. Returns whether its bucket has ended.
    fn advance(&mut self, next: Option<Vec<u8>>) -> bool {
        let has_ended = next.is_none();
        self.bucket += usize::from(has_ended);
        self.from = next.unwrap_or_default();
        has_ended
    }
}

/// Computes the checksum returned by Maintenance.Hash: a CRC32C of each bucket's name, keys and
/// values, without data that legitimately differs between members.
#[derive(Default)]
pub struct Hashing {
    position: Cursor,
    hash: u32,
}

impl Hashing {
    /// Continues for a few milliseconds; returns the hash when it is complete.
    pub fn step(&mut self, frozen: &Frozen) -> Result<Option<u32>, StoreError> {
        while let Some(bucket) = self.position.bucket(frozen) {
            let mut hash = self.hash;
            if self.position.from.is_empty() {
                hash = crc32c::crc32c_append(hash, bucket.as_bytes());
            }
            let next = frozen.rows_from(bucket, &self.position.from, &mut |key, value| {
                if bucket != Bucket::Meta.name() || !is_member_specific(key) {
                    hash = crc32c::crc32c_append(hash, key);
                    hash = crc32c::crc32c_append(hash, value);
                }
            })?;
            self.hash = hash;
            if !self.position.advance(next) {
                return Ok(None);
            }
        }
        Ok(Some(self.hash))
    }
}

/// Builds a snapshot: a bbolt file that is first planned and then written front to back.
///
/// This happens in steps of a few milliseconds, so no thread is needed while the client receives
/// the previous piece.
pub struct Snapshot {
    position: Cursor,
    file: Builder,
    planned: Option<Layout>,
}

impl Default for Snapshot {
    fn default() -> Self {
        Self {
            position: Cursor::default(),
            file: Builder::plan(),
            planned: None,
        }
    }
}

impl Snapshot {
    /// Continues planning. Returns the exact size of the file, without checksum, once it is known.
    pub fn plan(&mut self, frozen: &Frozen) -> Result<Option<u64>, WriteError<StoreError>> {
        while let Some(bucket) = self.position.bucket(frozen) {
            let mut rejected = Ok(());
            let next = frozen.sizes_from(bucket, &self.position.from, &mut |key, value_bytes| {
                rejected = rejected.and_then(|()| self.file.size(key, value_bytes));
            });
            let next = next.map_err(WriteError::Source)?;
            rejected?;
            if !self.position.advance(next) {
                return Ok(None);
            }
            self.file.end_bucket(bucket)?;
        }
        let layout = self.file.end();
        *self = Self {
            position: Cursor::default(),
            file: Builder::write(&layout),
            planned: Some(layout),
        };
        Ok(Some(layout.file_bytes()))
    }

    /// Returns the next part of the file; empty at the end. Planning must be complete, with the
    /// same view.
    pub fn write(&mut self, frozen: &Frozen) -> Result<Vec<u8>, WriteError<StoreError>> {
        // Growing would copy it.
        let step_bytes = frozen.database.steps.read_bytes;
        self.file.written().reserve(step_bytes + step_bytes / 4);
        while let Some(bucket) = self.position.bucket(frozen) {
            let mut rejected = Ok(());
            let next = frozen.rows_from(bucket, &self.position.from, &mut |key, value| {
                rejected = rejected.and_then(|()| self.file.row(key, value));
            });
            let next = next.map_err(WriteError::Source)?;
            rejected?;
            if self.position.advance(next) {
                self.file.end_bucket(bucket)?;
            } else if !self.file.written().is_empty() {
                return Ok(std::mem::take(self.file.written()));
            }
        }
        if let Some(planned) = self.planned.take() {
            if self.file.end() != planned {
                return Err(WriteError::Changed);
            }
        }
        Ok(std::mem::take(self.file.written()))
    }
}
