//! Revisions encoded for the database in batches, each of which an import writes in one
//! transaction.

use prost::Message;

use super::schema::{RevisionKey, encode_record, encode_row, revision_key};
use super::steps::StepSizes;
use super::{RevisionRow, StoreError};
use crate::bbolt;
use etcd_base::pb::KeyValueFields;
use etcd_base::types::Revision;

#[derive(Default)]
pub(super) struct Batch {
    encoded: Vec<u8>,
    /// Each revision with the ends of its row and of its record.
    ends: Vec<(RevisionKey, usize, usize)>,
}

impl Batch {
    /// Reads the next batch; `None` at the end.
    pub(super) fn read(
        rows: &mut bbolt::Rows<'_>,
        steps: &StepSizes,
    ) -> Result<Option<Self>, StoreError> {
        let mut batch = Self::default();
        // With room for the last record, unless it is a large one.
        batch
            .encoded
            .reserve(steps.batch_bytes + (steps.batch_bytes >> 4));
        while !steps.is_batch_full(batch.encoded.len(), batch.ends.len()) {
            let Some((key, record)) = rows.next()? else {
                break;
            };
            let row = row_of(key, record).ok_or_else(|| StoreError::ImportRow(hex::encode(key)))?;
            let key = revision_key(row.revision);
            encode_row(&row, record.len(), &mut batch.encoded);
            let row_end = batch.encoded.len();
            encode_record(&key, record, &mut batch.encoded);
            batch.ends.push((key, row_end, batch.encoded.len()));
        }
        Ok((!batch.ends.is_empty()).then_some(batch))
    }

    /// A batch whose rows and records lie one after the other in `encoded`; `None` if they do not.
    pub(super) fn of(encoded: Vec<u8>, ends: Vec<(RevisionKey, usize, usize)>) -> Option<Self> {
        let offsets = ends.iter().flat_map(|(_, row_end, end)| [*row_end, *end]);
        let is_valid = offsets.chain([encoded.len()]).is_sorted();
        is_valid.then_some(Self { encoded, ends })
    }

    /// The row of each revision.
    pub(super) fn rows(&self) -> impl Iterator<Item = (RevisionKey, &[u8])> {
        self.revisions().map(|(key, row, _)| (key, row))
    }

    /// The record of each revision.
    pub(super) fn records(&self) -> impl Iterator<Item = (RevisionKey, &[u8])> {
        self.revisions().map(|(key, _, record)| (key, record))
    }

    fn revisions(&self) -> impl Iterator<Item = (RevisionKey, &[u8], &[u8])> {
        let mut begin = 0;
        self.ends.iter().map(move |&(key, row_end, end)| {
            let row = &self.encoded[begin..row_end];
            begin = end;
            (key, row, &self.encoded[row_end..end])
        })
    }
}

/// Everything in a record of the `key` bucket except the value.
pub(super) fn row_of(key: &[u8], record: &[u8]) -> Option<RevisionRow> {
    let (revision, tombstone) = Revision::from_key(key)?;
    if revision.main < 0 || revision.sub < 0 {
        return None;
    }
    let fields = KeyValueFields::decode(record).ok()?;
    let mut row = RevisionRow {
        revision,
        tombstone,
        key: fields.key,
        create_revision: 0,
        version: 0,
        lease: 0,
        record_bytes: u32::try_from(record.len()).ok()?,
    };
    if !tombstone {
        row.create_revision = fields.create_revision;
        row.version = fields.version;
        row.lease = fields.lease;
    }
    Some(row)
}
