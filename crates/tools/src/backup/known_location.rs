//! What a host remembers of the directory that it backs up to. Only the first use creates and marks
//! that directory, so backups never move to the host's own disk when a share is not mounted.

use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::details::verified_location;
use super::error::{BackupError, failed};
use super::log;
use crate::archive_keys::variable;
use etcd_archive::PathError;
use etcd_archive::storage::{check_marked, mark};
use etcd_base::disk::{RealDisk, parent_of, replace_file};

/// The file in an archiver's state directory that has the path of its archive.
const RECORD: &str = ".location";

/// The directory of a location that is not in an object store.
pub(super) fn directory_of(location: &str) -> &Path {
    let location = location.trim();
    location
        .strip_prefix("file://")
        .unwrap_or(location)
        .as_ref()
}

fn read(record: &Path) -> Result<Option<PathBuf>, PathError> {
    match std::fs::read(record) {
        Ok(path) => Ok(Some(std::ffi::OsStr::from_bytes(&path).into())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("read", record)(error)),
    }
}

fn write(record: &Path, directory: &Path) -> Result<(), PathError> {
    let written = std::fs::create_dir_all(parent_of(record))
        .and_then(|()| replace_file(&RealDisk, record, directory.as_os_str().as_bytes()));
    written.map_err(failed("write", record))
}

/// Whether the archiver with this state directory has last used this location.
pub fn is_known_location(state: &Path, location: &str) -> Result<bool, PathError> {
    // 0.7.0 has named its location only in the result of a verification.
    let verified = || verified_location(state).map(|it| directory_of(&it).to_owned());
    let known = read(&state.join(RECORD))?.or_else(verified);
    Ok(known.is_some_and(|it| it == directory_of(location)))
}

pub(super) fn remember_location(state: &Path, location: &str) -> Result<(), PathError> {
    let location = super::details::public_location(location);
    write(&state.join(RECORD), directory_of(&location))
}

/// Fails if a directory has had snapshots, and is now something else.
pub(super) fn claim_snapshot_directory(directory: &Path) -> Result<(), BackupError> {
    let directory = std::path::absolute(directory)?
        .components()
        .collect::<PathBuf>();
    let record = snapshot_record(&directory);
    if record.as_ref().is_ok_and(|it| it.exists()) {
        check_marked(&directory).map_err(failed("open", &directory))??;
    }
    mark(&directory).map_err(failed("write", &directory))?;
    let remembered = record.and_then(|record| {
        if record.exists() {
            return Ok(());
        }
        write(&record, &directory).map_err(io::Error::other)
    });
    // No reason to go without a backup.
    if let Err(error) = remembered {
        log::warn(format_args!(
            "if {} is ever not mounted, that will go unnoticed: {error}. Set XDG_STATE_HOME to a writable directory",
            directory.display()
        ));
    }
    Ok(())
}

/// The record cannot be in the state directory, because the service saves its snapshots there.
fn snapshot_record(directory: &Path) -> io::Result<PathBuf> {
    let of_user = || {
        let home = || Some(std::env::home_dir()?.join(".local/state"));
        let state = variable("XDG_STATE_HOME", &[]).map(PathBuf::from);
        Some(state.or_else(home)?.join("etcd-backup"))
    };
    let records = variable("CACHE_DIRECTORY", &[]).map(PathBuf::from);
    let records = records.or_else(of_user);
    let records = records.ok_or_else(|| io::Error::other("this user has no home directory"))?;
    let name = crc32c::crc32c(directory.as_os_str().as_bytes());
    Ok(records.join(format!("location-{name:08x}")))
}
