//! Replays log entries on the state in a snapshot, offline and with the state machine of a member.
//!
//! There is no clock, so nothing expires: a lease ends where the log says so.

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use etcd_base::disk::{Disk, RealDisk, ScratchDisk, create_dir_all};
use etcd_base::pb::archivepb::KnownHash;
use etcd_base::pb::raftpb::Entry;
use etcd_base::types::BoxError;
use etcd_core::machine::{Applied, Config, Effect, Machine, Published, Request};
use etcd_core::mvcc::{KvHash, MvccError};
use etcd_datadir::state::State;
use etcd_storage::bbolt::{self, BboltError};
use etcd_storage::store::{Edit, Importer, Loaded, PAGE_CACHE_BYTES, Store, StoreError, Values};

use super::log_file::ArchivedEntry;
use super::recovery::{Recovered, Replayed};
use super::recovery_error::{NotCovered, RecoveryError};

/// Size of changes after which a checkpoint is written.
const CHECKPOINT_BYTES: usize = 32 << 20;
/// Number of changes after which a checkpoint is written.
const CHECKPOINT_CHANGES: usize = 100_000;
/// Size of the cache for records that requests read.
const RECORD_CACHE_BYTES: usize = 64 << 20;
/// The shortest time that a member grants leases for with the default election timeout.
const LEASE_TTL_SECONDS_MIN: i64 = 2;

/// A state machine that replays log entries on a snapshot, offline.
pub struct Replay {
    machine: Machine,
    values: Arc<Values>,
    database: ReplayDatabase,
    /// Size of the entries since the last checkpoint.
    bytes: usize,
}

/// The database is written while the next entries are applied.
enum ReplayDatabase {
    Idle(Store),
    Writing(JoinHandle<Result<Store, StoreError>>),
    /// The database is unusable after an error.
    Lost,
}

impl ReplayDatabase {
    /// Waits until everything is written.
    fn take(&mut self) -> Result<Store, BoxError> {
        match std::mem::replace(self, Self::Lost) {
            Self::Idle(store) => Ok(store),
            Self::Writing(writing) => match writing.join() {
                Ok(written) => Ok(written?),
                Err(_) => Err("failed to write the database".into()),
            },
            Self::Lost => Err("an earlier write to the database failed".into()),
        }
    }
}

impl Replay {
    /// Loads a snapshot into a database in `directory`, which must not have one.
    pub fn begin(snapshot: bbolt::File, directory: &Path) -> Result<Self, BoxError> {
        let disk: Arc<dyn Disk> = Arc::new(ScratchDisk);
        create_dir_all(&*disk, directory)?;
        let importer = Importer::vacant(disk.clone(), directory, PAGE_CACHE_BYTES)?;
        let imported = importer.import(&snapshot, &Edit::default())?;
        imported.install()?.close()?;
        let (store, loaded) = Store::open(disk, directory, PAGE_CACHE_BYTES)?;
        Self::of(store, &loaded)
    }

    /// Begins a replay from the empty state of a new cluster.
    pub fn begin_empty(directory: &Path) -> Result<Self, BoxError> {
        let disk: Arc<dyn Disk> = Arc::new(ScratchDisk);
        create_dir_all(&*disk, directory)?;
        let store = Store::create(disk, directory, PAGE_CACHE_BYTES)?;
        Self::of(store, &Loaded::default())
    }

    /// Begins a replay on an existing database, which receives the changes.
    pub fn resume(store: Store, loaded: &Loaded) -> Result<Self, BoxError> {
        Self::of(store, loaded)
    }

    fn of(store: Store, loaded: &Loaded) -> Result<Self, BoxError> {
        let reader = store.reader();
        let revision = loaded.current_revision();
        let values = Values::new(Some(Arc::new(reader.clone())), revision, RECORD_CACHE_BYTES);
        let config = Config {
            // A restore replaces the members, and alarms are in the log.
            learners_max: usize::MAX,
            quota_bytes: None,
        };
        let state = State::load((config, LEASE_TTL_SECONDS_MIN), (&reader, loaded), &values)?;
        let mut replay = Self {
            machine: state.machine,
            values,
            database: ReplayDatabase::Idle(store),
            bytes: 0,
        };
        replay.prune();
        Ok(replay)
    }

    pub fn revision(&self) -> i64 {
        self.machine.revision()
    }

    /// The current state, readable for as long as this exists.
    pub fn view(&self) -> Published {
        self.machine.publish()
    }

    /// Applies the next entry.
    pub fn apply(&mut self, archived: ArchivedEntry) -> Result<Applied, BoxError> {
        self.apply_entry(&archived.entry, archived.request)
    }

    /// Applies the next entry of a member's log.
    pub fn apply_entry(
        &mut self,
        entry: &Entry,
        request: Option<Request>,
    ) -> Result<Applied, BoxError> {
        let applied = self.machine.apply(entry, request)?;
        if matches!(applied.effect, Some(Effect::CompactionScheduled { .. })) {
            self.prune();
        }
        self.bytes += entry.data.len();
        if self.bytes >= CHECKPOINT_BYTES || self.machine.pending_changes() >= CHECKPOINT_CHANGES {
            self.checkpoint()?;
        }
        Ok(applied)
    }

    fn prune(&mut self) {
        while let (Some(revision), _) = self.machine.prune(usize::MAX) {
            self.machine.finish_compaction(revision);
        }
    }

    fn checkpoint(&mut self) -> Result<(), BoxError> {
        let mut store = self.database.take()?;
        let (values, revision) = (self.values.clone(), self.machine.revision());
        let checkpoint = self.machine.take_checkpoint();
        let thread = std::thread::Builder::new().name("checkpoint".to_owned());
        self.database = ReplayDatabase::Writing(
            thread
                .spawn(move || {
                    store.write(&checkpoint)?;
                    values.durable(revision);
                    Ok(store)
                })
                .map_err(etcd_base::threads::cannot_start)?,
        );
        self.bytes = 0;
        Ok(())
    }

    /// The hash of the current state.
    pub fn hash(&self) -> Result<KvHash, MvccError> {
        self.machine.publish().mvcc.hash_kv(0)?.finish()
    }

    /// Whether the state has this hash; `None` if it cannot be compared, because it has not come as
    /// far, or is compacted further.
    pub fn compare(&self, known: &KnownHash) -> Result<Option<bool>, MvccError> {
        let view = self.machine.publish().mvcc;
        if view.revision() < known.revision || view.compact_revision() != known.compact_revision {
            return Ok(None);
        }
        let found = view.hash_kv(known.revision)?.finish()?;
        Ok(Some(found.matches(known.hash)))
    }

    /// The database with the whole state, in the directory given at the beginning. Nothing of it is
    /// durable.
    pub fn finish(mut self) -> Result<Store, BoxError> {
        self.checkpoint()?;
        self.database.take()
    }
}

impl Recovered<Replay> {
    /// Fails if the users and roles may be later than the target. A restore of keys alone need not
    /// ask.
    pub fn require_exact_users(&self) -> Result<(), RecoveryError> {
        // Every change of a user or a role raises the auth revision, which begins at 1.
        if self.may_be_later && self.state.view().auth.revision() > 1 {
            return Err(NotCovered::LaterUsers {
                timeline: self.snapshot.timeline,
                index: self.snapshot.index,
                revision: self.snapshot.revision,
                time: self.snapshot.time,
            }
            .into());
        }
        Ok(())
    }
}

impl Replayed for Replay {
    /// Loads a snapshot, and verifies its checksum concurrently.
    fn load(snapshot: &Path, directory: &Path) -> Result<Result<Self, BoxError>, BoxError> {
        let open = || bbolt::File::open(&RealDisk, snapshot);
        let (file, verified) = match (open(), open()) {
            (Ok(file), Ok(verified)) => (file, verified),
            (Err(error), _) | (_, Err(error)) => return load_failure(error),
        };
        if !bbolt::has_sha256(file.file_bytes()) {
            return Err("it has no trailing checksum".into());
        }
        if directory.exists()
            && let Err(error) = std::fs::remove_dir_all(directory)
        {
            return Ok(Err(error.into()));
        }
        std::thread::scope(|scope| {
            let verifying =
                std::thread::Builder::new().spawn_scoped(scope, || verified.verify_sha256());
            let verifying = match verifying.map_err(etcd_base::threads::cannot_start) {
                Ok(verifying) => verifying,
                Err(error) => return Ok(Err(error.into())),
            };
            let replay = Self::begin(file, directory);
            match verifying.join() {
                Ok(Ok(())) => Ok(replay),
                Ok(Err(error)) => load_failure(error),
                Err(_) => Ok(Err("failed to verify the snapshot".into())),
            }
        })
    }

    fn position(&self) -> (u64, i64) {
        (self.machine.applied_index(), self.revision())
    }

    fn advance(&mut self, entry: ArchivedEntry) -> Result<(), BoxError> {
        self.apply(entry).map(drop)
    }

    fn content_hash(&self) -> Result<KvHash, MvccError> {
        self.hash()
    }
}

/// A snapshot that cannot be read may be intact, so no older one may take its place.
fn load_failure(error: BboltError) -> Result<Result<Replay, BoxError>, BoxError> {
    if matches!(error, BboltError::Io { .. }) {
        Ok(Err(error.into()))
    } else {
        Err(error.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_error_is_not_corruption() {
        let directory = tempfile::tempdir().unwrap();
        let [snapshot, state] = ["snapshot", "state"].map(|name| directory.path().join(name));
        assert!(matches!(Replay::load(&snapshot, &state), Ok(Err(_))));
        std::fs::write(&snapshot, "no database").unwrap();
        assert!(Replay::load(&snapshot, &state).is_err());
    }
}
