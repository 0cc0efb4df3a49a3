//! The scheduled verification. `backup verify` runs as a child, so that a crash, an OOM kill or a
//! hang is recorded as a failure.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use jiff::Timestamp;
use nix::sys::stat::{Mode, umask};
use tracing::Level;

use super::details::{LAST_SENT, last_passed, record_unknown_failure, record_verification};
use super::error::{BackupError, VerificationFailure, failed};
use super::known_location::known_archive;
use super::log;
use super::member_disk::shared_disk;
use super::settings::{BackupSettings, state_directory};
use crate::archive_keys::variable;
use etcd_archive::Name;
use etcd_base::disk::capacity;

/// The directory in which a verification restores the archive.
const SCRATCH: &str = ".verify";
/// The directory whose lock guards [`SCRATCH`]. That of the state directory would block snapshots.
const LOCK: &str = ".verify.lock";
/// Where the script `etcd-backup` of 0.7.0 holds that lock when it starts this program.
const INHERITED_LOCK: &str = "/proc/self/fd/9";
const VERIFICATION_MAX: Duration = Duration::from_secs(6 * 3600);
/// The scratch directory may be on the member's disk, which must not fill up.
const VERIFICATION_FREE_BYTES_MIN: u64 = 512 << 20;
/// How much later the child may read the clock.
const START_MAX: Duration = Duration::from_secs(60);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Verifies the archive after any verification that is running, and leaves the result for the
/// archiver.
pub(super) async fn verify(settings: &BackupSettings, location: &str) -> Result<(), BackupError> {
    let state = &settings.directory;
    let lock = state.join(LOCK);
    let _lock = wait_for_lock(&lock).map_err(failed("lock", &lock))?;
    let scratch = state.join(SCRATCH);
    // A killed run leaves a decrypted database.
    let _ = fs::remove_dir_all(&scratch);
    let (began, passed) = (Timestamp::now(), last_passed(state, location));
    let verified = restore(settings, location, passed, &scratch).await;
    let _ = fs::remove_dir_all(&scratch);
    let error = verified.as_ref().err().map(ToString::to_string);
    let passed = verified.is_ok().then_some(began).or(passed);
    record_verification(state, location, error, passed)
        .map_err(failed("save the result in", state))?;
    verified.map_err(BackupError::Verification)
}

fn wait_for_lock(path: &Path) -> io::Result<File> {
    // The unit must be able to open it after a run as root.
    let private = umask(Mode::from_bits_truncate(0o022));
    let created = fs::create_dir_all(path);
    umask(private);
    let own = created.and_then(|()| path.metadata())?;
    let inherited = fs::metadata(INHERITED_LOCK);
    let is_held = inherited.is_ok_and(|it| it.dev() == own.dev() && it.ino() == own.ino());
    let lock = File::open(path)?;
    if !is_held {
        lock.lock()?;
    }
    Ok(lock)
}

/// Runs after the unit of a verification has ended. If that was killed, this removes its decrypted
/// database and records the failure.
pub(crate) fn clean_up_verification() -> Result<(), BackupError> {
    let state = state_directory().ok_or(BackupError::IncompleteUnit("STATE_DIRECTORY"))?;
    let removed = remove_abandoned_scratch(&state);
    let [result, status] = ["SERVICE_RESULT", "EXIT_STATUS"].map(|name| variable(name, &[]));
    match (result.as_deref(), status.as_deref()) {
        // A stop of the unit is no result.
        (None | Some("success" | "exec-condition"), _) | (Some("signal"), Some("TERM")) => {}
        _ => record_unknown_failure(&state).map_err(failed("save the result in", &state))?,
    }
    Ok(removed.map_err(failed("remove", &state.join(SCRATCH)))?)
}

fn remove_abandoned_scratch(state: &Path) -> io::Result<()> {
    let removed = File::open(state.join(LOCK)).and_then(|lock| match lock.try_lock() {
        Ok(()) => fs::remove_dir_all(state.join(SCRATCH)),
        // A manual verification removes the directory itself.
        Err(TryLockError::WouldBlock) => Ok(()),
        Err(TryLockError::Error(error)) => Err(error),
    });
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// `passed`: the last success. The first run only checks the latest state, because a set-up waits
/// for it.
async fn restore(
    settings: &BackupSettings,
    location: &str,
    passed: Option<Timestamp>,
    scratch: &Path,
) -> Result<(), VerificationFailure> {
    // An older copy beneath a mount point would pass.
    if let Some(known) = known_archive(&settings.directory, location) {
        known
            .check_mount()
            .map_err(failed("stat", location.as_ref()))??;
    }
    fs::create_dir(scratch).map_err(failed("mkdir", scratch))?;
    // A small disk still has room for a small database.
    let floor_bytes = VERIFICATION_FREE_BYTES_MIN.min(free_bytes(scratch)? / 2);
    let child = tokio::process::Command::new(std::env::current_exe()?)
        .args(["backup", "verify", "--from", location, "--scratch-dir"])
        .arg(scratch)
        .args(expectations(settings).into_iter().flatten())
        .args(passed.map(|it| {
            format!(
                "--since={}s",
                Timestamp::now().duration_since(it).as_secs().max(0)
            )
        }))
        .envs(&settings.overrides)
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let output = tokio::select! {
        output = tokio::time::timeout(VERIFICATION_MAX, child.wait_with_output()) => output,
        Err(failure) = watch_space(scratch, floor_bytes) => return Err(failure),
    };
    let output = output.map_err(|_| VerificationFailure::TimedOut(VERIFICATION_MAX))??;
    let printed = String::from_utf8_lossy(&output.stderr);
    let mut lines = printed.trim().lines();
    let has_error = output.status.code().is_some_and(|code| code != 0);
    let error = has_error.then(|| lines.next_back()).flatten();
    // The other lines are warnings, as about a skipped file. The journal gets the error once, as
    // that of the service.
    let repeated = error.filter(|_| !log::uses_journal());
    (lines.chain(repeated)).for_each(|line| log::line(Level::WARN, line));
    match error {
        Some(error) => Err(VerificationFailure::Rejected(error.to_owned())),
        None if output.status.success() => Ok(()),
        None => Err(VerificationFailure::Ended(output.status)),
    }
}

/// The flags that require this host's cluster, up to the last file that its archiver has uploaded.
fn expectations(settings: &BackupSettings) -> Option<[String; 2]> {
    let last_sent = fs::read_to_string(settings.directory.join(LAST_SENT)).ok()?;
    let Name::Log(log) = Name::parse(&last_sent)? else {
        return None;
    };
    let age = Timestamp::now().duration_since(log.time).unsigned_abs() + START_MAX;
    Some([
        format!("--timeline={}", log.timeline.cluster_id),
        format!("--max-age={}s", age.as_secs()),
    ])
}

fn free_bytes(path: &Path) -> Result<u64, VerificationFailure> {
    let disk = capacity(path).map_err(failed("statfs", path))?;
    Ok(shared_disk(path).unwrap_or(disk).free_bytes)
}

/// Fails once less than `floor_bytes` are free.
async fn watch_space(path: &Path, floor_bytes: u64) -> Result<(), VerificationFailure> {
    while free_bytes(path)? >= floor_bytes {
        tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
    }
    Err(VerificationFailure::NoSpace {
        floor_bytes,
        path: path.to_owned(),
    })
}
