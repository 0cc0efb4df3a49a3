//! The member's data directory. Data is only ever renamed or copied.

use std::ffi::OsString;
use std::fmt::Display;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::host::Outcome;
use super::plan::Steps;
use crate::host::service::{self, MEMBER};
use etcd_base::disk::{RealDisk, parent_of};
use etcd_base::types::BoxError;
use etcd_config::Config;
use etcd_datadir::migration::{StoredMember, summarize, summarize_database};
use etcd_pki::ClusterMember;
use etcd_pki::files::{self, FileAccess};
use etcd_platform::diagnostic::shell_path;
use etcd_storage::store::StoreError;
use etcd_storage::wal::{self, WalError};

/// The other members that the data lists.
pub(crate) fn others(stored: &StoredMember) -> Vec<ClusterMember> {
    let others = stored
        .membership
        .members()
        .filter(|it| it.id != stored.member_id.0);
    others.map(|it| crate::api::member(it.to_wire())).collect()
}

/// Reads the member's identity and membership from its data. Returns `None` if the member has no
/// data.
pub(super) fn stored(config: &Config) -> Outcome<Option<StoredMember>> {
    summarize_log(config).map_err(|error| unreadable(config, error))
}

fn summarize_log(config: &Config) -> Outcome<Option<StoredMember>> {
    let member_dir = config.member.member_dir();
    let wal_dir = config.member.wal_dir();
    let read = || summarize(&RealDisk, &member_dir, &wal_dir, config.learners_max());
    // A running member may delete a file while it is being read.
    read().or_else(|_| read())
}

fn unreadable(config: &Config, cause: impl Display) -> BoxError {
    let member_dir = config.member.member_dir();
    format!(
        "cannot read the membership in {}: {cause}",
        member_dir.display()
    )
    .into()
}

/// `None`: the member has no readable WAL.
pub(super) fn metadata(config: &Config) -> Option<wal::Metadata> {
    wal::metadata(&RealDisk, &config.member.wal_dir()).ok()
}

pub(super) fn last_entry(config: &Config) -> Option<(u64, u64)> {
    Some(stored(config).ok()??.last_entry)
}

/// Like [`stored`], also for a stopped member with a corrupt WAL.
pub(super) fn salvaged(config: &Config) -> Outcome<Option<StoredMember>> {
    let error = match summarize_log(config) {
        Ok(stored) => return Ok(stored),
        Err(error) => error,
    };
    let member_dir = config.member.member_dir();
    let wal_dir = config.member.wal_dir();
    let read = summarize_database(
        Arc::new(RealDisk),
        &member_dir,
        &wal_dir,
        config.learners_max(),
    );
    let advice = match &read {
        Err(error) if matches!(error.downcast_ref(), Some(StoreError::InUse(_))) => {
            "If the cluster has a quorum, run etcdctl scrub. Otherwise run systemctl stop etcd.socket etcd, and repeat this command".to_owned()
        }
        _ => format!(
            "Recover on another member, or save what is readable with etcdutl snapshot save FILE --data-dir {} --wal-dir {} \
             --omit-damaged and restore that",
            shell_path(parent_of(&member_dir)),
            shell_path(&wal_dir)
        ),
    };
    // The WAL's own advice is to run the command that has just failed.
    let cause = match error.downcast_ref::<WalError>() {
        Some(error @ WalError::Corrupt { .. }) => error.without_remedy() + ": check the disk",
        Some(error) => error.without_remedy(),
        None => error.to_string(),
    };
    let read = read.map_err(|_| unreadable(config, format_args!("{cause}. {advice}")));
    read.map(Some)
}

/// The member's directory and, if it is elsewhere, that of its WAL, which comes first.
pub(super) fn directories(config: &Config) -> Vec<PathBuf> {
    let member_dir = config.member.member_dir();
    let wal_dir = config
        .member
        .dedicated_wal_dir
        .clone()
        .filter(|it| !it.starts_with(&member_dir));
    wal_dir.into_iter().chain([member_dir]).collect()
}

/// Lists a directory, except for `lost+found` and hidden names, which hold data that is staged or
/// set aside.
fn contents(directory: &Path) -> Vec<OsString> {
    let names = directory
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.file_name());
    names
        .filter(|it| it != "lost+found" && !it.as_encoded_bytes().starts_with(b"."))
        .collect()
}

pub(super) fn has_files(directory: &Path) -> bool {
    !contents(directory).is_empty()
}

pub(super) fn is_mount_point(directory: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    // A bind mount may have the device of its parent.
    let mounts = procfs::process::Process::myself().and_then(|process| process.mountinfo());
    device(directory).is_some_and(|own| Some(own) != directory.parent().and_then(device))
        || mounts.is_ok_and(|mounts| {
            mounts
                .into_iter()
                .any(|mount| mount.mount_point == directory)
        })
}

/// A place on the same file system as a directory: next to it, or inside a mount point.
pub(super) fn beside(directory: &Path, suffix: &str) -> PathBuf {
    if is_mount_point(directory) {
        directory.join(suffix)
    } else {
        files::with_suffix(directory, suffix)
    }
}

/// Renames a directory, or moves its contents if either is a mount point.
pub(super) fn move_data(from: &Path, to: &Path) -> Outcome {
    if !is_mount_point(from) && !is_mount_point(to) {
        return Ok(files::rename(from, to)?);
    }
    if !to.exists() {
        files::create_directory(to, FileAccess::of(from)?)?;
    }
    for name in contents(from) {
        files::rename(&from.join(&name), &to.join(name))?;
    }
    Ok(())
}

/// Moves one of the member's [`directories`] away.
pub(super) fn vacate(config: &Config, directory: &Path, aside: &Path) -> Outcome {
    let access = FileAccess::of(directory)?;
    move_data(directory, aside)?;
    // The service may not be allowed to create a dedicated WAL directory.
    if directory != config.member.member_dir() {
        files::create_directory(directory, access)?;
    }
    Ok(())
}

/// Moves data to a directory that has been vacated.
pub(super) fn replace(data: &Path, target: &Path, operation: &str) -> Outcome {
    // A member that was started without data, as by a reboot, has left files.
    if has_files(target) && !is_mount_point(target) {
        files::rename(target, &aside(target, &suffix(operation)))?;
    }
    move_data(data, target)
}

/// A suffix such as `.before-join-20261226T101530Z`.
pub(super) fn suffix(operation: &str) -> String {
    format!(
        ".before-{operation}-{}",
        jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ")
    )
}

/// Fails if the data cannot be set aside.
pub(super) fn check_movable(config: &Config) -> Outcome {
    for directory in directories(config) {
        if has_files(&directory) && is_mount_point(&directory) {
            let directory = directory.display();
            return Err(format!(
                "{directory} is a mount point, so it cannot be renamed: use a directory below it"
            )
            .into());
        }
    }
    check_inner_mounts(config)
}

/// Fails if `snap` or `wal` is a mount point. The mount would move with the old data, and hide the
/// new data after the next boot.
pub(super) fn check_inner_mounts(config: &Config) -> Outcome {
    let member_dir = config.member.member_dir();
    let mut inner = [member_dir.join("snap"), member_dir.join("wal")].into_iter();
    match inner.find(|it| !it.is_symlink() && is_mount_point(it)) {
        Some(path) => Err(format!(
            "{} is a mount point, which would move away with the old data: stop the member, mount that volume elsewhere for good, and \
             replace the directory with a link to it",
            path.display()
        )
        .into()),
        None => Ok(()),
    }
}

/// The directories to which a directory has been set aside.
pub(super) fn earlier(directory: &Path) -> Vec<PathBuf> {
    let prefix = beside(directory, ".before-");
    let entries = parent_of(&prefix)
        .read_dir()
        .into_iter()
        .flatten()
        .flatten();
    let bytes = prefix.as_os_str().as_encoded_bytes();
    let paths = entries.map(|entry| entry.path());
    paths
        .filter(|path| path.as_os_str().as_encoded_bytes().starts_with(bytes))
        .collect()
}

/// A free name for a directory that is set aside.
pub(super) fn aside(directory: &Path, suffix: &str) -> PathBuf {
    let numbered = (1..).map(|count| format!("{suffix}.{count}"));
    let names = [suffix.to_owned()].into_iter().chain(numbered);
    let mut paths = names.map(|name| beside(directory, &name));
    paths.find(|path| !path.exists()).unwrap_or_default()
}

impl<'a> Steps<'a> {
    /// Renames the data of the stopped member.
    pub(super) fn set_aside(&mut self, config: &'a Config, operation: &str) {
        let (host, suffix) = (self.host, suffix(operation));
        for directory in directories(config) {
            let aside = aside(&directory, &suffix);
            let what = format!("move {} to {}", directory.display(), aside.display());
            // A starting member may still create the directory, so the step checks again when it
            // runs.
            self.expect(has_files(&directory).then(|| what.clone()), async move {
                if !has_files(&directory) {
                    return Ok(());
                }
                host.step(what, async { vacate(config, &directory, &aside) })
                    .await
            });
        }
    }

    /// Stops the member and sets its data aside, provided that no client has written to it.
    pub(super) fn set_aside_unused(&mut self, config: &'a Config, operation: &str) {
        let (host, mut stop) = (self.host, Self::new(self.host));
        stop.stop_member();
        self.guarded(stop, move |stop| {
            Box::pin(async move {
                let was_started = service::is_started(MEMBER).await?;
                stop.await?;
                if stored(config)?.is_none_or(|stored| stored.is_unused) {
                    return Ok(());
                }
                if was_started {
                    host.start_member().await?;
                }
                Err("a client has just written to this host's member, so its data is kept: repeat this command".into())
            })
        });
        self.set_aside(config, operation);
    }
}
