//! Opens a snapshot, or the database of a stopped member in bbolt or native format.

use std::fs::{File as OsFile, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::print::eprint;
use etcd_archive::PathError;
use etcd_base::disk::{RealDisk, StagedFile};
use etcd_cli::Invocation;
use etcd_cli::exit::Failure;
use etcd_platform::logging::{Level, Line, log};
use etcd_storage::bbolt::{BboltError, File};
use etcd_storage::store::{self, Loaded, PAGE_CACHE_BYTES, Store, StoreError};

use super::diagnosis::{self, InvalidSnapshot};

/// Interval between attempts to lock a file.
const LOCK_INTERVAL: Duration = Duration::from_millis(50);
/// The exit code of a Go program after a panic.
const PANIC_CODE: u8 = 2;

/// Why a database was not opened. The texts are those that etcd logs.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    /// Another process keeps it locked.
    #[error("timeout")]
    InUse,
    #[error(transparent)]
    File(#[from] PathError),
    #[error("invalid database: {0}")]
    Invalid(#[from] InvalidSnapshot),
    #[error(transparent)]
    Bbolt(#[from] BboltError),
}

/// An open database.
pub(super) enum Database {
    /// A database of upstream etcd, locked while this exists.
    Upstream(UpstreamFile),
    /// A database of this server.
    Native(Box<(Store, Loaded)>),
}

/// A locked bbolt file.
pub(super) struct UpstreamFile {
    pub(super) file: File,
    _lock: OsFile,
}

/// The path of a member's database, in either format.
pub(super) fn path_of(data_dir: &str) -> PathBuf {
    let member_dir = Path::new(data_dir).join("member");
    if Store::exists(&RealDisk, &member_dir) {
        store::locate(&RealDisk, &member_dir)
    } else {
        store::database_path(&member_dir)
    }
}

pub(super) fn is_native(path: &Path) -> bool {
    store::is_native(&RealDisk, path)
}

/// Fails with `stat x: no such file or directory` if a file does not exist.
pub(super) fn require_file(path: &Path) -> Result<(), PathError> {
    path.metadata()
        .map_err(|error| PathError::new("stat", path, error))?;
    Ok(())
}

/// Opens the database of a stopped member, to change it.
pub(super) fn open_member(invocation: &Invocation, data_dir: &str) -> Result<Database, Failure> {
    let member_dir = std::path::absolute(data_dir)
        .map_err(Failure::error)?
        .join("member");
    let (path, deadline) = (path_of(data_dir), deadline(invocation));
    let opened = if Store::exists(&RealDisk, &member_dir) {
        open_native(deadline, || {
            Store::open(Arc::new(RealDisk), &member_dir, PAGE_CACHE_BYTES)
        })?
    } else {
        open_upstream(&path, deadline)
    };
    or_panic(opened, &path, false)
}

/// Opens a snapshot, a database or a copy of one, to read it.
pub(super) fn open_file(invocation: &Invocation, path: &Path) -> Result<Database, Failure> {
    let opened = if is_native(path) {
        open_native(deadline(invocation), || Store::open_copy(&RealDisk, path))?
    } else {
        open_upstream(path, deadline(invocation))
    };
    or_panic(opened, path, true)
}

/// Until when to wait for the lock of a database.
fn deadline(invocation: &Invocation) -> Option<Instant> {
    let timeout = invocation.flags.duration("timeout");
    (!timeout.is_zero()).then(|| Instant::now() + timeout)
}

/// etcd panics if it does not get the lock or the file is not a database; this fails in the same
/// way, but without a stack trace. `quiet` suppresses the log line.
fn or_panic(
    opened: Result<Database, OpenError>,
    path: &Path,
    quiet: bool,
) -> Result<Database, Failure> {
    opened.map_err(|error| {
        if !quiet {
            let line = Line::new(Level::Panic, "failed to open database");
            log(line
                .display("path", path.display())
                .display("error", &error));
        }
        eprint("panic: failed to open database");
        Failure::new(
            PANIC_CODE,
            match error {
                OpenError::InUse => format!("{} is in use: stop its etcd first", path.display()),
                _ => error.to_string(),
            },
        )
    })
}

fn open_native(
    deadline: Option<Instant>,
    open: impl Fn() -> Result<(Store, Loaded), StoreError>,
) -> Result<Result<Database, OpenError>, Failure> {
    loop {
        match open() {
            Ok(opened) => return Ok(Ok(Database::Native(Box::new(opened)))),
            Err(StoreError::InUse(_)) if is_over(deadline) => return Ok(Err(OpenError::InUse)),
            Err(StoreError::InUse(_)) => std::thread::sleep(LOCK_INTERVAL),
            Err(error) => return Err(Failure::error(error)),
        }
    }
}

pub(super) fn open_upstream(path: &Path, deadline: Option<Instant>) -> Result<Database, OpenError> {
    // NFS grants an exclusive lock only on a file that is open for writing.
    let writable = OsFile::options().read(true).write(true).open(path);
    let try_lock = if writable.is_ok() {
        OsFile::try_lock
    } else {
        OsFile::try_lock_shared
    };
    let lock = writable.or_else(|_| OsFile::open(path));
    let lock = lock.map_err(|error| PathError::new("open", path, error))?;
    loop {
        // bbolt uses `flock` as well, unlike the rest of etcd, which uses record locks.
        match try_lock(&lock) {
            Ok(()) => break,
            Err(TryLockError::WouldBlock) if is_over(deadline) => return Err(OpenError::InUse),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_INTERVAL),
            Err(TryLockError::Error(error)) => {
                return Err(PathError::new("flock", path, error).into());
            }
        }
    }
    diagnosis::check(path, false)?;
    let file = File::open(&RealDisk, path)?;
    Ok(Database::Upstream(UpstreamFile { file, _lock: lock }))
}

impl UpstreamFile {
    /// Closes the file first, because an SMB share does not replace an open one.
    pub(super) fn replace(self, copy: StagedFile) -> std::io::Result<()> {
        drop(self);
        copy.install()
    }
}

fn is_over(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| Instant::now() >= deadline)
}
