//! The changes to a stopped member's files that a repair makes. A crash at any point leaves either
//! a member that starts, or one whose next start repeats the repair.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::node::error::{Diagnosis, StartError, failed};
use crate::node::settings::Settings;
use crate::node::startup::log_end::{check_intact, check_log, record_snapshot, term_at};
use etcd_base::disk::{Disk, with_suffix};
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::raftpb::HardState;
use etcd_datadir::migration::has_every_entry;
use etcd_storage::store::{self, Edit, Importer, Rescue, Store, StoreError, StreamReader};
use etcd_storage::wal::{self, Metadata, Recovered, Wal, WalSnapshot};

/// The rebuild of a database. Term, vote and log stay, so the member keeps its ID.
pub struct Rebuild {
    disk: Arc<dyn Disk>,
    settings: Settings,
    /// Holds the lock on the data directory.
    wal: Wal,
    /// The latest snapshot record, and the log after it.
    at: WalSnapshot,
    log: Recovered,
}

/// The latest snapshot record of a log.
pub(crate) fn log_start(disk: &dyn Disk, dir: &Path) -> Result<WalSnapshot, StartError> {
    let missing = || {
        let cause = format!("log files are missing in {}: restore them", dir.display());
        StartError::Corrupt(Diagnosis::rebuild(cause, ", or "))
    };
    if !wal::exists(disk, dir)? {
        return Err(missing());
    }
    wal::newest_snapshot(disk, dir, u64::MAX)?.ok_or_else(missing)
}

impl Rebuild {
    /// Fails with [`StartError::Corrupt`] unless the log is intact.
    pub fn begin(disk: &Arc<dyn Disk>, settings: &Settings) -> Result<Self, StartError> {
        let at = log_start(&**disk, &settings.wal_dir)?;
        let (wal, log) = Wal::open(disk.clone(), &settings.wal_dir, &at, settings.wal_options())?;
        let database = if Store::exists(&**disk, &settings.member_dir) {
            match Rescue::open(disk.clone(), &store::locate(&**disk, &settings.member_dir)) {
                Ok(database) => Some(database.loaded),
                // A torn copy may still show that the log is older.
                Err(StoreError::Damaged { .. }) => store::peek(&**disk, &settings.member_dir).ok(),
                Err(error) => return Err(error.into()),
            }
        } else {
            None
        };
        check_intact(&log, &at, database.as_ref())?;
        Ok(Self {
            disk: disk.clone(),
            settings: settings.clone(),
            wal,
            at,
            log,
        })
    }

    pub fn metadata(&self) -> Metadata {
        self.log.metadata
    }

    /// Whether the log has no snapshot record, so that a start without a database replays it.
    pub fn is_log_complete(&self) -> bool {
        self.at.index == 0
    }

    /// Whether [`Rebuild::empty_database`] is possible.
    pub fn has_every_entry(&self) -> Result<bool, StartError> {
        Ok(has_every_entry(&*self.disk, &self.settings.wal_dir)?)
    }

    /// Replaces the database by an empty one, on which the next start replays the log. Returns
    /// where the old one is kept.
    pub fn empty_database(&self, suffix: &str) -> Result<Option<PathBuf>, StartError> {
        let (aside, settings) = (self.set_aside(suffix)?, &self.settings);
        let created = Store::create(
            self.disk.clone(),
            &settings.member_dir,
            settings.page_cache_bytes_max,
        );
        created.and_then(Store::close).map_err(failed)?;
        Ok(aside)
    }

    /// Adds a suffix to the name of the database. Returns its path, if there is one.
    pub fn set_aside(&self, suffix: &str) -> Result<Option<PathBuf>, StartError> {
        Store::set_aside(self.disk.clone(), &self.settings.member_dir, suffix).map_err(failed)
    }

    /// Replaces the database by a snapshot from a member whose current term is `term`. After an
    /// error, another snapshot can be tried. Returns where the old database is kept.
    pub fn install(
        &mut self,
        snapshot: StreamReader,
        term: u64,
        importer: &Importer,
        suffix: &str,
    ) -> Result<Option<PathBuf>, StartError> {
        let (index, index_term) = snapshot.applied;
        let keeps_log = self.has_entry(index, index_term)?;
        let imported = importer.import(snapshot, &Edit::default());
        let imported = imported.map_err(failed)?;
        if let Some(restore_id) = self
            .log
            .metadata
            .restore_id
            .filter(|id| id.is_of_snapshot())
        {
            imported.set_restore_id(restore_id).map_err(failed)?;
        }
        // First, because the log may not continue it afterwards.
        let aside = self.set_aside(suffix)?;
        let mut state = HardState {
            commit: self.log.hard_state.commit.max(self.at.index).max(index),
            ..self.log.hard_state.clone()
        };
        let mut term_min = index_term.max(self.at.term);
        if !keeps_log {
            // Raft's rule for a snapshot from the leader, whose term comes with it.
            term_min = term_min.max(term);
        }
        if state.term < term_min {
            (state.term, state.vote) = (term_min, 0);
        }
        if !keeps_log {
            let before = HardState {
                commit: self.log.hard_state.commit,
                ..state.clone()
            };
            record_snapshot(
                &*self.disk,
                &self.settings,
                &mut self.wal,
                &before,
                imported.loaded(),
            )?;
        } else if is_mutated(Mutation::RebuildDropsLog)
            && let Some(last) = self.log.entries.iter().find(|it| it.index == state.commit)
        {
            self.wal.append(None, std::slice::from_ref(last))?;
        }
        self.wal.append(Some(&state), &[])?;
        self.wal.sync()?;
        imported.install().and_then(Store::close).map_err(failed)?;
        Ok(aside)
    }

    /// Whether the log has the last entry of a snapshot. Fails if the snapshot cannot be used.
    fn has_entry(&self, index: u64, term: u64) -> Result<bool, StartError> {
        let (disk, dir) = (&*self.disk, &self.settings.wal_dir);
        let committed = self.log.hard_state.commit.max(self.at.index);
        let found = if index >= self.at.index {
            term_at(&self.log, &self.at, index)
        } else {
            let too_old = || {
                failed(format!(
                    "its data ends at entry {index}, before this member's log"
                ))
            };
            let at = wal::newest_snapshot(disk, dir, index).ok().flatten();
            let at = at.ok_or_else(too_old)?;
            let mut log = wal::read(disk, dir, &at).map_err(|_| too_old())?;
            log.hard_state.commit = committed;
            check_log(&log, &at, index).map_err(|_| too_old())?;
            term_at(&log, &at, index)
        };
        match found == Some(term) {
            false if index <= committed => Err(failed(format!(
                "its entry {index} has term {term}, which contradicts this member's log"
            ))),
            has_entry => Ok(has_entry),
        }
    }
}

/// Adds a suffix to the names of a member's database, `.snap` files and log. Directories stay: they
/// may be mount points.
pub fn set_member_aside(
    disk: &Arc<dyn Disk>,
    settings: &Settings,
    suffix: &str,
) -> Result<(), StartError> {
    Store::set_aside(disk.clone(), &settings.member_dir, suffix).map_err(failed)?;
    let snap_dir = settings.member_dir.join("snap");
    let rename = || -> io::Result<()> {
        for name in disk
            .names(&snap_dir)?
            .iter()
            .filter(|it| it.ends_with(".snap"))
        {
            let path = snap_dir.join(name);
            disk.rename(&path, &with_suffix(&path, suffix))?;
        }
        disk.sync_dir(&snap_dir)
    };
    rename().map_err(|error| {
        failed(format!(
            "rename the files in {}: {error}",
            snap_dir.display()
        ))
    })?;
    Ok(wal::set_aside(&**disk, &settings.wal_dir, suffix)?)
}
