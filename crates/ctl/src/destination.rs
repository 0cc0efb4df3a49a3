//! The destination of a snapshot: a file, or a stream such as a pipe or `/dev/stdout`.
//!
//! A file is replaced atomically: it is written under a temporary name and renamed. A pipe or a device must be written in
//! place: a rename would replace it with a regular file and leave its reader waiting forever.

use etcd_base::disk::follow_links;
use etcd_base::go::os_error_text;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{ErrorKind, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tempfile::TempPath;

pub(super) enum Destination {
    File {
        path: PathBuf,
        part: PathBuf,
        /// Deletes the file unless it is renamed.
        unfinished: TempPath,
    },
    Stream {
        /// Messages about the snapshot must not end up within it.
        is_stdout: bool,
    },
}

impl Destination {
    /// Opens what `text` names for writing.
    pub(super) fn open(text: &str) -> Result<(Self, File), String> {
        let path = Path::new(text);
        let Ok(found) = path.metadata() else {
            return Self::open_part(path);
        };
        let kind = found.file_type();
        let stdout = std::io::stdout().as_fd().try_clone_to_owned();
        let stdout = stdout.map(File::from).ok();
        if let Some(stdout) = stdout.filter(|stdout| is_same(stdout, &found)) {
            return Self::stream(text, stdout, true);
        }
        if kind.is_file() {
            return Self::open_part(path);
        }
        if kind.is_dir() {
            return Err(format!("{text} is a directory: specify a file in it"));
        }
        if kind.is_block_device() {
            return Err(format!(
                "{text} is a block device and would be overwritten: specify a file"
            ));
        }
        let stream = OpenOptions::new().write(true).open(path);
        let stream = stream.map_err(|error| could_not_open(path, &error))?;
        Self::stream(text, stream, false)
    }

    fn stream(text: &str, stream: File, is_stdout: bool) -> Result<(Self, File), String> {
        if stream.is_terminal() {
            Err(format!(
                "{text} is a terminal: specify a file, or redirect the output"
            ))
        } else {
            Ok((Self::Stream { is_stdout }, stream))
        }
    }

    fn open_part(path: &Path) -> Result<(Self, File), String> {
        let path = follow_links(path);
        let mut part = path.clone().into_os_string();
        part.push(".part");
        let part = PathBuf::from(part);
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(&part);
        let file = file.map_err(|error| could_not_open(&part, &error))?;
        let unfinished = TempPath::try_from_path(&part).map_err(|error| error.to_string())?;
        let destination = Self::File {
            path,
            part,
            unfinished,
        };
        Ok((destination, file))
    }

    /// Makes the complete snapshot durable and gives it its name.
    pub(super) fn finish(self, file: &File) -> Result<(), String> {
        let synced = match file.sync_all() {
            // Pipes and devices cannot be synced.
            Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
            synced => synced,
        };
        synced.map_err(|error| format!("could not fsync snapshot: {}", os_error_text(&error)))?;
        let Self::File {
            path,
            part,
            unfinished,
        } = self
        else {
            return Ok(());
        };
        unfinished.persist(&path).map_err(|failed| {
            let (path, part) = (path.display(), part.display());
            let error = os_error_text(&failed.error);
            format!("could not rename {part} to {path} (rename {part} {path}: {error})")
        })
    }
}

fn is_same(open: &File, found: &Metadata) -> bool {
    open.metadata()
        .is_ok_and(|open| (open.dev(), open.ino()) == (found.dev(), found.ino()))
}

fn could_not_open(path: &Path, error: &std::io::Error) -> String {
    let (path, error) = (path.display(), os_error_text(error));
    format!("could not open {path} (open {path}: {error})")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};

    fn save(text: &str) -> Result<(), String> {
        let (destination, mut file) = Destination::open(text)?;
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
    fn a_link_stays_and_the_file_it_names_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let (link, file) = (
            directory.path().join("latest"),
            directory.path().join("a.db"),
        );
        std::os::unix::fs::symlink("a.db", &link).unwrap();
        for _ in 0..2 {
            save(link.to_str().unwrap()).unwrap();
            assert!(link.is_symlink());
            assert_eq!(std::fs::read(&file).unwrap(), b"snapshot");
        }
        assert_eq!(directory.path().read_dir().unwrap().count(), 2);
    }

    #[test]
    fn a_directory_is_rejected_before_anything_is_fetched() {
        let directory = tempfile::tempdir().unwrap();
        let text = directory.path().to_str().unwrap();
        let rejected = Destination::open(text).map(drop).unwrap_err();
        assert_eq!(
            rejected,
            format!("{text} is a directory: specify a file in it")
        );
    }
}
