//! A process that ends the command of `lock` and what that has started, if `etcdctl` is killed.
//!
//! The guard is the command's sibling, so the command's parent, terminal and exit status do not
//! depend on it. It reads the lock's key, a zero byte and the command's ID from a pipe. `etcdctl`
//! kills the guard before it closes that pipe, so the end of the input means that `etcdctl` died.

use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use etcd_cli::exit::Failure;
use etcd_platform::process::end_with_this_thread;
use nix::unistd::Pid;

use super::process_tree::{can_list, terminate_abandoned};

/// The program name under which `lock` acts as the guard. `killall etcdctl` does not match it.
pub(super) const NAME: &str = "lock-guard";
/// Marks the command's processes: they inherit it, and the key contains the ID of the lease.
pub(super) const KEY_VARIABLE: &str = "ETCD_LOCK_KEY";

/// `None` if the guard cannot start, or would find no process in `/proc`.
pub(super) struct LockGuard(Option<Child>);

impl LockGuard {
    pub(super) fn start(key: &[u8]) -> Self {
        let mut command = Command::new("/proc/self/exe");
        // Its own group keeps the terminal's signals away.
        command.arg0(NAME).arg("lock").process_group(0);
        command.stdin(Stdio::piped());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let mut guard = Self(can_list().then(|| command.spawn().ok()).flatten());
        guard.send(key);
        guard.send(b"\0");
        guard
    }

    /// Without a guard, the kernel ends at least the command. With one, it must not: the guard
    /// finds the other processes below the command.
    pub(super) fn prepare(&self, command: &mut Command) {
        if self.0.is_none() {
            end_with_this_thread(command);
        }
    }

    pub(super) fn set_command(&mut self, id: Option<Pid>) {
        self.send(id.map(|id| id.to_string()).unwrap_or_default().as_bytes());
    }

    fn send(&mut self, bytes: &[u8]) {
        if let Some(pipe) = self.0.as_mut().and_then(|child| child.stdin.as_mut()) {
            let _ = pipe.write_all(bytes);
        }
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        // A guard that has ended may have been reaped with the orphans, which frees its ID.
        if let Some(child) = &mut self.0
            && matches!(child.try_wait(), Ok(None))
            && child.kill().is_ok()
        {
            let _ = child.wait();
        }
    }
}

/// The guard's side.
pub(super) async fn run() -> Result<(), Failure> {
    // `etcdctl` survives these signals, so its guard must too.
    let _ignored = crate::signals::ended_by_user()?;
    let mut input = Vec::new();
    std::io::stdin().read_to_end(&mut input)?;
    if let Some(end) = input.iter().position(|byte| *byte == 0) {
        let variable = [KEY_VARIABLE.as_bytes(), b"=", &input[..end]].concat();
        let command = String::from_utf8_lossy(&input[end + 1..]).parse().ok();
        terminate_abandoned(command.map(Pid::from_raw), &variable).await;
    }
    Ok(())
}
