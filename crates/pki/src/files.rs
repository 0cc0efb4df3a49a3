//! Atomic, durable file operations that never expose a file with the wrong permissions.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use crate::Error;
use etcd_base::disk::{self, StagedFile};

/// The owner and mode of a file.
#[derive(Clone, Copy, Debug)]
pub struct FileAccess {
    uid: u32,
    gid: u32,
    mode: u32,
}

impl FileAccess {
    /// The owner and mode of an existing file.
    pub fn of(path: &Path) -> Result<Self, Error> {
        let found = fs::metadata(path).map_err(Error::file("stat", path))?;
        Ok(Self {
            uid: found.uid(),
            gid: found.gid(),
            mode: found.mode() & 0o7777,
        })
    }

    pub fn with_mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    fn apply(self, file: &File) -> io::Result<()> {
        let found = file.metadata()?;
        // The agent's sandbox forbids chown, and its files already have this owner.
        if (found.uid(), found.gid()) != (self.uid, self.gid) {
            fchown(file, Some(self.uid), Some(self.gid))?;
        }
        file.set_permissions(Permissions::from_mode(self.mode))
    }
}

/// The contents of a file, or `None` if it does not exist.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::file("read", path)(error)),
    }
}

/// The contents of a file as text, or `None` if it does not exist.
pub fn read_text(path: &Path) -> Result<Option<String>, Error> {
    Ok(read(path)?.map(|bytes| encoding_rs::UTF_8.decode(&bytes).0.into_owned()))
}

/// Replaces a file unless it has these contents. Returns whether it did.
pub fn write(path: &Path, contents: impl AsRef<[u8]>, access: FileAccess) -> Result<bool, Error> {
    let differs = read(path)?.as_deref() != Some(contents.as_ref());
    if differs {
        write_together(&[(path, contents.as_ref())], access)?;
    }
    Ok(differs)
}

/// Replaces files of one directory in immediate succession, after all of them are on disk.
pub(crate) fn write_together(files: &[(&Path, &[u8])], access: FileAccess) -> Result<(), Error> {
    let stage = |(path, contents): &(&Path, &[u8])| {
        let staged = StagedFile::new(path, ".new");
        // Exclusive creation does not follow a link that the directory's owner has planted.
        let _ = fs::remove_file(staged.temporary());
        let mut options = OpenOptions::new();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(staged.temporary())?;
        file.write_all(contents)?;
        access.apply(&file)?;
        file.sync_all().map(|()| staged)
    };
    let staged = files
        .iter()
        .map(|file| stage(file).map_err(Error::file("write", file.0)));
    for (staged, (path, _)) in staged
        .collect::<Result<Vec<_>, _>>()?
        .into_iter()
        .zip(files)
    {
        staged.rename().map_err(Error::file("replace", path))?;
    }
    files.first().map_or(Ok(()), |(path, _)| sync_parent(path))
}

/// Creates a directory, or corrects the access of an existing one.
pub fn create_directory(path: &Path, access: FileAccess) -> Result<(), Error> {
    let created = match fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => File::open(path).and_then(|directory| access.apply(&directory)),
    };
    created.map_err(Error::file("create", path))?;
    sync_parent(path)
}

pub fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(Error::file("rename", from))?;
    sync_parent(to)
}

/// Removes a file or a directory tree, if it exists.
pub fn remove(path: &Path) -> Result<(), Error> {
    let removed = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match removed {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::file("remove", path)(error)),
    }
}

/// A path with a suffix after its last component, even if it ends with a slash.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    disk::with_suffix(path.components().as_path(), suffix)
}

fn sync_parent(path: &Path) -> Result<(), Error> {
    disk::sync_parent(path).map_err(Error::file("sync", disk::parent_of(path)))
}
