//! `snapshot save`: makes a snapshot from the directory of a member that is stopped or dead,
//! without changing it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::migration_dry_run::directories;
use super::stopped_member::{self, OMIT_DAMAGED};
use etcd_admin::print::say;
use etcd_admin::progress;
use etcd_base::disk::{RealDisk, follow_links, parent_of};
use etcd_base::types::BoxError;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_storage::bbolt::write_offline_snapshot_beside;
use etcd_storage::store::{self, Store};

pub(super) static COMMAND: Command = Command {
    name: "save",
    usage: "<filename> --data-dir {dir}",
    short: "Saves a snapshot of a stopped member, including all changes in its WAL",
    flags: &[
        Flag::text(
            "data-dir",
            "required: data directory of the member; it is not changed",
        ),
        Flag::text(
            "wal-dir",
            "WAL directory (default: inside the data directory)",
        ),
        OMIT_DAMAGED,
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(async move { run(&invocation) })),
    ..Command::NEW
};

fn run(invocation: &Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "snapshot save expects one argument <filename>")?;
    invocation.require_flags(&["data-dir"])?;
    let (member_dir, wal_dir) = directories(invocation);
    let path = PathBuf::from(invocation.text(0));
    let shown = progress::spinner(format!("saving {}", path.display()));
    let omit_damaged = invocation.flags.bool(OMIT_DAMAGED.name);
    let revision = save(&member_dir, &wal_dir, &path, omit_damaged).map_err(Failure::error)?;
    drop(shown);
    say(format!(
        "Snapshot saved at {}\nRevision {revision}",
        path.display()
    ))
}

/// Returns the revision of the snapshot.
pub(super) fn save(
    member_dir: &Path,
    wal_dir: &Path,
    to: &Path,
    omit_damaged: bool,
) -> Result<i64, BoxError> {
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
    let to = &if is_descriptor {
        follow_links(to)
    } else {
        to.to_owned()
    };
    let source = stopped_member::Files {
        database: store::locate(&RealDisk, member_dir),
        wal_dir: Some(wal_dir.to_owned()),
        omit_damaged,
        needs_log: true,
    };
    let state = source.read(parent_of(to))?;
    write_offline_snapshot_beside(&state.frozen, to, state.kind())?.install()?;
    Ok(state.revision)
}
