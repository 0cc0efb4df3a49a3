//! The scheduled verification. `backup verify` runs as a child, so that a crash, an OOM kill or a
//! hang is recorded as a failure.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use crate::member_disk::shared_disk;
use etcd_base::disk::capacity;
use jiff::Timestamp;

use super::settings::BackupSettings;
use crate::backup_details::{LAST_SENT, record_verification};
use crate::print::eprint;
use etcd_archive::Name;
use etcd_base::go::{GoDuration, HumanBytes, path_error};
use etcd_cli::exit::Failure;

const VERIFICATION_MAX: Duration = Duration::from_secs(6 * 3600);
/// The scratch directory may be on the member's disk, which must not fill up.
const VERIFICATION_FREE_BYTES_MIN: u64 = 512 << 20;
/// How much later the child may read the clock.
const START_MAX: Duration = Duration::from_secs(60);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// `packaging/etcd-backup` holds a lock, because runs share the scratch directory.
pub(super) async fn run(settings: &BackupSettings, location: &str) -> Result<(), Failure> {
    let scratch = settings.directory.join(".verify");
    // A killed run leaves a decrypted database.
    let _ = std::fs::remove_dir_all(&scratch);
    let verified = verify(settings, location, &scratch).await;
    let _ = std::fs::remove_dir_all(&scratch);
    let recorded = record_verification(&settings.directory, location, verified.clone().err());
    recorded.map_err(|error| {
        Failure::error(path_error(
            "save the result in",
            &settings.directory,
            &error,
        ))
    })?;
    verified.map_err(|why| Failure::error(format!("the verification failed: {why}")))
}

async fn verify(settings: &BackupSettings, location: &str, scratch: &Path) -> Result<(), String> {
    std::fs::create_dir(scratch).map_err(|error| path_error("mkdir", scratch, &error))?;
    let cannot_run = |error| format!("cannot run etcdutl: {error}");
    let program = std::env::current_exe().map_err(cannot_run)?;
    // A small disk still has room for a small database.
    let floor = VERIFICATION_FREE_BYTES_MIN.min(free_bytes(scratch)? / 2);
    let child = tokio::process::Command::from(settings.command(&program))
        .args(["backup", "verify", "--from", location, "--scratch-dir"])
        .arg(scratch)
        .args(expectations(settings).into_iter().flatten())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(cannot_run)?;
    let output = tokio::select! {
        output = tokio::time::timeout(VERIFICATION_MAX, child.wait_with_output()) => output,
        Err(why) = watch_space(scratch, floor) => return Err(why),
    };
    let output =
        output.map_err(|_| format!("it took more than {}", GoDuration::from(VERIFICATION_MAX)))?;
    let output = output.map_err(cannot_run)?;
    let log = String::from_utf8_lossy(&output.stderr);
    log.lines().for_each(eprint);
    match (output.status.code(), log.trim().lines().next_back()) {
        (Some(0), _) => Ok(()),
        (Some(_), Some(last)) => Err(last.to_owned()),
        _ => Err(format!("etcdutl ended with {}", output.status)),
    }
}

/// The flags that require this host's cluster, up to the last file that its archiver has uploaded.
fn expectations(settings: &BackupSettings) -> Option<[String; 2]> {
    let last_sent = std::fs::read_to_string(settings.directory.join(LAST_SENT)).ok()?;
    let Name::Log(log) = Name::parse(&last_sent)? else {
        return None;
    };
    let age = Timestamp::now().duration_since(log.time).unsigned_abs() + START_MAX;
    Some([
        format!("--timeline={}", log.timeline.cluster_id),
        format!("--max-age={}s", age.as_secs()),
    ])
}

fn free_bytes(path: &Path) -> Result<u64, String> {
    let disk = capacity(path).map_err(|error| path_error("statfs", path, &error))?;
    Ok(shared_disk(path).unwrap_or(disk).free_bytes)
}

/// Fails once less than `floor` bytes are free.
async fn watch_space(path: &Path, floor: u64) -> Result<(), String> {
    while free_bytes(path)? >= floor {
        tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
    }
    Err(format!(
        "less than {} was left in {}: free some space",
        HumanBytes(floor),
        path.display()
    ))
}
