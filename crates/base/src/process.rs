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
}

/// Whether system calls are filtered. A filter cannot be read, and may kill the process for a call
/// that it forbids.
pub fn has_system_call_filter() -> bool {
    filter_count("self") != Some(0)
}

/// Whether there is a filter besides that of the container, as with a unit's `SystemCallFilter=`.
/// Container runtimes let a forbidden call fail, but systemd kills the caller by default.
pub(crate) fn has_own_system_call_filter() -> bool {
    static HAS_OWN: LazyLock<bool> =
        LazyLock::new(|| filter_count("self").unwrap_or(0) > filter_count("1").unwrap_or(0));
    *HAS_OWN
}

fn filter_count(process: &str) -> Option<u32> {
    let status = std::fs::read(format!("/proc/{process}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
    // Before Linux 5.9, there is only the mode, which is 0 without a filter.
    let count = field("Seccomp_filters:").or_else(|| field("Seccomp:"));
    count.map_or(Some(0), |count| count.trim().parse().ok())
}
