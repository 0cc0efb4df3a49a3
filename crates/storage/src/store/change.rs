//! The contents of a checkpoint.

use std::sync::Arc;

use bytes::Bytes;

use etcd_base::pb::raftpb::ConfState;
use etcd_base::types::Revision;

/// Everything about a revision except its value.
pub type RevisionRow = StoredRow<Bytes>;

/// A stored row; its key is borrowed from the page.
pub type RowRef<'a> = StoredRow<&'a [u8]>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredRow<Key> {
    pub revision: Revision,
    /// Whether this revision deleted the key. The following three numbers are then 0.
    pub tombstone: bool,
    /// The key. Empty only in the row that a restore with a raised revision creates to mark that
    /// revision.
    pub key: Key,
    /// Main revision of the first put since the key was last created.
    pub create_revision: i64,
    /// Number of puts since the key was last created, starting at 1.
    pub version: i64,
    /// The lease the key is attached to; 0: none.
    pub lease: i64,
    /// Length of the stored record, so that sizes are known without reading it.
    pub record_bytes: u32,
}

impl<Key> StoredRow<Key> {
    fn map_key<'a, Other>(&'a self, map: impl FnOnce(&'a Key) -> Other) -> StoredRow<Other> {
        StoredRow {
            revision: self.revision,
            tombstone: self.tombstone,
            key: map(&self.key),
            create_revision: self.create_revision,
            version: self.version,
            lease: self.lease,
            record_bytes: self.record_bytes,
        }
    }
}

impl RowRef<'_> {
    /// Copies the row.
    pub(crate) fn to_row(self) -> RevisionRow {
        self.map_key(|key| Bytes::copy_from_slice(key))
    }
}

impl<'a> From<&'a RevisionRow> for RowRef<'a> {
    fn from(row: &'a RevisionRow) -> Self {
        row.map_key(|key| &key[..])
    }
}

/// An applied change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Revision, key and metadata.
    pub row: RevisionRow,
    /// The stored record: an encoded `mvccpb.KeyValue`; for a tombstone, only with the key.
    pub record: Bytes,
    /// The revision of the previous pair, if the key existed.
    pub previous: Option<Revision>,
    /// The lease the key was attached to before this change; 0: none.
    pub previous_lease: i64,
}

impl Change {
    /// An upper estimate of the disk space that a checkpoint needs for it.
    pub fn disk_bytes(&self) -> u64 {
        paged_bytes(self.row.key.len()) + paged_bytes(self.record.len())
    }

    /// [`Self::disk_bytes`] for the deletion of a key of this length.
    pub fn tombstone_bytes(key_bytes: usize) -> u64 {
        2 * paged_bytes(key_bytes)
    }
}

/// A row with its revision, header and share of a page. Long rows may leave half of their pages
/// empty. One that exceeds a page gets its own, whose size is a power of two.
fn paged_bytes(bytes: usize) -> u64 {
    let bytes = bytes as u64 + 32;
    (bytes + bytes * bytes.min(2048) / 2048).min((bytes + 4096).next_power_of_two())
}

/// All buckets except `key`. Their keys and values are in etcd's encoding, so that snapshot files
/// can be written without conversion. The buckets' own numbers are stored, too, and must never
/// change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Bucket {
    /// Raised alarms: encoded `AlarmMember`s without values.
    Alarm = 1,
    /// Whether authentication is enabled, and its revision.
    Auth = 2,
    /// Roles by name.
    AuthRoles = 3,
    /// Users by name.
    AuthUsers = 4,
    /// Cluster version and downgrade state.
    Cluster = 5,
    /// Leases by ID.
    Lease = 6,
    /// Members by ID.
    Members = 7,
    /// IDs of removed members, which must not return.
    MembersRemoved = 8,
    /// Applied index and term, configuration, storage version, state of compaction.
    Meta = 9,
}

impl Bucket {
    /// All buckets sorted by name (`key` would be between `cluster` and `lease`).
    pub const ALL: [Self; 9] = [
        Self::Alarm,
        Self::Auth,
        Self::AuthRoles,
        Self::AuthUsers,
        Self::Cluster,
        Self::Lease,
        Self::Members,
        Self::MembersRemoved,
        Self::Meta,
    ];

    /// The name of the bucket in etcd's database file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Alarm => "alarm",
            Self::Auth => "auth",
            Self::AuthRoles => "authRoles",
            Self::AuthUsers => "authUsers",
            Self::Cluster => "cluster",
            Self::Lease => "lease",
            Self::Members => "members",
            Self::MembersRemoved => "members_removed",
            Self::Meta => "meta",
        }
    }
}

/// A write to one row of a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketWrite {
    pub bucket: Bucket,
    pub key: Bytes,
    /// The new value; `None` deletes the row.
    pub value: Option<Bytes>,
}

impl BucketWrite {
    pub fn put(bucket: Bucket, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self {
            bucket,
            key: key.into(),
            value: Some(value.into()),
        }
    }

    pub fn delete(bucket: Bucket, key: impl Into<Bytes>) -> Self {
        Self {
            bucket,
            key: key.into(),
            value: None,
        }
    }
}

/// The effects of all log entries up to `applied_index` that are not in earlier checkpoints.
#[derive(Clone, Debug, Default)]
pub struct Checkpoint {
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Term of the last applied entry.
    pub applied_term: u64,
    /// Voters and learners as of the last applied entry.
    pub conf_state: ConfState,
    /// Changes in order; each element is one main revision.
    pub changes: Vec<Arc<[Change]>>,
    /// Revisions removed by compaction. Some may be in `changes`.
    pub removed: Vec<Revision>,
    /// Writes to the other buckets, in order.
    pub buckets: Vec<BucketWrite>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_row_takes_a_power_of_two() {
        assert_eq!(paged_bytes(1_000_000), 1 << 20);
        assert_eq!(paged_bytes(1 << 20), 2 << 20);
    }
}
