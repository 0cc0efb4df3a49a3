//! The membership and the v2 keys in a snapshot from an upstream leader.
//!
//! Up to etcd 3.5, the v2 store in the snapshot's message is authoritative, and the members in the
//! database can be stale. Raft's configuration is derived from the latter here, so they are
//! corrected during the import.

use super::V2Keys;
use super::snap_file::decode_tree;
use etcd_base::pb::conf_state_eq;
use etcd_base::pb::raftpb::Snapshot;
use etcd_base::types::MemberId;
use etcd_core::membership::{Member, Membership};
use etcd_storage::bbolt::{BboltError, File};
use etcd_storage::store::{Bucket, BucketWrite};

/// The keys of the v2 API in a snapshot.
pub fn received_v2_keys(snapshot: &Snapshot) -> V2Keys {
    decode_tree(&snapshot.data).unwrap_or_default().v2_keys
}

/// The rows to write if the v2 store and the leader's configuration agree, and the database does
/// not.
pub fn member_corrections(
    file: &File,
    snapshot: &Snapshot,
) -> Result<Vec<BucketWrite>, BboltError> {
    let mut stored = Membership::default();
    for kind in [Bucket::Members, Bucket::MembersRemoved] {
        let Some(bucket) = file.find_bucket(kind.name())? else {
            continue;
        };
        let mut rows = file.rows(&bucket);
        while let Some((key, value)) = rows.next()? {
            // Loading the state reports an invalid row.
            stored.restore(kind, key, value);
        }
    }
    Ok(corrections(&stored, snapshot))
}

fn corrections(stored: &Membership, snapshot: &Snapshot) -> Vec<BucketWrite> {
    let agrees =
        |it: &Membership| conf_state_eq(&it.conf_state(), snapshot.get_metadata().get_conf_state());
    let listed = Membership::from_iter(decode_tree(&snapshot.data).unwrap_or_default().members);
    // A restore by etcd 3.4 keeps the removals of the previous cluster, whose IDs the new one may
    // use again.
    let returned: Vec<_> = (listed.members().map(|it| MemberId(it.id)))
        .filter(|id| stored.is_removed(*id))
        .map(|id| BucketWrite::delete(Bucket::MembersRemoved, id.to_string()))
        .collect();
    if agrees(stored) && returned.is_empty() || !agrees(&listed) {
        return Vec::new();
    }
    let ids = stored.members().map(|it| MemberId(it.id));
    ids.filter(|id| listed.member(*id).is_none())
        .map(|id| BucketWrite::delete(Bucket::Members, id.to_string()))
        .chain(listed.members().map(Member::row))
        .chain(returned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_database_yields_only_to_both_other_sources() {
        let of = |ids: [u64; 2]| {
            Membership::from_iter(ids.map(|id| Member {
                id,
                ..Member::default()
            }))
        };
        let rows = |tree, configuration| {
            let mut snapshot = Snapshot {
                data: of(tree).to_tree(),
                ..Snapshot::default()
            };
            snapshot
                .mut_metadata()
                .set_conf_state(of(configuration).conf_state());
            let rows = corrections(&of([1, 2]), &snapshot).into_iter();
            Vec::from_iter(rows.map(|row| (row.key[0], row.value.is_some())))
        };
        assert_eq!(
            rows([1, 3], [1, 3]),
            [(b'2', false), (b'1', true), (b'3', true)]
        );
        assert_eq!(rows([1, 2], [1, 3]), []);
        assert_eq!(rows([1, 3], [1, 2]), []);
    }

    #[test]
    fn a_removal_from_before_a_restore_is_forgotten() {
        let mut stored = Membership::from_iter([Member {
            id: 1,
            ..Member::default()
        }]);
        let mut snapshot = Snapshot {
            data: stored.to_tree(),
            ..Snapshot::default()
        };
        snapshot.mut_metadata().set_conf_state(stored.conf_state());
        for id in [b"1", b"2"] {
            stored.restore(Bucket::MembersRemoved, id, b"removed");
        }
        let mut rows = corrections(&stored, &snapshot);
        rows.retain(|row| row.bucket == Bucket::MembersRemoved);
        assert_eq!(rows, [BucketWrite::delete(Bucket::MembersRemoved, "1")]);
    }
}
