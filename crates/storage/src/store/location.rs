//! The location of a member's database (ADR 33).
//!
//! It is at `snap/db`, where etcd has its own, and `state.redb` is a link to it. The first database
//! of a directory is built as the file `state.redb`, while `snap/db` may still be etcd's database
//! or the marker of a restore in progress, and then moved. Directories of earlier releases are in
//! that state, too. As long as `state.redb` is anything but that link, it is the database. If
//! `snap` is on a volume of its own, the first database is built there, as `snap/state.redb`.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::blocks::{has_head, has_sums};
use crate::bbolt;
use etcd_base::disk::{
    Access, BLOCK_BYTES, Disk, create_dir_all, follow_links, parent_of, read_around,
};

const STAGED: &str = "state.redb";
const PLACE: &str = "snap/db";
/// The name for a second database of this server, as `cp -rL` leaves it.
const SUPERSEDED: &str = "snap/db.superseded";
/// The prefix for a file that is about to be removed. etcd removes files that begin with `db.tmp`.
const REPLACED: &str = "db.tmp.replaced.";

/// The path of a member's database, of this server or of etcd.
pub fn database_path(member_dir: &Path) -> PathBuf {
    member_dir.join(PLACE)
}

/// The link to the database. Any other file of this name is the database.
pub fn link_path(member_dir: &Path) -> PathBuf {
    member_dir.join(STAGED)
}

/// The directory for files that are renamed to or from `snap/db`. No rename crosses a mount point.
pub fn staging_dir(member_dir: &Path) -> PathBuf {
    let snap_dir = member_dir.join("snap");
    let mounts = mount_of(&snap_dir).and_then(|inner| Some((inner, mount_of(member_dir)?)));
    if mounts.is_some_and(|(inner, outer)| inner != outer) {
        snap_dir
    } else {
        member_dir.to_owned()
    }
}

/// The device, and the mount ID, which alone shows a bind mount.
fn mount_of(directory: &Path) -> Option<(u64, Option<String>)> {
    let directory = fs::File::open(directory.join(".")).ok()?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", directory.as_raw_fd()));
    let info = info.unwrap_or_default();
    let id = info.lines().find(|line| line.starts_with("mnt_id:"));
    Some((directory.metadata().ok()?.dev(), id.map(str::to_owned)))
}

/// Where a database is before it is moved into place, and after it is moved out.
pub fn staged_path(member_dir: &Path) -> PathBuf {
    let (outer, inner) = (link_path(member_dir), member_dir.join("snap").join(STAGED));
    let exists = |path: &Path| path.symlink_metadata().is_ok();
    if exists(&outer) && !has_link(member_dir) {
        outer
    } else if exists(&inner) {
        inner
    } else {
        staging_dir(member_dir).join(STAGED)
    }
}

/// Whether a file is a database of this server, judging by its first blocks.
pub fn is_native(disk: &dyn Disk, path: &Path) -> bool {
    first_block(disk, path).is_ok_and(|block| has_head(&block)) || has_lost_head(disk, path)
}

/// Whether the second block shows that a file whose first one is corrupt or unreadable is this
/// server's.
fn has_lost_head(disk: &dyn Disk, path: &Path) -> bool {
    let mut blocks = [[0; BLOCK_BYTES]; 2];
    let is_read = !path.metadata().is_ok_and(|found| !found.is_file())
        && disk.open(path, Access::Read).is_ok_and(|file| {
            read_around(blocks.as_flattened_mut(), 0, |part, at| {
                file.read_at(part, at)
            })
            .is_ok()
        });
    is_read && !bbolt::has_magic(&blocks[0]) && has_sums(&blocks[1])
}

fn first_block(disk: &dyn Disk, path: &Path) -> io::Result<[u8; BLOCK_BYTES]> {
    let mut block = [0; BLOCK_BYTES];
    // Opening a FIFO would block.
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return Ok(block);
    }
    disk.open(path, Access::Read)?.read_at(&mut block, 0)?;
    Ok(block)
}

fn has_link(member_dir: &Path) -> bool {
    try_has_link(member_dir).unwrap_or(false)
}

fn try_has_link(member_dir: &Path) -> io::Result<bool> {
    match link_path(member_dir).read_link() {
        Ok(target) => Ok(target == Path::new(PLACE)),
        Err(error) if [ErrorKind::NotFound, ErrorKind::InvalidInput].contains(&error.kind()) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

fn is_staged(disk: &dyn Disk, member_dir: &Path) -> bool {
    try_is_staged(disk, member_dir).unwrap_or(false)
}

fn try_is_staged(disk: &dyn Disk, member_dir: &Path) -> io::Result<bool> {
    let staged = staged_path(member_dir);
    let names = disk.names(parent_of(&staged))?;
    let is_link =
        || Ok::<_, io::Error>(staged == link_path(member_dir) && try_has_link(member_dir)?);
    Ok(names.iter().any(|name| name == STAGED) && !is_link()?)
}

/// Whether `snap/db` is this server's. With the link, so is a file that is corrupt beyond
/// recognition, or unreadable. Without it, a read error must not pass for "no": the file would be
/// moved aside as an upstream database.
pub(super) fn try_is_in_place(disk: &dyn Disk, member_dir: &Path) -> io::Result<bool> {
    let path = database_path(member_dir);
    let is_ours = || has_link(member_dir) || has_lost_head(disk, &path);
    match first_block(disk, &path) {
        Ok(block) => Ok(has_head(&block) || !bbolt::has_magic(&block) && is_ours()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(_) if is_ours() => Ok(true),
        Err(error) => Err(error),
    }
}

fn is_in_place(disk: &dyn Disk, member_dir: &Path) -> bool {
    try_is_in_place(disk, member_dir).unwrap_or(false)
}

pub(super) fn exists(disk: &dyn Disk, member_dir: &Path) -> bool {
    is_staged(disk, member_dir) || is_in_place(disk, member_dir)
}

pub(super) fn try_exists(disk: &dyn Disk, member_dir: &Path) -> io::Result<bool> {
    let found = try_is_staged(disk, member_dir);
    match found.and_then(|is_staged| Ok(is_staged || try_is_in_place(disk, member_dir)?)) {
        Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
            Ok(false)
        }
        found => found,
    }
}

/// The file that is the database, or that a first one is built as.
pub fn locate(disk: &dyn Disk, member_dir: &Path) -> PathBuf {
    if !is_staged(disk, member_dir) && is_in_place(disk, member_dir) {
        follow_links(&database_path(member_dir))
    } else {
        follow_links(&staged_path(member_dir))
    }
}

/// Removes the link, which remains if `snap/db` is replaced by an upstream database.
pub fn remove_link(disk: &dyn Disk, member_dir: &Path) -> io::Result<()> {
    if has_link(member_dir) {
        disk.remove_file(&link_path(member_dir))
    } else {
        Ok(())
    }
}

/// Whether a rename may have failed because its target is open, as on an SMB share.
pub(super) fn is_target_open(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ResourceBusy | ErrorKind::ExecutableFileBusy
    )
}

/// Replaces `snap/db` while it is open, by way of the staged name. After the inner error, nothing
/// has changed.
pub(super) fn replace_open(
    disk: &dyn Disk,
    member_dir: &Path,
    new: &Path,
) -> io::Result<io::Result<()>> {
    let staged = staged_path(member_dir);
    disk.rename(new, &staged)?;
    disk.sync_dir(parent_of(&staged))?;
    let vacated = vacate(disk, member_dir);
    // It may be a mount point, or another program has it open.
    if vacated.is_err() {
        disk.rename(&staged, new)?;
        disk.sync_dir(parent_of(&staged))?;
    }
    move_into_place(disk, member_dir).map(|_| vacated)
}

/// Removes `snap/db` while it is open. SMB keeps the name of a deleted file until it is closed, so
/// the file is renamed first.
fn vacate(disk: &dyn Disk, member_dir: &Path) -> io::Result<()> {
    let snap_dir = member_dir.join("snap");
    let names = disk.names(&snap_dir)?;
    let mut candidates = (0_u64..).map(|number| format!("{REPLACED}{number}"));
    let unused = candidates.find(|name| !names.contains(name));
    let aside = snap_dir.join(unused.unwrap_or_default());
    disk.rename(&database_path(member_dir), &aside)?;
    remove_replaced(disk, member_dir);
    Ok(())
}

/// Removes the files that [`vacate`] has renamed.
pub(super) fn remove_replaced(disk: &dyn Disk, member_dir: &Path) {
    let snap_dir = member_dir.join("snap");
    let names = disk.names(&snap_dir).unwrap_or_default();
    for name in names.iter().filter(|name| name.starts_with(REPLACED)) {
        // The next start tries again.
        let _ = disk.remove_file(&snap_dir.join(name));
    }
}

/// Makes both names lead to the database: [`rename_into_place`], then [`create_link`].
pub fn move_into_place(disk: &dyn Disk, member_dir: &Path) -> io::Result<Option<PathBuf>> {
    let superseded = rename_into_place(disk, member_dir)?;
    // Only scripts use it, so this is no reason to stop.
    if let Err(error) = create_link(disk, member_dir) {
        let path = link_path(member_dir);
        tracing::warn!(path = %path.display(), %error, "failed to create the link to the database");
    }
    Ok(superseded)
}

/// Links the staged name to `snap/db`, unless the name exists or the file system has no links.
pub fn create_link(disk: &dyn Disk, member_dir: &Path) -> io::Result<()> {
    if disk.names(member_dir)?.iter().any(|name| name == STAGED) {
        return Ok(());
    }
    let unsupported = [ErrorKind::Unsupported, ErrorKind::PermissionDenied];
    match disk.symlink(Path::new(PLACE), &link_path(member_dir)) {
        Err(error) if unsupported.contains(&error.kind()) => Ok(()),
        linked => linked,
    }
}

/// Moves the database, which the caller has locked, to `snap/db`. That must not be etcd's. Returns
/// where another database that had this name is kept.
pub fn rename_into_place(disk: &dyn Disk, member_dir: &Path) -> io::Result<Option<PathBuf>> {
    let (position, staged) = (database_path(member_dir), staged_path(member_dir));
    let snap_dir = member_dir.join("snap");
    let mut superseded = None;
    if try_is_staged(disk, member_dir)? {
        let file = follow_links(&staged);
        if (file.canonicalize())
            .is_ok_and(|file| position.canonicalize().is_ok_and(|it| it == file))
        {
            return Ok(None);
        }
        create_dir_all(disk, &snap_dir)?;
        match first_block(disk, &position) {
            Ok(block) if has_head(&block) => {
                disk.rename(&position, superseded.insert(member_dir.join(SUPERSEDED)))?;
            }
            Ok(block) if bbolt::has_magic(&block) => {
                return Err(io::Error::other("snap/db is an upstream etcd database"));
            }
            // The rename below would destroy what could not be identified.
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        // A file that was put on another file system stays there.
        let stays = [ErrorKind::CrossesDevices, ErrorKind::ResourceBusy];
        let moved = (file == staged).then(|| match disk.rename(&staged, &position) {
            // A restore has its marker open.
            Err(error) if is_target_open(&error) && vacate(disk, member_dir).is_ok() => {
                disk.rename(&staged, &position)
            }
            moved => moved,
        });
        match moved.filter(|moved| !moved.as_ref().is_err_and(|it| stays.contains(&it.kind()))) {
            Some(moved) => moved?,
            None => disk.symlink(&std::path::absolute(file)?, &position)?,
        }
        disk.sync_dir(&snap_dir)?;
        disk.sync_dir(member_dir)?;
    }
    Ok(superseded)
}

/// Makes the database independent of `snap/db`, which can then be replaced.
pub fn move_out_of_place(disk: &dyn Disk, member_dir: &Path) -> io::Result<()> {
    if try_is_staged(disk, member_dir)? {
        return Ok(());
    }
    let (position, staged) = (database_path(member_dir), staged_path(member_dir));
    match follow_links(&position) {
        file if file == position => disk.rename(&position, &staged)?,
        file => disk.symlink(&std::path::absolute(file)?, &staged)?,
    }
    if staged != link_path(member_dir) {
        disk.sync_dir(parent_of(&staged))?;
        remove_link(disk, member_dir)?;
    }
    disk.sync_dir(member_dir)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::store::{Checkpoint, Mark, PAGE_CACHE_BYTES, Store, Unfinished};
    use etcd_base::disk::{Fault, RealDisk, SimulatedDisk};

    /// A directory in the layout of earlier releases.
    fn staged(member_dir: &Path, applied_index: u64) {
        fs::create_dir_all(member_dir).unwrap();
        let mut store = Store::create(Arc::new(RealDisk), member_dir, PAGE_CACHE_BYTES).unwrap();
        let checkpoint = Checkpoint {
            applied_index,
            ..Checkpoint::default()
        };
        store.write(&checkpoint).unwrap();
    }

    /// Starts on a directory, and replaces the file. Returns the applied index, and whether a file
    /// was set aside.
    fn start(member_dir: &Path) -> (u64, bool) {
        let (mut store, _) = Store::open(Arc::new(RealDisk), member_dir, PAGE_CACHE_BYTES).unwrap();
        let superseded = store.move_into_place().unwrap();
        store.defragment().unwrap();
        let file = store.path().canonicalize().unwrap();
        assert_eq!(database_path(member_dir).canonicalize().unwrap(), file);
        assert_eq!(staged_path(member_dir).canonicalize().unwrap(), file);
        (store.applied_index(), superseded.is_some())
    }

    #[test]
    fn a_read_error_does_not_classify_the_database_as_upstream() {
        let (disk, member_dir) = (SimulatedDisk::new(), Path::new("/member"));
        create_dir_all(&disk, member_dir).unwrap();
        let store = Store::create(Arc::new(disk.clone()), member_dir, PAGE_CACHE_BYTES);
        store.unwrap().move_into_place().unwrap();
        for calls in 0..8 {
            let disk = disk.fork();
            disk.fail_after(calls, Fault::InputOutput);
            let found = Unfinished::find(&disk, member_dir);
            assert!(
                matches!(found, Ok(Mark::Native) | Err(_)),
                "call {calls}: {found:?}"
            );
        }
    }

    #[test]
    fn both_names_lead_to_the_database_whatever_happened_to_them() {
        let root = tempfile::tempdir().unwrap();
        let (member, other) = (&root.path().join("member"), &root.path().join("other"));
        staged(member, 7);
        assert_eq!([start(member), start(member)], [(7, false); 2]);
        assert!(!database_path(member).is_symlink());

        fs::remove_file(staged_path(member)).unwrap();
        assert_eq!(start(member), (7, false), "a crash before the link");
        move_out_of_place(&RealDisk, member).unwrap();
        assert!(!database_path(member).exists());
        assert_eq!(start(member), (7, false), "an interrupted rollback");

        staged(other, 9);
        fs::rename(staged_path(other), staged_path(member)).unwrap();
        assert_eq!(start(member), (9, true), "a file was put back");

        fs::write(database_path(member), b"").unwrap();
        assert!(
            exists(&RealDisk, member),
            "a truncated database is no restore"
        );
    }

    #[test]
    fn a_database_behind_a_link_stays_where_it_is() {
        for name in [STAGED, PLACE] {
            let root = tempfile::tempdir().unwrap();
            let (member, other) = (&root.path().join("member"), &root.path().join("other"));
            staged(other, 7);
            fs::create_dir_all(member.join("snap")).unwrap();
            std::os::unix::fs::symlink(staged_path(other), member.join(name)).unwrap();
            assert_eq!([start(member), start(member)], [(7, false); 2]);
            move_out_of_place(&RealDisk, member).unwrap();
            fs::remove_file(database_path(member)).unwrap();
            assert_eq!(start(member), (7, false));
            assert!(staged_path(other).symlink_metadata().unwrap().is_file());
        }
    }
}
