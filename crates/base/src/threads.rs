//! How many threads a process starts, those that nobody else joins, and why one cannot start.

use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::thread::{Builder, JoinHandle};

use parking_lot::Mutex;

use crate::go::os_error_text;

/// Pools are sized for at most this many CPUs, because containers limit the number of tasks.
const CPUS_MAX: usize = 12;

static BACKGROUND: Mutex<Vec<JoinHandle<()>>> = Mutex::new(Vec::new());

/// The number of CPUs for which pools are sized.
pub fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, |cpus| cpus.get().min(CPUS_MAX))
}

/// The size of an async runtime. `TOKIO_WORKER_THREADS` overrides it.
pub fn workers() -> usize {
    let configured = std::env::var("TOKIO_WORKER_THREADS").ok();
    let configured = configured.and_then(|text| text.parse().ok());
    configured.filter(|count| *count > 0).unwrap_or_else(cpus)
}

/// Runs a job on a new thread, which [`join_background`] waits for.
pub fn spawn_background(name: &str, job: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = Builder::new()
        .name(name.to_owned())
        .spawn(job)
        .map_err(cannot_start)?;
    let mut threads = BACKGROUND.lock();
    threads.retain(|thread| !thread.is_finished());
    threads.push(thread);
    Ok(())
}

/// Waits for all background jobs, including those that they start.
pub fn join_background() {
    let next = || BACKGROUND.lock().pop();
    while let Some(thread) = next() {
        // The panic hook has reported a panic.
        let _ = thread.join();
    }
}

/// Adds the likely cause and its remedy to the error of starting a thread.
pub fn cannot_start(error: io::Error) -> io::Error {
    let cause = match error.raw_os_error() {
        // The C library falls back to `clone` only if `clone3` is reported as unknown.
        Some(libc::EPERM) => {
            "; a seccomp filter rejects the system call clone3, as that of Docker before 20.10.10 \
             does: upgrade the container runtime, or allow clone3 in its profile"
        }
        Some(libc::EAGAIN | libc::ENOMEM) => {
            "; a limit on tasks or memory is reached: raise TasksMax= of the unit, the container's \
             limit on processes, or ulimit -u"
        }
        _ => "",
    };
    let text = os_error_text(&error);
    io::Error::other(format!("cannot start a thread: {text}{cause}"))
}

/// The error behind a panic with which tokio or the standard library reports that a thread cannot
/// start. tokio starts threads on demand, and has no other way to report it.
pub fn failed_start(panic: &PanicHookInfo<'_>) -> Option<io::Error> {
    let text = panic.payload().downcast_ref::<String>()?;
    let prefixes = ["OS can't spawn worker thread", "failed to spawn thread"];
    let error = prefixes.iter().find_map(|it| text.strip_prefix(it))?;
    let mut numbers = error.split(|it: char| !it.is_ascii_digit());
    let number = numbers.find_map(|it| it.parse().ok())?;
    Some(cannot_start(io::Error::from_raw_os_error(number)))
}

/// Makes a [`failed_start`] end the process like any other error.
pub fn exit_on_failed_start() {
    let other = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let Some(error) = failed_start(panic) else {
            return other(panic);
        };
        // If stderr is closed, there is nowhere left to report it.
        let _ = writeln!(io::stderr(), "Error: {error}");
        std::process::exit(1);
    }));
}
