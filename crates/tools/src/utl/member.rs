//! What a restored member has in addition to the snapshot's keys: the members of the new cluster,
//! and a log that starts with them.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::bootstrap::{NewCluster, TERM};
use etcd_base::disk::Disk;
use etcd_base::pb::raftpb::{ConfState, Entry, EntryType, HardState};
use etcd_base::types::{Origin, RestoreId, Revision};
use etcd_core::membership::{ConfigurationChange, Membership, MembershipError};
use etcd_storage::store::{Bucket, BucketWrite};
use etcd_storage::wal::{Metadata, Options, Wal, WalError};

impl NewCluster {
    /// Index of the last bootstrap entry. A restored member has applied all of them.
    pub(super) fn index(&self) -> u64 {
        self.members.len() as u64
    }

    /// The voters.
    pub(super) fn conf_state(&self) -> ConfState {
        ConfState {
            voters: self.members.iter().map(|member| member.id).collect(),
            ..ConfState::default()
        }
    }

    /// The members, and their database rows.
    pub(super) fn membership(&self) -> Result<(Membership, Vec<BucketWrite>), MembershipError> {
        let mut membership = Membership::default();
        let mut rows = Vec::new();
        for member in &self.members {
            let change = ConfigurationChange::Add(member.clone());
            rows.extend(membership.apply(&change, 0)?);
        }
        for id in &self.removed {
            let (bucket, key) = (Bucket::MembersRemoved, id.to_string());
            membership.restore(bucket, key.as_bytes(), &[]);
            rows.push(BucketWrite::put(bucket, key, "removed"));
        }
        Ok((membership, rows))
    }

    /// Creates a log with one applied entry per member and a snapshot record after them.
    pub(super) fn write_log(
        &self,
        disk: &Arc<dyn Disk>,
        dir: &Path,
        restore_id: RestoreId,
        origin: Option<Origin>,
        options: Options,
    ) -> Result<(), WalError> {
        let metadata = Metadata {
            node_id: self.own,
            cluster_id: self.cluster_id,
            restore_id: Some(restore_id),
            origin,
        };
        let mut wal = Wal::create(disk.clone(), dir, metadata, options)?;
        let entries: Vec<_> = (1..)
            .zip(&self.members)
            .map(|(index, member)| Entry {
                entry_type: EntryType::EntryConfChange as i32,
                term: TERM,
                index,
                data: ConfigurationChange::Add(member.clone()).encode(0),
                ..Entry::default()
            })
            .collect();
        let vote = self.members.first().map_or(0, |member| member.id);
        let state = HardState {
            term: self.term,
            vote,
            commit: self.index(),
        };
        wal.append(Some(&state), &entries)?;
        wal.append_snapshot(self.index(), TERM, &self.conf_state())?;
        Ok(())
    }
}

/// The row that makes a server compact everything up to a revision.
pub(super) fn compacted_until(revision: Revision) -> BucketWrite {
    BucketWrite {
        bucket: Bucket::Meta,
        key: Bytes::from_static(b"scheduledCompactRev"),
        value: Some(Bytes::copy_from_slice(&revision.to_key())),
    }
}
