//! Reads revisions from any thread while checkpoints are written.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use redb::{ReadTransaction, ReadableTable, TableDefinition};

use super::corruption::RepairEpoch;
use super::database::{CurrentDatabase, Database};
use super::revisions::{RevisionTable, corrupt_record, recover, row_of, scan_rows};
use super::schema::{RECORD_SUM_BYTES, RECORDS, ROWS, StoredKey, decode_record, revision_key};
use super::{RevisionRow, RevisionSource, RowRef, StoreError};
use etcd_base::types::Revision;

/// Reads the state of the last checkpoint. Cheap to clone.
///
/// Every call uses the latest checkpoint and releases it before returning, so readers never prevent
/// later checkpoints from reusing space.
#[derive(Clone)]
pub struct Reader {
    shared: Arc<CurrentDatabase>,
}

impl Reader {
    pub(super) fn new(shared: Arc<CurrentDatabase>) -> Self {
        Self { shared }
    }

    /// Closes the database after its [`Store`](super::Store) is gone, although readers are left.
    /// Their reads fail from now on.
    pub fn close_database(&self) -> Result<(), StoreError> {
        self.shared.current.load().close()
    }

    /// Calls `visit` with the rows between a revision and a main revision (exclusive), in order,
    /// until it returns false. Does not read records, so a million rows take a tenth of a second.
    pub fn scan_rows(
        &self,
        from: Revision,
        below: i64,
        visit: &mut dyn FnMut(RowRef<'_>) -> bool,
    ) -> Result<(), StoreError> {
        self.with(|database| {
            let txn = database.begin_read()?;
            scan_rows(database, &open(database, &txn, ROWS)?, from, below, visit)
        })
    }

    /// The record of a revision, if it is there and intact. Never asks other members.
    pub fn intact_record(&self, revision: Revision) -> Result<Option<Bytes>, StoreError> {
        self.with(|database| {
            let txn = database.begin_read()?;
            stored_record(database, &open(database, &txn, RECORDS)?, revision)
        })
    }

    /// The error that has made the database unusable, if any.
    pub fn failure(&self) -> Option<StoreError> {
        let failure = self.shared.current.load().failure();
        failure.or_else(|| self.shared.check().err())
    }

    /// Looks for a record through redb: in the transaction's checkpoint, and then in retained ones.
    fn search(
        &self,
        database: &Database,
        txn: &ReadTransaction,
        epoch: RepairEpoch,
        revision: Revision,
    ) -> Result<Option<Bytes>, StoreError> {
        if let Some(record) = recovered_record(database, txn, epoch, revision)? {
            return Ok(Some(record));
        }
        let retained: Vec<_> = self
            .shared
            .retained
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        for earlier in retained {
            if let Some(record) =
                recovered_record(&earlier.database, &earlier.txn, earlier.epoch, revision)?
            {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    fn with<R>(
        &self,
        read: impl FnOnce(&Database) -> Result<R, StoreError>,
    ) -> Result<R, StoreError> {
        // An owned handle: a replaced database must not be closed while it is read.
        self.shared
            .attempt(|| read(&self.shared.current.load_full()))
    }
}

impl RevisionSource for Reader {
    fn record(&self, revision: Revision) -> Result<Option<Bytes>, StoreError> {
        let mut found = None;
        self.visit(&[revision], &mut |record| {
            found = record.map(Bytes::copy_from_slice)
        })?;
        Ok(found)
    }

    fn records(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>, StoreError> {
        // In the order of the table, no leaf is read twice.
        let mut order = Vec::from_iter(0..revisions.len());
        order.sort_unstable_by_key(|&at| revisions[at]);
        let sorted = Vec::from_iter(order.iter().map(|&at| revisions[at]));
        let (mut records, mut done) = (vec![None; revisions.len()], 0);
        self.visit(&sorted, &mut |record| {
            records[order[done]] = record.map(Bytes::copy_from_slice);
            done += 1;
        })?;
        Ok(records)
    }

    fn visit(
        &self,
        revisions: &[Revision],
        show: &mut dyn FnMut(Option<&[u8]>),
    ) -> Result<(), StoreError> {
        self.with(|database| {
            database.readahead.looking_up(revisions.len());
            let epoch = database.corruption().epoch();
            let txn = database.begin_read()?;
            database.records.read(&txn, revisions, |revision, record| {
                match record {
                    Some(stored) => show(stored.get(RECORD_SUM_BYTES..)),
                    None => show(self.search(database, &txn, epoch, revision)?.as_deref()),
                }
                Ok(())
            })
        })
    }

    fn rows_at(&self, revisions: &[Revision]) -> Result<Vec<Option<RevisionRow>>, StoreError> {
        self.with(|database| {
            let rows = open(database, &database.begin_read()?, ROWS)?;
            let row = |&revision: &Revision| {
                let stored = database.check(|| Ok(rows.get(&revision_key(revision))?))?;
                stored
                    .map(|it| Ok(row_of(database, revision, it.value())?.to_row()))
                    .transpose()
            };
            revisions.iter().map(row).collect()
        })
    }

    fn rows(&self, from: i64, to: i64, limit_rows: usize) -> Result<Vec<RevisionRow>, StoreError> {
        let mut rows: Vec<RevisionRow> = Vec::new();
        self.with(|database| {
            let txn = database.begin_read()?;
            let (table, first) = (open(database, &txn, ROWS)?, Revision::new(from.max(0), 0));
            scan_rows(database, &table, first, to, &mut |row| {
                let last = rows.last().map(|last| last.revision.main);
                let full = rows.len() >= limit_rows && last != Some(row.revision.main);
                if !full {
                    rows.push(row.to_row());
                }
                !full
            })
        })?;
        cut_to_whole_revisions(&mut rows, limit_rows);
        Ok(rows)
    }

    fn is_cold(&self) -> bool {
        self.shared.current.load().readahead.is_cold()
    }
}

/// Drops the last main revision if it exceeds the limit, unless it is the only one.
pub(super) fn cut_to_whole_revisions(rows: &mut Vec<RevisionRow>, limit_rows: usize) {
    if rows.len() <= limit_rows {
        return;
    }
    let last = rows.last().map(|row| row.revision.main);
    let whole = rows.partition_point(|row| Some(row.revision.main) < last);
    if whole > 0 {
        rows.truncate(whole);
    }
}

pub(super) fn open(
    database: &Database,
    txn: &ReadTransaction,
    table: TableDefinition<'static, StoredKey, &'static [u8]>,
) -> Result<RevisionTable, StoreError> {
    database.check(|| Ok(txn.open_table(table)?))
}

/// The record of a revision; `None` unless there is one with a correct checksum.
pub(super) fn stored_record(
    database: &Database,
    table: &RevisionTable,
    revision: Revision,
) -> Result<Option<Bytes>, StoreError> {
    let key = revision_key(revision);
    let stored = database.check(|| Ok(table.get(&key)?))?;
    Ok(stored.and_then(|stored| verified(revision, stored.value())))
}

/// Decodes a stored record.
fn verified(revision: Revision, stored: &[u8]) -> Option<Bytes> {
    decode_record(&revision_key(revision), stored).map(Bytes::copy_from_slice)
}

/// The record of a revision, which is recovered if it is corrupt. `None` if compaction has removed
/// it with its row.
fn recovered_record(
    database: &Database,
    txn: &ReadTransaction,
    epoch: RepairEpoch,
    revision: Revision,
) -> Result<Option<Bytes>, StoreError> {
    if let Some(record) = stored_record(database, &open(database, txn, RECORDS)?, revision)? {
        return Ok(Some(record));
    }
    let rows = open(database, txn, ROWS)?;
    let Some(row) = database.check(|| Ok(rows.get(&revision_key(revision))?))? else {
        return Ok(None);
    };
    let row = row_of(database, revision, row.value())?;
    let record = recover(database, &row, epoch).ok_or_else(|| corrupt_record(&row))?;
    Ok(Some(record))
}
