//! The state read from the database at startup: everything except the revisions.

use std::path::Path;

use bytes::Bytes;
use redb::{ReadOnlyTable, ReadableTable, TableDefinition};

use super::database::Database;
use super::schema::{
    ABOUT_CLUSTER, ABOUT_CONTENT_BYTES, ABOUT_OWNER, ABOUT_RESTORE, AUTH_ENABLED, BUCKETS,
    META_CONF_STATE, META_FINISHED_COMPACT, META_INDEX, META_SCHEDULED_COMPACT, META_TERM, ROWS,
    StoredKey, revision_of, split_bucket_key,
};
use super::{Bucket, StoreError};
use etcd_base::pb::raftpb::ConfState;
use etcd_base::types::{ClusterId, MemberId, RestoreId, Revision};

/// The state as of the last checkpoint, except for the revisions.
#[derive(Clone, Debug, Default)]
pub struct Loaded {
    /// Index of the last applied entry; 0: none.
    pub applied_index: u64,
    /// Term of the last applied entry.
    pub applied_term: u64,
    /// Voters and learners as of the last applied entry.
    pub conf_state: ConfState,
    /// All rows of all buckets except `key`, sorted by bucket name and key.
    pub buckets: Vec<BucketRow>,
    /// Revision of the last requested compaction. If it is higher than the finished one, compaction
    /// must continue.
    pub scheduled_compact: Option<i64>,
    /// Revision of the last finished compaction.
    pub finished_compact: Option<i64>,
    /// The highest stored revision.
    pub last_revision: Option<Revision>,
    /// The total size of all keys and values.
    pub content_bytes: u64,
    /// The restore that its log continues, if known.
    pub restore_id: Option<RestoreId>,
    /// The member that last started with it, if known.
    pub owner: Option<MemberId>,
    /// The cluster of that member, if known.
    pub cluster_id: Option<ClusterId>,
}

impl Loaded {
    /// The current main revision: the highest one mentioned anywhere, and at least 1.
    pub fn current_revision(&self) -> i64 {
        let last = self.last_revision.map_or(1, |revision| revision.main);
        let compacted = self.finished_compact.max(self.scheduled_compact);
        last.max(compacted.unwrap_or(1)).max(1)
    }
}

/// The rows of the table `about` for those IDs that are known.
pub(super) fn id_rows(
    owner: Option<MemberId>,
    cluster_id: Option<ClusterId>,
    restore_id: Option<RestoreId>,
) -> Vec<(&'static str, u64)> {
    let rows = [
        owner.map(|id| (ABOUT_OWNER, id.0)),
        cluster_id.map(|id| (ABOUT_CLUSTER, id.0)),
        restore_id.map(|id| (ABOUT_RESTORE, id.0)),
    ];
    rows.into_iter().flatten().collect()
}

/// A row of any bucket except `key`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketRow {
    pub bucket: Bucket,
    pub key: Bytes,
    pub value: Bytes,
}

impl BucketRow {
    /// The row that enables authentication.
    pub fn auth_enabled() -> Self {
        Self {
            bucket: Bucket::Auth,
            key: Bytes::from_static(AUTH_ENABLED),
            value: Bytes::from_static(&[1]),
        }
    }

    /// Whether the row says that authentication is enabled.
    pub fn is_auth_enabled(&self) -> bool {
        *self == Self::auth_enabled()
    }
}

/// Reads all buckets except `key`, and the highest revision.
pub(super) fn load(database: &Database) -> Result<Loaded, StoreError> {
    load_by(database, ROWS)
}

/// Reads all buckets except `key`, and the highest revision of the given table.
pub(super) fn load_by(
    database: &Database,
    table: TableDefinition<'static, StoredKey, &'static [u8]>,
) -> Result<Loaded, StoreError> {
    let last_revision = database.read(|txn| {
        let rows = txn.open_table(table)?;
        let last = rows.last()?;
        Ok(last.map(|(key, _)| revision_of(key.value())))
    })?;
    let buckets = latest_bucket_rows(database)?;
    loaded_of(database.path(), buckets, last_revision, |name| {
        database.about(name)
    })
}

/// Decodes the rows of the bucket `meta`, and those of the table `about`.
pub(super) fn loaded_of(
    path: &Path,
    buckets: Vec<BucketRow>,
    last_revision: Option<Revision>,
    about: impl Fn(&str) -> Result<Option<u64>, StoreError>,
) -> Result<Loaded, StoreError> {
    let mut loaded = Loaded {
        buckets,
        last_revision,
        content_bytes: about(ABOUT_CONTENT_BYTES)?.unwrap_or(0),
        restore_id: about(ABOUT_RESTORE)?.map(RestoreId),
        owner: about(ABOUT_OWNER)?.map(MemberId),
        cluster_id: about(ABOUT_CLUSTER)?.map(ClusterId),
        ..Loaded::default()
    };
    let malformed = |key: &[u8]| {
        let reason = format!("meta row {} is malformed", String::from_utf8_lossy(key));
        StoreError::corrupt(path, None, reason)
    };
    for row in loaded
        .buckets
        .iter()
        .filter(|row| row.bucket == Bucket::Meta)
    {
        let number = || {
            let bytes = row.value.as_ref().try_into().map(u64::from_be_bytes);
            bytes.map_err(|_| malformed(&row.key))
        };
        let revision = || match Revision::from_key(&row.value) {
            Some((revision, _)) => Ok(Some(revision.main)),
            None => Err(malformed(&row.key)),
        };
        match row.key.as_ref() {
            META_INDEX => loaded.applied_index = number()?,
            META_TERM => loaded.applied_term = number()?,
            META_CONF_STATE => {
                let state = serde_json::from_slice(&row.value);
                loaded.conf_state = state.map_err(|_| malformed(&row.key))?;
            }
            META_SCHEDULED_COMPACT => loaded.scheduled_compact = revision()?,
            META_FINISHED_COMPACT => loaded.finished_compact = revision()?,
            _ => {}
        }
    }
    Ok(loaded)
}

pub(super) type BucketTable = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// [`bucket_rows`] as of the last commit.
pub(super) fn latest_bucket_rows(database: &Database) -> Result<Vec<BucketRow>, StoreError> {
    bucket_rows(
        database,
        &database.read(|txn| Ok(txn.open_table(BUCKETS)?))?,
    )
}

/// All rows of all buckets except `key`.
pub(super) fn bucket_rows(
    database: &Database,
    table: &BucketTable,
) -> Result<Vec<BucketRow>, StoreError> {
    let entries = database.check(|| Ok(table.range(..)?))?;
    let mut rows = Vec::new();
    for entry in entries {
        let (key, value) = database.check(|| Ok(entry?))?;
        rows.push(bucket_row(database.path(), key.value(), value.value())?);
    }
    Ok(rows)
}

pub(super) fn bucket_row(path: &Path, key: &[u8], value: &[u8]) -> Result<BucketRow, StoreError> {
    let (bucket, key) =
        split_bucket_key(key).ok_or_else(|| StoreError::corrupt(path, None, "unknown bucket"))?;
    Ok(BucketRow {
        bucket,
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
    })
}
