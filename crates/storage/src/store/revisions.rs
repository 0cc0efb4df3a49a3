//! Reads both tables of revisions side by side, as of one commit.

use bytes::Bytes;
use prost::Message;
use redb::{ReadOnlyTable, ReadTransaction, ReadableTable};

use super::batch::Batch;
use super::corruption::RepairEpoch;
use super::database::Database;
use super::schema::{
    RECORD_SUM_BYTES, RECORDS, ROWS, RevisionKey, StoredKey, decode_record, decode_row,
    encode_record, revision_key, revision_of,
};
use super::{RowRef, StoreError};
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::KeyValueFields;
use etcd_base::types::Revision;

/// A table keyed by revision.
pub(super) type RevisionTable = ReadOnlyTable<StoredKey, &'static [u8]>;

/// The tables, which keep their commit alive.
pub(super) struct Revisions {
    rows: RevisionTable,
    records: RevisionTable,
    epoch: RepairEpoch,
    txn: ReadTransaction,
}

/// A stored revision.
#[derive(Clone, Copy)]
pub(super) struct StoredRevision<'a> {
    pub(super) key: RevisionKey,
    /// The encoded row.
    pub(super) row: &'a [u8],
    /// The encoded record; `None` if corrupt.
    pub(super) stored_record: Option<&'a [u8]>,
}

impl<'a> StoredRevision<'a> {
    /// The record without its checksum.
    pub(super) fn record(&self) -> Option<&'a [u8]> {
        self.stored_record?.get(RECORD_SUM_BYTES..)
    }
}

impl Revisions {
    /// Opens the tables as of the commit seen by `txn`, which must be the last one.
    pub(super) fn open(database: &Database, txn: ReadTransaction) -> Result<Self, StoreError> {
        database.check(|| {
            Ok(Self {
                rows: txn.open_table(ROWS)?,
                records: txn.open_table(RECORDS)?,
                epoch: database.corruption().epoch(),
                txn,
            })
        })
    }

    /// Calls `visit` with the revisions from `from` on, until they amount to `bytes_max`. Returns
    /// where to continue, or `None` at the end.
    pub(super) fn scan(
        &self,
        database: &Database,
        from: RevisionKey,
        bytes_max: usize,
        visit: &mut dyn FnMut(StoredRevision<'_>) -> Result<(), StoreError>,
    ) -> Result<Option<RevisionKey>, StoreError> {
        let (mut batch, mut bytes, mut next) = (Batch::default(), 0, None);
        for entry in database.check(|| Ok(self.rows.range(&from..)?))? {
            let (key, row) = database.check(|| Ok(entry?))?;
            let (key, row) = (*key.value(), row.value());
            if bytes >= bytes_max {
                next = Some(key);
                break;
            }
            let record_bytes = row_of(database, revision_of(&key), row)?.record_bytes;
            bytes += key.len() + row.len() + record_bytes as usize;
            batch.push_stored(key, row, None);
        }
        let revisions = Vec::from_iter(batch.rows().map(|(key, _)| revision_of(&key)));
        let mut rows = batch.rows();
        database.records.read(&self.txn, &revisions, |_, found| {
            let (key, row) = rows.next().unwrap_or_default();
            let searched = found.map_or_else(|| self.search(database, key, row), |_| Ok(None))?;
            visit(StoredRevision {
                key,
                row,
                stored_record: found.or(searched.as_deref()),
            })
        })?;
        Ok(next)
    }

    /// The encoded record of a row according to redb, or else a recovered one. This commit may have
    /// records that the last one has lost to a compaction.
    fn search(
        &self,
        database: &Database,
        key: RevisionKey,
        row: &[u8],
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let stored = database.check(|| Ok(self.records.get(&key)?))?;
        if let Some(stored) = stored.filter(|it| decode_record(&key, it.value()).is_some()) {
            return Ok(Some(stored.value().to_vec()));
        }
        let row = row_of(database, revision_of(&key), row)?;
        let record = zeros_if_mutated(&row).or_else(|| recover(database, &row, self.epoch));
        Ok(record.map(|record| {
            let mut stored = Vec::new();
            encode_record(&key, &record, &mut stored);
            stored
        }))
    }

    /// Calls `visit` with each row from `from` on until it returns false. Does not read records.
    pub(super) fn scan_rows(
        &self,
        database: &Database,
        from: Revision,
        visit: &mut dyn FnMut(RowRef<'_>) -> bool,
    ) -> Result<(), StoreError> {
        scan_rows(database, &self.rows, from, i64::MAX, visit)
    }
}

/// Calls `visit` with the rows between a revision and a main revision (exclusive), until it returns
/// false.
pub(super) fn scan_rows(
    database: &Database,
    rows: &RevisionTable,
    from: Revision,
    below: i64,
    visit: &mut dyn FnMut(RowRef<'_>) -> bool,
) -> Result<(), StoreError> {
    if from.main >= below {
        return Ok(());
    }
    let (from, below) = (revision_key(from), revision_key(Revision::new(below, 0)));
    for entry in database.check(|| Ok(rows.range(&from..&below)?))? {
        let (key, row) = database.check(|| Ok(entry?))?;
        if !visit(row_of(database, revision_of(key.value()), row.value())?) {
            break;
        }
    }
    Ok(())
}

/// Decodes a row from the database.
pub(super) fn row_of<'a>(
    database: &Database,
    revision: Revision,
    stored: &'a [u8],
) -> Result<RowRef<'a>, StoreError> {
    decode_row(revision, stored).ok_or_else(|| {
        let Revision { main, sub } = revision;
        let reason = format!("the row of revision {main}/{sub} is invalid");
        StoreError::corrupt(database.path(), None, reason)
    })
}

/// The record of a row without a value, which contains nothing else than the row.
pub(super) fn record_of_row(row: &RowRef<'_>) -> Option<Bytes> {
    if row.record_bytes == 0 {
        return Some(Bytes::new());
    }
    let deleted = KeyValueFields {
        key: Bytes::copy_from_slice(row.key),
        ..KeyValueFields::default()
    };
    row.tombstone.then(|| deleted.encode_to_vec().into())
}

/// The record of a row whose own is missing or corrupted, if it can be derived or fetched.
pub(super) fn recover(database: &Database, row: &RowRef<'_>, epoch: RepairEpoch) -> Option<Bytes> {
    record_of_row(row).or_else(|| database.corruption().recover(row, epoch))
}

fn zeros_if_mutated(row: &RowRef<'_>) -> Option<Bytes> {
    if !is_mutated(Mutation::ZerosForCorruption) || row.tombstone {
        return None;
    }
    let mut record = KeyValueFields {
        key: Bytes::copy_from_slice(row.key),
        create_revision: row.create_revision,
        mod_revision: row.revision.main,
        version: row.version,
        lease: row.lease,
        value: Bytes::new(),
    };
    let bytes = row.record_bytes as usize;
    (0..bytes).rev().find_map(|length| {
        record.value = vec![0; length].into();
        (record.encoded_len() == bytes).then(|| record.encode_to_vec().into())
    })
}

/// The error for a record that cannot be recovered.
pub(super) fn corrupt_record(row: &RowRef<'_>) -> StoreError {
    StoreError::DamagedRecord {
        revision: row.revision,
        key: Bytes::copy_from_slice(row.key),
    }
}
