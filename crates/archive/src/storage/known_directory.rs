//! Tells a directory for backups from what is left at its path when its file system is not mounted:
//! nothing, or a directory on the host's own disk, which may even have older backups.
//!
//! The host records on which mount it has used the directory. An archive also has a marker, because
//! in a container every volume looks like a mount.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use super::error::VanishedLocation;
use crate::name::{MARKER, is_timeline};
use crate::retention_record::{RetentionRecord, short_hash};
use etcd_base::disk::{RealDisk, parent_of, replace_file, sync_parent};
use etcd_base::go::escape_controls;

/// The outer error says nothing about the directory.
type Presence = io::Result<Result<(), VanishedLocation>>;

/// A directory for backups, with what a host remembers of it.
#[derive(Clone, Debug)]
pub struct KnownDirectory {
    pub(super) path: PathBuf,
    /// The file with the directory's mount point. `None`: the host remembers nothing.
    record: Option<PathBuf>,
}

impl KnownDirectory {
    /// `records`: the directory in which the host keeps its records.
    pub fn new(path: &Path, records: Option<&Path>) -> Self {
        let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let absolute = PathBuf::from_iter(absolute.components());
        let name = short_hash(absolute.as_os_str().as_bytes());
        Self {
            path: path.to_owned(),
            record: records.map(|it| it.join(name)),
        }
    }

    /// Whether the host has used it before.
    pub fn is_known(&self) -> bool {
        self.record.as_ref().is_some_and(|it| it.exists())
    }

    /// Makes the next use a first one.
    pub fn forget(&self) -> io::Result<()> {
        match self.record.as_ref().map(fs::remove_file) {
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Records the present mount, unless the recorded one is missing.
    pub fn remember(&self) -> io::Result<()> {
        let Some(record) = &self.record else {
            return Ok(());
        };
        let (real, mount) = self.resolve()?;
        // The share may have been unmounted since the caller's check.
        let stays = |it: PathBuf| it == mount || is_unmounted(&it, &real, &mount);
        if self.recorded_mount().is_some_and(stays) {
            return Ok(());
        }
        fs::create_dir_all(parent_of(record))?;
        replace_file(&RealDisk, record, mount.as_os_str().as_bytes())
    }

    /// Fails if the file system on which the directory was is not mounted.
    pub fn check_mount(&self) -> Presence {
        let (real, mount) = self.resolve()?;
        let recorded = self.recorded_mount();
        if recorded.is_some_and(|it| is_unmounted(&it, &real, &mount)) {
            return Ok(Err(self.vanished()));
        }
        Ok(Ok(()))
    }

    /// Fails if backups would begin below a mount point of `/etc/fstab` that is not mounted.
    pub fn check_first_use(&self) -> io::Result<()> {
        // The use itself reports a directory that cannot be reached.
        let (Ok(Err(_)), Ok((real, mount))) = (self.check_archive(), self.resolve()) else {
            return Ok(());
        };
        let fstab = fs::read("/etc/fstab").unwrap_or_default();
        let mut points = mount_points(&fstab);
        match points.find(|it| is_unmounted(&resolved(it), &real, &mount)) {
            None => Ok(()),
            Some(point) => Err(io::Error::other(format!(
                "the backups would go to another disk, because {} is not mounted: mount it, or remove it from /etc/fstab. \
                 Then restart the service, or repeat the command",
                escape_controls(point.as_os_str().as_bytes())
            ))),
        }
    }

    /// Also fails if the directory has neither the marker nor, as in 0.7.0, a backup. Other files
    /// prove nothing, because operators leave notes in mount points.
    pub fn check_archive(&self) -> Presence {
        if let Err(vanished) = self.check_mount()? {
            return Ok(Err(vanished));
        }
        let entries = match self.path.read_dir() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Err(self.vanished())),
            entries => entries?,
        };
        for entry in entries {
            let name = entry?.file_name();
            let name = name.to_string_lossy();
            let is_snapshot = name.starts_with("etcd-") && name.contains("Z-rev");
            if name == MARKER
                || is_snapshot
                || is_timeline(&name)
                || RetentionRecord::parse(&name).is_some()
            {
                return Ok(Ok(()));
            }
        }
        Ok(Err(self.vanished()))
    }

    pub(super) fn mark(&self) -> io::Result<()> {
        let marker = self.path.join(MARKER);
        if marker.try_exists()? {
            return Ok(());
        }
        File::create(&marker)?;
        sync_parent(&marker)
    }

    fn vanished(&self) -> VanishedLocation {
        VanishedLocation {
            directory: self.path.clone(),
            record: self.record.clone(),
        }
    }

    /// A record that cannot be read cannot be written either, which [`Self::remember`] reports.
    fn recorded_mount(&self) -> Option<PathBuf> {
        let path = fs::read(self.record.as_ref()?).ok()?;
        Some(OsString::from_vec(path).into())
    }

    /// The path without links, and the highest of its parents on the same device. A unit's sandbox
    /// adds mounts in between.
    fn resolve(&self) -> io::Result<(PathBuf, PathBuf)> {
        let real = resolved(&std::path::absolute(&self.path)?);
        let mut existing = Vec::new();
        for path in real.ancestors() {
            match path.metadata() {
                Ok(found) => existing.push((path, found.dev())),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        let highest = existing.iter().rfind(|it| it.1 == existing[0].1);
        let mount = highest.map_or_else(|| "/".into(), |it| it.0.to_owned());
        Ok((real, mount))
    }
}

/// The mount points in an fstab, except those of bind mounts, which need not change the device.
fn mount_points(fstab: &[u8]) -> impl Iterator<Item = PathBuf> {
    fstab.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = std::str::from_utf8(line).ok()?.split_ascii_whitespace();
        let (device, point) = (fields.next()?, fields.next()?);
        let is_bind = fields.nth(1).is_some_and(|it| it.contains("bind"));
        (!device.starts_with('#') && point.starts_with('/') && !is_bind)
            .then(|| point.replace(r"\040", " ").into())
    })
}

/// Whether a directory is still below a recorded mount point, but on a mount above it.
fn is_unmounted(recorded: &Path, directory: &Path, mount: &Path) -> bool {
    directory.starts_with(recorded) && !mount.starts_with(recorded)
}

/// An absolute path without links, as far as it exists.
pub fn resolved(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
            resolved = resolved.canonicalize().unwrap_or(resolved);
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_swap_and_bind_mounts_are_no_mount_points() {
        let fstab = b"# a /old nfs\n\nb none swap sw\n/c /bound none rbind\nd:/e\t/my\\040share nfs rw 0 0\n";
        assert_eq!(
            Vec::from_iter(mount_points(fstab)),
            [Path::new("/my share")]
        );
    }

    #[test]
    fn backups_beneath_a_mount_point_are_not_the_location() {
        let root = tempfile::tempdir().unwrap();
        let share = root.path().canonicalize().unwrap().join("share");
        let known = KnownDirectory::new(&share.join("etcd"), Some(&root.path().join("records")));
        fs::create_dir_all(share.join("etcd/a-0")).unwrap();
        known.remember().unwrap();
        known.check_archive().unwrap().unwrap();
        // As after a use with the share mounted.
        fs::write(known.record.as_ref().unwrap(), share.as_os_str().as_bytes()).unwrap();
        known.check_archive().unwrap().unwrap_err();
        known.remember().unwrap();
        known.check_archive().unwrap().unwrap_err();
        known.forget().unwrap();
        known.check_archive().unwrap().unwrap();
    }
}
