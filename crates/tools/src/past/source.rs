//! A source of the past, and its states and changes.

use std::cell::OnceCell;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use jiff::Timestamp;

use super::cluster::{Connected, Readable};
use super::coverage::exact_time;
use super::flags::Location;
use super::lookup::{add_from, revision_at};
use super::selection::Selector;
use super::watched;
use crate::archive_keys::ReaderKeys;
use crate::backup_location::BackupLocation;
use crate::scratch::private_scratch;
use crate::{progress, recovery_flags};
use etcd_archive::storage::{ScratchDirectory, scratch_in};
use etcd_archive::{
    Archive, ChangeCoverage, ChangeQuery, ChangeSink, ChangesError, CoveredPeriod, KeyChange,
    Moment, RecoveryOptions, Replay, Target, TimeBounds, TimelineId,
};
use etcd_base::disk::RealDisk;
use etcd_base::go::{path_error, quote};
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb::{RangeRequest, RangeResponse};
use etcd_base::types::BoxError;
use etcd_cli::Invocation;
use etcd_cli::exit::Failure;
use etcd_client::{Error, text};
use etcd_core::mvcc::{KeyRange, MvccError, View};
use etcd_storage::bbolt::{self, has_sha256};

/// Number of changes that are read from a snapshot at a time.
const STEP_CHANGES: usize = 1000;

/// What SIGINT does to a command, whose scratch database must be removed either way.
#[derive(Clone, Copy)]
pub(crate) enum Interruption {
    /// The command notices it, and returns.
    Handled,
    EndsProcess,
}

pub(crate) enum PastSource {
    Cluster(Connected),
    /// The view is dropped before its database, and that before its directory.
    Snapshot {
        view: View,
        _database: Option<Box<(Replay, ScratchDirectory)>>,
    },
    Archive(Box<Archived>),
}

pub(crate) struct Archived {
    archive: Archive,
    /// The value of `--timeline`.
    selector: Option<String>,
    accepts_earlier: bool,
    scratch: ScratchDirectory,
}

/// The keys at one revision.
pub(crate) struct PastState<'a> {
    keys: Stored<'a>,
    origin: StateOrigin,
    /// The cluster's current revision, once the first read has found it.
    pinned: OnceCell<i64>,
}

enum Stored<'a> {
    History(&'a Connected),
    Replayed {
        view: View,
        _database: Option<Box<Replay>>,
    },
}

/// A state as it is reported.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateOrigin {
    /// `history`, `snapshot`, `archive` or `file`.
    pub(crate) kind: &'static str,
    /// 0: unknown.
    pub(crate) revision: i64,
    /// The time that was looked up in the cluster's history.
    pub(crate) time: Option<Timestamp>,
}

impl std::fmt::Display for StateOrigin {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.kind {
            "history" => write!(out, "the cluster's history")?,
            kind => write!(out, "the {kind}")?,
        }
        if let Some(time) = self.time {
            write!(out, " at {}", exact_time(time))?;
        }
        if self.revision != 0 {
            write!(out, ", revision {}", self.revision)?;
        }
        Ok(())
    }
}

impl PastSource {
    /// Connects only if the cluster is the source.
    pub(crate) async fn open(
        invocation: &Invocation,
        location: &Location,
        interruption: Interruption,
        connect: impl AsyncFnOnce() -> Result<Connected, Failure>,
    ) -> Result<Self, Failure> {
        match location {
            Location::Cluster => Ok(Self::Cluster(connect().await?)),
            Location::Snapshot(path) => {
                let scratch = scratch(interruption)?;
                let path = ReaderKeys::of(invocation)?.plaintext(path, scratch.path());
                let path = path.map_err(Failure::error)?;
                let replay = load_snapshot(&path, &scratch.path().join("state"));
                let replay = replay.map_err(Failure::error)?;
                Ok(Self::Snapshot {
                    view: replay.view().mvcc,
                    _database: Some(Box::new((replay, scratch))),
                })
            }
            Location::Archive => {
                let from = BackupLocation::given_or_configured(invocation);
                Self::archive(invocation, &from.map_err(Failure::args)?, interruption).await
            }
        }
    }

    pub(crate) async fn archive(
        invocation: &Invocation,
        from: &BackupLocation,
        interruption: Interruption,
    ) -> Result<Self, Failure> {
        let keys = ReaderKeys::with_defaults(invocation, &from.variables)?;
        let flags = &invocation.flags;
        Ok(Self::Archive(Box::new(Archived {
            archive: from.open(&keys).await?,
            selector: recovery_flags::selector(invocation),
            accepts_earlier: flags.is_given("accept-earlier") && flags.bool("accept-earlier"),
            scratch: scratch(interruption)?,
        })))
    }

    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Cluster(_) => "history",
            Self::Snapshot { .. } => "snapshot",
            Self::Archive(_) => "archive",
        }
    }

    /// Where else to look for what it lacks.
    pub(crate) fn alternative(&self) -> String {
        match self {
            Self::Cluster(_) => add_from(),
            Self::Snapshot { .. } => "choose another snapshot".to_owned(),
            Self::Archive(_) => {
                "leave out --from if it is about the last few seconds; before the log begins, only the snapshots that `etcdutl backup list` shows can be read".to_owned()
            }
        }
    }

    /// The state of a target. A time is only exact for the keys in `ranges`. `flag`: the one that
    /// takes a revision. An archive has room for one state at a time.
    pub(crate) async fn state(
        &self,
        target: Target,
        ranges: &[RangeRequest],
        flag: &str,
    ) -> Result<PastState<'_>, Failure> {
        let (keys, revision, time) = match (self, target) {
            (Self::Archive(archived), _) => {
                let wanted = RecoveryOptions {
                    target,
                    selector: archived.selector.clone(),
                    accepts_earlier: archived.accepts_earlier,
                };
                return archived.state(&wanted).await;
            }
            (Self::Cluster(cluster), Target::Time(time)) => {
                let revision = revision_at(cluster, ranges, time, flag).await?;
                (Stored::History(cluster), revision, Some(time))
            }
            (Self::Cluster(cluster), Target::Revision(revision)) => {
                (Stored::History(cluster), revision, None)
            }
            (Self::Cluster(cluster), _) => (Stored::History(cluster), 0, None),
            (Self::Snapshot { .. }, Target::Time(_)) => {
                return Err(Failure::args(format!(
                    "a snapshot file has no timestamps: omit --at for its latest state, or use --{flag}"
                )));
            }
            (Self::Snapshot { view, .. }, _) => {
                let (first, last) = (view.compact_revision().max(1), view.revision());
                let revision = match target {
                    Target::Revision(revision) => revision,
                    _ => last,
                };
                if !(first..=last).contains(&revision) {
                    return Err(Failure::error(format!(
                        "the snapshot does not have revision {revision}: choose one from {first} to {last}"
                    )));
                }
                let (view, _database) = (view.clone(), None);
                (Stored::Replayed { view, _database }, revision, None)
            }
        };
        Ok(PastState::new(keys, self.kind(), revision, time))
    }

    /// The state just before a change that this source has listed.
    pub(crate) async fn state_before(&self, change: &KeyChange) -> Result<PastState<'_>, Failure> {
        let target = Target::Revision(change.revision - 1);
        let Self::Archive(archived) = self else {
            return self.state(target, &[], "revision").await;
        };
        let wanted = RecoveryOptions {
            target,
            selector: change.timeline.map(TimelineId::selector),
            accepts_earlier: false,
        };
        archived.state(&wanted).await
    }

    /// The timeline of an archive that has a target. Fails if that is ambiguous.
    pub(crate) async fn timeline_of(&self, target: Target) -> Result<Option<TimelineId>, Failure> {
        let Self::Archive(it) = self else {
            return Ok(None);
        };
        let found = it
            .archive
            .timeline_of(target, it.selector.clone(), it.scratch.path());
        Ok(Some(found.await.map_err(Failure::error)?.id))
    }

    /// Ever earlier beginnings for a search of the latest changes up to a revision; the last one is
    /// that of the whole history. An archive is replayed, so each goes back twice as many
    /// snapshots.
    pub(crate) fn beginnings(&self, by_revision: Option<i64>) -> Vec<Option<Moment>> {
        let Self::Archive(archived) = self else {
            return vec![None];
        };
        let timelines = archived.archive.catalog.timelines.iter();
        let snapshots = timelines.flat_map(|it| &it.snapshots);
        let snapshots =
            snapshots.filter(|it| by_revision.is_none_or(|revision| it.revision < revision));
        let mut times = Vec::from_iter(snapshots.map(|it| it.time));
        times.sort_by_key(|time| std::cmp::Reverse(*time));
        let steps = std::iter::successors(Some(1), |step| Some(step * 2));
        let starts = steps.take_while(|step| *step < times.len());
        let starts = starts.map(|step| Some(Moment::Time(times[step - 1].as_millisecond() + 1)));
        starts.chain([None]).collect()
    }

    /// Passes the changes that the query selects within the selectors to the sink. `timeline`
    /// restricts an archive to one.
    pub(crate) async fn changes(
        &self,
        selectors: &[Selector],
        query: ChangeQuery<'_>,
        timeline: Option<TimelineId>,
        sink: ChangeSink<'_>,
    ) -> Result<ChangeCoverage, Failure> {
        let period = match self {
            Self::Cluster(cluster) => watched::changes(cluster, selectors, query, sink).await?,
            Self::Snapshot { view, .. } => stored_changes(view, selectors, query, sink)?,
            Self::Archive(it) => {
                let selector = timeline.map(TimelineId::selector).or(it.selector.clone());
                let timelines = it.archive.catalog.selected(selector.as_deref());
                let timelines = timelines.map_err(Failure::error)?;
                if timelines.iter().all(|it| it.snapshots.is_empty()) {
                    return Err(Failure::error("the archive has no usable snapshot"));
                }
                let listed =
                    it.archive
                        .changes::<Replay>(&timelines, query, it.scratch.path(), sink);
                return Box::pin(listed).await.map_err(|error| match error {
                    ChangesError::Sink(error) => error.into(),
                    ChangesError::Archive(error) => Failure::error(error),
                });
            }
        };
        Ok(ChangeCoverage {
            periods: vec![period],
            ..ChangeCoverage::default()
        })
    }
}

impl Archived {
    async fn state(&self, wanted: &RecoveryOptions) -> Result<PastState<'_>, Failure> {
        let found = recovery_flags::find(&self.archive, wanted, self.scratch.path());
        let replay = Box::pin(found).await?.state;
        let revision = replay.revision();
        let keys = Stored::Replayed {
            view: replay.view().mvcc,
            _database: Some(Box::new(replay)),
        };
        Ok(PastState::new(keys, "archive", revision, None))
    }
}

/// The changes since the last compaction of a snapshot.
fn stored_changes(
    view: &View,
    selectors: &[Selector],
    query: ChangeQuery<'_>,
    sink: ChangeSink<'_>,
) -> Result<CoveredPeriod, Failure> {
    if query.period.has_times() {
        return Err(Failure::args(
            "a snapshot file has no timestamps: select the period by revisions",
        ));
    }
    let unreadable = |error: MvccError| Failure::error(format!("reading the snapshot: {error}"));
    let covered = watched::by_revisions(query.period, view.compact_revision(), view.revision());
    for selector in selectors {
        let request = selector.request();
        let range = KeyRange::new(&request.key, &request.range_end);
        let mut next = covered.after_revision + 1;
        while next <= covered.last_revision {
            let read = view.changes(&range, next, STEP_CHANGES);
            let read = read.map_err(unreadable)?;
            next = read.next;
            for change in read.changes {
                let (key, revision) = (change.row.key, change.row.revision.main);
                if revision > covered.last_revision || !(query.selects)(&key) {
                    continue;
                }
                let previous = query.needs_previous.then(|| view.get(&key, revision - 1));
                let previous = previous.transpose().map_err(unreadable)?.flatten();
                let pair = (!change.row.tombstone).then(|| KeyValue::from_encoded(change.record));
                sink(KeyChange {
                    revision,
                    key,
                    pair: pair.map(KeyValue::into_fields),
                    previous: previous.map(KeyValue::into_fields),
                    time: TimeBounds::default(),
                    ..KeyChange::default()
                })?;
            }
        }
    }
    Ok(covered)
}

impl<'a> PastState<'a> {
    fn new(keys: Stored<'a>, kind: &'static str, revision: i64, time: Option<Timestamp>) -> Self {
        let origin = StateOrigin {
            kind,
            revision,
            time,
        };
        Self {
            keys,
            origin,
            pinned: OnceCell::new(),
        }
    }

    pub(crate) fn origin(&self) -> StateOrigin {
        StateOrigin {
            revision: self.pinned.get().copied().unwrap_or(self.origin.revision),
            ..self.origin
        }
    }
}

impl Readable for PastState<'_> {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let StateOrigin { kind, revision, .. } = self.origin();
        let request = RangeRequest {
            revision,
            ..request
        };
        let cluster = match &self.keys {
            Stored::History(cluster) => cluster,
            Stored::Replayed { view, .. } => {
                let read = view.range(&request);
                return read.map_err(|error| Error::Local(format!("reading the {kind}: {error}")));
            }
        };
        let response = cluster.range(request).await.map_err(|error| match error {
            error if error.is(text::COMPACTED) => Error::Local(format!(
                "revision {revision} has been compacted: {}",
                add_from()
            )),
            error if error.is(text::FUTURE_REVISION) => Error::Local(format!(
                "the cluster has not reached revision {revision}: check it, or {}",
                add_from()
            )),
            error => error,
        })?;
        if revision == 0 {
            self.pinned
                .get_or_init(|| response.header.unwrap_or_default().revision);
        }
        Ok(response)
    }
}

/// A directory as secret as the database.
pub(crate) fn scratch(interruption: Interruption) -> Result<ScratchDirectory, Failure> {
    let parent = std::env::temp_dir();
    let failed = |error: &str| {
        Failure::error(format!(
            "{error}: set TMPDIR to a directory with enough space for the database"
        ))
    };
    let not_created = |error| failed(&path_error("create a directory in", &parent, &error));
    let scratch = match interruption {
        Interruption::Handled => scratch_in(&parent).map_err(not_created)?,
        Interruption::EndsProcess => private_scratch(&parent)
            .map_err(|failure| failed(&failure.message.unwrap_or_default()))?,
    };
    fs::set_permissions(scratch.path(), Permissions::from_mode(0o700)).map_err(not_created)?;
    Ok(scratch)
}

fn load_snapshot(path: &Path, directory: &Path) -> Result<Replay, BoxError> {
    let _shown = progress::spinner("loading the snapshot");
    let name = quote(path.as_os_str().as_encoded_bytes());
    let found = path.metadata();
    let found = found.map_err(|error| path_error("open", path, &error))?;
    if !found.is_file() || !has_sha256(found.len()) {
        return Err(format!(
            "{name} is not a complete snapshot with a checksum: use a file written by `etcdctl snapshot save`"
        )
        .into());
    }
    let load = || {
        let file = bbolt::File::open(&RealDisk, path)?;
        file.verify_sha256()?;
        Replay::begin(file, directory)
    };
    load().map_err(|error: BoxError| format!("loading {name}: {error}").into())
}
