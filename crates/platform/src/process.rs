//! Child processes.

use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::{getpid, getppid};

/// Makes the kernel send the command SIGTERM when the thread that starts it ends, even by SIGKILL.
pub fn end_with_this_thread(command: &mut Command) {
    let parent = getpid();
    let prepare = move || -> std::io::Result<()> {
        // Some sandboxes refuse it.
        let _ = set_pdeathsig(Signal::SIGTERM);
        if getppid() != parent {
            return Err(Errno::ESRCH.into());
        }
        Ok(())
    };
    // SAFETY: it makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(prepare) };
}
