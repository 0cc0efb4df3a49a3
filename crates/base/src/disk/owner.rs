//! Owner, group and mode of new files.
//!
//! Root runs tools, and sometimes the server, on the directory of a service with a user of its own.
//! If what they write there belonged to root, the service could not start again. Therefore:
//! - a new file or directory gets the owner and group of the directory it is created in, as if that
//!   user had done it;
//! - a file that replaces another one gets the owner, group and mode of that one.
//!
//! Only root can change a file's owner. Where even root cannot, as in some containers, files are
//! left as they are. The same goes where a filter of system calls makes the attempt fatal.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use nix::fcntl::AtFlags;
use nix::unistd::fchownat;

use crate::process::may_change_owners;

/// Opens a file, or creates it for the owner of its directory.
pub fn open_or_create(path: &Path, options: &OpenOptions) -> io::Result<File> {
    // Also fails for a symbolic link, whose target must not change owner.
    match options.clone().create_new(true).open(path) {
        Ok(file) => {
            give_to_owner_of(parent_of(path), &file);
            Ok(file)
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            options.clone().create(true).open(path)
        }
        Err(error) => Err(error),
    }
}

/// Sets the owner of a new directory to that of its parent.
pub fn inherit_directory_owner(path: &Path) {
    if let Ok(directory) = open_itself(path, libc::O_DIRECTORY) {
        give_to_owner_of(parent_of(path), &directory);
    }
}

/// Sets the owner of a new symbolic link to that of its directory.
pub(super) fn inherit_link_owner(path: &Path) {
    let link = open_itself(path, libc::O_PATH);
    if let (Ok(link), Ok(like)) = (link, parent_of(path).metadata())
        // Another user may have put a hard link to a different file there.
        && link.metadata().is_ok_and(|found| found.is_symlink())
        && should_give(&link, &like)
    {
        let (user, group) = (Some(like.uid().into()), Some(like.gid().into()));
        let _ = fchownat(&link, "", user, group, AtFlags::AT_EMPTY_PATH);
    }
}

/// Copies owner, group and mode to a file from the one that it replaces.
pub fn copy_owner_and_mode(new: &Path, replaced: &Path) {
    let Ok(found) = replaced.symlink_metadata() else {
        return;
    };
    if found.is_file()
        && let Ok(file) = open_itself(new, libc::O_NONBLOCK)
        && file.metadata().is_ok_and(|new| new.nlink() == 1)
    {
        give(&file, &found);
        let _ = file.set_permissions(found.permissions());
    }
}

fn give_to_owner_of(directory: &Path, file: &File) {
    if let Ok(found) = directory.metadata() {
        give(file, &found);
    }
}

fn should_give(file: &File, like: &Metadata) -> bool {
    let differs = |own: Metadata| (own.uid(), own.gid()) != (like.uid(), like.gid());
    file.metadata().is_ok_and(differs) && may_change_owners()
}

fn give(file: &File, like: &Metadata) {
    if should_give(file, like) {
        let _ = fchown(file, Some(like.uid()), Some(like.gid()));
    }
}

fn open_itself(path: &Path, flags: libc::c_int) -> io::Result<File> {
    let flags = flags | libc::O_NOFOLLOW;
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}

fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Access, Disk, RealDisk, create_dir_all};
    use super::*;
    use nix::unistd::geteuid;
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, chown};

    fn owner_and_mode(path: &Path) -> (u32, u32, u32) {
        let found = path.metadata().unwrap();
        (found.uid(), found.gid(), found.mode() & 0o777)
    }

    #[test]
    fn a_replacement_keeps_the_mode() {
        let root = tempfile::tempdir().unwrap();
        let (old, new) = (root.path().join("old"), root.path().join("new"));
        RealDisk.open(&old, Access::Create).unwrap();
        std::fs::set_permissions(&old, Permissions::from_mode(0o640)).unwrap();
        RealDisk.open(&new, Access::Replace).unwrap();
        assert_eq!(owner_and_mode(&new).2, 0o600);
        RealDisk.rename(&new, &old).unwrap();
        assert_eq!(owner_and_mode(&old).2, 0o640);
    }

    /// Only root can change owners, so this test is vacuous for other users.
    #[test]
    fn what_root_writes_belongs_to_the_owner_of_the_directory() {
        if !geteuid().is_root() {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        chown(root.path(), Some(4711), Some(4712)).unwrap();
        let directory = root.path().join("member/wal");
        create_dir_all(&RealDisk, &directory).unwrap();
        let (old, new) = (directory.join("old"), directory.join("new"));
        RealDisk.open(&old, Access::Create).unwrap();
        assert_eq!(owner_and_mode(&directory), (4711, 4712, 0o700));
        assert_eq!(owner_and_mode(&old), (4711, 4712, 0o600));

        chown(&old, Some(4711), Some(4713)).unwrap();
        RealDisk.open(&new, Access::Replace).unwrap();
        RealDisk.rename(&new, &old).unwrap();
        assert_eq!(owner_and_mode(&old), (4711, 4713, 0o600));

        let foreign = root.path().join("foreign");
        std::fs::write(&foreign, "").unwrap();
        std::os::unix::fs::symlink(&foreign, &new).unwrap();
        RealDisk.open(&new, Access::Create).unwrap();
        assert_eq!(
            owner_and_mode(&foreign).0,
            0,
            "only new files are given away"
        );
    }
}
