//! `snapshot save`: makes a snapshot from the directory of a member that is stopped or dead, without changing it.
//!
//! The database is only a checkpoint, so the log is replayed on it. As with `--force-new-cluster`, every entry counts as
//! committed: the commit index in the log lags behind what was acknowledged.

use std::path::{Path, PathBuf};

use super::log::log;
use super::take_over::directories;
use crate::ctl::print::say;
use crate::ctl::progress;
use etcd_archive::Replay;
use etcd_base::disk::RealDisk;
use etcd_base::types::BoxError;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_core::machine::Request;
use etcd_platform::logging::Line;
use etcd_storage::bbolt::write_snapshot_beside;
use etcd_storage::store::{self, Store};
use etcd_storage::wal;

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
    let revision = save(&member_dir, &wal_dir, &path).map_err(Failure::error)?;
    drop(shown);
    say(format!(
        "Snapshot saved at {}\nRevision {revision}",
        path.display()
    ))
}

/// Returns the revision of the snapshot.
pub(super) fn save(member_dir: &Path, wal_dir: &Path, to: &Path) -> Result<i64, BoxError> {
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
    let in_log = |reason: &dyn std::fmt::Display| {
        format!(
            "the log in {} does not continue the database: {reason}. Check --wal-dir, or restore the database alone, \
             without the latest changes: etcdutl snapshot restore --skip-hash-check {}",
            wal_dir.display(),
            database.display()
        )
    };
    let file = store::locate(&RealDisk, member_dir);
    let (mut store, mut loaded) = Store::open_copy(&RealDisk, &file)?;
    let marks = wal::valid_snapshots(&RealDisk, wal_dir).map_err(|error| in_log(&error))?;
    let marked = marks.iter().map(|mark| mark.index).max().unwrap_or(0);
    let received = store::received_path(&file);
    // The member ended while it installed a snapshot from the leader.
    if marked > loaded.applied_index && received.exists() {
        (store, loaded) = Store::open_copy(&RealDisk, &received)?;
    }
    let applied = loaded.applied_index;
    let start =
        wal::newest_snapshot(&RealDisk, wal_dir, applied).map_err(|error| in_log(&error))?;
    let start = start.ok_or_else(|| in_log(&format_args!("it starts after entry {applied}")))?;
    let (recovered, is_torn) =
        wal::read_with_end(&RealDisk, wal_dir, &start).map_err(|error| in_log(&error))?;
    if loaded.restore_id.is_some() && loaded.restore_id != recovered.metadata.restore_id {
        return Err(in_log(&"it belongs to another restore").into());
    }
    let last = recovered.entries.last().map_or(start.index, |it| it.index);
    let reached = applied.max(marked).max(recovered.hard_state.commit);
    if last < reached {
        return Err(in_log(&format_args!(
            "it ends at entry {last}, before entry {reached}"
        ))
        .into());
    }
    if is_torn {
        log(Line::warn(
            "the WAL ends with an incomplete write. After a crash, that write was never acknowledged; if the directory is a \
             copy, the copy may have been interrupted and the snapshot lacks the later changes",
        ));
    }
    let mut replay = Replay::resume(store, &loaded)?;
    for entry in recovered.entries.iter().filter(|it| it.index > applied) {
        replay.apply_entry(entry, Request::of_entry(entry))?;
    }
    let revision = replay.revision();
    let (store, _) = replay.finish()?;
    write_snapshot_beside(&store.frozen()?, to)?.install()?;
    if let Some((revision, key)) = store.damage().records().first().cloned() {
        let _ = std::fs::remove_file(to);
        return Err(store::StoreError::DamagedRecord { revision, key }.into());
    }
    log(Line::info("replayed the log on the database")
        .with("database-revision", loaded.current_revision())
        .with("revision", revision)
        .with("entries", last - applied));
    Ok(revision)
}
