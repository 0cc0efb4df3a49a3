//! Where a host remembers the directories that it backs up to. Only the first use creates one, so
//! backups never move to the host's own disk when a share is not mounted. A repeated setup does not
//! reset the record, because provisioning tools repeat it unattended.

use std::io;
use std::path::{Path, PathBuf};

use super::details::{LAST_SENT, verified_location};
use super::error::{BackupError, failed};
use super::log;
use crate::archive_keys::variable;
use etcd_archive::storage::{KnownDirectory, is_bucket};

/// The directory of a location that is not in an object store.
pub(super) fn directory_of(location: &str) -> &Path {
    let location = location.trim();
    (location.strip_prefix("file://").unwrap_or(location)).as_ref()
}

/// The records of the archiver with this state directory.
pub(super) fn archive_records(state: &Path) -> PathBuf {
    state.join(".locations")
}

/// `None`: the location is in an object store.
pub fn known_archive(state: &Path, location: &str) -> Option<KnownDirectory> {
    let known = KnownDirectory::new(directory_of(location), Some(&archive_records(state)));
    (!is_bucket(location)).then_some(known)
}

/// Creates the first record. The state of 0.7.0 names its location only in the result of a
/// verification.
pub(super) fn migrate_records(state: &Path) -> io::Result<()> {
    let records = archive_records(state);
    let has_archived = state.join(LAST_SENT).exists();
    let earlier = verified_location(state).filter(|_| has_archived && !records.exists());
    let Some(known) = earlier.and_then(|it| known_archive(state, &it)) else {
        return Ok(());
    };
    // Root may be doing this for the service.
    etcd_base::disk::create_dir_all(&etcd_base::disk::RealDisk, &records)?;
    // Without the directory, the next start tries again.
    known
        .remember()
        .inspect_err(|_| drop(std::fs::remove_dir_all(&records)))
}

/// Fails if a directory for snapshots is no longer on its mount. It needs no marker: it is never
/// created, and jobs move all of its files away.
pub(super) fn claim_snapshot_directory(directory: &Path) -> Result<(), BackupError> {
    let records = snapshot_records();
    let known = KnownDirectory::new(directory, records.as_deref());
    known.check_mount().map_err(failed("stat", directory))??;
    known.check_first_use().map_err(failed("use", directory))?;
    let remembered = match records {
        Some(_) => known.remember(),
        None => Err(io::Error::other("this user has no home directory")),
    };
    // No reason to go without a backup.
    if let Err(error) = remembered {
        log::warn(format_args!(
            "if {} is ever not mounted, that will go unnoticed ({error}): set XDG_STATE_HOME to a writable directory",
            directory.display()
        ));
    }
    Ok(())
}

/// They cannot be in the state directory, because the service saves its snapshots there.
fn snapshot_records() -> Option<PathBuf> {
    let of_user = || {
        let home = || Some(std::env::home_dir()?.join(".local/state"));
        let state = variable("XDG_STATE_HOME", &[]).map(PathBuf::from);
        Some(state.or_else(home)?.join("etcd-backup"))
    };
    let of_unit = variable("CACHE_DIRECTORY", &[]).map(PathBuf::from);
    of_unit.or_else(of_user)
}
