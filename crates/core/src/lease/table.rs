//! The replicated lease table: leases, their TTLs, and the keys attached to them.
//!
//! A lease's row has its TTL and its last checkpoint, but no keys: each key's record names its
//! lease. Attachments are therefore rebuilt at startup, and follow the changes of every write. A
//! revocation returns the keys in byte order, so that all members delete them in the same order.

use std::collections::BTreeMap;

use bytes::Bytes;
use hashbrown::HashSet;
use prost::Message;

use etcd_base::pb::leasepb;
use etcd_base::types::LeaseId;
use etcd_storage::store::{Bucket, BucketWrite, Change};

/// The longest TTL that can be granted, as in etcd.
pub(crate) const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// Why a lease command was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    #[error("lease not found")]
    NotFound,
    #[error("lease already exists")]
    Exists,
    #[error("too large lease TTL")]
    TtlTooLarge,
}

#[derive(Clone, Debug, Default)]
pub struct Lease {
    /// The granted TTL, after applying the minimum.
    pub ttl_seconds: i64,
    /// Remaining time at the last lease checkpoint; 0 if there was none.
    pub remaining_seconds: i64,
    /// The keys deleted when the lease expires.
    pub keys: HashSet<Bytes>,
}

/// All leases by ID.
#[derive(Debug, Default)]
pub struct Table {
    leases: BTreeMap<LeaseId, Lease>,
    ttl_seconds_min: i64,
}

impl Table {
    /// Creates an empty table. Shorter TTLs are raised to `ttl_seconds_min`.
    pub fn new(ttl_seconds_min: i64) -> Self {
        Self {
            leases: BTreeMap::new(),
            ttl_seconds_min,
        }
    }

    /// Restores one row of the lease bucket. `None`: the row is not a lease.
    pub fn restore(&mut self, row: &[u8]) -> Option<LeaseId> {
        let record = leasepb::Lease::decode(row).ok()?;
        let id = LeaseId(record.id);
        let lease = Lease {
            ttl_seconds: record.ttl.max(self.ttl_seconds_min),
            remaining_seconds: record.remaining_ttl,
            keys: HashSet::new(),
        };
        self.leases.insert(id, lease);
        Some(id)
    }

    /// Attaches a key to a lease at startup, as stored with the key's last revision. Unknown leases
    /// are ignored, as in etcd: the key never expires.
    pub fn attach(&mut self, id: LeaseId, key: &Bytes) {
        if let Some(lease) = self.leases.get_mut(&id) {
            // The key of a change is a slice of its record, which would stay in memory.
            lease.keys.insert(Bytes::copy_from_slice(key));
        }
    }

    /// Creates a lease. Returns its effective TTL in seconds and the row to store.
    pub fn grant(&mut self, id: LeaseId, ttl: i64) -> Result<(i64, BucketWrite), LeaseError> {
        if ttl > TTL_SECONDS_MAX {
            return Err(LeaseError::TtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(LeaseError::Exists);
        }
        let ttl_seconds = ttl.max(self.ttl_seconds_min);
        let lease = Lease {
            ttl_seconds,
            remaining_seconds: 0,
            keys: HashSet::new(),
        };
        let row = row(id, &lease);
        self.leases.insert(id, lease);
        Ok((ttl_seconds, row))
    }

    /// Removes a lease. Returns its keys in byte order and the row to delete.
    pub fn revoke(&mut self, id: LeaseId) -> Result<(Vec<Bytes>, BucketWrite), LeaseError> {
        let lease = self.leases.remove(&id).ok_or(LeaseError::NotFound)?;
        let mut keys: Vec<_> = lease.keys.into_iter().collect();
        keys.sort_unstable();
        Ok((keys, BucketWrite::delete(Bucket::Lease, row_key(id))))
    }

    /// Records the remaining time of a lease, so that a new leader does not start again from the
    /// full TTL.
    pub fn checkpoint(&mut self, id: LeaseId, remaining_seconds: i64) -> Option<BucketWrite> {
        let lease = self.leases.get_mut(&id)?;
        lease.remaining_seconds = remaining_seconds;
        Some(row(id, lease))
    }

    /// Updates attachments after a write transaction: a put attaches its key to the lease it names,
    /// a delete detaches it.
    pub fn follow(&mut self, changes: &[Change]) {
        for change in changes {
            let (old, new) = (LeaseId(change.previous_lease), LeaseId(change.row.lease));
            if old == new {
                continue;
            }
            if let Some(lease) = self.leases.get_mut(&old) {
                lease.keys.remove(&change.row.key);
            }
            self.attach(new, &change.row.key);
        }
    }

    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// All leases sorted by ID.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.iter_from(LeaseId(i64::MIN))
    }

    /// All leases with this ID or a higher one.
    pub fn iter_from(&self, first: LeaseId) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.range(first..).map(|(id, lease)| (*id, lease))
    }
}

fn row_key(id: LeaseId) -> Vec<u8> {
    id.0.to_be_bytes().to_vec()
}

fn row(id: LeaseId, lease: &Lease) -> BucketWrite {
    let record = leasepb::Lease {
        id: id.0,
        ttl: lease.ttl_seconds,
        remaining_ttl: lease.remaining_seconds,
    };
    BucketWrite::put(Bucket::Lease, row_key(id), record.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::types::Revision;
    use etcd_storage::store::RevisionRow;

    fn change(key: &'static str, lease: i64, previous_lease: i64) -> Change {
        let row = RevisionRow {
            revision: Revision::new(2, 0),
            tombstone: false,
            key: Bytes::from_static(key.as_bytes()),
            create_revision: 2,
            version: 1,
            lease,
            record_bytes: 0,
        };
        Change {
            row,
            record: Bytes::new(),
            previous: None,
            previous_lease,
        }
    }

    #[test]
    fn a_grant_gets_the_minimum_ttl_and_is_restored_from_its_row() {
        let mut table = Table::new(2);
        let (ttl, row) = table.grant(LeaseId(-7), 0).unwrap();
        assert_eq!(ttl, 2);
        assert_eq!(table.grant(LeaseId(-7), 9), Err(LeaseError::Exists));
        assert_eq!(
            table.grant(LeaseId(1), TTL_SECONDS_MAX + 1),
            Err(LeaseError::TtlTooLarge)
        );
        let mut restored = Table::new(2);
        assert_eq!(restored.restore(&row.value.unwrap()), Some(LeaseId(-7)));
        assert_eq!(restored.get(LeaseId(-7)).unwrap().ttl_seconds, 2);
    }

    #[test]
    fn an_attached_key_does_not_keep_its_record_in_memory() {
        let mut table = Table::new(2);
        table.grant(LeaseId(1), 10).unwrap();
        let record = Bytes::from(vec![1; 1000]);
        table.attach(LeaseId(1), &record.slice(..10));
        assert!(record.is_unique());
    }

    #[test]
    fn keys_follow_puts_between_leases_and_go_in_byte_order() {
        let mut table = Table::new(2);
        table.grant(LeaseId(1), 10).unwrap();
        table.grant(LeaseId(2), 10).unwrap();
        table.follow(&[change("b", 1, 0), change("a", 1, 0), change("c", 1, 0)]);
        table.follow(&[change("c", 2, 1), change("x", 0, 0)]);
        let (keys, row) = table.revoke(LeaseId(1)).unwrap();
        assert_eq!(keys, ["a", "b"]);
        assert_eq!(row.value, None);
        assert_eq!(table.get(LeaseId(2)).unwrap().keys.len(), 1);
        assert_eq!(table.revoke(LeaseId(1)), Err(LeaseError::NotFound));
    }
}
