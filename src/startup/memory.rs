//! `--memory-mlock`: locks the process in RAM.

use std::io;

use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use procfs::process::Process;

use etcd_base::go::os_error_text;
use etcd_config::{Config, unusable_predecessor};
use etcd_platform::logging;

/// The number of `CAP_IPC_LOCK`, which lifts the limit on locked memory.
const LOCK_CAPABILITY: u32 = 14;

#[derive(Debug, thiserror::Error)]
pub(crate) enum MemoryLockError {
    #[error(
        "--memory-mlock needs an unlimited amount of locked memory, and the limit is {limit_bytes} bytes: set \
         LimitMEMLOCK=infinity in the unit"
    )]
    Limited { limit_bytes: u64 },
    #[error("--memory-mlock: mlockall: {}", os_error_text(.0))]
    Failed(io::Error),
}

pub(crate) fn lock_if_configured(config: &Config) -> Result<(), MemoryLockError> {
    if config.storage.memory_mlock
        && let Err(error) = lock()
    {
        let warning = unusable_predecessor(&config.settings, "memory-mlock", &error.to_string());
        logging::emit(warning.ok_or(error)?);
    }
    Ok(())
}

/// Locks all current and future pages when they are first used; memory that is only reserved costs
/// nothing.
///
/// With a limit, some later allocation would fail and end the process, so a limit is an error at
/// startup.
fn lock() -> Result<(), MemoryLockError> {
    let unlimited = RLIM_INFINITY;
    // Raise the limit in case the process is allowed to.
    let _ = setrlimit(Resource::RLIMIT_MEMLOCK, unlimited, unlimited);
    let (limit, _) = getrlimit(Resource::RLIMIT_MEMLOCK).unwrap_or((0, 0));
    let status = Process::myself().and_then(|process| process.status());
    let is_exempt = status.is_ok_and(|status| status.capeff >> LOCK_CAPABILITY & 1 == 1);
    if limit != unlimited && !is_exempt {
        return Err(MemoryLockError::Limited { limit_bytes: limit });
    }
    let as_used = MlockAllFlags::from_bits_retain(libc::MCL_ONFAULT);
    let flags = MlockAllFlags::MCL_CURRENT | MlockAllFlags::MCL_FUTURE | as_used;
    mlockall(flags).map_err(|errno| MemoryLockError::Failed(errno.into()))
}
