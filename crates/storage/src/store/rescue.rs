//! Reads what is left of a corrupt database that is not in use, without changing it.
//!
//! Unlike the store, this survives the loss of whole pages of records: the engine that has read one
//! is replaced. Lost rows are derived from their records. The other buckets must be intact.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use redb::TableDefinition;

use super::database::{Database, PAGE_CACHE_BYTES};
use super::loaded::load_by;
use super::paths::{DatabasePaths, open_read_only};
use super::reader::{open, stored_record};
use super::revisions::{RevisionTable, record_of_row, scan_rows};
use super::schema::{
    RECORDS, ROWS, RevisionKey, StoredKey, bucket_key, decode_record, encode_row, revision_key,
    revision_of,
};
use super::successor::Successor;
use super::{Loaded, RevisionRow, Store, StoreError};
use etcd_base::disk::{Access, Disk, Overlay};
use etcd_base::pb::KeyValueFields;
use etcd_base::types::Revision;

/// Size of the records that are copied in one transaction.
const BATCH_BYTES: usize = 4 << 20;

type Records = [(RevisionRow, Option<Bytes>)];

/// See the module documentation.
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
            let database = Database::open(file, &DatabasePaths::of_file(path), PAGE_CACHE_BYTES)?;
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

    /// The rows whose records are corrupt.
    pub fn corrupt(&self) -> Result<Vec<RevisionRow>, StoreError> {
        Ok(self.scan(|_| Ok(()))?.0)
    }

    /// Copies it to a directory without a database. Corrupt records stay corrupt.
    pub fn copy_to(&self, disk: Arc<dyn Disk>, directory: &Path) -> Result<Store, StoreError> {
        let paths = DatabasePaths::new(disk, directory);
        paths.require_vacant()?;
        let mut successor = Successor::begin(&paths, PAGE_CACHE_BYTES, false)?;
        let (_, lost_rows) = self.scan(|records| {
            successor.step(|transaction| {
                transaction.append(|appender| {
                    records.iter().try_for_each(|(row, record)| match record {
                        Some(record) => appender.push_row(row, record),
                        None => {
                            let mut encoded = Vec::new();
                            encode_row(row, row.record_bytes as usize, &mut encoded);
                            appender.push(revision_key(row.revision), &encoded, None)
                        }
                    })
                })
            })
        })?;
        let rows = self.loaded.buckets.iter();
        let writes = rows.map(|row| (bucket_key(row.bucket, &row.key), Some(&row.value)));
        let finished = successor.finish(|transaction| transaction.write_buckets(writes))?;
        let applied_index = self.loaded.applied_index;
        let copy = finished.install()?;
        // Only the total shows whether a lost row had no record.
        if let Some(error) = lost_rows
            && copy.0.content_bytes()? != self.content_bytes()?
        {
            return Err(error);
        }
        Ok(Store::new(paths, PAGE_CACHE_BYTES, copy, applied_index))
    }

    /// Passes all rows with their records to `take`, in batches. Returns those without one, and the error if rows were lost.
    fn scan(
        &self,
        mut take: impl FnMut(&Records) -> Result<(), StoreError>,
    ) -> Result<(Vec<RevisionRow>, Option<StoreError>), StoreError> {
        let (rows, database) = match self.open_table(ROWS) {
            Err(error @ StoreError::Damaged { .. }) => {
                self.scan_records(Revision::default(), &mut take)?;
                return Ok((Vec::new(), Some(error)));
            }
            opened => opened?,
        };
        let (mut records, mut corrupt) = (None, Vec::new());
        let mut next = Some(Revision::default());
        while let Some(from) = next.take() {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            let scanned = scan_rows(&database, &rows, from, i64::MAX, &mut |row| {
                if bytes < BATCH_BYTES {
                    batch.push((row.to_row(), record_of_row(&row)))
                } else {
                    next = Some(row.revision)
                }
                bytes += row.record_bytes as usize;
                next.is_none()
            });
            if let Err(error @ StoreError::Damaged { .. }) = scanned {
                self.scan_records(from, &mut take)?;
                return Ok((corrupt, Some(error)));
            }
            scanned?;
            for (row, record) in batch.iter_mut().filter(|(_, record)| record.is_none()) {
                *record = self.record(&mut records, row.revision)?;
                if record.is_none() {
                    corrupt.push(row.clone());
                }
            }
            take(&batch)?;
        }
        Ok((corrupt, None))
    }

    /// Passes the records from a revision on to `take`, without reading rows.
    fn scan_records(
        &self,
        from: Revision,
        take: &mut impl FnMut(&Records) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let (records, database) = self.open_table(RECORDS)?;
        let (from, mut batch, mut bytes) = (revision_key(from), Vec::new(), 0);
        for entry in database.check(|| Ok(records.range::<&RevisionKey>(&from..)?))? {
            let (key, stored) = database.check(|| Ok(entry?))?;
            let record = decode_record(key.value(), stored.value()).map(Bytes::copy_from_slice);
            let fields = record
                .clone()
                .and_then(|it| KeyValueFields::decode(it).ok());
            let invalid = || {
                StoreError::corrupt(
                    &self.path,
                    None,
                    "both a row and its record are lost".to_owned(),
                )
            };
            let (record, fields) = record.zip(fields).ok_or_else(invalid)?;
            let row = RevisionRow {
                revision: revision_of(key.value()),
                tombstone: !record.is_empty() && fields.version == 0,
                key: fields.key,
                create_revision: fields.create_revision,
                version: fields.version,
                lease: fields.lease,
                record_bytes: u32::try_from(record.len()).map_err(|_| invalid())?,
            };
            bytes += record.len();
            batch.push((row, Some(record)));
            if bytes >= BATCH_BYTES {
                take(&std::mem::take(&mut batch))?;
                bytes = 0;
            }
        }
        take(&batch)
    }

    fn record(
        &self,
        records: &mut Option<(RevisionTable, Database)>,
        revision: Revision,
    ) -> Result<Option<Bytes>, StoreError> {
        let (table, database) = match records {
            Some(records) => records,
            None => records.insert(self.open_table(RECORDS)?),
        };
        match stored_record(database, table, revision) {
            Err(StoreError::Damaged { .. }) => {
                *records = None;
                Ok(None)
            }
            record => record,
        }
    }

    fn open_table(
        &self,
        table: TableDefinition<'static, StoredKey, &'static [u8]>,
    ) -> Result<(RevisionTable, Database), StoreError> {
        let file = self
            .disk
            .open(&self.path, Access::Read)
            .and_then(Overlay::new);
        let file = Box::new(file.map_err(|error| StoreError::io(&self.path, error))?);
        let database = Database::open(file, &DatabasePaths::of_file(&self.path), PAGE_CACHE_BYTES)?;
        Ok((open(&database, &database.begin_read()?, table)?, database))
    }
}
