//! What `snapshot restore` restores: a snapshot file, or a recovery point in an archive.

use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::{Instant, sleep};

use super::options::RestorePoint;
use crate::archive_keys::ReaderKeys;
use crate::latest_state::{ARCHIVER_LAG_MAX, MemberRevision, reachable_members};
use crate::recovery_flags;
use crate::utl::bump::{KnownRevisions, MARGIN};
use etcd_archive::{
    Archive, FileError, Name, Recovered, RecoveryOptions, Replay, Replayed, SnapshotName, Target,
};
use etcd_base::secrets::without_secrets;
use etcd_base::types::{ClusterId, Origin};
use etcd_cli::exit::Failure;
use etcd_platform::logging::{Line, log};

/// Interval between listings while an archiver may still be sending the latest changes.
const LISTING_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) enum RestoreSource {
    File(PathBuf),
    Archive {
        location: String,
        archive: Archive,
        wanted: RecoveryOptions,
        /// The restored state must not be older than what these have.
        members: Vec<MemberRevision>,
    },
}

/// What was found there.
pub(crate) struct Located {
    /// `None`: the file is restored.
    pub(crate) replay: Option<Replay>,
    pub(crate) known: KnownRevisions,
    pub(crate) origin: Option<Origin>,
    /// The recovery point with which other members restore the same state.
    pub(crate) point: RestorePoint,
    pub(crate) recovered: Option<(i64, Timestamp)>,
    pub(crate) shortfall: Option<String>,
    /// The clusters that were restored from the same point, and have archived since.
    pub(crate) restored_as: Vec<ClusterId>,
}

impl RestoreSource {
    pub(crate) async fn open(
        point: RestorePoint,
        variables: &[(String, String)],
        keys: &ReaderKeys,
        known_members: &[MemberRevision],
    ) -> Result<Self, Failure> {
        let (location, wanted) = match point {
            RestorePoint::File(path) => return Ok(Self::File(path)),
            RestorePoint::Archive { location, wanted } => (location, wanted),
        };
        let mut members = Vec::new();
        if wanted.target == Target::Latest {
            members = reachable_members(variables).await;
            members.extend_from_slice(known_members);
        }
        let deadline = Instant::now() + ARCHIVER_LAG_MAX;
        let archive = loop {
            let opened = recovery_flags::open_location(&location, variables, keys);
            let archive = opened.await?;
            members
                .retain(|member| member.is_selected(&archive.catalog, wanted.selector.as_deref()));
            let is_behind = members.iter().any(|it| it.is_ahead_of(&archive.catalog));
            if !is_behind || wanted.accepts_earlier || Instant::now() >= deadline {
                break archive;
            }
            sleep(LISTING_INTERVAL).await;
        };
        Ok(Self::Archive {
            location,
            archive,
            wanted,
            members,
        })
    }

    /// A description for messages.
    pub(crate) fn text(&self) -> String {
        match self {
            Self::File(path) => path.to_string_lossy().into_owned(),
            Self::Archive { location, .. } => without_secrets(location).into_owned(),
        }
    }

    /// Whether a point is in the archive of an upstream member.
    pub(crate) async fn is_upstream(&self, origin: Option<Origin>) -> Result<bool, FileError> {
        match (self, origin) {
            (Self::Archive { archive, .. }, Some(origin)) => archive.is_of_upstream(origin).await,
            _ => Ok(false),
        }
    }

    /// Needs the directory for itself.
    pub(crate) async fn locate(&self, scratch: &Path) -> Result<Located, Failure> {
        let (location, archive, wanted, members) = match self {
            Self::File(path) => return locate_file(path).await,
            Self::Archive {
                location,
                archive,
                wanted,
                members,
            } => (location, archive, wanted, members),
        };
        let found = recovery_flags::find(archive, wanted, scratch).await?;
        found.require_exact_users().map_err(Failure::error)?;
        let (index, revision) = found.state.position();
        let mut shortfall = found.shortfall.as_ref().map(ToString::to_string);
        let is_later = |it: &&MemberRevision| {
            it.is_later_than(found.snapshot.timeline.cluster_id, revision, MARGIN)
        };
        if let Some(later) = members.iter().find(is_later) {
            let reason = later.shortfall(revision, found.time);
            if !wanted.accepts_earlier {
                return Err(Failure::error(format!(
                    "the latest state cannot be restored: {reason}. Add --accept-earlier to restore revision {revision}"
                )));
            }
            log(Line::warn("restoring an earlier state than the target").with("reason", &*reason));
            shortfall = Some(reason);
        }
        let exact = found.is_last.then_some(revision);
        let point = Some((found.snapshot.timeline, index, revision));
        let forks = archive
            .catalog
            .timelines
            .iter()
            .filter(|it| it.parent() == point);
        Ok(Located {
            known: KnownRevisions::of_archive(&archive.catalog, found.snapshot.timeline, exact),
            origin: Some(origin(&found.snapshot, index, revision)),
            point: fixed_point(location, wanted.target, &found, shortfall.is_none()),
            recovered: Some((revision, found.time)),
            shortfall,
            restored_as: Vec::from_iter(forks.map(|it| it.id.cluster_id)),
            replay: Some(found.state),
        })
    }
}

async fn locate_file(path: &Path) -> Result<Located, Failure> {
    let file = absolute(&path.to_string_lossy());
    let mut located = Located {
        replay: None,
        known: KnownRevisions::beside(path),
        origin: None,
        point: RestorePoint::File(file.clone().into()),
        recovered: None,
        shortfall: None,
        restored_as: Vec::new(),
    };
    // It may be a file of an archive in a directory.
    let root = Path::new(&file).ancestors().nth(2);
    let inside = root.and_then(|root| Path::new(&file).strip_prefix(root).ok()?.to_str());
    if let (Some(root), Some(Name::Snapshot(name))) = (root, inside.and_then(Name::parse)) {
        let (root, keys) = (root.to_string_lossy(), ReaderKeys::default());
        let archive = recovery_flags::open_location(&root, &[], &keys).await?;
        located.known = KnownRevisions::of_archive(&archive.catalog, name.timeline, None);
        located.origin = Some(origin(&name, name.index, name.revision));
    }
    Ok(located)
}

/// Names a state whatever the time is, and whatever is added to the archive.
fn fixed_point(
    location: &str,
    target: Target,
    found: &Recovered<Replay>,
    is_exact: bool,
) -> RestorePoint {
    let target = match target {
        Target::Time(_) if is_exact => target,
        _ => Target::Index(found.state.position().0),
    };
    let location = if location.contains("://") {
        without_secrets(location).into_owned()
    } else {
        absolute(location.trim())
    };
    let selector = Some(found.snapshot.timeline.selector());
    RestorePoint::Archive {
        location,
        wanted: RecoveryOptions {
            target,
            selector,
            accepts_earlier: false,
        },
    }
}

fn absolute(path: &str) -> String {
    let absolute = std::path::absolute(path);
    absolute.map_or_else(
        |_| path.to_owned(),
        |path| path.to_string_lossy().into_owned(),
    )
}

fn origin(snapshot: &SnapshotName, index: u64, revision: i64) -> Origin {
    Origin {
        cluster_id: snapshot.timeline.cluster_id,
        restore_id: snapshot.timeline.restore_id,
        timeline: snapshot.timeline.number(),
        index,
        revision,
    }
}
