//! Checks that a database and a log belong together (ADR 43). Indexes and terms cannot show it:
//! every cluster and every restore begins them anew.

use std::path::Path;

use etcd_base::disk::Disk;
use etcd_base::pb::raftpb::EntryType;
use etcd_base::types::MemberId;
use etcd_core::membership::{ConfigurationChange, Membership};
use etcd_storage::store::Loaded;
use etcd_storage::wal::{self, WalError};

/// The term of a restored log with which no member has run.
const RESTORED_TERM: u64 = 1;

/// Why a database and a log do not belong together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("they are from different clusters")]
    Cluster,
    #[error("etcdutl snapshot restore has created one of them, but not the other")]
    Restore,
}

/// Changes nothing. A log that is missing or corrupt is left for its reader to report.
pub fn mismatch(
    disk: &dyn Disk,
    wal_dir: &Path,
    database: &Loaded,
) -> Result<Option<Mismatch>, WalError> {
    match compare(disk, wal_dir, database) {
        Err(error) if !matches!(error, WalError::Io { .. }) => Ok(None),
        compared => compared,
    }
}

fn compare(
    disk: &dyn Disk,
    wal_dir: &Path,
    database: &Loaded,
) -> Result<Option<Mismatch>, WalError> {
    let log = wal::metadata(disk, wal_dir)?;
    let is_other_restore = match (database.restore_id, log.restore_id) {
        (Some(id), other) => Some(id) != other,
        (None, Some(id)) if id.is_of_snapshot() => {
            let applied = (database.applied_index, database.applied_term);
            // Otherwise the database may be of an earlier release and lack the ID, or a crash has
            // followed its creation.
            database.cluster_id.is_some()
                || applied.0 > 0 && wal::requires_restore_id(disk, wal_dir)
                || wal::salvage(disk, wal_dir, applied)?.log.hard_state.term == RESTORED_TERM
        }
        (None, _) => false,
    };
    if is_other_restore {
        return Ok(Some(Mismatch::Restore));
    }
    let is_other_cluster = match database.cluster_id {
        Some(id) => id != log.cluster_id,
        None => has_other_members(disk, wal_dir, log.node_id, database)?,
    };
    Ok(is_other_cluster.then_some(Mismatch::Cluster))
}

/// Whether the database knows neither the log's writer, which may still be catching up, nor any
/// member that the log has added by the database's last entry.
fn has_other_members(
    disk: &dyn Disk,
    wal_dir: &Path,
    writer: MemberId,
    database: &Loaded,
) -> Result<bool, WalError> {
    let mut membership = Membership::default();
    for row in &database.buckets {
        membership.restore(row.bucket, &row.key, &row.value);
    }
    let is_known = |id| membership.member(id).is_some() || membership.is_removed(id);
    let applied = database.applied_index;
    if applied == 0 || is_known(writer) {
        return Ok(false);
    }
    let Some(at) = wal::newest_snapshot(disk, wal_dir, applied)? else {
        return Ok(false);
    };
    let entries = wal::read(disk, wal_dir, &at)?.entries;
    let mut members = at.conf_state.unwrap_or_default().voters;
    for entry in entries.iter().take_while(|it| it.index <= applied) {
        if entry.entry_type() == EntryType::EntryConfChange
            && let Ok((_, ConfigurationChange::Add(member))) =
                ConfigurationChange::decode(&entry.data)
        {
            members.push(member.id);
        }
    }
    Ok(!members.is_empty() && !members.into_iter().map(MemberId).any(is_known))
}
