//! For `etcd cluster recover`: turns the data of a stopped member into that of a single-member
//! cluster, with a higher revision.
//!
//! The result is a restore, so that new members get a snapshot and archives a new timeline: no log
//! entry raises the revision. The cluster and the member keep their IDs, and the others count as
//! removed.

use std::path::Path;
use std::sync::Arc;

use super::bootstrap::NewCluster;
use super::bump::{Bump, KnownRevisions};
use super::restore::{NewMember, as_snapshot};
use super::stopped_member::Files;
use etcd_base::disk::{Disk, RealDisk, create_dir_all, read_file, replace_file};
use etcd_base::types::{BoxError, ClusterId, MemberId};
use etcd_core::backups;
use etcd_core::membership::Member;
use etcd_datadir::migration::StoredMember;
use etcd_storage::store::{self, Unfinished};
use etcd_storage::wal;

/// Patroni rejects a cluster whose term is below one that it has seen, and the lost members may
/// have held elections.
const TERM_MARGIN: u64 = 1_000;

pub struct Recovery<'a> {
    pub stored: &'a StoredMember,
    /// Each is the directory of a member and that of its WAL. The source is not changed.
    pub source: (&'a Path, &'a Path),
    pub target: (&'a Path, &'a Path),
    pub omit_damaged: bool,
}

impl Recovery<'_> {
    /// Returns the new revision, which also exceeds one that the member's data may not show.
    pub fn run_above(&self, seen: i64) -> Result<i64, BoxError> {
        self.write(&self.new_cluster()?, seen)
    }

    /// Like [`Self::run_above`], but under another cluster ID, so that the former members take no
    /// notice.
    pub fn run_as(&self, cluster_id: ClusterId, seen: i64) -> Result<i64, BoxError> {
        self.write(
            &NewCluster {
                cluster_id,
                ..self.new_cluster()?
            },
            seen,
        )
    }

    fn write(&self, new_cluster: &NewCluster, seen: i64) -> Result<i64, BoxError> {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let ((old_dir, old_wal_dir), (member_dir, wal_dir)) = (self.source, self.target);

        let _mark = Unfinished::mark(disk.clone(), member_dir)?;
        let scratch = member_dir.join("recovered");
        create_dir_all(&*disk, &scratch)?;
        let files = Files {
            database: store::locate(&*disk, old_dir),
            wal_dir: Some(old_wal_dir.to_owned()),
            omit_damaged: self.omit_damaged,
            needs_log: true,
        };
        let (revision, snapshot) = {
            let state = files.read(&scratch)?;
            (state.revision.max(1), as_snapshot(&state.frozen, &scratch)?)
        };
        // What is open stays until it has been read.
        disk.remove_dir_all(&scratch)?;
        let bumped = Bump::Above(seen).raise(revision, KnownRevisions::up_to(revision))?;
        let member = NewMember {
            new_cluster,
            bumped: &bumped,
            origin: None,
            member_dir,
            wal_dir,
            wal_options: Default::default(),
            disable_auth: false,
        };
        member.write(&snapshot, || Ok(()), &disk)?;
        // Otherwise nothing would show that the backups have ended with the lost hosts.
        if !new_cluster.cluster_id.is_drill()
            && let Ok(Some(reports)) = read_file(&*disk, &old_dir.join(backups::FILE_NAME))
        {
            replace_file(&*disk, &member_dir.join(backups::FILE_NAME), &reports)?;
        }
        // Unlike that of a restore, the log's term does not show that it is new.
        wal::require_restore_id(&*disk, wal_dir, true)?;
        store::move_into_place(&*disk, member_dir)?;
        Ok(bumped.revision.map_or(revision, |it| it.main))
    }

    fn new_cluster(&self) -> Result<NewCluster, BoxError> {
        let (own, membership) = (self.stored.member_id, &self.stored.membership);
        let member = membership
            .member(own)
            .ok_or("this member has been removed")?;
        let (wal_dir, last_entry) = (self.source.1, self.stored.last_entry);
        let state = wal::salvage(&RealDisk, wal_dir, last_entry)?.log.hard_state;
        let others = membership
            .members()
            .map(|it| MemberId(it.id))
            .filter(|id| *id != own);
        Ok(NewCluster {
            cluster_id: wal::metadata(&RealDisk, wal_dir)?.cluster_id,
            own,
            members: vec![Member {
                is_learner: false,
                awaits_promotion: false,
                ..member.clone()
            }],
            removed: membership.removed().chain(others).collect(),
            term: state.term.max(last_entry.1).saturating_add(TERM_MARGIN),
        })
    }
}
