//! One run of a backup unit or a cron job: chooses between a snapshot, the archiver and the
//! verification.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::libc::{O_DIRECTORY, O_PATH};
use nix::sys::stat::{Mode, umask};

use super::archiver::{ArchiverError, ArchiverOptions, ArchiverSignals, archive};
use super::error::{BackupError, failed};
use super::members::BackupSources;
use super::reader::FileReader;
use super::settings::{
    BackupSettings, COMPRESS_VARIABLE, LOCATION_VARIABLE, METRICS_VARIABLE, WAL_VARIABLE,
    WINDOW_VARIABLE,
};
use super::snapshots::{SnapshotCheck, SnapshotRun};
use super::{log, units, verification};
use crate::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE, variable};
use etcd_cli::Program;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum BackupTask {
    /// Archives until it is stopped or, without an archive, saves the snapshot of this hour.
    Regular,
    /// Saves one snapshot that is exempt from retention.
    Once,
    Verify,
}

pub(crate) struct RunOptions {
    pub(crate) task: BackupTask,
    /// A cron job's directory, which takes the place of the service's and of its archive.
    pub(crate) directory: Option<PathBuf>,
    pub(crate) program: &'static Program,
    pub(crate) check_snapshot: SnapshotCheck,
}

pub(crate) async fn run(options: RunOptions) -> Result<(), BackupError> {
    // What it writes is as secret as the database.
    umask(Mode::from_bits_truncate(0o077));
    let mut settings = BackupSettings::read(options.directory)?;
    let location = variable(LOCATION_VARIABLE, &[]).filter(|_| settings.is_service);
    if options.task == BackupTask::Verify {
        let location = location.ok_or(BackupError::NothingToVerify)?;
        return verification::verify(&settings, &location).await;
    }
    let reader = FileReader::of_unit(&mut settings)?;
    let sources = BackupSources::read(options.program, &settings).await;
    let sources = sources.map_err(BackupError::Connection)?;
    let snapshot = SnapshotRun {
        settings: &settings,
        sources: &sources,
        check: options.check_snapshot,
        is_once: options.task == BackupTask::Once,
    };
    match location {
        Some(location) if snapshot.is_once => archive_once(&snapshot, location).await,
        Some(location) => archive_continuously(&settings, &sources, location, reader).await,
        None => {
            // No reason to go without a backup.
            if settings.compresses {
                log::warn(format_args!(
                    "{COMPRESS_VARIABLE} is ignored: only snapshots in an archive ({LOCATION_VARIABLE}) are compressed"
                ));
            }
            if settings.retention.window_hours > 0 {
                log::warn(format_args!(
                    "{WINDOW_VARIABLE} is ignored: only an archive ({LOCATION_VARIABLE}) has the changes between snapshots"
                ));
            }
            snapshot.run().await
        }
    }
}

/// The options for a single snapshot.
fn archiver_options(
    settings: &BackupSettings,
    sources: &BackupSources,
    location: String,
) -> ArchiverOptions {
    ArchiverOptions {
        location,
        store_variables: settings.overrides.clone(),
        members: sources.all.clone(),
        state: Some(settings.directory.clone()),
        scratch: None,
        retention: None,
        compresses: settings.compresses,
        allows_unencrypted: settings.allows_unencrypted,
        identity: settings.variable(IDENTITY_VARIABLE),
        identity_source: None,
        recipients: settings.variable(RECIPIENTS_VARIABLE),
        wal_dir: settings.variable(WAL_VARIABLE),
        reader: None,
        metrics: None,
    }
}

async fn archive_continuously(
    settings: &BackupSettings,
    sources: &BackupSources,
    location: String,
    reader: Option<FileReader>,
) -> Result<(), BackupError> {
    let signals = ArchiverSignals::listen()?;
    // The archiver would retry for ever.
    if variable("INVOCATION_ID", &[]).is_some() && is_read_only_view(location.as_ref()) {
        let unit = if reader.is_some() {
            "etcd-archiver"
        } else {
            "etcd-backup"
        };
        return Err(BackupError::ReadOnlyInSandbox { location, unit });
    }
    units::mark_as_archiver()?;
    log::use_socket();
    let mut options = archiver_options(settings, sources, location);
    let original = variable(IDENTITY_VARIABLE, &[]);
    options.identity_source = original.filter(|it| Some(it) != options.identity.as_ref());
    options.retention = Some(settings.explicit_retention());
    options.reader = reader;
    options.metrics = settings.variable(METRICS_VARIABLE);
    Ok(archive(options, signals).await?)
}

/// A snapshot's place in the archive needs a quorum. Without one, it goes to the service's
/// directory.
async fn archive_once(local: &SnapshotRun<'_>, location: String) -> Result<(), BackupError> {
    let signals = ArchiverSignals::listen()?;
    let interrupted = signals.stop.clone();
    let directory = &local.settings.directory;
    // The archiver may be running, and owns the rest of the directory.
    let scratch = directory.join("once");
    fs::create_dir_all(&scratch).map_err(failed("mkdir", &scratch))?;
    let mut options = archiver_options(local.settings, local.sources, location);
    options.scratch = Some(scratch);
    let Err(error) = archive(options, signals).await else {
        return Ok(());
    };
    let call_with_quorum = local.sources.is_encryption_required();
    match interrupted.run_until_cancelled(call_with_quorum).await {
        None => Err(ArchiverError::Interrupted.into()),
        Some(Ok(_)) => Err(error.into()),
        Some(Err(_)) => {
            BackupError::from(error).report();
            local.run().await?;
            Err(BackupError::SavedLocally(directory.clone()))
        }
    }
}

/// Whether a directory is on a read-only mount of a writable file system, as in a unit's sandbox. A
/// file system that is read-only itself may recover.
fn is_read_only_view(directory: &Path) -> bool {
    let find = || {
        let mut options = File::options();
        options.read(true).custom_flags(O_PATH | O_DIRECTORY);
        let directory = options.open(directory).ok()?;
        let about = fs::read_to_string(format!("/proc/self/fdinfo/{}", directory.as_raw_fd()));
        let about = about.ok()?;
        let mount_id = about.lines().find_map(|it| it.strip_prefix("mnt_id:"))?;
        let mounts = fs::read("/proc/self/mountinfo").ok()?;
        is_read_only_mount(&String::from_utf8_lossy(&mounts), mount_id.trim())
    };
    find().unwrap_or(false)
}

/// In `mountinfo`, the options of a mount are its sixth field, and those of its file system are the
/// third after a dash.
fn is_read_only_mount(mountinfo: &str, mount_id: &str) -> Option<bool> {
    let mut mounts = mountinfo.lines();
    let mount = mounts.find(|it| it.split(' ').next() == Some(mount_id))?;
    let of_mount = mount.split(' ').nth(5)?;
    let of_file_system = mount.split_once(" - ")?.1.split(' ').nth(2)?;
    Some(of_mount.starts_with("ro") && of_file_system.starts_with("rw"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sandbox_is_told_from_a_read_only_disk() {
        let mounts = "1 0 8:1 / / ro,relatime shared:1 - ext4 /dev/sda1 rw,errors=remount-ro\n\
            12 1 8:1 /srv /srv rw,relatime - ext4 /dev/sda1 rw\n\
            13 1 8:2 / /mnt ro - ext4 /dev/sda2 ro\n";
        let found = ["1", "12", "13"].map(|id| is_read_only_mount(mounts, id));
        assert_eq!(found, [Some(true), Some(false), Some(false)]);
    }
}
