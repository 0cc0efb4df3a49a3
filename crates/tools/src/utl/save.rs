//! `snapshot save`: makes a snapshot from the directory of a member that is stopped or dead,
//! without changing it, or from a recovery point in an archive.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::bump::{self, Bump};
use super::edited::Edited;
use super::migration_dry_run::directories;
use super::restore::{FROM, RestorePoint, RestoreSource, as_snapshot};
use super::stopped_member::{self, OMIT_DAMAGED};
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY, ReaderKeys};
use crate::backup_location::BackupLocation;
use crate::print::say;
use crate::progress;
use crate::recovery_flags::{self, ACCEPT_EARLIER, AT, REVISION, TIMELINE};
use crate::scratch::private_scratch;
use etcd_base::disk::{RealDisk, follow_links, parent_of};
use etcd_base::types::BoxError;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_storage::bbolt::{write_offline_snapshot_beside, write_snapshot_beside};
use etcd_storage::store::{self, Store};
use etcd_storage::wal;

pub(super) static COMMAND: Command = Command {
    name: "save",
    usage: "<filename> (--data-dir {dir} | --from {location} | --at {time} | --revision {revision})",
    short: "Saves a snapshot of a stopped member, including all changes in its WAL, or of a recovery point in an archive",
    flags: &[
        Flag::text(
            "data-dir",
            "data directory of the member; it is not changed",
        ),
        Flag::text(
            "wal-dir",
            "WAL directory (default: inside the data directory)",
        ),
        OMIT_DAMAGED,
        FROM,
        AT,
        REVISION,
        TIMELINE,
        ACCEPT_EARLIER,
        bump::FLAG,
        bump::MARK_COMPACTED,
        IDENTITY,
        ALLOW_UNENCRYPTED,
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(async move { run(&invocation).await })),
    ..Command::NEW
};

async fn run(invocation: &Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "snapshot save expects one argument <filename>")?;
    let given = |flags: &[Flag]| {
        let mut names = flags.iter().map(|flag| flag.name);
        names.find(|name| invocation.flags.is_given(name))
    };
    let (of_member, of_archive) = COMMAND.flags.split_at(3);
    let is_archived = given(&[FROM, AT, REVISION]).is_some();
    if let (Some(one), Some(other)) = (given(of_member), given(of_archive)) {
        return Err(Failure::args(format!(
            "--{one} is for a member, and --{other} for an archive: choose one source"
        )));
    }
    let path = PathBuf::from(invocation.text(0));
    let shown = progress::spinner(format!("saving {}", path.display()));
    let position = if is_archived {
        format!("Revision {}", save_archived(invocation, &path).await?)
    } else {
        invocation.require_flags(&["data-dir"])?;
        let (member_dir, wal_dir) = directories(invocation);
        let omit_damaged = invocation.flags.bool(OMIT_DAMAGED.name);
        let is_named = !invocation.flags.text("wal-dir").is_empty();
        save(&member_dir, (&wal_dir, is_named), &path, omit_damaged).map_err(Failure::error)?
    };
    drop(shown);
    say(format!("Snapshot saved at {}\n{position}", path.display()))
}

/// Returns the lines that say how far the snapshot goes. The revision cannot rank members: that of
/// a deposed leader counts writes that were never committed.
fn save(
    member_dir: &Path,
    (wal_dir, is_named): (&Path, bool),
    to: &Path,
    omit_damaged: bool,
) -> Result<String, BoxError> {
    let database = store::database_path(member_dir);
    if !Store::exists(&RealDisk, member_dir) {
        super::database::require_file(&database)?;
        let database = database.display();
        return Err(format!(
            "{database} is not a native database, or cannot be read. If it is an upstream etcd database, restore it with \
             etcdutl snapshot restore --skip-hash-check"
        )
        .into());
    }
    let to = &destination(to)?;
    // A rescue must not take a forgotten or mistyped flag for a lost log.
    if !wal::exists(&RealDisk, wal_dir)? {
        let (shown, usual) = (wal_dir.display(), member_dir.join("wal"));
        if wal::exists(&RealDisk, &usual)? {
            let usual = usual.display();
            return Err(format!("there is no WAL in {shown}, but one in {usual}: omit --wal-dir, or move that WAL away if it is outdated").into());
        }
        if !is_named || !is_empty(wal_dir) {
            return Err(format!(
                "there is no WAL in {shown}: specify the member's WAL directory with --wal-dir. If the WAL is lost, specify an empty \
                 directory, and add --omit-damaged to do without the latest changes"
            )
            .into());
        }
    }
    let source = stopped_member::Files {
        database: store::locate(&RealDisk, member_dir),
        wal_dir: Some(wal_dir.to_owned()),
        omit_damaged,
        needs_log: true,
    };
    let state = source.read(parent_of(to))?;
    write_offline_snapshot_beside(&state.frozen, to, state.kind())?.install()?;
    Ok(format!(
        "Last entry: term {}, index {}\nRevision {}",
        state.frozen.applied_term(),
        state.frozen.applied_index(),
        state.revision
    ))
}

/// Whether a directory exists, and has no more than a new file system.
fn is_empty(directory: &Path) -> bool {
    let is_own = |it: std::fs::DirEntry| it.file_name() == "lost+found";
    let entries = directory.read_dir();
    entries.is_ok_and(|mut all| all.all(|it| it.is_ok_and(is_own)))
}

/// Returns the revision of the snapshot.
async fn save_archived(invocation: &Invocation, to: &Path) -> Result<i64, Failure> {
    // The programs that restore the file do not know the archive's revisions.
    let bump = Bump::of(invocation)?.unwrap_or(Bump::Auto);
    let to = destination(to).map_err(Failure::error)?;
    let from = BackupLocation::given_or_configured(invocation).map_err(Failure::args)?;
    let keys = ReaderKeys::with_defaults(invocation, &from.variables)?;
    let point = RestorePoint::Archive {
        location: from.location,
        wanted: recovery_flags::wanted(invocation)?,
    };
    let source = RestoreSource::open(point, &from.variables, &keys, &[]).await?;
    let scratch = private_scratch(parent_of(&to))?;
    let located = source.locate(scratch.path()).await?;
    let write = || -> Result<i64, BoxError> {
        let replay = located.replay.ok_or("the source is not an archive")?;
        let revision = replay.revision();
        let bumped = bump.raise(revision, located.known)?;
        bumped.check(None)?;
        let database = replay.finish()?;
        let Some(raised) = bumped.revision else {
            write_snapshot_beside(&database.frozen()?, &to)?.install()?;
            return Ok(revision);
        };
        let file = as_snapshot(&database.frozen()?, scratch.path())?;
        let mut edited = Edited::new(&file)?;
        edited.raise_revision(raised);
        write_snapshot_beside(&edited, &to)?.install()?;
        Ok(raised.main)
    };
    write().map_err(Failure::error)
}

/// The file to replace. Fails if that must not be done.
fn destination(to: &Path) -> Result<PathBuf, BoxError> {
    if store::is_native(&RealDisk, to) {
        return Err(format!(
            "{} is the database of a member: specify another file",
            to.display()
        )
        .into());
    }
    if to
        .metadata()
        .is_ok_and(|found| !found.is_file() || found.nlink() == 0)
    {
        return Err(format!(
            "{} is not a regular file with a name: specify one",
            to.display()
        )
        .into());
    }
    // These links stand for the file that a shell has opened.
    let is_descriptor = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"]
        .iter()
        .any(|link| to.starts_with(link));
    Ok(if is_descriptor {
        follow_links(to)
    } else {
        to.to_owned()
    })
}
