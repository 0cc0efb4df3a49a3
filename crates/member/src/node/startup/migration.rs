//! Migrates the data of upstream etcd at startup: this server's database is built from etcd's, and
//! the log is reused.
//!
//! The new database appears under its name when it is complete, so an interruption leaves the data
//! as it was, and the next start begins again. etcd's own files are then moved aside, which frees
//! the path `snap/db`. A rejection changes nothing.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::node::error::{StartError, failed};
use crate::node::settings::Settings;
use crate::node::startup::error::{UnavailableData, UnusableData};
use crate::node::startup::state::load_state;
use etcd_base::disk::{Disk, DiskFile, create_dir_all, parent_of};
use etcd_datadir::migration::{self, Found, Rejection, UpstreamMember, snap_file};
use etcd_platform::diagnostic::shell_path;
use etcd_storage::bbolt;
use etcd_storage::store::{self, Importer, Mark, Store, StoreError, Unfinished, Values};

/// The directory for etcd's database and snapshot files, beside the new database. If `member/snap`
/// is a mount point, this directory is inside it.
const FORMER_FILES: &str = "snap.before-take-over";
/// The directory for etcd's files from the latest migration, if there were several. Those of
/// intermediate ones would only fill the disk: each restart during a downgrade is a migration.
const LATER_FILES: &str = "snap.before-take-over.2";
const DATABASE: &str = "db";

impl From<Rejection> for StartError {
    fn from(rejection: Rejection) -> Self {
        if rejection.is_transient() {
            failed(rejection)
        } else {
            UnusableData::Migration(rejection).into()
        }
    }
}

/// Identifies the file at the path of etcd's database. Without permission, the data belongs to
/// another user.
pub(crate) fn find(disk: &dyn Disk, member_dir: &Path) -> Result<Mark, StartError> {
    Unfinished::find(disk, member_dir).map_err(|error| match error {
        StoreError::Io { path, error } if error.kind() == io::ErrorKind::PermissionDenied => {
            let directory = member_dir.to_owned();
            Rejection::Forbidden { path, directory }.into()
        }
        error => failed(error),
    })
}

/// Migrates the data of upstream etcd, unless there is none or it has been migrated.
pub(crate) fn migrate(disk: &Arc<dyn Disk>, settings: &Settings) -> Result<(), StartError> {
    let member_dir = &settings.member_dir;
    set_aside_if_overtaken(disk, member_dir)?;
    if Store::exists(&**disk, member_dir) {
        // The previous attempt ended after its last important step.
        match find(&**disk, member_dir)? {
            Mark::Database => move_aside(&**disk, member_dir)?,
            // The new database is not in place yet, so the copies may be incomplete.
            Mark::None => {
                let mut kept = [LATER_FILES, FORMER_FILES]
                    .map(|name| store::staging_dir(member_dir).join(name))
                    .into_iter();
                if let Some(kept) = kept.find(|dir| disk.names(dir).is_ok()) {
                    copy_snap_files(&**disk, &kept, member_dir);
                }
            }
            _ => {}
        }
        return Ok(());
    }
    if find(&**disk, member_dir)? != Mark::Database {
        return Ok(());
    }
    let lock = migration::lock(&**disk, member_dir, &settings.wal_dir)?;
    let found = migration::read(&**disk, member_dir, &settings.wal_dir)?;
    found.check_v2_keys(settings.drops_v2_keys)?;
    match found {
        Found::Nothing => Ok(()),
        // The log alone is enough, and opened as if there had never been a database.
        Found::Unused(v2_keys) => {
            if let Some(note) = v2_keys.note() {
                tracing::warn!("{note}");
            }
            set_aside(&**disk, member_dir).map(drop)
        }
        Found::Member(member) => {
            convert(disk, settings, &member, lock)?;
            for note in &member.notes {
                tracing::warn!("{note}");
            }
            move_aside(&**disk, member_dir)
        }
    }
}

/// A rollback that is interrupted at its last step leaves both databases, like a migration. etcd
/// may have run since.
fn set_aside_if_overtaken(disk: &Arc<dyn Disk>, member_dir: &Path) -> Result<(), StartError> {
    if !Store::exists(&**disk, member_dir) || find(&**disk, member_dir)? != Mark::Database {
        return Ok(());
    }
    let upstream = bbolt::File::open(&**disk, &store::database_path(member_dir));
    let index = store::applied_index(&upstream.map_err(failed)?).map_err(failed)?;
    if index > store::peek(&**disk, member_dir)?.applied_index {
        // The name itself, which may be a link.
        let staged = store::staged_path(member_dir);
        let renamed = disk.rename(&staged, &staged.with_extension("redb.before-migrate"));
        let renamed = renamed.and_then(|()| disk.sync_dir(parent_of(&staged)));
        renamed.map_err(|error| failed(UnavailableData::io("rename", &staged, error)))?;
    }
    Ok(())
}

/// Rejects a database without its log, which would otherwise count as that of a new member.
pub(crate) fn reject_without_log(
    disk: &dyn Disk,
    member_dir: &Path,
    wal_dir: &Path,
) -> Result<(), StartError> {
    if !Store::exists(disk, member_dir) && find(disk, member_dir)? == Mark::Database {
        migration::read(disk, member_dir, wal_dir)?;
    }
    Ok(())
}

fn convert(
    disk: &Arc<dyn Disk>,
    settings: &Settings,
    member: &UpstreamMember,
    lock: Option<Box<dyn DiskFile>>,
) -> Result<(), StartError> {
    member.check_snapshot(settings.force_new_cluster)?;
    let cache_bytes = settings.page_cache_bytes_max;
    // What an interrupted attempt has left would count as used space.
    Importer::replacing(disk.clone(), &settings.member_dir, cache_bytes).discard();
    member.check_space(&**disk, &settings.member_dir)?;
    store::remove_link(&**disk, &settings.member_dir).map_err(failed)?;
    tracing::info!(
        path = %member.database.display(),
        version = member.version,
        "local-member-id" = %member.metadata.node_id,
        "cluster-id" = %member.metadata.cluster_id,
        "migrating the data of upstream etcd"
    );
    let rejected = |error| match error {
        // The copy is at fault, or the disk, and a restart makes a new one.
        StoreError::Damaged { reason, .. } => failed(format!(
            "the new database cannot be read back ({reason}): check the disk; etcd's files are unchanged"
        )),
        error => StartError::from(Rejection::from(error)),
    };
    let importer = Importer::vacant(disk.clone(), &settings.member_dir, cache_bytes);
    let imported = importer
        .and_then(|importer| member.import(&importer))
        .map_err(rejected)?;
    // What cannot be served must not replace anything.
    let (reader, loaded) = (imported.reader(), imported.loaded());
    let values = Values::new(Some(Arc::new(reader.clone())), loaded.current_revision(), 0);
    let state = load_state(settings, (&reader, loaded), &values);
    if let Err(error) = state.map(drop) {
        drop((values, reader));
        imported.discard();
        // Not as corruption, which would be repaired.
        return Err(failed(error));
    }
    drop((values, reader));
    // Before its record, which the next attempt would not write again. It is copied with etcd's own
    // files.
    let snap_dir = settings.member_dir.join("snap");
    let written = member.write_snap_file(&**disk, &snap_dir);
    written.map_err(|error| failed(UnavailableData::io("write to", &snap_dir, error)))?;
    drop(lock);
    let extended = member.extend_log(disk, &settings.wal_dir);
    extended.map_err(failed)?;
    let installed = imported.install().and_then(Store::close);
    installed.map_err(failed)
}

/// Completes a migration.
fn move_aside(disk: &dyn Disk, member_dir: &Path) -> Result<(), StartError> {
    let kept = set_aside(disk, member_dir)?;
    copy_snap_files(disk, &kept, member_dir);
    let data_dir = shell_path(member_dir.parent().unwrap_or(member_dir));
    tracing::warn!(
        "former-files" = %kept.display(),
        undo = format!("stop this etcd, then: etcdutl migrate --data-dir {data_dir} --to=3.5 (or 3.6, 3.7)"),
        "migrated the data of upstream etcd; the original files are kept, remove them after verifying the migration"
    );
    Ok(())
}

/// Tools begin to read the log at such a file. A member does not, so a failure is no reason to
/// stop.
fn copy_snap_files(disk: &dyn Disk, kept: &Path, member_dir: &Path) {
    if let Err(error) = snap_file::copy_membership(disk, kept, &member_dir.join("snap")) {
        tracing::warn!(path = %kept.display(), %error, "failed to copy the .snap files");
    }
}

/// Whether etcd creates this name beside its database. `snap` may be a volume that also has the
/// WAL, or the operator's files.
fn is_auxiliary_file(name: &str) -> bool {
    let name = name.strip_suffix(".broken").unwrap_or(name);
    let is_index = |text: &str| text.len() == 16 && text.bytes().all(|it| it.is_ascii_hexdigit());
    let indexes = name.strip_suffix(".snap").or(name.strip_suffix(".snap.db"));
    // Go's temporary files end in a random 32-bit number.
    let random = name.strip_prefix("db.tmp.").or(name.strip_prefix("tmp"));
    indexes.is_some_and(|it| it.split('-').all(is_index))
        || random.is_some_and(|it| it.len() > 4 && it.parse::<u32>().is_ok())
}

/// Keeps etcd's files under a name that no etcd uses. They move one by one, because `snap` may be a
/// mount point or a link. The database is last, so the next start continues an interrupted move.
fn set_aside(disk: &dyn Disk, member_dir: &Path) -> Result<PathBuf, StartError> {
    let (snap_dir, parent) = (member_dir.join("snap"), store::staging_dir(member_dir));
    let is_complete = |dir: &Path| match disk.names(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        names => Ok::<_, io::Error>(names?.iter().any(|name| name == DATABASE)),
    };
    let move_files = || -> io::Result<PathBuf> {
        let mut kept = parent.join(FORMER_FILES);
        if is_complete(&kept)? {
            kept = parent.join(LATER_FILES);
            if is_complete(&kept)? {
                disk.remove_dir_all(&kept)?;
            }
        }
        create_dir_all(disk, &kept)?;
        let mut others = disk.names(&snap_dir)?;
        others.retain(|name| is_auxiliary_file(name));
        for names in [others, vec![DATABASE.to_owned()]] {
            for name in names {
                disk.rename(&snap_dir.join(&name), &kept.join(&name))?;
            }
            disk.sync_dir(&kept)?;
            disk.sync_dir(&snap_dir)?;
        }
        Ok(kept)
    };
    move_files().map_err(|error| {
        failed(UnavailableData::Move {
            from: snap_dir.clone(),
            to: parent.join(FORMER_FILES),
            error,
        })
    })
}

#[cfg(test)]
pub(crate) mod tests;
