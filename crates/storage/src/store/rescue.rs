//! Reads what is left of a corrupt database that is not in use, without changing it (ADR 11).
//!
//! Rows and records stand in for each other: a lost row is derived from its record, and a row names
//! its lost record.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::batch::Batch;
use super::database::{Database, PAGE_CACHE_BYTES};
use super::loaded::load_by;
use super::pages::{KeyRange, LeafEntry, Pages};
use super::paths::{DatabasePaths, open_read_only};
use super::revisions::record_of_row;
use super::schema::{
    META_SCHEDULED_COMPACT, RECORDS, ROWS, RevisionKey, bucket_key, decode_record, decode_row,
    revision_of,
};
use super::successor::Successor;
use super::tables::{Table, Tables, load};
use super::{Bucket, Loaded, RevisionRow, Store, StoreError};
use etcd_base::disk::{Access, Disk};
use etcd_base::pb::KeyValueFields;
use etcd_base::types::Revision;

/// Size of the records that are copied in one transaction.
const BATCH_BYTES: usize = 4 << 20;

type Records = [(RevisionRow, Option<Bytes>)];

/// A database that redb can open, but whose revisions may be corrupt. Opening it reads little,
/// unless it was not closed.
pub struct Rescue {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Has the lock. Never reads revisions.
    database: Database,
    /// Everything except the revisions.
    pub loaded: Loaded,
}

impl Rescue {
    pub fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, StoreError> {
        let open = |table| {
            let file = open_read_only(&*disk, path)?;
            let database =
                Database::open_recovering(file, &DatabasePaths::of_file(path), PAGE_CACHE_BYTES)?;
            Ok((load_by(&database, table)?, database))
        };
        let (loaded, database) = open(ROWS).or_else(|error| match error {
            StoreError::Damaged { .. } => open(RECORDS),
            error => Err(error),
        })?;
        Ok(Self {
            disk,
            path: path.to_owned(),
            loaded,
            database,
        })
    }

    /// Total size of all keys and values.
    pub fn content_bytes(&self) -> Result<u64, StoreError> {
        self.database.content_bytes()
    }

    /// The rows whose records are corrupt. If there are none, any other corruption is an error.
    pub fn corrupt(&self) -> Result<Vec<RevisionRow>, StoreError> {
        let remains = self.remains()?;
        match remains.pages.corruption.get() {
            Some(error) if remains.corrupt.is_empty() => Err(error.clone()),
            _ => Ok(remains.corrupt),
        }
    }

    /// See [`Remains::copy_to`].
    pub fn copy_to(&self, disk: Arc<dyn Disk>, directory: &Path) -> Result<Store, StoreError> {
        self.remains()?.copy_to(disk, directory)
    }

    fn remains(&self) -> Result<Remains, StoreError> {
        let file = self.disk.open(&self.path, Access::Read);
        let file = file.map_err(|error| StoreError::io(&self.path, error))?;
        let remains = Remains::of(Pages::new(file.into(), &self.path)?)?;
        if remains.lost_changes > 0 {
            return Err(remains.pages.corrupt("both a row and its record are lost"));
        }
        Ok(remains)
    }
}

/// All that is left of one checkpoint, whichever block is lost.
pub struct Remains {
    pages: Arc<Pages>,
    tables: Tables,
    /// Everything except the revisions and the lost rows.
    pub loaded: Loaded,
    /// The rows whose records are lost.
    pub corrupt: Vec<RevisionRow>,
    /// The number of changes of which both row and record are lost, so that their keys are unknown.
    pub lost_changes: u64,
    /// The number of lost rows of the other buckets.
    pub lost_rows: u64,
    /// The buckets that these may have been in, each with a description of their keys.
    pub lost_ranges: Vec<(Bucket, String)>,
    /// Whether the checkpoint was searched for, because the header does not lead to it.
    pub is_searched: bool,
    /// Whether the file may have had a later checkpoint.
    pub may_be_outdated: bool,
}

impl Remains {
    /// Reads all of the last checkpoint.
    pub fn read(disk: &dyn Disk, path: &Path) -> Result<Self, StoreError> {
        Self::of(Pages::new(open_read_only(disk, path)?.into(), path)?)
    }

    fn of(pages: Pages) -> Result<Self, StoreError> {
        let pages = Arc::new(pages);
        if let Some(commit) = pages.last_commit()?
            && let Some(tables) = Tables::of_commit(&pages, commit)?
        {
            return Self::new(pages, tables);
        }
        // Only the header shows that a page is missing from a file that ends early, or with zeros.
        let has_lost_pages = pages.corruption.get().is_some();
        let reason = "its header leads to no checkpoint, and no complete one was found";
        let _ = pages
            .corruption
            .set(pages.corrupt("its header leads to no checkpoint"));
        let mut found = Self::search(&pages)?.ok_or_else(|| pages.corrupt(reason))?;
        found.may_be_outdated |= has_lost_pages;
        Ok(found)
    }

    /// The newest checkpoint in the file that has no lost page. Only the log can bring it up to
    /// date.
    pub fn earlier(&self) -> Result<Option<Self>, StoreError> {
        let earlier = Self::search(&self.pages)?;
        Ok(earlier
            .filter(|it| self.has_lost_ids() || it.loaded.restore_id == self.loaded.restore_id))
    }

    fn search(pages: &Arc<Pages>) -> Result<Option<Self>, StoreError> {
        let Some((tables, is_intact)) = Tables::newest_complete(pages)? else {
            return Ok(None);
        };
        Ok(Some(Self {
            is_searched: true,
            may_be_outdated: !is_intact,
            ..Self::new(pages.clone(), tables)?
        }))
    }

    fn new(pages: Arc<Pages>, tables: Tables) -> Result<Self, StoreError> {
        let (mut corrupt, mut last) = (Vec::new(), None);
        let lost_changes = scan(&pages, &tables, |records| {
            let lost = records.iter().filter(|(_, record)| record.is_none());
            corrupt.extend(lost.map(|(row, _)| row.clone()));
            last = records.last().map(|(row, _)| row.revision).or(last);
            Ok(())
        })?;
        let [about, buckets, ..] = &tables.all;
        let all = |table: &Table| table.pairs(&pages).collect::<Result<Vec<LeafEntry>, _>>();
        let mut rows = all(buckets)?;
        // Otherwise reads of compacted revisions would succeed, with keys missing.
        let scheduled = bucket_key(Bucket::Meta, META_SCHEDULED_COMPACT);
        if let Some(last) = last.filter(|_| buckets.may_have_lost(&scheduled))
            && let Err(at) = rows.binary_search_by(|(key, _)| key[..].cmp(&scheduled))
        {
            let revision = Revision::new(last.main, 0).to_key();
            rows.insert(at, (scheduled.into(), revision.to_vec().into()));
        }
        let loaded = load(&pages, &all(about)?, &rows, last)?;
        Ok(Self {
            loaded,
            corrupt,
            lost_changes,
            lost_rows: buckets.length - buckets.found,
            lost_ranges: buckets.lost().flat_map(describe).collect(),
            is_searched: false,
            may_be_outdated: false,
            pages,
            tables,
        })
    }

    /// Whether a row is missing, and may have been in a lost page.
    pub fn may_have_lost(&self, bucket: Bucket, key: &[u8]) -> bool {
        let mut rows = self.loaded.buckets.iter();
        self.tables.all[1].may_have_lost(&bucket_key(bucket, key))
            && !rows.any(|row| row.bucket == bucket && row.key == key)
    }

    /// Whether the IDs that tie the database to its log are lost.
    pub fn has_lost_ids(&self) -> bool {
        self.tables.all[0].found == 0
    }

    /// Ranges of main revisions that include all lost changes. The last one may have no known end.
    pub fn lost_revisions(&self) -> Vec<(i64, Option<i64>)> {
        let main = |key: &Option<Bytes>| Some(revision_of(key.as_ref()?.first_chunk()?).main);
        let lost = self.tables.all[3].lost().filter(|_| self.lost_changes > 0);
        lost.map(|(after, up_to)| (main(after).unwrap_or(1), main(up_to)))
            .collect()
    }

    /// Copies it to a directory without a database. Corrupt records stay corrupt.
    pub fn copy_to(&self, disk: Arc<dyn Disk>, directory: &Path) -> Result<Store, StoreError> {
        let paths = DatabasePaths::new(disk, directory);
        paths.require_vacant()?;
        let mut successor = Successor::begin(&paths, PAGE_CACHE_BYTES)?;
        scan(&self.pages, &self.tables, |records| {
            let mut batch = Batch::default();
            for (row, record) in records {
                batch.push(row, record.as_deref());
            }
            successor.step(|transaction| transaction.append(&batch))
        })?;
        let rows = self.loaded.buckets.iter();
        let writes = rows.map(|row| (bucket_key(row.bucket, &row.key), Some(&row.value)));
        let finished = successor.finish(|transaction| transaction.write_buckets(writes))?;
        let (copy, applied_index) = (finished.install()?, self.loaded.applied_index);
        Ok(Store::new(paths, PAGE_CACHE_BYTES, copy, applied_index))
    }
}

/// Passes all rows with their records to `take`, in batches. Returns the number of those that are
/// missing.
fn scan(
    pages: &Pages,
    tables: &Tables,
    mut take: impl FnMut(&Records) -> Result<(), StoreError>,
) -> Result<u64, StoreError> {
    let [_, _, record_table, row_table] = &tables.all;
    let (mut rows, mut records) = (row_table.pairs(pages), record_table.pairs(pages));
    let (mut row, mut record) = (rows.next().transpose()?, records.next().transpose()?);
    let (mut batch, mut bytes, mut count) = (Vec::new(), 0, 0);
    let invalid = || pages.corrupt("a row is invalid");
    while let Some(key) = row.iter().chain(&record).map(|(key, _)| key).min() {
        let key: RevisionKey = *key.first_chunk().ok_or_else(invalid)?;
        let stored_row = row.take_if(|it| it.0[..] == key);
        if stored_row.is_some() {
            row = rows.next().transpose()?;
        }
        let stored = record.take_if(|it| it.0[..] == key).map(|it| it.1);
        if stored.is_some() {
            record = records.next().transpose()?;
        }
        let decode = |stored: &Bytes| Some(stored.slice_ref(decode_record(&key, stored)?));
        let revision = match stored_row {
            Some((_, row)) => {
                let row = decode_row(revision_of(&key), &row).ok_or_else(invalid)?;
                let stored = stored.as_ref().or(tables.salvaged.get(&key));
                let record = record_of_row(&row).or_else(|| stored.and_then(decode));
                Some((row.to_row(), record))
            }
            None if row_table.may_have_lost(&key) => {
                let record = stored.as_ref().and_then(decode);
                record.and_then(|record| Some((row_of_record(&key, &record)?, Some(record))))
            }
            None => None,
        };
        if let Some(revision) = revision {
            bytes += revision.0.record_bytes as usize + revision.0.key.len();
            count += 1;
            batch.push(revision);
        }
        if bytes >= BATCH_BYTES {
            take(&std::mem::take(&mut batch))?;
            bytes = 0;
        }
    }
    if count == 0 && row_table.length > 0 {
        return Err(pages.corrupt("all keys are lost"));
    }
    take(&batch)?;
    row_table.length.checked_sub(count).ok_or_else(invalid)
}

fn row_of_record(key: &RevisionKey, record: &Bytes) -> Option<RevisionRow> {
    let fields = KeyValueFields::decode(record.clone()).ok()?;
    Some(RevisionRow {
        revision: revision_of(key),
        tombstone: !record.is_empty() && fields.version == 0,
        key: fields.key,
        create_revision: fields.create_revision,
        version: fields.version,
        lease: fields.lease,
        record_bytes: u32::try_from(record.len()).ok()?,
    })
}

/// The buckets that a range of keys overlaps, each with its part of the range.
fn describe((after, up_to): &KeyRange) -> Vec<(Bucket, String)> {
    let number = |bound: &Option<Bytes>| bound.as_ref()?.first().copied();
    let numbers = number(after).unwrap_or(0)..=number(up_to).unwrap_or(u8::MAX);
    let part = |bucket: Bucket| {
        let bound = |word: &str, bound: &Option<Bytes>| {
            let key = bound.as_ref()?.strip_prefix(&[bucket as u8])?;
            Some(match bucket {
                Bucket::Lease | Bucket::Alarm => format!(" {word} {}", hex::encode(key)),
                _ => format!(" {word} \"{}\"", key.escape_ascii()),
            })
        };
        let bounds = [bound("after", after), bound("up to", up_to)];
        let bounds: String = bounds.into_iter().flatten().collect();
        (bucket, format!("all{bounds}"))
    };
    let buckets = Bucket::ALL.into_iter();
    let buckets = buckets.filter(|bucket| numbers.contains(&(*bucket as u8)));
    buckets.map(part).collect()
}
