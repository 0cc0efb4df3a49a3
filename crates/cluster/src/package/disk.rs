//! Operations on the host's files that several steps of a package need.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use etcd_base::disk::parent_of;
use etcd_pki::Error;
use etcd_pki::files::{self, FileAccess};
use nix::unistd::{Group, User};

use crate::host::{Host, Outcome};

/// The IDs of the user and the group `etcd`.
#[derive(Clone, Copy)]
pub(super) struct Account {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl Account {
    pub(super) fn etcd() -> Outcome<Self> {
        match User::from_name("etcd")?.zip(Group::from_name("etcd")?) {
            Some((user, group)) => Ok(Self {
                uid: user.uid.as_raw(),
                gid: group.gid.as_raw(),
            }),
            None => Err("the user or the group etcd is missing: run systemd-sysusers".into()),
        }
    }
}

/// Unlike [`Path::exists`], this is true for a link whose target is missing.
pub(super) fn is_present(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

pub(super) fn is_same_file(a: &Path, b: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    identity(a).is_some_and(|it| Some(it) == identity(b))
}

pub(super) fn have_same_contents(a: &Path, b: &Path) -> bool {
    matches!([a, b].map(fs::read), [Ok(a), Ok(b)] if a == b)
}

/// The paths in a directory; none if it cannot be listed.
pub(super) fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Creates a directory of root's, and its missing parents, unless it exists.
pub(super) fn create_directory(host: &Host, path: &Path, mode: u32) -> Outcome {
    if !path.exists() {
        create_directory(host, parent_of(path), 0o755)?;
        files::create_directory(path, access(host, mode)?)?;
    }
    Ok(())
}

/// Creates a directory for another owner. An existing one keeps its owner, who may be another etcd.
pub(super) fn create_directory_for(host: &Host, path: &str, owner: Account, mode: u32) -> Outcome {
    let path = host.path(path);
    if !is_present(&path) {
        create_directory(host, &path, mode)?;
        chown(&path, Some(owner.uid), Some(owner.gid)).map_err(Error::file("chown", &path))?;
    }
    Ok(())
}

pub(super) fn write(host: &Host, path: &Path, contents: impl AsRef<[u8]>, mode: u32) -> Outcome {
    create_directory(host, parent_of(path), 0o755)?;
    files::write(path, contents, access(host, mode)?)?;
    Ok(())
}

fn access(host: &Host, mode: u32) -> Outcome<FileAccess> {
    Ok(FileAccess::of(&host.path("/etc"))?.with_mode(mode))
}

pub(super) fn link(host: &Host, target: &str, path: &Path) -> Outcome {
    create_directory(host, parent_of(path), 0o755)?;
    files::remove(path)?;
    Ok(std::os::unix::fs::symlink(target, path).map_err(Error::file("link", path))?)
}

/// Replaces `to` with a copy of a file or a link. `cp` also keeps its ACL and its SELinux label.
pub(super) fn copy(host: &Host, from: &Path, to: &Path) -> Outcome {
    let part = files::with_suffix(to, ".part");
    create_directory(host, parent_of(to), 0o755)?;
    output("cp", [Path::new("-aT"), from, &part])?;
    Ok(files::rename(&part, to)?)
}

/// Runs a program, and returns what it prints.
pub(super) fn output(
    program: impl AsRef<Path>,
    arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> Outcome<String> {
    let program = program.as_ref();
    let Output { status, stdout, .. } = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .map_err(Error::file("run", program))?;
    if !status.success() {
        return Err(format!("{} failed ({status})", program.display()).into());
    }
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}
