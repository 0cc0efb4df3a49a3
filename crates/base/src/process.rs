//! What would kill this process, but not a Go program: stray signals, and filtered system calls.

use std::sync::LazyLock;

use libc::c_int;

/// With the real-time signals, these are the ones that are fatal by default and that Go ignores.
const STRAY_SIGNALS: [c_int; 9] = [
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGALRM,
    libc::SIGXCPU,
    libc::SIGXFSZ,
    libc::SIGVTALRM,
    libc::SIGPROF,
    libc::SIGIO,
    libc::SIGPWR,
];

/// Lets the process survive the signals that etcd survives, such as logrotate's SIGUSR1.
pub fn ignore_stray_signals() {
    // Unlike `SIG_IGN`, a handler is not inherited by the programs that this one runs.
    extern "C" fn ignore(_: c_int) {}

    // SAFETY: all zeros are a valid action, with an empty mask.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = ignore as extern "C" fn(c_int) as usize;
    action.sa_flags = libc::SA_RESTART;
    for signal in (STRAY_SIGNALS.into_iter()).chain(libc::SIGRTMIN()..=libc::SIGRTMAX()) {
        // SAFETY: the action is valid, and its handler does nothing.
        unsafe { libc::sigaction(signal, &action, std::ptr::null_mut()) };
    }
    // SAFETY: restores the default. If the parent has ignored it, children leave no exit status.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) };
}

/// Whether the process would survive a system call. A seccomp filter cannot be read, and systemd's
/// kills the caller by default, so under a filter a child process tries the call.
///
/// # Safety
///
/// `call` must only make system calls, because it may run after a fork of a process with threads.
pub unsafe fn survives(call: impl FnOnce()) -> bool {
    // SAFETY: none of these calls takes a pointer, except that to `status`. The child runs nothing
    // but system calls.
    unsafe {
        if libc::prctl(libc::PR_GET_SECCOMP) <= 0 {
            return true;
        }
        let child = libc::fork();
        if child == 0 {
            // The child has all secrets, and must not leave a core dump.
            libc::prctl(libc::PR_SET_DUMPABLE, 0);
            call();
            libc::_exit(0);
        }
        let mut status = 0;
        child > 0 && libc::waitpid(child, &mut status, 0) == child && libc::WIFEXITED(status)
    }
}

/// Whether this is root, and may try `chown`, which `SystemCallFilter=~@privileged` forbids.
pub(crate) fn may_change_owners() -> bool {
    // SAFETY: a system call that fails for its descriptor.
    static MAY: LazyLock<bool> =
        LazyLock::new(|| unsafe { survives(|| _ = libc::fchown(-1, !0, !0)) });
    nix::unistd::geteuid().is_root() && *MAY
}

/// Whether this process may try to access files as another user.
pub fn may_change_file_user() -> bool {
    // SAFETY: a system call that ignores an invalid ID.
    static MAY: LazyLock<bool> = LazyLock::new(|| unsafe { survives(|| _ = libc::setfsuid(!0)) });
    *MAY
}
