//! Starts and restarts the backup units, after a boot or an installation. Nothing here waits for
//! the archiver, which is not ready while the store is unreachable.

use std::ffi::CStr;
use std::io;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use super::settings::LOCATION_VARIABLE;
use crate::archive_keys::variable;

const SERVICE: &str = "etcd-backup.service";
/// The process name that tells an archiver from a run that saves one snapshot. The package scripts
/// of 0.7.0 look for this name too, when they restart the archiver after a rollback.
const ARCHIVER_PROCESS: &CStr = c"etcdctl";
/// Longest wait for the end of the boot.
const BOOT_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(crate) enum SystemctlError {
    #[error("cannot run systemctl: {0}")]
    NotRun(#[from] io::Error),
    #[error("systemctl {} ended with {status}", arguments.join(" "))]
    Failed {
        arguments: &'static [&'static str],
        status: ExitStatus,
    },
}

/// Returns the standard output.
fn systemctl(arguments: &'static [&'static str]) -> Result<String, SystemctlError> {
    let mut command = Command::new("systemctl");
    let output = command.args(arguments).stderr(Stdio::inherit()).output()?;
    match output.status {
        status if status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        status => Err(SystemctlError::Failed { arguments, status }),
    }
}

/// Starts the service if it archives. Otherwise, it would save a kept snapshot at every boot.
pub(crate) async fn start_archiver_after_boot() -> Result<(), SystemctlError> {
    if variable(LOCATION_VARIABLE, &[]).is_none() {
        return Ok(());
    }
    // The system counts as starting for as long as any job that was queued during the boot is
    // pending. A degraded or slow boot is no reason to go without backups.
    let booted = tokio::process::Command::new("systemctl")
        .args(["is-system-running", "--wait", "--quiet"])
        .kill_on_drop(true)
        .status();
    let _ = tokio::time::timeout(BOOT_MAX, booted).await;
    systemctl(&["start", "--no-block", SERVICE]).map(drop)
}

/// Starts the timer of the verification if backups are on. The timer of the backups pulls it in,
/// but not while that is already active.
pub(crate) fn schedule_verification() -> Result<(), SystemctlError> {
    match systemctl(&["is-active", "--quiet", "etcd-backup.timer"]) {
        Ok(_) => systemctl(&["start", "--no-block", "etcd-archive-verify.timer"]).map(drop),
        Err(SystemctlError::Failed { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Schedules the verification, and makes a running archiver use the installed program. A snapshot
/// of the snapshots-only mode is left to finish.
pub(crate) fn restart_archiver() -> Result<(), SystemctlError> {
    if !Path::new("/run/systemd/system").is_dir() {
        return Ok(());
    }
    // The operator may have masked that timer, to turn the verification off.
    let _ = schedule_verification();
    let pid = systemctl(&["show", "-P", "MainPID", SERVICE])?;
    let name = std::fs::read(format!("/proc/{}/comm", pid.trim())).unwrap_or_default();
    if name.trim_ascii_end() == ARCHIVER_PROCESS.to_bytes() {
        systemctl(&["try-restart", "--no-block", SERVICE])?;
    }
    Ok(())
}

/// Has [`restart_archiver`] restart this process. Must be called on the main thread.
pub(super) fn mark_as_archiver() -> io::Result<()> {
    Ok(nix::sys::prctl::set_name(ARCHIVER_PROCESS)?)
}
