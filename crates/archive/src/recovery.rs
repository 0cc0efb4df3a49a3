//! Point-in-time recovery: replays the log after a snapshot up to a target, exactly or not at all.
//!
//! The replay starts at the latest intact snapshot before the target, and stops before the first
//! change that may be after it. A result that is not provably the target has a *shortfall*, and is
//! returned only if an earlier state was accepted. A corrupt or missing file can cause a shortfall.
//! A needed file that cannot be fetched or lacks its key fails the recovery instead, because it may
//! be intact.

use std::path::Path;
use std::sync::Arc;

use jiff::Timestamp;

use super::catalog::Catalog;
use super::clock::{TOLERANCE_MILLISECONDS, TimeBounds, at_millisecond};
use super::clock::{second_after, second_before};
use super::compression::{DecompressionError, decompress_file, is_compressed};
use super::encryption::Keyring;
use super::file_error::{Defect, FileError};
use super::known_revision::RevisionCheck;
use super::log_file::{ArchivedEntry, DecodedLog};
use super::name::SnapshotName;
use super::reader::{LogReadResult, read};
use super::recovery_error::{
    Ambiguity, Choices, Gap, Nearest, NotCovered, RecoveryError, RecoveryFailure, Shortfall,
};
use super::selection::{RecoveryOptions, no_snapshot};
use super::storage::{Decrypting, Storage};
use super::timeline::{Target, Timeline};
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::types::BoxError;
use etcd_core::mvcc::{KvHash, MvccError};

/// A state that entries are applied to.
pub trait Replayed: Sized {
    /// Loads a snapshot, with a directory for its own files. The outer error says that the snapshot
    /// is corrupt, the inner one that this machine failed.
    fn load(snapshot: &Path, directory: &Path) -> Result<Result<Self, BoxError>, BoxError>;
    /// The last entry applied, and the revision.
    fn position(&self) -> (u64, i64);
    fn advance(&mut self, entry: ArchivedEntry) -> Result<(), BoxError>;
    fn content_hash(&self) -> Result<KvHash, MvccError>;
}

/// A state, and where in the archive it is.
pub struct Recovered<S> {
    pub state: S,
    pub snapshot: SnapshotName,
    /// When the cluster had it.
    pub time: Timestamp,
    /// Why it is earlier than the target, if that was accepted.
    pub shortfall: Option<Shortfall>,
    /// Whether its timeline has no later change.
    pub is_last: bool,
    /// Whether files of format 1 were used, which are not bound to their history.
    pub is_unproved: bool,
    /// Whether it is a snapshot of the target's revision that may have later changes without a
    /// revision, such as those of users and roles. Its keys are exact.
    pub(super) may_be_later: bool,
}

/// An archive to recover from.
pub struct Archive {
    /// Returns plaintext.
    pub storage: Arc<dyn Storage>,
    pub keyring: Keyring,
    pub catalog: Catalog,
    /// Called for each file that is skipped.
    pub warn: fn(&str),
}

impl Archive {
    /// Needs no key; reading a file does.
    pub async fn open(
        storage: Arc<dyn Storage>,
        keyring: Keyring,
        warn: fn(&str),
    ) -> Result<Self, RecoveryError> {
        let storage = Arc::new(Decrypting::new(storage, keyring.clone()));
        Self::list(storage, keyring, warn).await
    }

    /// `storage` must return plaintext.
    pub(super) async fn list(
        storage: Arc<dyn Storage>,
        keyring: Keyring,
        warn: fn(&str),
    ) -> Result<Self, RecoveryError> {
        let files = storage.list().await.map_err(RecoveryFailure::Listing)?;
        let mut catalog = Catalog::new(files);
        let ids: Vec<_> = catalog.timelines.iter().map(|it| it.id).collect();
        for id in ids {
            if let Err(error) = catalog.check_agreement(&*storage, id).await {
                warn(&error.to_string());
                catalog.record_unreadable(&*storage, id, error).await;
            }
        }
        for (name, why) in &catalog.unusable {
            warn(&format!("{name} {why}"));
        }
        Ok(Self {
            storage,
            keyring,
            catalog,
            warn,
        })
    }

    /// The timelines that have a target, the best first. All of them are one history. Needs the
    /// directory for itself.
    pub(crate) async fn timelines_of(
        &self,
        wanted: &RecoveryOptions,
        scratch: &Path,
    ) -> Result<Vec<&Timeline>, RecoveryError> {
        let timelines = self.catalog.select(wanted)?;
        for other in timelines.iter().skip(1) {
            if !Box::pin(self.is_prefix(other, timelines[0], scratch)).await? {
                return Err(Ambiguity::Timelines {
                    target: wanted.target,
                    choices: Choices::of(&timelines),
                }
                .into());
            }
        }
        for timeline in &timelines {
            // Several count as one history because of their last files, which a conflict would make
            // unusable.
            if let Some((agreed, file)) = &timeline.unreadable
                && (timelines.len() > 1 || !timeline.passes_by(wanted.target, *agreed))
            {
                return Err(RecoveryFailure::Unreadable(file.clone()).into());
            }
        }
        Ok(timelines)
    }

    /// The state of a target. Needs the directory for itself.
    pub async fn recover<S: Replayed>(
        &self,
        wanted: &RecoveryOptions,
        scratch: &Path,
    ) -> Result<Recovered<S>, RecoveryError> {
        let exact = RecoveryOptions {
            accepts_earlier: false,
            ..wanted.clone()
        };
        let (timelines, shortfall) = match self.timelines_of(&exact, scratch).await {
            Err(RecoveryError::NotCovered(why)) if wanted.accepts_earlier => {
                let shortfall = Shortfall::NoTimeline(Box::new(why));
                (self.timelines_of(wanted, scratch).await?, Some(shortfall))
            }
            timelines => (timelines?, None),
        };
        self.catalog
            .require_no_loss(wanted, timelines.first().copied())?;
        // The others are prefixes of the first, so they may end too early.
        let last_index = timelines.first().map_or(0, |it| it.last_index());
        let of_latest = timelines
            .first()
            .filter(|_| wanted.target == Target::Latest);
        let selector = wanted.selector.as_deref();
        let later = of_latest.and_then(|it| self.catalog.sign_of_later_state(it, selector));
        let later = later.map(|gap| Shortfall::Unreached {
            target: Target::Latest,
            gap,
        });
        let is_usable = |it: &&Timeline| it.snapshots.iter().any(|it| wanted.target.is_after(it));
        let mut attempts: Vec<_> = timelines.into_iter().filter(is_usable).collect();
        if wanted.accepts_earlier && attempts.len() > 1 {
            // There is room for one state at a time, so the best is replayed again if none is
            // exact.
            attempts.push(attempts[0]);
        }
        let selected = self.catalog.selected(selector)?;
        let mut rejection = None;
        for (attempt, timeline) in attempts.iter().enumerate() {
            let takes_any = wanted.accepts_earlier && attempt + 1 == attempts.len();
            let mut found = match self
                .replay::<S>(timeline, wanted.target, last_index, scratch)
                .await
            {
                Err(RecoveryError::NotCovered(why)) => {
                    rejection.get_or_insert(why);
                    continue;
                }
                found => found?,
            };
            match found.shortfall.take().or(later.clone()) {
                Some(shortfall) if !takes_any => {
                    rejection.get_or_insert(NotCovered::Replayed {
                        shortfall,
                        revision: found.state.position().1,
                        time: found.time,
                        nearest: Nearest::of(&selected, wanted.target),
                    });
                }
                accepted => {
                    found.shortfall = accepted.or(shortfall);
                    return Ok(found);
                }
            }
        }
        let rejection = rejection.unwrap_or_else(|| no_snapshot(&selected, wanted.target));
        Err(rejection.into())
    }

    /// Loads a snapshot. The outer error says why it cannot be used.
    pub async fn load<S: Replayed>(
        &self,
        name: &SnapshotName,
        scratch: &Path,
    ) -> Result<Result<S, RecoveryError>, FileError> {
        let copy = scratch.join("archived.db");
        let path = self.storage.download(&name.to_string(), &copy).await;
        let mut path = path.map_err(|error| FileError::of(name, error))?;
        // A permission error is not corruption.
        if let Err(source) = std::fs::File::open(&path) {
            return Err(match source.kind() {
                std::io::ErrorKind::NotFound => FileError::lost(name, Defect::Deleted),
                _ => FileError::NotRead {
                    name: name.to_string(),
                    source,
                },
            });
        }
        if is_compressed(&path) {
            decompress_file(&path, &copy).map_err(|source| match source {
                DecompressionError::Corrupt(_) => FileError::lost(name, Defect::Zstandard(source)),
                DecompressionError::Failed(_) => FileError::NotDecompressed {
                    name: name.to_string(),
                    source,
                },
            })?;
            path = copy;
        }
        let loaded = S::load(&path, &scratch.join("state"));
        match loaded.map_err(|error| FileError::lost(name, Defect::Snapshot(error)))? {
            Ok(state) if state.position() != (name.index, name.revision) => {
                Err(FileError::lost(name, Defect::MisnamedSnapshot))
            }
            loaded => Ok(loaded.map_err(|error| RecoveryFailure::State(error).into())),
        }
    }

    /// Gets as close to the target as a timeline allows. `last_index`: where the history is known
    /// to end.
    pub(super) async fn replay<S: Replayed>(
        &self,
        timeline: &Timeline,
        target: Target,
        last_index: u64,
        scratch: &Path,
    ) -> Result<Recovered<S>, RecoveryError> {
        let error = match self
            .replay_best(timeline, target, last_index, scratch)
            .await
        {
            Err(error @ RecoveryError::Failed(_)) => error,
            replayed => return replayed,
        };
        // Another archiver's files may lead to the same state with the keys at hand.
        let Some(readable) = self.readable(timeline) else {
            return Err(error);
        };
        let least = timeline
            .snapshots
            .iter()
            .rfind(|it| target.is_after(it))
            .map_or(0, |it| it.revision);
        let found = self
            .replay_best::<S>(&readable, target, last_index, scratch)
            .await;
        found
            .ok()
            .filter(|it| it.shortfall.is_none() && it.state.position().1 >= least)
            .ok_or_else(|| self.with_readable_end(timeline, error))
    }

    /// `None`: the keys read all of its files.
    pub(super) fn readable(&self, timeline: &Timeline) -> Option<Timeline> {
        timeline.restricted(|keys| self.keyring.can_read(keys))
    }

    async fn replay_best<S: Replayed>(
        &self,
        timeline: &Timeline,
        target: Target,
        last_index: u64,
        scratch: &Path,
    ) -> Result<Recovered<S>, RecoveryError> {
        if timeline.is_mixed() {
            return Err(Ambiguity::Mixed(timeline.id).into());
        }
        let knowing = match target {
            Target::Time(time) => timeline.knowing(time),
            _ => None,
        };
        let timeline = knowing.as_ref().unwrap_or(timeline);
        // The entry at which a replay from an earlier snapshot has reached the target.
        let mut reached_at = None;
        for (name, before) in timeline.bases(target) {
            let replayed = self.replay_confirmed::<S>(timeline, name, target, last_index, scratch);
            let mut found = match Box::pin(replayed).await {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                // The next snapshot has the target's revision too, and needs no replay.
                Err(RecoveryError::Failed(
                    RecoveryFailure::Diverged(_) | RecoveryFailure::UnknownEntry { .. },
                )) if before.is_some() => continue,
                Err(error) => return Err(error),
            };
            let (index, _) = found.state.position();
            if before.is_none_or(|before| found.shortfall.is_none() && index < before) {
                found.may_be_later =
                    target == Target::Revision(name.revision) && reached_at != Some(name.index);
                return Ok(found);
            }
            reached_at = found.shortfall.is_none().then_some(index);
        }
        Err(NotCovered::DamagedSnapshots(timeline.id).into())
    }

    /// Returns only a state that an upstream member's revisions confirm. `None`: the snapshot is
    /// lost.
    async fn replay_confirmed<S: Replayed>(
        &self,
        timeline: &Timeline,
        name: &SnapshotName,
        target: Target,
        last_index: u64,
        scratch: &Path,
    ) -> Result<Option<Recovered<S>>, RecoveryError> {
        let replay = |target| self.replay_from::<S>(timeline, name, target, last_index, scratch);
        let Some((mut found, mut revisions)) = replay(target).await? else {
            return Ok(None);
        };
        let (index, revision) = found.state.position();
        if !revisions.may_be_upstream() || revisions.is_exact_at(index) {
            return Ok(Some(found));
        }
        self.look_ahead(timeline, name, &mut found.state, &mut revisions)?;
        // An archiver may have died while it caught up, before its first revision.
        let is_upstream = revisions.has_revisions()
            || self.has_revisions_near(timeline, index).await? == Some(true);
        let confirmed = revisions.end_before(index).filter(|_| is_upstream);
        if confirmed.is_none() && found.state.position().0 == index {
            return Ok(Some(found));
        }
        // A state cannot go back, and there is room for one at a time.
        drop(found);
        let again = replay(confirmed.map_or(target, Target::Index)).await?;
        Ok(again.map(|(mut found, _)| {
            if confirmed.is_some() {
                found.shortfall = Some(Shortfall::Unconfirmed { revision });
            }
            found
        }))
    }

    /// `None`: the snapshot is lost.
    async fn replay_from<S: Replayed>(
        &self,
        timeline: &Timeline,
        name: &SnapshotName,
        target: Target,
        last_index: u64,
        scratch: &Path,
    ) -> Result<Option<(Recovered<S>, RevisionCheck)>, RecoveryError> {
        let state = match self.load::<S>(name, scratch).await {
            Ok(state) => state?,
            Err(lost @ FileError::Lost { .. }) => {
                (self.warn)(&lost.to_string());
                return Ok(None);
            }
            Err(unavailable) => return Err(unavailable.into()),
        };
        let replayed = self.replay_on(state, timeline, name, target, last_index);
        replayed.await.map(Some)
    }

    /// `state`: that of the snapshot.
    pub(super) async fn replay_on<S: Replayed>(
        &self,
        state: S,
        timeline: &Timeline,
        name: &SnapshotName,
        target: Target,
        last_index: u64,
    ) -> Result<(Recovered<S>, RevisionCheck), RecoveryError> {
        let mut replaying = Replaying {
            archive: self,
            timeline,
            target,
            found: Recovered {
                state,
                snapshot: *name,
                time: name.time,
                shortfall: None,
                is_last: false,
                is_unproved: false,
                may_be_later: false,
            },
            deferred: Vec::new(),
            revisions: RevisionCheck::new(name),
            read_index: name.index,
            covered: 0,
            lost: None,
            unavailable: None,
        };
        replaying.run(last_index).await?;
        Ok((replaying.found, replaying.revisions))
    }
}

/// A replay from one snapshot.
struct Replaying<'a, S> {
    archive: &'a Archive,
    timeline: &'a Timeline,
    target: Target,
    found: Recovered<S>,
    /// Entries that change nothing. They are applied only before a change, so the result does not
    /// depend on how many follow it.
    deferred: Vec<ArchivedEntry>,
    revisions: RevisionCheck,
    /// The last entry that was applied or deferred.
    read_index: u64,
    /// Every change before this time is among the entries that were read.
    covered: i64,
    /// Why the file with the next entry could not be used.
    lost: Option<Arc<FileError>>,
    /// Why the file with the next entry could not be fetched. A target time before the end of the
    /// previous file does not need it.
    unavailable: Option<Arc<FileError>>,
}

impl<S: Replayed> Replaying<'_, S> {
    async fn run(&mut self, last_index: u64) -> Result<(), RecoveryError> {
        let shortfall = match self.apply_log()? {
            Some(next) => self.check_next(&next),
            None => {
                self.found.is_last = self.read_index >= self.timeline.last_index();
                self.check_end(last_index).await?
            }
        };
        // File names only bound a target. The change after it must be of the common history, too.
        if let Some((agreed, file)) = &self.timeline.unreadable
            && self.read_index >= *agreed
        {
            return Err(RecoveryFailure::Unreadable(file.clone()).into());
        }
        let replayed = self.found.snapshot.index + 1..self.read_index;
        let mut unchecked = self.timeline.unchecked.iter();
        if let Some((_, missing_key)) = unchecked.find(|(index, _)| replayed.contains(index)) {
            return Err(RecoveryFailure::File(missing_key.clone()).into());
        }
        self.found.shortfall = shortfall;
        if let Target::Time(time) = self.target {
            let doubt = self.timeline.uncertainty_at(time);
            let doubt = doubt.map(|(from, to)| Shortfall::UncertainTime { time, from, to });
            // The time that is listed for a snapshot stands for that snapshot, even if no log
            // follows it.
            let mut snapshots = self.timeline.snapshots.iter();
            let is_listed = snapshots.any(|it| it.time == time && it.index <= self.read_index);
            self.found.shortfall = self.found.shortfall.take().or(doubt).filter(|_| !is_listed);
        }
        Ok(())
    }

    /// Applies entries up to the target. Returns the change after it, if there is one.
    fn apply_log(&mut self) -> Result<Option<ArchivedEntry>, RecoveryFailure> {
        // No further file is needed, so none may fail the restore.
        if self.is_reached() && self.read_index < self.timeline.last_index() {
            return Ok(None);
        }
        let storage = self.archive.storage.clone();
        let pieces = read(storage, self.timeline.clone(), &self.found.snapshot);
        let pieces = pieces.map_err(RecoveryFailure::Reader)?;
        loop {
            let piece = pieces.recv().map_err(std::io::Error::other);
            let log = match piece.map_err(RecoveryFailure::Reader)? {
                LogReadResult::Log(log) => log,
                LogReadResult::Lost(why) => {
                    (self.archive.warn)(&why.to_string());
                    self.lost = Some(why);
                    continue;
                }
                LogReadResult::Unavailable(_) if is_mutated(Mutation::UnavailableEndsLog) => {
                    self.read_index = u64::MAX - 1;
                    self.covered = i64::MAX;
                    return Ok(None);
                }
                LogReadResult::Unavailable(_) if self.is_reached() => return Ok(None),
                LogReadResult::Unavailable(why) => {
                    self.unavailable = Some(why);
                    return Ok(None);
                }
                LogReadResult::End => return Ok(None),
            };
            self.lost = None;
            self.revisions.enter(&log);
            self.check_revision()?;
            for archived in log.entries {
                if archived.is_change() && self.excludes(&archived) {
                    return Ok(Some(archived));
                }
                self.found.is_unproved |= log.name.proof.is_none();
                self.apply(archived)?;
                self.check_revision()?;
            }
            self.covered = self.covered.max(log.covered);
        }
    }

    fn check_revision(&mut self) -> Result<(), RecoveryFailure> {
        let (_, revision) = self.found.state.position();
        let compared = self.revisions.compare(self.read_index, revision);
        compared.map_err(RecoveryFailure::Diverged)
    }

    fn apply(&mut self, archived: ArchivedEntry) -> Result<(), RecoveryFailure> {
        self.read_index = archived.entry.index;
        if archived.is_unknown() {
            return Err(RecoveryFailure::UnknownEntry {
                index: self.read_index,
                revision: self.found.state.position().1,
            });
        }
        let is_change = archived.is_change();
        let time = archived.time;
        self.deferred.push(archived);
        if is_change {
            self.found.time = self.found.time.max(at_millisecond(time.latest));
            for archived in self.deferred.drain(..) {
                self.found
                    .state
                    .advance(archived)
                    .map_err(RecoveryFailure::State)?;
            }
        }
        Ok(())
    }

    /// Whether a target that is no time has been reached.
    fn is_reached(&self) -> bool {
        match self.target {
            Target::Revision(revision) => self.found.state.position().1 >= revision,
            Target::Index(index) => self.read_index >= index,
            Target::Latest | Target::Time(_) => false,
        }
    }

    /// Whether a change may be after the target.
    fn excludes(&self, change: &ArchivedEntry) -> bool {
        match self.target {
            Target::Time(time) => change.time.latest > time.as_millisecond(),
            _ => self.is_reached(),
        }
    }

    /// Why the state before a change is not provably that of the target.
    fn check_next(&self, change: &ArchivedEntry) -> Option<Shortfall> {
        let Target::Time(time) = self.target else {
            return None;
        };
        let TimeBounds { earliest, latest } = change.time;
        (earliest < time.as_millisecond() - TOLERANCE_MILLISECONDS).then(|| {
            Shortfall::UncertainTime {
                time,
                from: second_before(earliest),
                to: second_after(latest),
            }
        })
    }

    /// Why the state at the end of the readable log is not provably that of the target.
    async fn check_end(&mut self, last_index: u64) -> Result<Option<Shortfall>, RecoveryError> {
        if self.is_reached() {
            return Ok(None);
        }
        self.extend_coverage().await?;
        let is_covered =
            matches!(self.target, Target::Time(time) if time.as_millisecond() < self.covered);
        if let Some(why) = self.unavailable.take().filter(|_| !is_covered) {
            return Err(RecoveryFailure::File(why).into());
        }
        self.found.time = self.found.time.max(at_millisecond(self.covered));
        let next = self.read_index + 1;
        let gap = match (self.timeline.conflict, self.lost.take()) {
            _ if self.read_index >= last_index => None,
            (Some(index), _) if index <= self.read_index => Some(Gap::Conflict(index)),
            (_, Some(source)) => Some(Gap::UnusableFile {
                index: next,
                source,
            }),
            (_, None) => Some(Gap::MissingEntry(next)),
        };
        let target = self.target;
        let gap = match target {
            Target::Latest => gap,
            Target::Time(time) if time.as_millisecond() <= self.covered => None,
            Target::Time(_) => gap.or(Some(Gap::EndsEarlier)),
            Target::Revision(_) => gap.or(Some(Gap::EndsAtRevision(self.found.state.position().1))),
            Target::Index(_) => gap.or(Some(Gap::EndsBeforeEntry(next))),
        };
        Ok(gap.map(|gap| Shortfall::Unreached { target, gap }))
    }

    /// Adds the time for which the cluster was idle after the last entry.
    async fn extend_coverage(&mut self) -> Result<(), RecoveryError> {
        let logs = self.timeline.logs.iter();
        let logs = logs.filter(|log| log.last_index == self.read_index && log.proof.is_some());
        let Some(last) = logs.clone().map(|log| log.time).max() else {
            return Ok(());
        };
        self.covered = self.covered.max(last.as_millisecond());
        let Target::Time(time) = self.target else {
            return Ok(());
        };
        // Names have whole seconds.
        for log in logs.filter(|log| log.time == last && last.as_second() == time.as_second()) {
            match DecodedLog::fetch(&*self.archive.storage, *log).await {
                Ok(log) => self.covered = self.covered.max(log.covered),
                Err(lost @ FileError::Lost { .. }) => (self.archive.warn)(&lost.to_string()),
                Err(unavailable) => return Err(unavailable.into()),
            }
        }
        Ok(())
    }
}
