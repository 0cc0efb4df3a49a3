//! All database tables and the encoding of their rows.
//!
//! `rows` and `records` only grow at the end, in revision order. No key may ever sort after the
//! revisions: redb fills pages completely only if inserts go to the very end, and otherwise splits
//! them in half.
//!
//! `records` contains what etcd stores as values in its `key` bucket. `rows` contains what a
//! restart needs to know about them, so that it does not have to read values.

use redb::TableDefinition;

use super::change::{Bucket, RevisionRow, RowRef};
use etcd_base::types::Revision;

/// Version of everything below. Databases with any other version are rejected.
pub(super) const FORMAT: u64 = 1;

/// Revision → [`encode_row`].
pub(super) const ROWS: TableDefinition<'static, StoredKey, &[u8]> = TableDefinition::new("rows");
/// Revision → [`encode_record`].
pub(super) const RECORDS: TableDefinition<'static, StoredKey, &[u8]> =
    TableDefinition::new("records");
/// Bucket number and key → value.
pub(super) const BUCKETS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("buckets");
/// Numbers about the database itself, under the names below.
pub(super) const ABOUT: TableDefinition<'static, &str, u64> = TableDefinition::new("about");

/// In [`ABOUT`]: the [`FORMAT`] of the database.
pub(super) const ABOUT_FORMAT: &str = "format";
/// In [`ABOUT`]: total size of all keys and values in the other tables.
pub(super) const ABOUT_CONTENT_BYTES: &str = "content_bytes";
/// In [`ABOUT`]: the [`RestoreId`](etcd_base::types::RestoreId) of the log that goes with the
/// database. Missing unless the cluster was restored. In the data of earlier releases, it is also
/// missing on members that joined later or were migrated.
pub(super) const ABOUT_RESTORE: &str = "restore";
/// In [`ABOUT`]: the ID of the member that last started with the database. Missing in those of
/// earlier releases.
pub(super) const ABOUT_OWNER: &str = "owner";
/// In [`ABOUT`]: the ID of that member's cluster. If it is present, so is [`ABOUT_RESTORE`] in a
/// restored cluster.
pub(super) const ABOUT_CLUSTER: &str = "cluster";

/// Main and sub revision, both big-endian.
pub(super) type RevisionKey = [u8; REVISION_KEY_BYTES];
pub(super) const REVISION_KEY_BYTES: usize = 16;
/// A [`RevisionKey`] as passed to redb. By value it would be the same on disk, but copied for each
/// row and compared byte by byte.
pub(super) type StoredKey = &'static RevisionKey;

/// Key in [`Bucket::Meta`]: index of the last applied entry, eight bytes big-endian.
pub(super) const META_INDEX: &[u8] = b"consistent_index";
/// Key in [`Bucket::Meta`]: term of the last applied entry, eight bytes big-endian.
pub(super) const META_TERM: &[u8] = b"term";
/// Key in [`Bucket::Meta`]: configuration as of the last applied entry, in JSON.
pub(super) const META_CONF_STATE: &[u8] = b"confState";
/// Key in [`Bucket::Meta`]: version of etcd's schema.
pub(super) const META_STORAGE_VERSION: &[u8] = b"storageVersion";
/// Key in [`Bucket::Meta`]: revision of the last requested compaction.
pub(super) const META_SCHEDULED_COMPACT: &[u8] = b"scheduledCompactRev";
/// Key in [`Bucket::Meta`]: revision of the last finished compaction.
pub(super) const META_FINISHED_COMPACT: &[u8] = b"finishedCompactRev";

/// Key in [`Bucket::Auth`]: one byte, 1 if authentication is enabled.
pub(super) const AUTH_ENABLED: &[u8] = b"authEnabled";

/// First byte of an encoded row. For a tombstone it is followed by record size and key, for a put
/// by all numbers.
const ROW_PUT: u8 = 0;
const ROW_TOMBSTONE: u8 = 1;
/// A put with a lease. The lease ID takes eight bytes little-endian: IDs are random, so a varint
/// would be longer.
const ROW_PUT_LEASED: u8 = 2;

pub(super) fn revision_key(revision: Revision) -> RevisionKey {
    let mut key = [0; REVISION_KEY_BYTES];
    key[..8].copy_from_slice(&revision.main.to_be_bytes());
    key[8..].copy_from_slice(&revision.sub.to_be_bytes());
    key
}

pub(super) fn revision_of(key: &RevisionKey) -> Revision {
    let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = *key;
    Revision::new(
        i64::from_be_bytes([a, b, c, d, e, f, g, h]),
        i64::from_be_bytes([i, j, k, l, m, n, o, p]),
    )
}

/// Appends an encoded row to `out`.
pub(super) fn encode_row(row: &RevisionRow, record_bytes: usize, out: &mut Vec<u8>) {
    out.push(match row {
        RevisionRow {
            tombstone: true, ..
        } => ROW_TOMBSTONE,
        RevisionRow { lease: 0, .. } => ROW_PUT,
        _ => ROW_PUT_LEASED,
    });
    put_varint(record_bytes as u64, out);
    if !row.tombstone {
        // Relative to the revision, the creation revision is usually a small number.
        put_varint(
            row.revision.main.wrapping_sub(row.create_revision) as u64,
            out,
        );
        put_varint(row.version as u64, out);
        if row.lease != 0 {
            out.extend_from_slice(&row.lease.to_le_bytes());
        }
    }
    out.extend_from_slice(&row.key);
}

/// Decodes a row; `None` if it is invalid.
pub(super) fn decode_row(revision: Revision, stored: &[u8]) -> Option<RowRef<'_>> {
    let (&kind, mut rest) = stored.split_first()?;
    let mut row = RowRef {
        revision,
        tombstone: kind == ROW_TOMBSTONE,
        key: &[],
        create_revision: 0,
        version: 0,
        lease: 0,
        record_bytes: u32::try_from(take_varint(&mut rest)?).ok()?,
    };
    if kind > ROW_PUT_LEASED {
        return None;
    }
    if !row.tombstone {
        row.create_revision = revision.main.wrapping_sub(take_varint(&mut rest)? as i64);
        row.version = take_varint(&mut rest)? as i64;
    }
    if kind == ROW_PUT_LEASED {
        let (lease, after) = rest.split_first_chunk()?;
        row.lease = i64::from_le_bytes(*lease);
        rest = after;
    }
    row.key = rest;
    Some(row)
}

/// Size of the checksum that precedes each stored record.
pub(super) const RECORD_SUM_BYTES: usize = 4;

/// Appends an encoded record to `out`: its checksum, followed by the record.
pub(super) fn encode_record(key: &RevisionKey, record: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&record_crc(key, record).to_le_bytes());
    out.extend_from_slice(record);
}

/// Decodes a record; `None` if it is invalid.
pub(super) fn decode_record<'a>(key: &RevisionKey, stored: &'a [u8]) -> Option<&'a [u8]> {
    let (crc, record) = stored.split_first_chunk()?;
    (u32::from_le_bytes(*crc) == record_crc(key, record)).then_some(record)
}

/// CRC32C of revision and record, so that a record stored under the wrong revision is also
/// detected.
fn record_crc(key: &RevisionKey, record: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), record)
}

/// A row's key in [`BUCKETS`].
pub(super) fn bucket_key(bucket: Bucket, key: &[u8]) -> Vec<u8> {
    let mut full = Vec::with_capacity(1 + key.len());
    full.push(bucket as u8);
    full.extend_from_slice(key);
    full
}

/// Splits a [`BUCKETS`] key.
pub(super) fn split_bucket_key(full: &[u8]) -> Option<(Bucket, &[u8])> {
    let (&number, key) = full.split_first()?;
    let mut buckets = Bucket::ALL.into_iter();
    Some((buckets.find(|bucket| *bucket as u8 == number)?, key))
}

fn put_varint(value: u64, out: &mut Vec<u8>) {
    prost::encoding::encode_varint(value, out);
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    prost::encoding::decode_varint(bytes).ok()
}
