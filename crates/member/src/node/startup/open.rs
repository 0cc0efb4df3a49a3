//! Opens a member's data, or creates it for a new member.
//!
//! For a new member the log is created first, with the entries that bootstrap the cluster, and the
//! database last. A database without a log therefore never belongs to a new member: files are
//! missing, and recreating them would serve an empty cluster. A log without a database is replayed
//! if it has no snapshot record; otherwise a repair decides.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use super::configuration;
use crate::node::clock::Clock;
use crate::node::directory_ids::LogAge;
use crate::node::error::{Diagnosis, StartError, failed};
use crate::node::settings::{Identity, Settings};
use crate::node::startup::bootstrap::{
    BOOTSTRAP_TERM, force_new_cluster, initial_members, removed,
};
use crate::node::startup::error::{UnavailableData, UnusableData};
use crate::node::startup::foreign_data::reject_foreign_data;
use crate::node::startup::lines;
use crate::node::startup::log_end::{check_log, check_term, continue_after, may_lose_end};
use crate::node::startup::migration::{migrate, reject_without_log};
use crate::node::startup::state::{finish_install, load_state};
use crate::node::threads::defragmentation::Defragmentation;
use etcd_base::disk::{Disk, create_dir_all};
use etcd_core::membership::Membership;
use etcd_core::raft::Restored;
use etcd_datadir::migration::has_every_entry;
use etcd_datadir::pairing;
use etcd_datadir::state::State;
use etcd_platform::logging::HumanBytes;
use etcd_storage::store::{Defragmented, Loaded, Store, StoreError, Values, database_path};
use etcd_storage::wal::{self, Metadata, Recovered, Wal, WalSnapshot};

/// The state from which the threads start.
pub struct Opened {
    /// Who the member is.
    pub identity: Identity,
    /// The log, open for writing.
    pub wal: Wal,
    /// The database.
    pub store: Store,
    /// Reads records from memory or the database.
    pub values: Arc<Values>,
    /// The state as of the last checkpoint.
    pub state: State,
    /// What raft starts from.
    pub restored: Restored,
    /// The members to connect to until the applied state lists them.
    pub known_members: Membership,
    /// Index of the last snapshot record in the log.
    pub snapshot_index: u64,
    /// Whether the stored configuration differed from the membership.
    pub is_corrected: bool,
}

impl Opened {
    pub(crate) fn log_age(&self) -> LogAge {
        let (entries, (_, term)) = (&self.restored.entries, self.restored.snapshot);
        match entries.last().map_or(term, |entry| entry.term) {
            0 => LogAge::Empty,
            BOOTSTRAP_TERM => LogAge::Founded,
            _ => LogAge::Led,
        }
    }
}

/// Opens the data directory, or creates it for a new member.
pub fn open(disk: &Arc<dyn Disk>, settings: &Settings) -> Result<Opened, StartError> {
    let began = Instant::now();
    create_dir_all(&**disk, &settings.member_dir)
        .and_then(|()| {
            // For etcd's tools, which find the beginning of the log by the files in it.
            create_dir_all(&**disk, &settings.member_dir.join("snap"))
        })
        .map_err(|error| failed(UnavailableData::io("create", &settings.member_dir, error)))?;
    let mut found = open_store(disk, settings)?;
    if let Some(found) = &mut found {
        check_pairing(&**disk, settings, &found.1)?;
        finish_install(disk, settings, found)?;
        let (store, loaded) = found;
        move_into_place(store)?;
        defragment(store, settings.bootstrap_defrag_threshold_bytes)?;
        lines::database_opened(&settings.member_dir, began.elapsed(), loaded.applied_index);
    }
    let database = found.as_ref().map(|(_, loaded)| loaded);
    let (mut wal, mut recovered, at) = open_log(disk, settings, database)?;
    let metadata = recovered.metadata;
    // A member stopped before its bootstrap entries were committed starts over.
    let newcomer = settings.bootstrap.as_ref().filter(|_| {
        let is_unused = at.index == 0 && recovered.hard_state.commit == 0;
        found.is_none() && is_unused
    });
    if let Some(bootstrap) = newcomer {
        let whose = |log: Metadata| (log.node_id, log.cluster_id);
        if whose(metadata) != whose(bootstrap.metadata()) {
            let wal_dir = settings.wal_dir.clone();
            return Err(UnusableData::UnusedLog { wal_dir }.into());
        }
        // A member that joins may have voted and taken entries before it lost its database.
        if bootstrap.is_new_cluster {
            (recovered.hard_state, recovered.entries) = bootstrap.write(&mut wal)?;
        }
    }
    let (mut store, loaded) = match found {
        Some(found) => found,
        None => {
            let cache_bytes = settings.page_cache_bytes_max;
            let store = Store::create(disk.clone(), &settings.member_dir, cache_bytes);
            let mut store = store.map_err(failed)?;
            move_into_place(&mut store)?;
            lines::database_opened(&settings.member_dir, began.elapsed(), 0);
            (store, Loaded::default())
        }
    };
    tracing::info!("bootstrapping cluster");
    tracing::info!("bootstrapping storage");
    tracing::info!("bootstrapping raft");
    let mut known_members = initial_members(&recovered.entries);
    let reader = store.reader();
    let values = Values::new(
        Some(Arc::new(reader.clone())),
        loaded.current_revision(),
        settings.value_cache_bytes_max,
    );
    let from = (&reader, &loaded);
    let mut state = load_state(settings, from, &values)?;
    if state
        .machine
        .publish()
        .membership
        .is_removed(metadata.node_id)
    {
        return Err(removed(metadata.node_id));
    }
    if !settings.force_new_cluster {
        configuration::check_voters(&state.machine, &loaded.conf_state)?;
    }
    pair(&**disk, settings, &mut store, metadata)?;
    let is_corrected = loaded.applied_index > 0
        && configuration::reconcile(&mut state.machine, &loaded.conf_state);
    let published = state.machine.publish();
    let conf_state = published.membership.conf_state();
    if is_corrected {
        store.write(&state.machine.take_checkpoint())?;
    }
    if settings.force_new_cluster && newcomer.is_none() {
        let membership = (loaded.applied_index, (*published.membership).clone());
        force_new_cluster(&mut wal, &mut recovered, membership, settings.learners_max)?;
    } else {
        let commit_index = recovered.hard_state.commit;
        lines::member_starting(&metadata, newcomer.is_some(), commit_index);
    }
    if let Some(bootstrap) = newcomer {
        known_members = bootstrap.members.iter().cloned().collect();
    } else if loaded.applied_index > 0 {
        known_members.clone_from(&published.membership);
    }
    lines::state_restored(&published, &metadata, loaded.finished_compact);
    let restored = Restored {
        hard_state: recovered.hard_state,
        conf_state,
        applied: loaded.applied_index,
        snapshot: (at.index, at.term),
        entries: recovered.entries,
    };
    Ok(Opened {
        identity: Identity {
            member_id: metadata.node_id,
            cluster_id: metadata.cluster_id,
            restore_id: metadata.restore_id,
            origin: metadata.origin,
            name: settings.name.clone(),
            client_urls: settings.client_urls.clone(),
        },
        wal,
        store,
        values,
        state,
        restored,
        known_members,
        snapshot_index: at.index,
        is_corrected,
    })
}

/// Whether a member has started in these directories before.
pub fn has_begun(disk: &dyn Disk, member_dir: &Path, wal_dir: &Path) -> Result<bool, StartError> {
    if !wal::exists(disk, wal_dir).map_err(failed)? {
        reject_without_log(disk, member_dir, wal_dir)?;
        return Ok(false);
    }
    // The database is created last.
    if Store::exists(disk, member_dir) {
        return Ok(true);
    }
    // Only committed entries get a snapshot record, so those before it need not be read.
    if wal::last_snapshot(disk, wal_dir).is_ok_and(|mark| mark.is_some_and(|it| it.index > 0)) {
        return Ok(true);
    }
    // Errors are reported when the log is opened.
    let log = wal::read(disk, wal_dir, &WalSnapshot::default());
    Ok(log.map_or(true, |log| log.hard_state.commit > 0))
}

/// Opens the database. Creates one only if nothing indicates that the member existed before.
fn open_store(
    disk: &Arc<dyn Disk>,
    settings: &Settings,
) -> Result<Option<(Store, Loaded)>, StartError> {
    let member_dir = &settings.member_dir;
    migrate(disk, settings)?;
    match Store::open(disk.clone(), member_dir, settings.page_cache_bytes_max) {
        Err(StoreError::Missing(_)) => {}
        opened => return Ok(Some(opened?)),
    }
    reject_foreign_data(&**disk, member_dir)?;
    if wal::exists(&**disk, &settings.wal_dir).map_err(failed)? {
        let mark = wal::last_snapshot(&**disk, &settings.wal_dir)?;
        // There are no repairs with --force-new-cluster.
        if mark.is_none_or(|mark| mark.index > 0)
            && !(settings.force_new_cluster && has_every_entry(&**disk, &settings.wal_dir)?)
        {
            let cause = format!(
                "{} is missing, but the log in {} continues from a snapshot: restore the file",
                database_path(member_dir).display(),
                settings.wal_dir.display()
            );
            return Err(StartError::Corrupt(Diagnosis::rebuild(cause, ", or ")));
        }
    }
    Ok(None)
}

fn move_into_place(store: &mut Store) -> Result<(), StartError> {
    if let Some(superseded) = store.move_into_place().map_err(failed)? {
        tracing::warn!(
            kept = %superseded.display(),
            "member/state.redb was a file, not a link, and replaces member/snap/db; remove the former database if it is not needed"
        );
    }
    Ok(())
}

/// Releases unused space before the member starts serving, if there is at least `threshold_bytes`;
/// 0: never.
fn defragment(store: &mut Store, threshold_bytes: u64) -> Result<(), StoreError> {
    if threshold_bytes == 0 {
        return Ok(());
    }
    let size = store.size()?;
    if size.allocated_bytes.saturating_sub(size.in_use_bytes) < threshold_bytes {
        tracing::info!(
            "current-db-size-bytes" = size.allocated_bytes,
            "current-db-size" = %HumanBytes(size.allocated_bytes),
            "current-db-size-in-use-bytes" = size.in_use_bytes,
            "current-db-size-in-use" = %HumanBytes(size.in_use_bytes),
            "bootstrap-defrag-threshold-bytes" = threshold_bytes,
            "bootstrap-defrag-threshold" = %HumanBytes(threshold_bytes),
            "Skipping defragmentation"
        );
        return Ok(());
    }
    let defragmentation = Defragmentation::begin(Clock::start(Instant::now), store, Vec::new());
    let outcome = loop {
        match store.defragment_step()? {
            Defragmented::Partly => {}
            Defragmented::Complete => break Ok(()),
            // The database is usable as it is.
            Defragmented::Aborted(error) => break Err(error),
        }
    };
    defragmentation.end(store, outcome);
    Ok(())
}

/// Fails if the entries of the log would be applied to data that they do not belong to.
fn check_pairing(
    disk: &dyn Disk,
    settings: &Settings,
    database: &Loaded,
) -> Result<(), StartError> {
    let Some(mismatch) = pairing::mismatch(disk, &settings.wal_dir, database)? else {
        return Ok(());
    };
    Err(StartError::Rejected(UnusableData::Unpaired {
        member_dir: settings.member_dir.clone(),
        wal_dir: settings.wal_dir.clone(),
        mismatch,
    }))
}

/// Records what [`check_pairing`] needs at later starts.
fn pair(
    disk: &dyn Disk,
    settings: &Settings,
    store: &mut Store,
    log: Metadata,
) -> Result<(), StartError> {
    let restore_id = log.restore_id.filter(|id| id.is_of_snapshot());
    store.set_owner(log.node_id, log.cluster_id, restore_id)?;
    // A member must start on a full disk too.
    if restore_id.is_some()
        && let Err(error) = wal::require_restore_id(disk, &settings.wal_dir, true)
    {
        tracing::warn!(path = %settings.wal_dir.display(), %error, "failed to mark the write-ahead log as restored");
    }
    Ok(())
}

/// Opens the log. Creates one if there is no database either.
fn open_log(
    disk: &Arc<dyn Disk>,
    settings: &Settings,
    database: Option<&Loaded>,
) -> Result<(Wal, Recovered, WalSnapshot), StartError> {
    let dir = &settings.wal_dir;
    if !wal::exists(&**disk, dir).map_err(failed)? {
        if database.is_some() {
            return Err(failed(UnavailableData::LogMissing {
                member_dir: settings.member_dir.clone(),
                wal_dir: dir.clone(),
            }));
        }
        let parent = etcd_base::disk::parent_of(dir);
        create_dir_all(&**disk, parent)
            .map_err(|error| failed(UnavailableData::io("create", parent, error)))?;
        let metadata = match &settings.bootstrap {
            Some(bootstrap) => bootstrap.metadata(),
            None => {
                return Err(failed(UnavailableData::NoLog {
                    wal_dir: dir.clone(),
                }));
            }
        };
        let wal =
            Wal::create(disk.clone(), dir, metadata, settings.wal_options()).map_err(failed)?;
        let recovered = Recovered {
            metadata,
            ..Recovered::default()
        };
        return Ok((wal, recovered, WalSnapshot::default()));
    }
    let applied_index = database.map_or(0, |database| database.applied_index);
    let newest = wal::newest_snapshot(&**disk, dir, applied_index)?;
    let at = newest.ok_or_else(|| {
        let cause = format!(
            "the log in {} starts after entry {applied_index}, the last one applied: log files are missing; \
             restore them",
            dir.display(),
        );
        StartError::Corrupt(Diagnosis::rebuild(cause, ", or "))
    })?;
    let may_truncate = |log: &Recovered| {
        let is_accepted = database.is_some_and(|database| may_lose_end(settings, database, log));
        if is_accepted {
            tracing::warn!(
                "last-index" = log.entries.last().map_or(at.index, |entry| entry.index),
                fix = "if this is no copy, check the disk",
                "the write-ahead log has a gap, as in a copy of a running member: the writes behind it are lost unless the database has them"
            );
        }
        is_accepted
    };
    let options = settings.wal_options();
    let (mut wal, recovered) = Wal::open_copy(disk.clone(), dir, &at, options, may_truncate)?;
    if let Some(repair) = &recovered.repair {
        tracing::warn!(
            repair = ?repair,
            fix = "unless the member has crashed or this is a copy, check the disk and run etcd cluster repair --replace, or restore a backup",
            "truncated an incomplete write at the end of the write-ahead log"
        );
    }
    if let Some(database) = database {
        if continue_after(&**disk, settings, &mut wal, (&recovered, &at), database)? {
            drop((wal, recovered));
            return open_log(disk, settings, Some(database));
        }
        check_term(&recovered, &at, database)?;
    }
    check_log(&recovered, &at, applied_index)?;
    Ok((wal, recovered, at))
}

#[cfg(test)]
mod tests;
