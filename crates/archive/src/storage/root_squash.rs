//! Lets root use an archive on an NFS export with `root_squash`, by accessing it as its owner.

use std::io::ErrorKind;
use std::marker::PhantomData;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{Gid, Uid, User, geteuid, setfsgid, setfsuid};

use crate::name::is_timeline;
use etcd_base::process::may_change_file_user;

/// While it exists, this thread accesses files as another user.
pub(super) struct AsOwner(Uid, Gid, PhantomData<*const ()>);

impl AsOwner {
    /// `None` unless this process is root, and may not read the archive.
    pub(super) fn of(archive: &Path) -> Option<Self> {
        if !geteuid().is_root() {
            return None;
        }
        let entries = archive.read_dir().into_iter().flatten().flatten();
        let timelines = entries
            .filter(|it| is_timeline(&it.file_name().to_string_lossy()))
            .map(|it| it.path());
        let denied = [archive.to_owned()]
            .into_iter()
            .chain(timelines)
            .find(|it| {
                it.read_dir()
                    .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
            })?;
        let owner = denied.ancestors().find_map(|it| it.metadata().ok())?;
        if !may_change_file_user() {
            return None;
        }
        let as_user = |uid, gid| Self(setfsuid(uid), setfsgid(gid), PhantomData);
        // The archiver may have its access through the directory's group.
        let archiver = User::from_name("etcd-backup")
            .ok()
            .flatten()
            .map(|it| as_user(it.uid, it.gid));
        archiver
            .filter(|_| denied.read_dir().is_ok())
            .or_else(|| Some(as_user(owner.uid().into(), owner.gid().into())))
    }
}

impl Drop for AsOwner {
    fn drop(&mut self) {
        setfsuid(self.0);
        setfsgid(self.1);
    }
}
