//! Temporary directories for decrypted data, which an interrupted command must not leave behind.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};

use etcd_archive::storage::{ScratchDirectory, scratch_in};
use etcd_base::go::path_error;
use etcd_cli::exit::Failure;

/// All files and directories created so far; `None`: signals are not handled yet.
static CREATED: Mutex<Option<Vec<PathBuf>>> = Mutex::new(None);
/// The command may still be creating files.
const REMOVAL_ATTEMPTS: usize = 3;

/// Creates a directory that is removed when it is dropped, or when SIGINT, SIGTERM or SIGHUP ends
/// the process.
pub fn private_scratch(parent: &Path) -> Result<ScratchDirectory, Failure> {
    let mut created = CREATED.lock();
    if created.is_none() {
        handle_signals()?;
    }
    let directory = scratch_in(parent);
    let directory =
        directory.map_err(|error| Failure::error(path_error("mkdir", parent, &error)))?;
    created
        .get_or_insert_default()
        .push(directory.path().to_owned());
    Ok(directory)
}

/// Has files removed if one of those signals ends the process.
pub(crate) fn remove_on_signal(files: &[PathBuf]) -> io::Result<()> {
    let mut created = CREATED.lock();
    if created.is_none() {
        handle_signals()?;
    }
    created.get_or_insert_default().extend_from_slice(files);
    Ok(())
}

/// On a thread of its own, because a restore blocks the command's.
fn handle_signals() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ];
    let mut signals = Vec::new();
    for kind in kinds.into_iter().filter(|kind| !is_ignored(*kind)) {
        let _context = runtime.enter();
        let mut signal = signal(kind)?;
        signals.push(Box::pin(async move { signal.recv().await.map(|()| kind) }));
    }
    if signals.is_empty() {
        // The caller may be inside another runtime, where a drop panics.
        runtime.shutdown_background();
        return Ok(());
    }
    let handle = move || {
        let Some(kind) = runtime
            .block_on(futures_util::future::select_all(signals))
            .0
        else {
            return;
        };
        let created = CREATED.lock();
        for path in created.iter().flatten() {
            let _ = std::fs::remove_file(path);
            let _ = (0..REMOVAL_ATTEMPTS).any(|_| std::fs::remove_dir_all(path).is_ok());
        }
        std::process::exit(128 + kind.as_raw_value());
    };
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(handle)
        .map(drop)
        .map_err(etcd_base::threads::cannot_start)
}

/// As under `nohup`.
fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (kind.as_raw_value() - 1) & 1 == 1)
}
