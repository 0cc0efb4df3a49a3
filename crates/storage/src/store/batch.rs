//! Revisions encoded for the database in batches, which are appended at once.

use prost::Message;

use super::schema::{RevisionKey, encode_record, encode_row, revision_key};
use super::{RevisionRow, StoreError};
use crate::bbolt;
use etcd_base::pb::KeyValueFields;
use etcd_base::types::Revision;

#[derive(Default)]
pub(super) struct Batch {
    encoded: Vec<u8>,
    /// Each revision with the ends of its row and of its record, which is empty if it is corrupt.
    ends: Vec<(RevisionKey, usize, usize)>,
}

impl Batch {
    /// Replaces its content by the next rows of a snapshot. Returns whether there were any.
    pub(super) fn read(
        &mut self,
        rows: &mut bbolt::Rows<'_>,
        bytes_max: usize,
    ) -> Result<bool, StoreError> {
        self.clear();
        while self.bytes() < bytes_max
            && let Some((key, record)) = rows.next()?
        {
            let row = row_of(key, record).ok_or_else(|| StoreError::ImportRow(hex::encode(key)))?;
            self.push(&row, Some(record));
        }
        Ok(!self.ends.is_empty())
    }

    /// Adds a revision. `None` as record means that it is known to be corrupt.
    pub(super) fn push(&mut self, row: &RevisionRow, record: Option<&[u8]>) {
        let key = revision_key(row.revision);
        let record_bytes = record.map_or(row.record_bytes as usize, <[u8]>::len);
        encode_row(row, record_bytes, &mut self.encoded);
        let row_end = self.encoded.len();
        if let Some(record) = record {
            encode_record(&key, record, &mut self.encoded);
        }
        self.ends.push((key, row_end, self.encoded.len()));
    }

    /// Like [`Self::push`], for a revision that is encoded already.
    pub(super) fn push_stored(&mut self, key: RevisionKey, row: &[u8], record: Option<&[u8]>) {
        self.encoded.extend_from_slice(row);
        let row_end = self.encoded.len();
        self.encoded.extend_from_slice(record.unwrap_or_default());
        self.ends.push((key, row_end, self.encoded.len()));
    }

    pub(super) fn bytes(&self) -> usize {
        self.encoded.len()
    }

    pub(super) fn clear(&mut self) {
        self.encoded.clear();
        self.ends.clear();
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

    /// The records that are not corrupt.
    pub(super) fn records(&self) -> impl Iterator<Item = (RevisionKey, &[u8])> {
        let all = self.revisions().map(|(key, _, record)| (key, record));
        all.filter(|(_, record)| !record.is_empty())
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
