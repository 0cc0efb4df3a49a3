//! Writes a checkpoint in a single transaction: sorted appends at the end of the tables, removals,
//! and the other buckets.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use redb::{ReadableTable, ReadableTableMetadata, Table, WriteTransaction};

use super::StoreError;
use super::batch::Batch;
use super::change::{Bucket, BucketWrite, Change, Checkpoint};
use super::database::Database;
use super::schema::{
    ABOUT, ABOUT_CONTENT_BYTES, BUCKETS, META_CONF_STATE, META_INDEX, META_TERM, RECORDS,
    REVISION_KEY_BYTES, ROWS, RevisionKey, StoredKey, bucket_key, encode_record, revision_key,
    revision_of,
};
use super::write_buffer::BLOCK_BYTES;
use etcd_base::types::Revision;

/// Size of a run of appended records. The database keeps a run in memory until it ends, in addition
/// to its pages.
const RUN_BYTES: usize = 64 * 1024;

/// Revisions are removed in one pass over their range if their main or sub revisions are at most
/// this far apart.
const NEAR_REVISIONS: i64 = 8;

/// A transaction that tracks the size of the content.
pub(super) struct Transaction<'a> {
    database: &'a Database,
    txn: WriteTransaction,
    content_bytes: u64,
}

impl<'a> Transaction<'a> {
    /// `content_bytes` is the current size of the content.
    pub(super) fn new(database: &'a Database, txn: WriteTransaction, content_bytes: u64) -> Self {
        Self {
            database,
            txn,
            content_bytes,
        }
    }

    /// Commits it; returns the size of the content.
    pub(super) fn commit(self) -> Result<u64, StoreError> {
        let content_bytes = self.content_bytes;
        self.database.check(|| {
            let mut about = self.txn.open_table(ABOUT)?;
            about.insert(ABOUT_CONTENT_BYTES, content_bytes)?;
            Ok(())
        })?;
        self.database.commit(self.txn)?;
        Ok(content_bytes)
    }

    /// Writes the effects of a checkpoint.
    pub(super) fn write(&mut self, checkpoint: &Checkpoint) -> Result<(), StoreError> {
        let mut removed = checkpoint.removed.clone();
        removed.sort_unstable();
        let changes = checkpoint.changes.iter().flat_map(|batch| batch.iter());
        // Revisions removed by the same checkpoint are never written.
        let kept = changes.filter(|change| removed.binary_search(&change.row.revision).is_err());
        let mut batch = Batch::default();
        for Change { row, record, .. } in kept {
            batch.push(row, Some(record));
            if batch.bytes() >= RUN_BYTES {
                self.append(&batch)?;
                batch.clear();
            }
        }
        self.append(&batch)?;
        self.remove(&removed)?;
        let mut writes = latest_writes(&checkpoint.buckets);
        // Serializing numbers and lists of numbers does not fail.
        let conf_state = serde_json::to_vec(&checkpoint.conf_state).unwrap_or_default();
        let meta = [
            (META_INDEX, checkpoint.applied_index.to_be_bytes().to_vec()),
            (META_TERM, checkpoint.applied_term.to_be_bytes().to_vec()),
            (META_CONF_STATE, conf_state),
        ];
        for (key, value) in &meta {
            writes.insert(bucket_key(Bucket::Meta, key), Some(value));
        }
        self.write_buckets(writes)
    }

    /// Appends a batch of revisions, which must be newer than all existing ones. Their rows are
    /// written side by side, because every start reads them, and no records.
    pub(super) fn append(&mut self, batch: &Batch) -> Result<(), StoreError> {
        if batch.bytes() == 0 {
            return Ok(());
        }
        self.database.check(|| {
            append_run(&mut self.txn.open_table(ROWS)?, batch.rows())?;
            let (mut table, mut records) = (self.txn.open_table(RECORDS)?, batch.records());
            while let Some((key, first)) = records.next() {
                // Unlike an insertion, a run writes the last leaf again, which may be large.
                table.insert(&key, first)?;
                let mut bytes = first.len();
                let run = std::iter::from_fn(|| {
                    let next = (bytes < RUN_BYTES).then(|| records.next())??;
                    bytes += next.1.len();
                    Some(next)
                });
                append_run(&mut table, run)?;
            }
            Ok(())
        })?;
        let entries = batch.rows().count() + batch.records().count();
        self.content_bytes += (entries * REVISION_KEY_BYTES + batch.bytes()) as u64;
        Ok(())
    }

    /// Overwrites the records of those revisions that still have a row.
    pub(super) fn repair(&mut self, records: &[(Revision, Bytes)]) -> Result<(), StoreError> {
        for (revision, record) in records {
            let (key, mut stored) = (revision_key(*revision), Vec::new());
            encode_record(&key, record, &mut stored);
            self.database.check(|| {
                if self.txn.open_table(ROWS)?.get(&key)?.is_some() {
                    self.txn.open_table(RECORDS)?.insert(&key, &*stored)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Removes the given sorted revisions; missing ones are ignored.
    pub(super) fn remove(&mut self, removed: &[Revision]) -> Result<(), StoreError> {
        if removed.is_empty() {
            return Ok(());
        }
        let mut bytes = 0;
        self.database.check(|| {
            bytes += self.correct_record_count(removed)?;
            // Passing over a large record costs the read of a page.
            let record_bytes = self.content_bytes / self.txn.open_table(ROWS)?.len()?.max(1);
            let records_per_page = (BLOCK_BYTES as u64 / record_bytes.max(1)) as i64;
            for (table, distance) in [
                (ROWS, NEAR_REVISIONS),
                (RECORDS, records_per_page.clamp(1, NEAR_REVISIONS)),
            ] {
                let mut table = self.txn.open_table(table)?;
                for run in removed.chunk_by(|one, next| is_near(one, next, distance)) {
                    bytes += remove_run(&mut table, run)?;
                }
            }
            Ok(())
        })?;
        self.content_bytes = self.content_bytes.saturating_sub(bytes);
        Ok(())
    }

    /// redb still counts the records that a salvaged page has lost, and panics on that count when a
    /// removal leaves less than a page. In that case, rewrites the table without the `removed`
    /// revisions and returns their size.
    fn correct_record_count(&self, removed: &[Revision]) -> Result<u64, redb::Error> {
        let table = self.txn.open_table(RECORDS)?;
        let (mut kept, mut kept_bytes) = (Vec::new(), 0);
        let (mut count, mut removed_bytes) = (0, 0);
        // Newest first, which a compaction keeps, so that this usually ends after a page.
        for entry in table.iter()?.rev() {
            let (key, record) = entry?;
            let (key, record) = (*key.value(), record.value());
            let bytes = REVISION_KEY_BYTES + record.len();
            count += 1;
            let found = removed.binary_search_by_key(&key, |it| revision_key(*it));
            if found.is_ok() {
                removed_bytes += bytes as u64;
                continue;
            }
            kept_bytes += bytes;
            if kept_bytes > BLOCK_BYTES {
                return Ok(0);
            }
            kept.push((key, record.to_vec()));
        }
        if count == table.len()? {
            return Ok(0);
        }
        self.txn.delete_table(table)?;
        let mut table = self.txn.open_table(RECORDS)?;
        for (key, record) in &kept {
            table.insert(key, &**record)?;
        }
        Ok(removed_bytes)
    }

    /// Writes rows of the other buckets, given by their full keys.
    pub(super) fn write_buckets(
        &mut self,
        writes: impl IntoIterator<Item = (impl AsRef<[u8]>, Option<impl AsRef<[u8]>>)>,
    ) -> Result<(), StoreError> {
        let (mut added, mut removed) = (0, 0);
        self.database.check(|| {
            let mut table = self.txn.open_table(BUCKETS)?;
            for (key, value) in writes {
                let key = key.as_ref();
                let old = match value {
                    Some(value) => {
                        let value = value.as_ref();
                        added += (key.len() + value.len()) as u64;
                        table.insert(key, value)?
                    }
                    None => table.remove(key)?,
                };
                removed += old.map_or(0, |old| (key.len() + old.value().len()) as u64);
            }
            Ok(())
        })?;
        self.content_bytes = (self.content_bytes + added).saturating_sub(removed);
        Ok(())
    }
}

/// Appends entries through a cursor, which builds each leaf once, and checks their order.
fn append_run<'a>(
    table: &mut Table<'_, StoredKey, &'static [u8]>,
    entries: impl Iterator<Item = (RevisionKey, &'a [u8])>,
) -> Result<(), redb::Error> {
    let mut end = table.upper_bound_mut(Bound::<StoredKey>::Unbounded)?;
    for (key, value) in entries {
        end.insert_before(&key, value)?;
    }
    Ok(end.close()?)
}

/// Whether there are probably few revisions between two. A high sub revision is the sign of large
/// transactions.
fn is_near(one: &Revision, next: &Revision, distance: i64) -> bool {
    match next.main - one.main {
        0 => next.sub - one.sub <= distance,
        1 if next.sub == 0 => true,
        mains => mains <= distance && one.sub.max(next.sub) < distance,
    }
}

/// Removes those of the sorted revisions that a table has, rewriting each leaf once; returns the
/// size of the removed data.
fn remove_run(
    table: &mut Table<'_, StoredKey, &'static [u8]>,
    run: &[Revision],
) -> Result<u64, redb::Error> {
    let size = |value: &[u8]| (REVISION_KEY_BYTES + value.len()) as u64;
    let (first, last) = match run {
        [] => return Ok(0),
        [one] => {
            let old = table.remove(&revision_key(*one))?;
            return Ok(old.map_or(0, |old| size(old.value())));
        }
        [first, .., last] => (revision_key(*first), revision_key(*last)),
    };
    let (mut rest, mut bytes) = (run.iter().peekable(), 0);
    table.retain_in(&first..=&last, |key, value| {
        let revision = revision_of(key);
        while rest.next_if(|it| **it < revision).is_some() {}
        let is_removed = rest.next_if_eq(&&revision).is_some();
        bytes += if is_removed { size(value) } else { 0 };
        !is_removed
    })?;
    Ok(bytes)
}

/// The last write to each row, by full key.
pub(super) fn latest_writes(writes: &[BucketWrite]) -> BTreeMap<Vec<u8>, Option<&[u8]>> {
    let writes = writes.iter();
    writes
        .map(|write| (bucket_key(write.bucket, &write.key), write.value.as_deref()))
        .collect()
}
