//! What `snapshot restore` restores: a snapshot file, or a recovery point in an archive.

use std::path::{Path, PathBuf};

use super::bump::KnownRevisions;
use super::other_members;
use etcd_archive::{Archive, Name, Replay, Replayed, SnapshotName, Wanted};
use etcd_base::secrets::without_secrets;
use etcd_base::types::Origin;
use etcd_cli::Invocation;
use etcd_cli::exit::Failure;
use etcd_ctl::archived;

pub(super) enum RestoreSource {
    File(PathBuf),
    Archive {
        location: String,
        archive: Archive,
        wanted: Wanted,
    },
}

/// What was found there.
pub(super) struct Located {
    /// `None`: the file is restored.
    pub(super) replay: Option<Replay>,
    pub(super) known: KnownRevisions,
    pub(super) origin: Option<Origin>,
    /// The arguments with which other members find the same.
    pub(super) arguments: Vec<String>,
}

impl RestoreSource {
    pub(super) async fn of(invocation: &Invocation) -> Result<Self, Failure> {
        let flags = &invocation.flags;
        if !flags.is_given("from") {
            let of_archive = ["at", "revision", "index", "accept-earlier"];
            return match of_archive.iter().find(|name| flags.is_given(name)) {
                None => Ok(Self::File(invocation.text(0).into())),
                Some(name) => Err(Failure::args(format!(
                    "--{name} requires an archive: specify it with --from"
                ))),
            };
        }
        Ok(Self::Archive {
            wanted: archived::wanted(invocation)?,
            archive: archived::open(invocation).await?,
            location: flags.text("from"),
        })
    }

    /// For messages.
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
        let found = archived::find(archive, wanted, scratch).await?;
        let (index, revision) = found.state.position();
        let exact = found.is_last.then_some(revision);
        Ok(Located {
            known: KnownRevisions::of_archive(&archive.catalog, found.snapshot.timeline, exact),
            origin: Some(origin(&found.snapshot, index, revision)),
            arguments: other_members::archived_state(location, wanted.target, &found),
            replay: Some(found.state),
        })
    }
}

async fn locate_file(path: &Path) -> Result<Located, Failure> {
    let absolute = other_members::absolute(&path.to_string_lossy());
    let mut located = Located {
        replay: None,
        known: KnownRevisions::beside(path),
        origin: None,
        arguments: vec![absolute.clone()],
    };
    // It may be a file of an archive in a directory.
    let root = Path::new(&absolute).ancestors().nth(2);
    let inside = root.and_then(|root| Path::new(&absolute).strip_prefix(root).ok()?.to_str());
    if let (Some(root), Some(Name::Snapshot(name))) = (root, inside.and_then(Name::parse)) {
        let archive = archived::open_location(&root.to_string_lossy()).await?;
        located.known = KnownRevisions::of_archive(&archive.catalog, name.timeline, None);
        located.origin = Some(origin(&name, name.index, name.revision));
    }
    Ok(located)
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
