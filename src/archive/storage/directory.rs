//! An archive in a directory.
//!
//! A file appears under its name once it is complete and durable. Until then it has a name that nobody reads.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use tempfile::Builder;

use crate::archive::name::ChainId;
use crate::bbolt::sync_parent;

/// A directory on file systems that nobody put there.
const LOST_AND_FOUND: &str = "lost+found";
/// Begins the names of files and directories that are not complete.
const UNFINISHED: &str = ".etcd-archive-";
/// Time without a change after which they belong to nobody any more.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// See the module documentation.
#[derive(Clone, Debug)]
pub struct Directory {
    path: PathBuf,
}

impl Directory {
    pub(super) fn named(path: &str) -> Result<Self, String> {
        match path.is_empty() {
            true => Err("no place for the archive was named".to_owned()),
            false => Ok(Self { path: path.into() }),
        }
    }

    /// Fails if there is none, or creates it.
    pub(super) async fn prepare(&self, create: bool) -> io::Result<()> {
        let path = self.path.clone();
        on_a_thread(move || {
            let found = match path.metadata() {
                Err(error) if create && error.kind() == io::ErrorKind::NotFound => {
                    return create_dir(&path);
                }
                found => found.map_err(|error| named(&path, &error))?,
            };
            match found.is_dir() {
                true => Ok(()),
                false => {
                    let text = format!("{} is no directory", path.display());
                    Err(io::Error::new(io::ErrorKind::NotADirectory, text))
                }
            }
        })
        .await
    }

    /// Names and sizes.
    pub(super) async fn files(&self) -> Result<Vec<(String, u64)>, String> {
        let path = self.path.clone();
        let listed = on_a_thread(move || files(&path).map_err(|error| named(&path, &error))).await;
        listed.map_err(|error| error.to_string())
    }

    pub(super) async fn put(&self, name: &str, content: Bytes) -> Result<(), String> {
        self.write(name, move |file| file.write_all(&content)).await
    }

    pub(super) async fn upload(&self, name: &str, from: &Path) -> Result<(), String> {
        let from = from.to_owned();
        self.write(name, move |file| {
            io::copy(&mut File::open(from)?, file).map(drop)
        })
        .await
    }

    async fn write(
        &self,
        name: &str,
        fill: impl FnOnce(&mut File) -> io::Result<()> + Send + 'static,
    ) -> Result<(), String> {
        let path = self.path(name);
        let written = on_a_thread(move || {
            let parent = path.parent().unwrap_or(&path);
            create_dir(parent)?;
            let written = || {
                let mut file = Builder::new().prefix(UNFINISHED).tempfile_in(parent)?;
                fill(file.as_file_mut())?;
                file.as_file().sync_all()?;
                file.persist(&path)?;
                sync_parent(&path)
            };
            written().map_err(|error| named(&path, &error))
        });
        written.await.map_err(|error| error.to_string())
    }

    pub(super) async fn get(&self, name: &str) -> Result<Bytes, String> {
        let path = self.path(name);
        let read = tokio::fs::read(&path).await;
        read.map(Bytes::from)
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Also removes what archivers left behind that were killed.
    pub(super) async fn delete(&self, names: &[String]) -> Result<(), String> {
        let (this, paths) = (self.clone(), names.iter().map(|name| self.path(name)));
        let paths: Vec<_> = paths.collect();
        let deleted = on_a_thread(move || {
            this.remove_abandoned();
            let delete = |path: PathBuf| match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(named(&path, &error)),
                _ => Ok(()),
            };
            paths.into_iter().try_for_each(delete)
        });
        deleted.await.map_err(|error| error.to_string())
    }

    fn remove_abandoned(&self) {
        let inside = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let chains = inside.filter(|entry| {
            let name = entry.file_name();
            ChainId::parse(&name.to_string_lossy()).is_some()
        });
        chains.for_each(|chain| remove_abandoned(&chain.path()));
    }

    /// Where a file is.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

/// Snapshots are large and disks slow, and a network file system may not answer at all.
async fn on_a_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(io::Error::other(error)))
}

fn named(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn files(directory: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if ChainId::parse(&name).is_none() {
            if name != LOST_AND_FOUND && !name.starts_with('.') {
                files.push((name, entry.metadata()?.len()));
            }
            continue;
        }
        for file in fs::read_dir(entry.path())? {
            let file = file?;
            let inside = file.file_name().to_string_lossy().into_owned();
            // Another archiver may delete it meanwhile.
            if let (false, Ok(found)) = (inside.starts_with('.'), file.metadata()) {
                files.push((format!("{name}/{inside}"), found.len()));
            }
        }
    }
    Ok(files)
}

/// Creates a directory for a while, which the next archiver removes if this one is killed.
pub fn scratch_in(directory: &Path) -> io::Result<tempfile::TempDir> {
    remove_abandoned(directory);
    Builder::new().prefix(UNFINISHED).tempdir_in(directory)
}

/// What cannot be removed stays until the next time.
fn remove_abandoned(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let is_unfinished = entry.file_name().to_string_lossy().starts_with(UNFINISHED);
        let changed = entry.metadata().and_then(|found| found.modified());
        // A clock that went back says nothing.
        let age = changed.ok().and_then(|changed| changed.elapsed().ok());
        if is_unfinished && age.is_some_and(|age| age > ABANDONED_AFTER) {
            let path = entry.path();
            let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        }
    }
}

/// As secret as the database.
fn create_dir(path: &Path) -> io::Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| named(path, &error))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn what_killed_archivers_left_behind_is_removed_once_it_is_old() {
        let directory = tempfile::tempdir().unwrap();
        let chain = directory.path().join("a-0");
        let scratch = scratch_in(directory.path()).unwrap().keep();
        fs::create_dir(&chain).unwrap();
        let names = [
            "new",
            "old",
            ".tmpold",
            ".etcd-archive-new",
            ".etcd-archive-old",
        ];
        let old = SystemTime::now() - 2 * ABANDONED_AFTER;
        for name in names {
            let file = File::create(chain.join(name)).unwrap();
            if name.ends_with("old") {
                file.set_modified(old).unwrap();
            }
        }
        let archive = Directory::named(directory.path().to_str().unwrap()).unwrap();
        archive.remove_abandoned();
        let left = names.map(|name| chain.join(name).exists());
        assert_eq!(left, [true, true, true, true, false]);

        let again = scratch_in(directory.path()).unwrap();
        assert!(scratch.exists());
        fs::write(scratch.join("snapshot"), "x").unwrap();
        File::open(&scratch).unwrap().set_modified(old).unwrap();
        drop(again);
        let _again = scratch_in(directory.path()).unwrap();
        assert!(!scratch.exists());
    }
}
