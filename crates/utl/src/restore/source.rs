//! What `snapshot restore` restores: a snapshot file, or a recovery point in an archive.

use std::path::{Path, PathBuf};

use super::options::RestorePoint;
use crate::bump::KnownRevisions;
use etcd_archive::{
    Archive, Name, Recovered, RecoveryOptions, Replay, Replayed, SnapshotName, Target,
};
use etcd_base::secrets::without_secrets;
use etcd_base::types::Origin;
use etcd_cli::exit::Failure;
use etcd_ctl::recovery_flags;

pub(super) enum RestoreSource {
    File(PathBuf),
    Archive {
        location: String,
        archive: Archive,
        wanted: RecoveryOptions,
    },
}

/// What was found there.
pub(super) struct Located {
    /// `None`: the file is restored.
    pub(super) replay: Option<Replay>,
    pub(super) known: KnownRevisions,
    pub(super) origin: Option<Origin>,
    /// The recovery point with which other members restore the same state.
    pub(super) point: RestorePoint,
}

impl RestoreSource {
    pub(super) async fn open(
        point: &RestorePoint,
        variables: &[(String, String)],
    ) -> Result<Self, Failure> {
        Ok(match point.clone() {
            RestorePoint::File(path) => Self::File(path),
            RestorePoint::Archive { location, wanted } => Self::Archive {
                archive: recovery_flags::open_location(&location, variables).await?,
                location,
                wanted,
            },
        })
    }

    /// A description for messages.
    pub(super) fn text(&self) -> String {
        match self {
            Self::File(path) => path.to_string_lossy().into_owned(),
            Self::Archive { location, .. } => without_secrets(location).into_owned(),
        }
    }

    /// Needs the directory for itself.
    pub(super) async fn locate(&self, scratch: &Path) -> Result<Located, Failure> {
        let (location, archive, wanted) = match self {
            Self::File(path) => return locate_file(path).await,
            Self::Archive {
                location,
                archive,
                wanted,
            } => (location, archive, wanted),
        };
        let found = recovery_flags::find(archive, wanted, scratch).await?;
        let (index, revision) = found.state.position();
        let exact = found.is_last.then_some(revision);
        Ok(Located {
            known: KnownRevisions::of_archive(&archive.catalog, found.snapshot.timeline, exact),
            origin: Some(origin(&found.snapshot, index, revision)),
            point: fixed_point(location, wanted.target, &found),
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
    };
    // It may be a file of an archive in a directory.
    let root = Path::new(&file).ancestors().nth(2);
    let inside = root.and_then(|root| Path::new(&file).strip_prefix(root).ok()?.to_str());
    if let (Some(root), Some(Name::Snapshot(name))) = (root, inside.and_then(Name::parse)) {
        let archive = recovery_flags::open_location(&root.to_string_lossy(), &[]).await?;
        located.known = KnownRevisions::of_archive(&archive.catalog, name.timeline, None);
        located.origin = Some(origin(&name, name.index, name.revision));
    }
    Ok(located)
}

/// Names a state whatever the time is, and whatever is added to the archive.
fn fixed_point(location: &str, target: Target, found: &Recovered<Replay>) -> RestorePoint {
    let target = match target {
        Target::Time(_) if found.shortfall.is_none() => target,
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
