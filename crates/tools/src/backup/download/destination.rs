//! The destination of a snapshot: a file, or a stream such as a pipe or `/dev/stdout`.
//!
//! A file is replaced atomically: it is written under a temporary name and renamed. A pipe or a
//! device must be written in place: a rename would replace it with a regular file and leave its
//! reader waiting forever. So must an empty file behind a descriptor such as `/dev/fd/3`, which
//! would not follow a rename.
//!
//! As in etcd, a symbolic link to a file is itself replaced: its target is usually an older backup.

use etcd_base::disk::{follow_links, parent_of};
use etcd_base::go::os_error_text;
use nix::sys::statfs::{PROC_SUPER_MAGIC, statfs};
use std::fs::{File, Metadata, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tempfile::TempPath;

/// As many symbolic links as the kernel follows.
const LINK_CHAIN_MAX: usize = 40;

/// Why a snapshot cannot be written to its destination. Failed operations have etcd's texts.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DestinationError {
    #[error(
        "{0} also receives the log: redirect standard error elsewhere, or specify another file"
    )]
    ReceivesLog(PathBuf),
    #[error("{0} is a directory: specify a file in it")]
    Directory(PathBuf),
    #[error("{0} is a block device and would be overwritten: specify a file")]
    BlockDevice(PathBuf),
    #[error("{0} is a terminal: specify a file, or redirect the output")]
    Terminal(PathBuf),
    #[error("another process is writing {0}: wait until it has finished, or specify another file")]
    InUse(PathBuf),
    #[error("could not open {path} (open {path}: {})", os_error_text(source))]
    Open { path: PathBuf, source: io::Error },
    #[error("could not write snapshot: {}", os_error_text(.0))]
    Truncate(io::Error),
    #[error("could not fsync snapshot: {}", os_error_text(.0))]
    Sync(io::Error),
    #[error(
        "could not rename {part} to {path} (rename {part} {path}: {})",
        os_error_text(source)
    )]
    Rename {
        part: PathBuf,
        path: PathBuf,
        source: io::Error,
    },
    #[error("could not fsync {path}: {}", os_error_text(source))]
    SyncDirectory { path: PathBuf, source: io::Error },
}

pub(super) enum Destination {
    File {
        path: PathBuf,
        part: PathBuf,
        /// Deletes the file unless it is renamed.
        unfinished: TempPath,
        /// Dropped last, so that the file is locked for as long as it has its temporary name.
        _lock: File,
    },
    /// A regular file that is written in place.
    Descriptor,
    Stream {
        /// Messages about the snapshot must not end up within it.
        is_stdout: bool,
    },
}

impl Destination {
    /// Opens what `path` names for writing.
    pub(super) fn open(path: &Path) -> Result<(Self, File), DestinationError> {
        let found = match path.metadata() {
            Ok(found) => found,
            Err(error) if is_descriptor(path) => return Err(could_not_open(path, error)),
            Err(_) => return Self::open_part(path),
        };
        let kind = found.file_type();
        let stderr = std::io::stderr().as_fd().try_clone_to_owned();
        let has_log =
            !kind.is_char_device() && stderr.is_ok_and(|stderr| is_same(&stderr.into(), &found));
        let stdout = std::io::stdout().as_fd().try_clone_to_owned();
        let stdout = stdout.map(File::from).ok();
        let stdout = stdout.filter(|stdout| is_same(stdout, &found));
        // Only a file that is replaced by a rename stays apart from the log.
        if has_log && (stdout.is_some() || !kind.is_file() || found.nlink() == 0) {
            return Err(DestinationError::ReceivesLog(path.to_owned()));
        }
        if let Some(stdout) = stdout {
            return Self::stream(path, stdout, true);
        }
        if kind.is_file() && is_descriptor(path) {
            // An older backup must survive a failed transfer.
            if has_log || found.len() > 0 && found.nlink() > 0 {
                return Self::open_part(&follow_links(path));
            }
            let file = open_unchanged(path).map_err(|error| could_not_open(path, error))?;
            // The shell has created it with its own umask. Another user's file keeps the mode that
            // they chose.
            let _ = file.set_permissions(Permissions::from_mode(0o600));
            return Ok((Self::Descriptor, file));
        }
        if kind.is_file() {
            return Self::open_part(path);
        }
        if kind.is_dir() {
            return Err(DestinationError::Directory(path.to_owned()));
        }
        if kind.is_block_device() {
            return Err(DestinationError::BlockDevice(path.to_owned()));
        }
        let stream = OpenOptions::new().write(true).open(path);
        let stream = stream.map_err(|error| could_not_open(path, error))?;
        Self::stream(path, stream, false)
    }

    fn stream(
        path: &Path,
        stream: File,
        is_stdout: bool,
    ) -> Result<(Self, File), DestinationError> {
        if stream.is_terminal() {
            Err(DestinationError::Terminal(path.to_owned()))
        } else {
            Ok((Self::Stream { is_stdout }, stream))
        }
    }

    fn open_part(path: &Path) -> Result<(Self, File), DestinationError> {
        let path = path.to_owned();
        let mut part = path.clone().into_os_string();
        part.push(".part");
        let mut part = PathBuf::from(part);
        let unlinked = if part.is_symlink() {
            std::fs::remove_file(&part)
        } else {
            Ok(())
        };
        let (file, unfinished) = match unlinked.and_then(|()| open_unchanged(&part)) {
            Ok(file) => {
                require_free(&file, &part, file.try_lock())?;
                let unfinished = TempPath::try_from_path(&part);
                (
                    file,
                    unfinished.map_err(|error| could_not_open(&part, error))?,
                )
            }
            // The file of another user, who may still be writing it.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                let mut prefix = path.file_name().unwrap_or_default().to_owned();
                prefix.push(".");
                let unique = tempfile::Builder::new()
                    .prefix(&prefix)
                    .suffix(".part")
                    .tempfile_in(parent_of(&part));
                let unique = unique.map_err(|_| could_not_open(&part, error))?;
                part = unique.path().to_owned();
                unique.into_parts()
            }
            Err(error) => return Err(could_not_open(&part, error)),
        };
        let destination = Self::File {
            _lock: file
                .try_clone()
                .map_err(|error| could_not_open(&part, error))?,
            path,
            part,
            unfinished,
        };
        Ok((destination, file))
    }

    /// Discards older content, once there is something to replace it with.
    pub(super) fn begin(&self, file: &File) -> Result<(), DestinationError> {
        // Some mounts of object stores cannot truncate.
        let is_empty = file.metadata().is_ok_and(|found| found.len() == 0);
        if is_empty || matches!(self, Self::Stream { .. }) {
            return Ok(());
        }
        file.set_len(0).map_err(DestinationError::Truncate)
    }

    /// Makes the complete snapshot durable and gives it its name.
    pub(super) fn finish(self, file: &File) -> Result<(), DestinationError> {
        let synced = match file.sync_all() {
            // Pipes and devices cannot be synced.
            Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
            synced => synced,
        };
        synced.map_err(DestinationError::Sync)?;
        let Self::File {
            path,
            part,
            unfinished,
            ..
        } = self
        else {
            return Ok(());
        };
        if let Err(failed) = unfinished.persist(&path) {
            return Err(DestinationError::Rename {
                part,
                path,
                source: failed.error,
            });
        }
        let directory = parent_of(&path);
        let synced = File::open(directory).and_then(|directory| directory.sync_all());
        synced.or_else(|error| match error.kind() {
            // The file system cannot sync directories, or this one is write-only.
            ErrorKind::InvalidInput | ErrorKind::Unsupported | ErrorKind::PermissionDenied => {
                Ok(())
            }
            _ => Err(DestinationError::SyncDirectory {
                path: directory.to_owned(),
                source: error,
            }),
        })
    }
}

fn open_unchanged(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    options.open(path)
}

/// Fails if another run is writing to the file.
fn require_free(
    file: &File,
    path: &Path,
    locked: Result<(), TryLockError>,
) -> Result<(), DestinationError> {
    let is_free = match locked {
        // The previous holder may have renamed or deleted the file since it was opened.
        Ok(()) => path.metadata().is_ok_and(|found| is_same(file, &found)),
        Err(TryLockError::WouldBlock) => false,
        // The file system has no locks.
        Err(TryLockError::Error(_)) => true,
    };
    if !is_free {
        return Err(DestinationError::InUse(path.to_owned()));
    }
    Ok(())
}

/// Whether `path` stands for a file descriptor, as `/dev/stderr` and `/dev/fd/3` do.
fn is_descriptor(path: &Path) -> bool {
    let target = |link: &PathBuf| Some(parent_of(link).join(link.read_link().ok()?));
    std::iter::successors(Some(path.to_owned()), target)
        .take(LINK_CHAIN_MAX)
        .filter_map(|link| statfs(parent_of(&link)).ok())
        .any(|found| found.filesystem_type() == PROC_SUPER_MAGIC)
}

fn is_same(open: &File, found: &Metadata) -> bool {
    open.metadata()
        .is_ok_and(|open| (open.dev(), open.ino()) == (found.dev(), found.ino()))
}

fn could_not_open(path: &Path, source: io::Error) -> DestinationError {
    DestinationError::Open {
        path: path.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::symlink;

    fn save(path: impl AsRef<Path>) -> Result<(), DestinationError> {
        let (destination, mut file) = Destination::open(path.as_ref())?;
        destination.begin(&file)?;
        file.write_all(b"snapshot").unwrap();
        destination.finish(&file)
    }

    #[test]
    fn a_pipe_receives_the_snapshot_and_stays_a_pipe() {
        let directory = tempfile::tempdir().unwrap();
        let pipe = directory.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let mut options = OpenOptions::new();
        let reader = options.read(true).custom_flags(libc::O_NONBLOCK);
        let mut reader = reader.open(&pipe).unwrap();
        save(pipe.to_str().unwrap()).unwrap();
        let mut read = String::new();
        reader.read_to_string(&mut read).unwrap();
        assert_eq!(read, "snapshot");
        assert!(pipe.metadata().unwrap().file_type().is_fifo());
        save("/dev/null").unwrap();
    }

    #[test]
    fn a_link_is_replaced_and_its_target_is_kept() {
        for (link, target) in [
            ("latest", "old"),
            ("latest", "missing"),
            ("latest", "latest"),
            ("latest.part", "old"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let path = |name| directory.path().join(name);
            std::fs::write(path("old"), "older").unwrap();
            symlink(target, path(link)).unwrap();
            save(path("latest")).unwrap();
            assert_eq!(std::fs::read(path("old")).unwrap(), b"older");
            assert_eq!(std::fs::read(path("latest")).unwrap(), b"snapshot");
            assert_eq!(directory.path().read_dir().unwrap().count(), 2);
        }
    }

    #[test]
    fn a_link_to_a_file_descriptor_is_followed() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        let file = File::create(path("file")).unwrap();
        symlink(format!("/dev/fd/{}", file.as_raw_fd()), path("link")).unwrap();
        save(path("link")).unwrap();
        assert!(path("link").is_symlink());
        assert_eq!(std::fs::read(path("file")).unwrap(), b"snapshot");
    }

    #[test]
    fn a_file_descriptor_receives_the_snapshot() {
        let named = tempfile::NamedTempFile::new().unwrap();
        for (file, bytes) in [(named.as_file(), 0), (&tempfile::tempfile().unwrap(), 100)] {
            file.set_len(bytes).unwrap();
            file.set_permissions(Permissions::from_mode(0o644)).unwrap();
            file.lock().unwrap();
            save(format!("/dev/fd/{}", file.as_raw_fd())).unwrap();
            assert_eq!(std::io::read_to_string(file).unwrap(), "snapshot");
            assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        }
    }

    #[test]
    fn overlapping_runs_leave_the_first_one_intact() {
        let directory = tempfile::tempdir().unwrap();
        let [path, part] = ["db", "db.part"].map(|name| directory.path().join(name));
        std::fs::write(&part, "left by a crash").unwrap();
        let (first, mut file) = Destination::open(&path).unwrap();
        first.begin(&file).unwrap();
        file.write_all(b"first").unwrap();
        assert!(matches!(save(&path), Err(DestinationError::InUse(_))));
        let late = OpenOptions::new().write(true).open(&part).unwrap();
        first.finish(&file).unwrap();
        require_free(&late, &part, Ok(())).unwrap_err();
        assert_eq!(std::fs::read(&path).unwrap(), b"first");
    }

    #[test]
    fn a_file_system_without_locks_is_usable() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = TryLockError::Error(io::Error::from_raw_os_error(libc::ENOLCK));
        require_free(file.as_file(), file.path(), Err(error)).unwrap();
    }

    #[test]
    fn a_directory_is_rejected_before_anything_is_fetched() {
        let directory = tempfile::tempdir().unwrap();
        let rejected = Destination::open(directory.path()).map(drop).unwrap_err();
        assert!(matches!(rejected, DestinationError::Directory(_)));
    }
}
