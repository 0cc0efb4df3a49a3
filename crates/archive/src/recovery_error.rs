//! Why a recovery target is not restored, and what the operator can restore instead.
//!
//! Messages that offer `--timeline` also name its alias `--chain`, which scripts look for.

use std::fmt;
use std::io;
use std::sync::Arc;

use jiff::Timestamp;

use super::clock::local;
use super::file_error::{FileError, UnreadableFile};
use super::key_id::KeySet;
use super::known_revision::RevisionMismatch;
use super::name::TimelineId;
use super::storage::StorageError;
use super::timeline::{RecoveryWindow, Target, Timeline};
use etcd_base::types::{BoxError, ClusterId};

/// Why a target was not restored.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error(transparent)]
    NotCovered(#[from] NotCovered),
    #[error(transparent)]
    Ambiguous(#[from] Ambiguity),
    #[error(transparent)]
    Failed(#[from] RecoveryFailure),
}

impl From<FileError> for RecoveryError {
    fn from(error: FileError) -> Self {
        Self::Failed(RecoveryFailure::File(Arc::new(error)))
    }
}

/// The archive does not have the target, or not provably.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NotCovered {
    #[error("no archive at this location: specify the directory that contains the timelines")]
    NoArchive,
    #[error("the archive has no timeline {selector:?}; {choices}")]
    UnknownTimeline { selector: String, choices: Choices },
    #[error("there is no snapshot before the recovery target; {nearest}")]
    NoSnapshot { nearest: Nearest },
    #[error(
        "the newest timeline, {timeline}, has no usable snapshot; {nearest}. Add --accept-earlier to restore an earlier timeline"
    )]
    NoSnapshotInNewest {
        timeline: TimelineId,
        nearest: Nearest,
    },
    #[error(
        "every snapshot of {0} before the recovery target is damaged; `etcdutl backup list` shows the others"
    )]
    DamagedSnapshots(TimelineId),
    /// The log does not lead to a revision, and a snapshot has it.
    #[error(
        "revision {revision} can only be restored from the snapshot of {}, which may include later changes to users and roles. To \
         restore that snapshot, replace --revision with --timeline={} --index={index}. For `etcdutl snapshot save`, use \
         --at={time}. To exclude such changes, choose an earlier target from `etcdutl backup list`",
        local(*time), timeline.selector()
    )]
    LaterUsers {
        timeline: TimelineId,
        index: u64,
        revision: i64,
        time: Timestamp,
    },
    /// As far as that shows without a replay.
    #[error(
        "{shortfall}: add --accept-earlier to restore the nearest earlier recovery point. According to the archive's file names, {nearest}"
    )]
    Foreseen {
        shortfall: Shortfall,
        nearest: Nearest,
    },
    /// A replay has ended at this revision and time.
    #[error(
        "{shortfall}. The nearest earlier recovery point is revision {revision} at {}: add --accept-earlier to restore it. \
         According to the archive's file names, {nearest}",
        local(*time)
    )]
    Replayed {
        shortfall: Shortfall,
        revision: i64,
        time: Timestamp,
        nearest: Nearest,
    },
}

/// Why a state is not provably that of the target.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Shortfall {
    #[error("{}: {gap}", unreached(*target))]
    Unreached { target: Target, gap: Gap },
    #[error(
        "cannot determine which changes were committed by {}: from {} to {}, no archiver was running, they went through \
         an upstream etcd member, or clocks were skewed or stepped. List the changes with `etcdutl log`, and select one with --revision",
        local(*time), local(*from), local(*to)
    )]
    UncertainTime {
        time: Timestamp,
        from: Timestamp,
        to: Timestamp,
    },
    #[error(
        "revision {revision} cannot be confirmed, because the archive has no revision of the upstream member from then on"
    )]
    Unconfirmed { revision: i64 },
    /// The state is of an earlier timeline.
    #[error(transparent)]
    NoTimeline(Box<NotCovered>),
}

fn unreached(target: Target) -> String {
    match target {
        Target::Latest => "the latest state cannot be restored".to_owned(),
        Target::Revision(revision) => format!("revision {revision} is not in the archive"),
        Target::Time(time) => format!("{} is not in the archive", local(time)),
        Target::Index(index) => format!("entry {index} is not in the archive"),
    }
}

/// Why the log ends before a target.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Gap {
    #[error("the archive lacks entry {0}")]
    MissingEntry(u64),
    #[error("the archive lacks entry {index}, because {source}")]
    UnusableFile { index: u64, source: Arc<FileError> },
    #[error("two clusters wrote different entries to this timeline after entry {0}")]
    Conflict(u64),
    #[error("its timeline ends earlier")]
    EndsEarlier,
    #[error("it ends at revision {0}")]
    EndsAtRevision(i64),
    #[error("it ends before entry {0}")]
    EndsBeforeEntry(u64),
    #[error("the later timeline {0} lacks its files")]
    EmptyLaterTimeline(TimelineId),
    #[error(
        "the archive ends at entry {last_index}, but timeline {child} forked from it at entry {fork_index}"
    )]
    LaterFork {
        last_index: u64,
        child: TimelineId,
        fork_index: u64,
    },
    #[error("{path} is an incomplete copy of a later file")]
    IncompleteCopy { path: String },
}

/// The target may be in several histories.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Ambiguity {
    /// Each cluster with the time of its last file.
    #[error("this location holds several clusters: choose with {}; --chain is an alias", cluster_flags(.0))]
    Clusters(Vec<(ClusterId, Timestamp)>),
    #[error("{}", rivals(*target, choices))]
    Timelines { target: Target, choices: Choices },
    /// Each timeline with the time of its last file, and its highest revision.
    #[error(
        "a timeline began at a lower revision than an earlier one has, so the cluster may have lost its data: choose \
         with {}. If it was started anew on purpose, move the earlier directories out of the archive",
        timeline_flags(.0)
    )]
    Restarted(Vec<(TimelineId, Timestamp, i64)>),
    /// In format 1.
    #[error(
        "{0} has files of two timelines, which an earlier release could not tell apart: restore one of its snapshot files, or \
         move the files of the other timeline away"
    )]
    Mixed(TimelineId),
}

fn timeline_flags(timelines: &[(TimelineId, Timestamp, i64)]) -> String {
    let flags = timelines.iter().map(|(id, until, revision)| {
        format!(
            "--timeline={} (until {}, revision {revision})",
            id.selector(),
            local(*until)
        )
    });
    Vec::from_iter(flags).join(" or ")
}

fn cluster_flags(clusters: &[(ClusterId, Timestamp)]) -> String {
    let flags = clusters
        .iter()
        .map(|(id, until)| format!("--timeline={id} (archived until {})", local(*until)));
    Vec::from_iter(flags).join(" or ")
}

fn rivals(target: Target, choices: &Choices) -> String {
    match target {
        Target::Latest => format!(
            "several clusters wrote to this archive at the same time: {choices}. If they are one cluster's, move the directory of \
             the timeline that has ended out of the archive"
        ),
        Target::Revision(revision) => {
            format!("several timelines have revision {revision}: {choices}")
        }
        Target::Time(time) => format!("several timelines cover {}: {choices}", local(time)),
        Target::Index(index) => format!("several timelines have entry {index}: {choices}"),
    }
}

/// The store, a key or the replay has failed, which says nothing about what the archive covers.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryFailure {
    #[error(transparent)]
    Listing(StorageError),
    #[error(transparent)]
    File(Arc<FileError>),
    #[error(transparent)]
    Unreadable(UnreadableFile),
    #[error("the recovery target needs {}, which is missing: pass its file with --identity", .0.describe())]
    MissingKey(KeySet),
    /// The keys at hand read only a part of the timeline.
    #[error("{source}. The latest state that the given keys restore is that of --index={index}")]
    ReadableUpTo {
        index: u64,
        source: Box<RecoveryFailure>,
    },
    #[error(transparent)]
    Diverged(RevisionMismatch),
    #[error(
        "this release cannot replay entry {index}: use a newer release, restore the state before it with --revision={revision}, \
         or choose a target after the next snapshot"
    )]
    UnknownEntry { index: u64, revision: i64 },
    /// The thread that reads the log.
    #[error(transparent)]
    Reader(io::Error),
    /// The state that entries are applied to.
    #[error(transparent)]
    State(BoxError),
}

/// The recovery windows on either side of a target.
#[derive(Clone, Debug)]
pub struct Nearest(Vec<RecoveryWindow>);

impl Nearest {
    pub(super) fn of(timelines: &[&Timeline], target: Target) -> Self {
        let windows = timelines.iter().flat_map(|timeline| timeline.windows());
        let (before, after): (Vec<_>, Vec<_>) = windows.partition(|it| target.is_after(&it.first));
        let order = |time: Timestamp, window: &RecoveryWindow| match target {
            Target::Revision(_) | Target::Index(_) => (window.first.revision, time),
            Target::Latest | Target::Time(_) => (0, time),
        };
        let before = before.into_iter().max_by_key(|it| order(it.last_time, it));
        let after = after.into_iter().min_by_key(|it| order(it.first_time, it));
        Self(before.into_iter().chain(after).collect())
    }
}

impl fmt::Display for Nearest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("it has no usable snapshot at all");
        }
        let windows = self.0.iter().map(|window| {
            let [from, to] = [window.first_time, window.last_time].map(local);
            let revision = window.first.revision;
            if from == to {
                format!("{from} (revision {revision})")
            } else {
                format!("{from} (revision {revision}) to {to}")
            }
        });
        write!(f, "it has {}", Vec::from_iter(windows).join(" and "))
    }
}

/// The timelines among which the operator can choose, each with its first and its last time.
#[derive(Clone, Debug)]
pub struct Choices(Vec<(TimelineId, [Timestamp; 2])>);

impl Choices {
    pub(super) fn of(timelines: &[&Timeline]) -> Self {
        let period =
            |it: &Timeline| [it.begins().or(it.ends()), it.ends()].map(Option::unwrap_or_default);
        Self(timelines.iter().map(|it| (it.id, period(it))).collect())
    }
}

impl fmt::Display for Choices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("it is empty");
        }
        let flags = self.0.iter().map(|(id, period)| {
            let [from, to] = period.map(local);
            format!("--timeline={} ({from} to {to})", id.selector())
        });
        let flags = Vec::from_iter(flags).join(" or ");
        write!(f, "choose with {flags}; --chain is an alias")
    }
}
