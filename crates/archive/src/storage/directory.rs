//! An archive in a directory.
//!
//! A file appears under its name once it is complete and durable. Until then it has a temporary
//! name that readers ignore.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tempfile::{Builder, TempDir};
use tokio_util::sync::CancellationToken;

use super::error::{AccessError, LocationError, StorageError};
use super::interface::Storage;
use super::known_directory::KnownDirectory;
use super::root_squash::AsOwner;
use crate::local_file;
use crate::name::is_timeline;
use etcd_base::disk::sync_parent;
use etcd_base::go::escape_controls;

/// A directory that the file system creates itself.
const LOST_AND_FOUND: &str = "lost+found";
/// The name prefix of incomplete files and directories.
const UNFINISHED: &str = ".etcd-archive-";
/// The file in a scratch directory that is locked for as long as the directory is in use. It
/// contains the [`host_id`].
const LOCK: &str = ".lock";
/// Time without a change after which an incomplete file counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);
/// An upload checks after this many bytes whether it has been stopped.
const COPY_BYTES: u64 = 4 << 20;
/// How long a stopped upload waits for its temporary file to be removed; the file system may hang.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// An archive in a local directory.
#[derive(Clone, Debug)]
pub(super) struct Directory {
    path: PathBuf,
    known: KnownDirectory,
}

impl Directory {
    pub(super) fn named(path: &str, records: Option<&Path>) -> Result<Self, LocationError> {
        if path.is_empty() {
            Err(LocationError::Empty)
        } else {
            Ok(Self {
                path: path.into(),
                known: KnownDirectory::new(path.as_ref(), records),
            })
        }
    }

    /// Runs file operations on the archive.
    async fn access<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let archive = self.path.clone();
        on_a_thread(move || {
            let _owner = AsOwner::of(&archive);
            work()
        })
        .await
    }

    async fn write(
        &self,
        name: &str,
        stop: CancellationToken,
        fill: impl FnOnce(&mut File) -> io::Result<()> + Send + 'static,
    ) -> Result<(), StorageError> {
        self.require_location().await?;
        let path = self.path.join(name);
        let written = self.access(move || {
            let parent = path.parent().unwrap_or(&path);
            create_dir(parent, DirBuilder::new())?;
            let written = || {
                let mut file = Builder::new().prefix(UNFINISHED).tempfile_in(parent)?;
                fill(file.as_file_mut())?;
                file.as_file().sync_all()?;
                if stop.is_cancelled() {
                    return Err(stopped());
                }
                file.persist(&path)?;
                sync_parent(&path)
            };
            written().map_err(|error| named(&path, &error))
        });
        written.await.map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                StorageError::Unavailable(AccessError::DiskFull(error))
            }
            _ => unavailable(error),
        })
    }

    fn remove_abandoned(&self) {
        for timeline in timelines(&self.path) {
            remove_abandoned(&timeline.path());
        }
    }
}

#[async_trait]
impl Storage for Directory {
    async fn create(&self) -> io::Result<()> {
        let (path, known) = (self.path.clone(), self.known.clone());
        self.access(move || {
            if known.is_known() {
                return Ok(());
            }
            known
                .check_first_use()
                .map_err(|error| named(&path, &error))?;
            let mut with_parents = DirBuilder::new();
            with_parents.recursive(true);
            match path.metadata() {
                Ok(found) if found.is_dir() => {}
                Ok(_) => return Err(named(&path, &io::ErrorKind::NotADirectory.into())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    create_dir(&path, with_parents)?;
                }
                Err(error) => return Err(named(&path, &error)),
            }
            let marked = known.mark().and_then(|()| known.remember());
            marked.map_err(|error| named(&path, &error))
        })
        .await
    }

    async fn require_location(&self) -> Result<(), StorageError> {
        let known = self.known.clone();
        let checked = self.access(move || {
            let checked = known.check_archive();
            if matches!(checked, Ok(Ok(()))) {
                // A share may have been mounted over it. If this fails, the next call tries again.
                let _ = known.remember();
            }
            checked.map_err(|error| named(&known.path, &error))
        });
        let checked = checked.await.map_err(unavailable)?;
        checked.map_err(|error| StorageError::Unavailable(AccessError::Vanished(error)))
    }

    async fn list(&self) -> Result<Vec<(String, u64)>, StorageError> {
        let path = self.path.clone();
        self.access(move || files(&path)).await.map_err(unreadable)
    }

    async fn size(&self, name: &str) -> Result<u64, StorageError> {
        let path = self.path.join(name);
        let file = path.clone();
        let found = self.access(move || file.metadata()).await;
        let size = found.and_then(|found| {
            if found.is_dir() {
                Err(io::ErrorKind::IsADirectory.into())
            } else {
                Ok(found.len())
            }
        });
        size.map_err(|error| unreadable(named(&path, &error)))
    }

    async fn get(&self, name: &str) -> Result<Bytes, StorageError> {
        let path = self.path.join(name);
        let file = path.clone();
        let read = self.access(move || fs::read(file)).await.map(Bytes::from);
        read.map_err(|error| unreadable(named(&path, &error)))
    }

    async fn put(&self, name: &str, content: Bytes) -> Result<(), StorageError> {
        let fill = move |file: &mut File| file.write_all(&content);
        self.write(name, CancellationToken::new(), fill).await
    }

    async fn upload(
        &self,
        name: &str,
        from: &Path,
        stop: &CancellationToken,
    ) -> Result<(), StorageError> {
        let stop = stop.child_token();
        let _stop_on_drop = stop.clone().drop_guard();
        let source = File::open(from).map_err(|error| unavailable(named(from, &error)))?;
        let stop_copying = stop.clone();
        let fill = move |file: &mut File| {
            while !stop_copying.is_cancelled() {
                if io::copy(&mut (&source).take(COPY_BYTES), file)? == 0 {
                    return Ok(());
                }
            }
            Err(stopped())
        };
        let overdue = async {
            stop.cancelled().await;
            tokio::time::sleep(STOP_TIMEOUT).await;
        };
        tokio::select! {
            written = self.write(name, stop.clone(), fill) => written,
            () = overdue => Err(unavailable(named(&self.path.join(name), &stopped()))),
        }
    }

    async fn download(&self, name: &str, copy: &Path) -> Result<PathBuf, StorageError> {
        let (archive, path, copy) = (self.path.clone(), self.path.join(name), copy.to_owned());
        let readable = on_a_thread(move || {
            let owner = AsOwner::of(&archive);
            // Otherwise the caller would take a file that it may not read for a corrupt one.
            let mut file = File::open(&path).map_err(|error| named(&path, &error))?;
            if owner.is_none() {
                return Ok(path);
            }
            drop(owner);
            let copied = local_file::create(&copy).and_then(|mut to| io::copy(&mut file, &mut to));
            copied.map_err(|error| io::Error::other(named(&copy, &error)))?;
            Ok(copy)
        });
        readable.await.map_err(unreadable)
    }

    /// Also removes the leftovers of killed archivers.
    async fn delete(&self, names: &[String]) -> Result<(), StorageError> {
        let (this, names) = (self.clone(), names.to_vec());
        let deleted = self.access(move || {
            this.remove_abandoned();
            let mut first = Ok(());
            let emptied =
                BTreeSet::from_iter(names.iter().filter_map(|it| Some(it.split_once('/')?.0)));
            for path in names.iter().map(|name| this.path.join(name)) {
                let deleted = unless_missing(fs::remove_file(&path));
                first = first.and(deleted.map(drop).map_err(|error| named(&path, &error)));
            }
            // This fails for a timeline that still has files.
            for timeline in emptied {
                let _ = fs::remove_dir(this.path.join(timeline));
            }
            first
        });
        let failed = |error| StorageError::Unavailable(AccessError::Undeletable(error));
        deleted.await.map_err(failed)
    }
}

/// Snapshots are large and disks slow, and a network file system may not respond at all.
async fn on_a_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(io::Error::other(error)))
}

fn named(path: &Path, error: &io::Error) -> io::Error {
    let path = escape_controls(path.as_os_str().as_encoded_bytes());
    io::Error::new(error.kind(), format!("{path}: {error}"))
}

fn stopped() -> io::Error {
    io::Error::other("the upload was stopped")
}

fn unavailable(error: io::Error) -> StorageError {
    StorageError::Unavailable(error.into())
}

fn unreadable(error: io::Error) -> StorageError {
    match error.kind() {
        io::ErrorKind::NotFound => StorageError::Missing(error.into()),
        _ => unavailable(error),
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Only a missing `directory` is `NotFound`. Entries may vanish meanwhile, because another archiver
/// deletes them.
fn files(directory: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    for (name, path) in entries(directory)? {
        if !is_timeline(&name) {
            if name != LOST_AND_FOUND {
                let found = unless_missing(path.symlink_metadata());
                let found = found.map_err(|error| named(&path, &error))?;
                files.extend(found.map(|found| (name, found.len())));
            }
            continue;
        }
        if let Some(found) = metadata(&path)?.filter(|found| !found.is_dir()) {
            files.push((name, found.len()));
            continue;
        }
        let inside = unless_missing(entries(&path))?;
        if inside.as_ref().is_some_and(Vec::is_empty) {
            files.push((format!("{name}/"), 0));
        }
        for (inside, path) in inside.unwrap_or_default() {
            files.extend(metadata(&path)?.map(|found| (format!("{name}/{inside}"), found.len())));
        }
    }
    Ok(files)
}

/// Names and paths of what is not hidden, and of hidden copies of the archive's files, such as
/// rsync's.
fn entries(directory: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(directory).map_err(|error| named(directory, &error))? {
        let entry = entry.map_err(|error| named(directory, &error))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') || name.contains("Z-") && name.contains("etcd-") {
            entries.push((name, entry.path()));
        }
    }
    Ok(entries)
}

/// Follows symbolic links, as reading does; `None`: the entry has vanished.
fn metadata(path: &Path) -> io::Result<Option<fs::Metadata>> {
    let found = unless_missing(path.metadata()).and_then(|found| match found {
        None if path.is_symlink() => Err(io::Error::other("broken symbolic link")),
        found => Ok(found),
    });
    found.map_err(|error| named(path, &error))
}

/// A temporary directory that is removed when it is dropped, or by the next [`scratch_in`] if its
/// process is killed.
pub struct ScratchDirectory {
    /// Closed first: NFS cannot remove a directory with an open file.
    _lock: Option<File>,
    directory: TempDir,
}

impl ScratchDirectory {
    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

/// Creates a temporary directory, after removing the abandoned ones beside it.
pub fn scratch_in(parent: &Path) -> io::Result<ScratchDirectory> {
    remove_abandoned(parent);
    let directory = Builder::new().prefix(UNFINISHED).tempdir_in(parent)?;
    Ok(ScratchDirectory {
        // A file system without locks is no reason to fail.
        _lock: lock(directory.path()),
        directory,
    })
}

/// The file gets its name once it is locked, so that the directory never looks abandoned.
fn lock(directory: &Path) -> Option<File> {
    let mut file = Builder::new().tempfile_in(directory).ok()?;
    file.write_all(&host_id().unwrap_or_default()).ok()?;
    file.as_file().try_lock().ok()?;
    // Some file systems grant every lock.
    if is_unlocked(file.path()) {
        return None;
    }
    file.persist(directory.join(LOCK)).ok()
}

fn is_unlocked(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| file.try_lock_shared().is_ok())
}

/// Processes with the same ID see each other's locks. Clones may share a machine ID, but
/// `ProcSubset=pid` hides the boot ID.
fn host_id() -> Option<Vec<u8>> {
    let id = fs::read("/proc/sys/kernel/random/boot_id").or_else(|_| fs::read("/etc/machine-id"));
    id.ok().filter(|id| !id.is_empty())
}

fn timelines(directory: &Path) -> Vec<fs::DirEntry> {
    let inside = fs::read_dir(directory).into_iter().flatten().flatten();
    let timelines = inside.filter(|entry| is_timeline(&entry.file_name().to_string_lossy()));
    timelines.collect()
}

/// What cannot be removed stays until the next time.
fn remove_abandoned(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(UNFINISHED) {
            let path = entry.path();
            if is_abandoned(&path) {
                let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
            }
        }
    }
}

/// Age decides for what has no lock, and for the directories of other hosts, whose locks a network
/// file system may hide. The age of an upload queue says nothing: it grows old while uploads fail.
fn is_abandoned(path: &Path) -> bool {
    let lock = path.join(LOCK);
    if lock.is_file() {
        if !is_unlocked(&lock) {
            return false;
        }
        if host_id().is_some_and(|own| fs::read(&lock).is_ok_and(|id| id == own)) {
            return true;
        }
    }
    let changed = path.symlink_metadata().and_then(|found| found.modified());
    // A clock that went back says nothing.
    let age = changed.ok().and_then(|changed| changed.elapsed().ok());
    age.is_some_and(|age| age > ABANDONED_AFTER) && timelines(path).is_empty()
}

/// As secret as the database, and as durable as the files in it.
fn create_dir(path: &Path, mut builder: DirBuilder) -> io::Result<()> {
    match builder.mode(0o700).create(path) {
        // Another archiver may have created it.
        Err(_) if path.is_dir() => Ok(()),
        created => created
            .and_then(|()| sync_parent(path))
            .map_err(|error| named(path, &error)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::time::SystemTime;

    use super::*;

    fn archive() -> (tempfile::TempDir, Directory) {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("srv/backup");
        (
            root,
            Directory::named(path.to_str().unwrap(), None).unwrap(),
        )
    }

    #[tokio::test]
    async fn a_directory_holds_an_archive_for_its_owner() {
        let (root, archive) = archive();
        let path = &archive.path;
        assert!(matches!(
            archive.list().await,
            Err(StorageError::Missing(_))
        ));
        archive.create().await.unwrap();
        fs::create_dir(path.join("lost+found")).unwrap();
        fs::write(path.join("notes"), "x").unwrap();
        let (local, stop) = (root.path().join("local"), CancellationToken::new());
        fs::write(&local, "content").unwrap();
        archive.upload("a-0/x", &local, &stop).await.unwrap();
        assert_eq!(archive.get("a-0/x").await.unwrap(), "content");
        assert_eq!(archive.size("a-0/x").await.unwrap(), 7);
        assert_eq!(
            archive.download("a-0/x", &local).await.unwrap(),
            path.join("a-0/x")
        );
        fs::write(path.join("a-0/.etcd-archive-123"), "x").unwrap();
        for (path, mode) in [(path.clone(), 0o700), (path.join("a-0/x"), 0o600)] {
            let found = path.metadata().unwrap().permissions().mode() & 0o777;
            assert_eq!(found, mode, "{}", path.display());
        }
        let mut listed = archive.list().await.unwrap();
        listed.sort();
        assert_eq!(listed, [("a-0/x".to_owned(), 7), ("notes".to_owned(), 1)]);

        let names = ["a-0/gone", "lost+found", "a-0/x"].map(str::to_owned);
        let error = archive.delete(&names).await.unwrap_err().to_string();
        assert!(error.starts_with("cannot delete") && error.contains("lost+found"));
        for error in [
            archive.get("a-0/x").await.unwrap_err(),
            archive.size("a-0/x").await.unwrap_err(),
            archive.download("a-0/x", &local).await.unwrap_err(),
        ] {
            assert!(matches!(error, StorageError::Missing(_)), "{error}");
        }
        let file = Directory::named(local.to_str().unwrap(), None).unwrap();
        assert_eq!(
            file.create().await.unwrap_err().kind(),
            io::ErrorKind::NotADirectory
        );
        assert!(matches!(
            file.list().await,
            Err(StorageError::Unavailable(_))
        ));
    }

    #[tokio::test]
    async fn nothing_is_written_in_place_of_a_vanished_location() {
        let (root, archive) = archive();
        archive.create().await.unwrap();
        archive.put("a-0/x", Bytes::new()).await.unwrap();
        let aside = root.path().join("aside");
        fs::rename(&archive.path, &aside).unwrap();
        for is_mount_point in [false, true] {
            if is_mount_point {
                fs::create_dir(&archive.path).unwrap();
                fs::write(archive.path.join("NOT-MOUNTED"), "").unwrap();
            }
            for name in ["a-0/y", "record"] {
                let error = archive.put(name, Bytes::new()).await.unwrap_err();
                assert!(error.to_string().contains("have vanished"), "{error}");
                assert!(!archive.path.join(name).exists());
            }
            assert_eq!(archive.path.exists(), is_mount_point);
        }
        // The archives of 0.7.0 have no marker.
        fs::remove_file(aside.join(crate::MARKER)).unwrap();
        fs::remove_dir_all(&archive.path).unwrap();
        fs::rename(&aside, &archive.path).unwrap();
        archive.put("a-0/y", Bytes::new()).await.unwrap();
    }

    #[tokio::test]
    async fn an_entry_that_cannot_be_read_fails_the_listing() {
        for (link, target) in [("a-0/x\n", "x\n"), ("a-0/y", "gone"), ("b-0", "gone")] {
            let (_root, archive) = archive();
            archive.create().await.unwrap();
            archive.put("a-0/good", Bytes::new()).await.unwrap();
            symlink(target, archive.path.join(link)).unwrap();
            let Err(StorageError::Unavailable(text)) = archive.list().await else {
                panic!("{link} was left out");
            };
            assert!(text.to_string().contains(&*escape_controls(link)), "{text}");
        }
    }

    #[tokio::test]
    async fn a_full_disk_or_a_stop_leaves_no_partial_file() {
        let (root, archive) = archive();
        archive.create().await.unwrap();
        let stop = CancellationToken::new();
        let fill = |file: &mut File| {
            file.write_all(b"half")?;
            Err(io::Error::from_raw_os_error(libc::ENOSPC))
        };
        let error = archive
            .write("a-0/x", stop.clone(), fill)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("the disk is full"), "{error}");
        let local = root.path().join("local");
        let error = archive.upload("a-0/x", &local, &stop).await.unwrap_err();
        assert!(matches!(error, StorageError::Unavailable(_)), "{error}");
        fs::write(&local, "content").unwrap();
        stop.cancel();
        let error = archive.upload("a-0/x", &local, &stop).await.unwrap_err();
        assert!(error.to_string().contains("stopped"), "{error}");
        assert_eq!(fs::read_dir(archive.path.join("a-0")).unwrap().count(), 0);
    }

    #[test]
    fn old_leftovers_of_killed_archivers_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let chain = directory.path().join("a-0");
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
        let archive = Directory::named(directory.path().to_str().unwrap(), None).unwrap();
        archive.remove_abandoned();
        let left = names.map(|name| chain.join(name).exists());
        assert_eq!(left, [true, true, true, true, false]);
    }

    #[test]
    fn a_scratch_directory_is_removed_as_soon_as_it_is_unlocked() {
        let parent = tempfile::tempdir().unwrap();
        let in_use = scratch_in(parent.path()).unwrap();
        let names = ["killed", "recent", "stale", "remote", "queue"];
        let [killed, recent, stale, remote, queue] = names.map(|name| {
            let path = parent.path().join(format!("{UNFINISHED}{name}"));
            fs::create_dir(&path).unwrap();
            fs::write(path.join("snapshot"), "x").unwrap();
            path
        });
        fs::copy(in_use.path().join(LOCK), killed.join(LOCK)).unwrap();
        fs::write(remote.join(LOCK), "another host").unwrap();
        fs::create_dir(queue.join("a-0")).unwrap();
        let old = SystemTime::now() - 2 * ABANDONED_AFTER;
        for path in [in_use.path(), stale.as_path(), queue.as_path()] {
            File::open(path).unwrap().set_modified(old).unwrap();
        }
        drop(scratch_in(parent.path()).unwrap());
        assert!(in_use.path().exists() && recent.exists());
        assert!(remote.exists() && queue.exists());
        assert!(!killed.exists() && !stale.exists());
    }
}
