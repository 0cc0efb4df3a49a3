//! Rollback: writes the files from which upstream etcd continues as the same member.
//!
//! The log stays: its format is etcd's. It gets a segment that starts with a snapshot at the last
//! entry of the database, the same state is written in etcd's format, and a `.snap` file names the
//! members for etcd 3.5 and 3.6. The two databases are swapped last. Until then this server can
//! start from the directory as before, and an interrupted attempt can be repeated.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use semver::Version;

use super::snap_file;
use crate::pairing;
use etcd_base::disk::sync_parent;
use etcd_base::disk::{Disk, RESERVE_FILE, RealDisk, create_dir_all};
use etcd_base::pb::conf_state_eq;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_base::pb::etcdserverpb::request_op::Request::RequestRange;
use etcd_base::pb::raftpb::{Entry, EntryType};
use etcd_core::auth::{Access, Auth, Caller, ROOT};
use etcd_core::machine::{Command, Request};
use etcd_core::membership::{ConfigurationChange, Downgrade, Membership};
use etcd_storage::bbolt::{
    RowSource, RowVisitor, SizeVisitor, WriteError, defragmented_bytes, write_beside,
};
use etcd_storage::store::{self, Bucket, Frozen, Loaded, PAGE_CACHE_BYTES, Store, StoreError};
use etcd_storage::wal::{self, Wal, WalError, WalSnapshot};

/// The temporary name of the database written for upstream etcd, which removes files with this
/// prefix.
const NEW_FILE: &str = "db.tmp.migrate";
/// The name under which this server's database is kept.
const FORMER_FILE: &str = "state.redb.before-migrate";
/// The oldest upstream version that can continue from this data.
pub const OLDEST: Version = Version::new(3, 5, 0);
/// The first version that stores its version in the database.
pub const FIRST_NOTED: Version = Version::new(3, 6, 0);
/// The newest upstream etcd.
pub const NEWEST: Version = Version::new(3, 7, 0);

/// Why the data could not be written for etcd. The member can still be started as before.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("the directory is already in the format of upstream etcd")]
    MigratedAlready,
    #[error("this member has not applied anything yet: start it once, then stop it")]
    NothingApplied,
    #[error("log files are missing: see --wal-dir")]
    LogMissing,
    #[error(
        "the log has changes that are not in the database yet and that this version of etcd cannot apply: start this \
         etcd once, stop it with systemctl stop etcd while the cluster has a quorum, and retry"
    )]
    NewerEntries,
    #[error(
        "the cluster has a witness, which etcd does not support: start the members, run etcd cluster witness remove, and retry"
    )]
    Witness,
    #[error(
        "an earlier release has stored a wrong raft configuration: start and stop this member once, which corrects it"
    )]
    Configuration,
    #[error("the list of members cannot be read")]
    Members,
    #[error(
        "the value of key {key:?} at revision {revision} is damaged on disk: start this etcd, delete the key or put it \
         again, compact the history up to that revision, and retry"
    )]
    Damaged { key: String, revision: i64 },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Log(#[from] WalError),
    #[error(transparent)]
    Database(#[from] WriteError<StoreError>),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// What was written.
pub struct Written {
    /// Where this server's own state is kept.
    pub former_file: PathBuf,
    /// The version that a cluster of several members still has, if etcd of the target version does
    /// not join it.
    pub cluster_version: Option<Version>,
    /// The size to which compactions and defragmentations by upstream etcd can expand the same
    /// data. It can be twice the size that this server counts against the quota.
    pub upstream_bytes: u64,
}

/// Writes the data of a stopped member for a version of upstream etcd.
pub fn write(member_dir: &Path, wal_dir: &Path, target: &Version) -> Result<Written, ExportError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let member_dir = &std::path::absolute(member_dir)?;
    let wal_dir = &std::path::absolute(wal_dir)?;
    if !Store::try_exists(&*disk, member_dir)? && store::database_path(member_dir).exists() {
        return Err(ExportError::MigratedAlready);
    }
    let (store, loaded) = Store::open(disk.clone(), member_dir, PAGE_CACHE_BYTES)?;
    let (index, term) = (loaded.applied_index, loaded.applied_term);
    if index == 0 {
        return Err(ExportError::NothingApplied);
    }
    if pairing::mismatch(&*disk, wal_dir, &loaded)?.is_some() {
        return Err(ExportError::LogMissing);
    }
    let at = wal::newest_snapshot(&*disk, wal_dir, index)?;
    let at = at.ok_or(ExportError::LogMissing)?;
    let (mut wal, log_tail) = Wal::open(disk.clone(), wal_dir, &at, wal::Options::default())?;
    let later = &log_tail.entries[log_tail.entries.partition_point(|it| it.index <= index)..];
    // The commit index on disk lags, so any of these entries may have been applied.
    if log_tail.snapshots.iter().any(|mark| mark.index > index)
        || later.iter().any(|entry| is_newer(entry, target))
        || *target < NEWEST && may_fail_on_range(later, &loaded)
    {
        return Err(ExportError::NewerEntries);
    }
    let last_index = log_tail.entries.last().map_or(at.index, |it| it.index);
    if index.max(log_tail.hard_state.commit) > last_index {
        return Err(ExportError::LogMissing);
    }

    let mut membership = stored_membership(&loaded)?;
    if membership.witness().is_some() {
        return Err(ExportError::Witness);
    }
    let conf_state = membership.conf_state();
    if !conf_state_eq(&conf_state, &loaded.conf_state) {
        return Err(ExportError::Configuration);
    }
    let version = membership
        .version()
        .and_then(|text| Version::parse(text).ok());
    let newer = version.filter(|version| version > target);
    if newer.is_some() {
        membership.set_version(target.to_string());
    }
    // 3.5 does not start while a downgrade to another version is in force.
    if membership.downgrade().target_version != target.to_string() {
        membership.set_downgrade(Downgrade::default());
    }

    let snap_dir = member_dir.join("snap");
    create_dir_all(&*disk, &snap_dir)?;
    let frozen = store.frozen()?;
    let state = UpstreamState::new(&frozen, &loaded, &membership, target);
    let database = write_beside(&state, &snap_dir.join(NEW_FILE));
    if let Some((revision, key)) = store.corruption().records().first() {
        return Err(ExportError::Damaged {
            key: String::from_utf8_lossy(key).into_owned(),
            revision: revision.main,
        });
    }
    let database = database?;
    let upstream_bytes = defragmented_bytes(&state)?;
    let (at_end, members) = ((index, term), membership.to_tree());
    snap_file::remove_after(&*disk, &snap_dir, index)?;
    snap_file::write(&*disk, &snap_dir, at_end, conf_state.clone(), members)?;

    let mut hard_state = log_tail.hard_state;
    hard_state.commit = hard_state.commit.max(index);
    hard_state.term = hard_state.term.max(term);
    let at = WalSnapshot {
        index,
        term,
        conf_state: Some(conf_state),
    };
    wal.rebase(&at, &hard_state, later)?;
    wal::require_restore_id(&*disk, wal_dir, false)?;
    drop(wal);
    database.install()?;
    store::move_out_of_place(&*disk, member_dir)?;
    disk.rename(&snap_dir.join(NEW_FILE), &store::database_path(member_dir))?;
    disk.sync_dir(&snap_dir)?;
    drop(frozen);
    let staged = store::staged_path(member_dir);
    let former_file = staged.with_file_name(FORMER_FILE);
    fs::rename(staged, &former_file)?;
    // etcd would never release it. It may not exist.
    let _ = fs::remove_file(member_dir.join(RESERVE_FILE));
    sync_parent(&former_file)?;
    store.close()?;
    Ok(Written {
        former_file,
        cluster_version: newer.filter(|_| membership.members().count() > 1),
        upstream_bytes,
    })
}

/// Whether a version of etcd would stop at an entry, or replay it with another result.
fn is_newer(entry: &Entry, target: &Version) -> bool {
    let newer = |version: &str| Version::parse(version).is_ok_and(|version| version > *target);
    if entry.entry_type() == EntryType::EntryConfChange {
        // 3.5 allows only one learner.
        let change = ConfigurationChange::decode(&entry.data);
        return *target == OLDEST
            && matches!(change, Ok((_, ConfigurationChange::Add(it))) if it.is_learner);
    }
    match Request::of_entry(entry).map(|request| request.command) {
        Some(Command::ClusterVersionSet(set)) => newer(&set.ver),
        Some(Command::DowngradeInfoSet(set)) => set.enabled,
        Some(Command::DowngradeVersionTest(test)) => newer(&test.ver),
        _ => false,
    }
}

/// Whether a range may make a transaction fail, among the entries that follow the database. Up to
/// 3.6, a replay drops the ranges, so that the transaction would succeed.
fn may_fail_on_range(entries: &[Entry], loaded: &Loaded) -> bool {
    // `None`: the permissions are not known.
    let mut auth = auth(loaded);
    let mut compacted = loaded
        .scheduled_compact
        .max(loaded.finished_compact)
        .unwrap_or(-1);
    let current = loaded.current_revision();
    for Request { header, command } in entries.iter().filter_map(Request::of_entry) {
        match command {
            Command::Txn(txn) => {
                let caller = Caller::from(header);
                let may_fail = |range: &RangeRequest| {
                    let is_allowed = |auth: &Auth| {
                        auth.check(&caller, Access::Read, &range.key, &range.range_end).is_ok()
                    };
                    // Without a user, the other operations fail as well.
                    !["", ROOT].contains(&caller.name()) && !auth.as_ref().is_some_and(is_allowed)
                        || range.revision != 0 && !(compacted..=current).contains(&range.revision)
                };
                let mut ops = txn.success.iter().chain(&txn.failure);
                if ops.any(|op| matches!(&op.request, Some(RequestRange(it)) if may_fail(it))) {
                    return true;
                }
            }
            Command::Compaction(it) => compacted = compacted.max(it.revision),
            Command::AuthEnable(_)
            | Command::AuthUserDelete(_)
            | Command::AuthUserRevokeRole(_)
            | Command::AuthRoleDelete(_)
            // A grant replaces the permission for the same range.
            | Command::AuthRoleGrantPermission(_)
            | Command::AuthRoleRevokePermission(_) => auth = None,
            _ => {}
        }
    }
    false
}

fn auth(loaded: &Loaded) -> Option<Auth> {
    let mut auth = Auth::default();
    for row in &loaded.buckets {
        if [Bucket::Auth, Bucket::AuthRoles, Bucket::AuthUsers].contains(&row.bucket) {
            auth.restore(row.bucket, &row.key, &row.value)?;
        }
    }
    Some(auth.restored())
}

/// The members and the versions of a checkpoint.
pub fn stored_membership(loaded: &Loaded) -> Result<Membership, ExportError> {
    let mut membership = Membership::default();
    for row in &loaded.buckets {
        if [Bucket::Members, Bucket::MembersRemoved, Bucket::Cluster].contains(&row.bucket) {
            let restored = membership.restore(row.bucket, &row.key, &row.value);
            restored.ok_or(ExportError::Members)?;
        }
    }
    Ok(membership)
}

/// The state with the version of another etcd.
struct UpstreamState<'a> {
    state: &'a Frozen,
    /// Buckets with changed rows.
    changed: BTreeMap<&'static str, BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl<'a> UpstreamState<'a> {
    fn new(state: &'a Frozen, loaded: &Loaded, members: &Membership, target: &Version) -> Self {
        let mut changed = BTreeMap::new();
        for bucket in [Bucket::Meta, Bucket::Cluster] {
            let rows = loaded.buckets.iter().filter(|row| row.bucket == bucket);
            let rows: BTreeMap<_, _> = rows
                .map(|row| (row.key.to_vec(), row.value.to_vec()))
                .collect();
            changed.insert(bucket.name(), rows);
        }
        let version = members.version().map(str::to_owned);
        if let Some(meta) = changed.get_mut(Bucket::Meta.name()) {
            meta.remove(b"storageVersion".as_slice());
            let noted = version.clone().filter(|version| {
                *target >= FIRST_NOTED
                    && Version::parse(version).is_ok_and(|version| version >= FIRST_NOTED)
            });
            if let Some(version) = noted {
                meta.insert(b"storageVersion".to_vec(), version.into_bytes());
            }
        }
        if let Some(cluster) = changed.get_mut(Bucket::Cluster.name()) {
            if !members.downgrade().enabled {
                cluster.remove(b"downgrade".as_slice());
            }
            if let Some(version) = version {
                cluster.insert(b"clusterVersion".to_vec(), version.into_bytes());
            }
        }
        Self { state, changed }
    }
}

impl RowSource for UpstreamState<'_> {
    type Error = StoreError;

    fn buckets(&self) -> Vec<&str> {
        self.state.buckets()
    }

    fn sizes(&self, bucket: &str, row: &mut SizeVisitor<'_>) -> Result<(), StoreError> {
        match self.changed.get(bucket) {
            None => self.state.sizes(bucket, row)?,
            Some(rows) => rows.iter().for_each(|(key, value)| row(key, value.len())),
        }
        Ok(())
    }

    fn rows(&self, bucket: &str, row: &mut RowVisitor<'_>) -> Result<io::Result<()>, StoreError> {
        match self.changed.get(bucket) {
            None => self.state.rows(bucket, row),
            Some(rows) => Ok(rows.iter().try_for_each(|(key, value)| row(key, value))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::authpb::{Permission, Role, User};
    use etcd_base::pb::etcdserverpb::{CompactionRequest, RequestHeader, RequestOp, TxnRequest};
    use etcd_base::types::Revision;
    use etcd_storage::store::BucketRow;
    use prost::Message;

    fn entry(user: &str, command: Command) -> Entry {
        let header = RequestHeader {
            username: user.to_owned(),
            auth_revision: 9,
            ..RequestHeader::default()
        };
        Entry {
            data: Request { header, command }.to_data(),
            ..Entry::default()
        }
    }

    fn txn(user: &str, key: &'static str, revision: i64) -> Entry {
        let request = Some(RequestRange(RangeRequest {
            key: key.into(),
            revision,
            ..RangeRequest::default()
        }));
        let txn = TxnRequest {
            failure: vec![RequestOp { request }],
            ..TxnRequest::default()
        };
        entry(user, Command::Txn(txn))
    }

    /// Has the revisions 5 to 8, and the user `ann`, who may read `a`.
    fn database() -> Loaded {
        let user = User {
            roles: vec!["reader".to_owned()],
            ..User::default()
        };
        let role = Role {
            key_permission: vec![Permission {
                key: "a".into(),
                ..Permission::default()
            }],
            ..Role::default()
        };
        let rows = [
            (Bucket::Auth, "authEnabled", vec![1]),
            (Bucket::AuthRoles, "reader", role.encode_to_vec()),
            (Bucket::AuthUsers, "ann", user.encode_to_vec()),
        ];
        let rows = rows.map(|(bucket, key, value)| BucketRow {
            bucket,
            key: key.into(),
            value: value.into(),
        });
        Loaded {
            buckets: rows.into(),
            scheduled_compact: Some(5),
            last_revision: Some(Revision::new(8, 0)),
            ..Loaded::default()
        }
    }

    #[test]
    fn only_a_range_that_may_be_denied_or_out_of_history_prevents_a_rollback() {
        let compaction = CompactionRequest {
            revision: 7,
            ..CompactionRequest::default()
        };
        let compact = entry(ROOT, Command::Compaction(compaction));
        let revoke = entry(ROOT, Command::AuthUserRevokeRole(Default::default()));
        for (entries, may_fail) in [
            (vec![txn("", "b", 0), txn(ROOT, "b", 0)], false),
            (
                vec![txn("ann", "a", 0), txn("ann", "a", 5), txn("ann", "a", 8)],
                false,
            ),
            (
                vec![txn("ann", "a", 6), compact.clone(), revoke.clone()],
                false,
            ),
            (vec![txn("ann", "b", 0)], true),
            (vec![txn("bob", "a", 0)], true),
            (vec![txn(ROOT, "a", 4)], true),
            (vec![txn(ROOT, "a", 9)], true),
            (vec![compact, txn(ROOT, "a", 6)], true),
            (vec![revoke, txn("ann", "a", 0)], true),
        ] {
            assert_eq!(
                may_fail_on_range(&entries, &database()),
                may_fail,
                "{entries:?}"
            );
        }
    }
}
