//! Creates the data directory, and checks that the member can use it and keep it.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};

use super::{DataDirError, Refusal, StartupError};
use crate::diagnosis::second_directory::SecondDirectory;
use etcd_base::disk::{RealDisk, create_dir_all};
use etcd_config::{Config, Unit};
use etcd_member::node;
use etcd_platform::diagnostic::{Code, Diagnostic, shell_word};
use etcd_storage::store::{Mark, Store, Unfinished, database_path};
use etcd_storage::wal;

/// Only the owner may access the data.
const DIRECTORY_MODE: u32 = 0o700;

/// Whether this member has started before.
pub(crate) fn has_begun(config: &Config) -> Result<bool, StartupError> {
    let member = &config.member;
    Ok(node::has_begun(
        &RealDisk,
        &member.member_dir(),
        &member.wal_dir(),
    )?)
}

/// Creates the data directory if necessary. Rejects one that is not writable or has data that is
/// not from this server.
pub(crate) fn prepare(config: &Config) -> Result<(), StartupError> {
    let directory = &config.member.data_dir;
    touch(directory).map_err(|error| DataDirError::Unwritable {
        path: directory.clone(),
        error,
    })?;
    if has_empty_database(config) {
        return Ok(());
    }
    node::reject_foreign_data(&RealDisk, &config.member.member_dir())?;
    Ok(reject_bootstrap_beside_data(config)?)
}

/// Refuses to bootstrap in a unit's default directory beside the data, as after `systemctl revert`
/// or a restore into the other one.
fn reject_bootstrap_beside_data(config: &Config) -> Result<(), Refusal> {
    if config.member.member_dir().exists() || config.settings.is_explicit("data-dir") {
        return Ok(());
    }
    // The data directory may not be mounted yet.
    SecondDirectory::find(config).map_or(Ok(()), |it| Err(Refusal::transient(it.problem)))
}

/// Whether the files that a start writes are writable, without opening those of a running member.
pub(crate) fn check_access(config: &Config) -> Result<(), StartupError> {
    let member_dir = config.member.member_dir();
    let wal_dir = config.member.wal_dir();
    let segments = wal_dir.read_dir().into_iter().flatten().flatten();
    let segments = segments.map(|entry| entry.path());
    let last = segments
        .filter(|path| path.extension().is_some_and(|it| it == "wal"))
        .max();
    let files = last
        .into_iter()
        .chain([etcd_storage::store::locate(&RealDisk, &member_dir)]);
    let directories = [member_dir.join("snap"), member_dir, wal_dir];
    let mut paths = directories.into_iter().chain(files);
    let is_denied = |path: &PathBuf| {
        let enter = if path.is_dir() {
            AccessFlags::X_OK
        } else {
            AccessFlags::empty()
        };
        access(path, AccessFlags::R_OK | AccessFlags::W_OK | enter) == Err(Errno::EACCES)
    };
    match paths.find(is_denied) {
        Some(path) => Err(DataDirError::Io {
            operation: "open",
            path,
            error: Errno::EACCES.into(),
        }
        .into()),
        None => Ok(()),
    }
}

/// Rejects directories that systemd deletes when the unit stops, because the next start would serve
/// an empty store.
pub(crate) fn check_persistence(unit: &Unit, config: &Config) -> Result<(), StartupError> {
    let member = &config.member;
    let wal_option = if member.dedicated_wal_dir.is_some() {
        "wal-dir"
    } else {
        "data-dir"
    };
    for (path, option) in member
        .canonical_dirs()
        .into_iter()
        .zip(["data-dir", wal_option])
    {
        if let Some((setting, remedy)) = unit.discards(&path) {
            let text = format!(
                "systemd deletes {} when the unit stops, because of {setting}: use another directory, or add {remedy} with \
                 systemctl edit {}",
                path.display(),
                shell_word(&unit.stem)
            );
            return Err(
                Refusal::lasting(Diagnostic::critical(Code::UnitUnfit, text))
                    .about(config, &[option])
                    .into(),
            );
        }
    }
    Ok(())
}

/// Whether `snap/db` is an empty file that counts as missing, as in etcd. Without a WAL, it may be
/// what a failed restore has left, and no new cluster may start.
fn has_empty_database(config: &Config) -> bool {
    let member_dir = config.member.member_dir();
    let file = database_path(&member_dir).symlink_metadata();
    file.is_ok_and(|it| it.is_file() && it.len() == 0)
        && !Store::exists(&RealDisk, &member_dir)
        && matches!(
            Unfinished::find(&RealDisk, &member_dir),
            Ok(Mark::Interrupted)
        )
        && matches!(wal::exists(&RealDisk, &config.member.wal_dir()), Ok(true))
}

/// Lets the startup rebuild such a database from the WAL or the other members.
pub(crate) fn remove_empty_database(config: &Config) -> Result<(), StartupError> {
    if has_empty_database(config) {
        let path = database_path(&config.member.member_dir());
        tracing::warn!(path = %path.display(), "removing an empty database file");
        std::fs::remove_file(&path).map_err(|error| DataDirError::Io {
            operation: "remove",
            path,
            error,
        })?;
    }
    Ok(())
}

/// Creates a directory accessible only to its owner, or warns if an existing one is accessible to
/// others, and checks that it is writable.
fn touch(directory: &Path) -> io::Result<()> {
    match std::fs::metadata(directory) {
        Ok(found) => warn_of_mode(directory, &found),
        Err(_) => create_dir_all(&RealDisk, directory)?,
    }
    let probe = directory.join(".touch");
    let written = std::fs::write(&probe, b"");
    let removed = std::fs::remove_file(&probe);
    written.and(removed)
}

fn warn_of_mode(directory: &Path, found: &Metadata) {
    let mode = found.permissions().mode() & 0o777;
    if mode == DIRECTORY_MODE || !found.is_dir() {
        return;
    }
    let letters = |mode: u32| -> String {
        let bits = (0..9).rev().zip("rwxrwxrwx".chars());
        bits.map(|(bit, letter)| if mode >> bit & 1 == 1 { letter } else { '-' })
            .collect()
    };
    tracing::warn!(
        error = format!(
            "directory {directory:?} exist, but the permission is \"d{}\". The recommended permission is \"-{}\" to \
             prevent possible unprivileged access to the data",
            letters(mode),
            letters(DIRECTORY_MODE),
        ),
        "check file permission"
    );
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::startup::bootstrap;

    #[test]
    fn an_empty_database_counts_as_missing_unless_the_log_is_lost() {
        for (others, is_removed) in [
            (&[][..], false),
            (&["snap/1.snap"][..], false),
            (
                &["snap/1.snap", "wal/0000000000000000-0000000000000000.wal"][..],
                true,
            ),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let config =
                bootstrap::tests::config(&[format!("--data-dir={}", directory.path().display())]);
            let member_dir = config.member.member_dir();
            for name in others.iter().copied().chain(["snap/db"]) {
                let path = member_dir.join(name);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, b"").unwrap();
            }
            assert_eq!(prepare(&config).is_ok(), is_removed, "{others:?}");
            assert!(database_path(&member_dir).exists());
            assert!(remove_empty_database(&config).is_ok());
            assert_eq!(
                database_path(&member_dir).exists(),
                !is_removed,
                "{others:?}"
            );
        }
    }

    #[test]
    fn only_the_owner_can_access_a_data_directory() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("a/b");
        touch(&directory).unwrap();
        for made in [&directory, &parent.path().join("a")] {
            let mode = std::fs::metadata(made).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o700);
        }
        assert_eq!(directory.read_dir().unwrap().count(), 0);

        // Only root can change a file's owner.
        if nix::unistd::geteuid().is_root() {
            std::os::unix::fs::chown(parent.path(), Some(4711), Some(4712)).unwrap();
            let directory = parent.path().join("c/d");
            touch(&directory).unwrap();
            let found = directory.metadata().unwrap().uid();
            assert_eq!(found, 4711, "a service with this user has to start with it");
        }
    }
}
