//! A command and all processes that it starts, so that they can be terminated together.
//!
//! The command has no process group of its own: that would cut it off from the terminal and from
//! signals to the group of `etcdctl`, and would miss children that start another group. Instead,
//! this process adopts the command's orphans, and finds its descendants in `/proc`.

use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use etcd_cli::exit::Failure;
use nix::errno::Errno;
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid, waitpid};
use nix::unistd::Pid;
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep};

/// Time from SIGTERM to SIGKILL, and from there to giving up.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Shortest time between two listings of the processes.
const LIST_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct ProcessTree {
    command: Child,
    /// Children from before the command, such as those of a shell that has run `exec etcdctl`.
    inherited: Vec<Pid>,
    child_ended: unix::Signal,
}

impl ProcessTree {
    pub(super) fn start(spawn: impl FnOnce() -> Result<Child, Failure>) -> Result<Self, Failure> {
        // Without it, as in some sandboxes, only orphans are missed.
        let _ = set_child_subreaper(true);
        let peek = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        let inherited = match waitid(Id::All, peek) {
            Err(Errno::ECHILD) => Vec::new(),
            _ => children(&processes(), Pid::this())
                .map(|it| it.id)
                .collect(),
        };
        Ok(Self {
            inherited,
            child_ended: unix::signal(SignalKind::child())?,
            command: spawn()?,
        })
    }

    /// Waits for the command itself, and meanwhile reaps the orphans that end.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let command = self.command_id();
        let child_ended = &mut self.child_ended;
        let reap = async {
            while child_ended.recv().await.is_some() {
                sleep(LIST_INTERVAL).await;
                let all = processes();
                for orphan in children(&all, Pid::this()).filter(|it| Some(it.id) != command) {
                    let _ = waitpid(orphan.id, Some(WaitPidFlag::WNOHANG));
                }
            }
        };
        tokio::select! {
            status = self.command.wait() => return status,
            () = reap => {}
        }
        self.command.wait().await
    }

    /// Returns the processes that are left, such as those of another user.
    pub(super) async fn terminate(mut self) -> Vec<Pid> {
        terminate(|| self.running()).await
    }

    pub(super) fn command_id(&self) -> Option<Pid> {
        Some(Pid::from_raw(self.command.id()?.try_into().ok()?))
    }

    /// Parents come first, so that a shell does not continue when its child ends.
    fn running(&mut self) -> Vec<Pid> {
        let _ = self.command.try_wait();
        let all = processes();
        if all.is_empty() {
            return Vec::from_iter(self.command_id());
        }
        let own = children(&all, Pid::this()).filter(|it| !self.inherited.contains(&it.id));
        running_with_descendants(&all, own.collect())
    }
}

/// Terminates the tree of another process, which has died. Its orphans are recognized by `variable`
/// (`NAME=value`) in their environment.
pub(super) async fn terminate_abandoned(command: Option<Pid>, variable: &[u8]) {
    let mut known = Vec::from_iter(command);
    terminate(|| {
        let all = processes();
        let belongs = |it: &&Process| known.contains(&it.id) || it.has_variable(variable);
        known = running_with_descendants(&all, all.iter().filter(belongs).collect());
        known.clone()
    })
    .await;
}

/// Returns the processes that are left.
async fn terminate(mut running: impl FnMut() -> Vec<Pid>) -> Vec<Pid> {
    let signal = |ids: &[Pid], signal: Signal| {
        for id in ids {
            let _ = kill(*id, signal);
        }
    };
    // Only once, so that the processes that a handler starts can clean up.
    let first = running();
    signal(&first, Signal::SIGTERM);
    signal(&first, Signal::SIGCONT);
    let began = Instant::now();
    loop {
        sleep(LIST_INTERVAL).await;
        let left = running();
        if left.is_empty() || began.elapsed() >= 2 * GRACE_PERIOD {
            return left;
        }
        if began.elapsed() >= GRACE_PERIOD {
            signal(&left, Signal::SIGKILL);
        }
    }
}

fn running_with_descendants<'a>(all: &'a [Process], mut found: Vec<&'a Process>) -> Vec<Pid> {
    let mut next = 0;
    while let Some(parent) = found.get(next).map(|it| it.id) {
        let new = Vec::from_iter(children(all, parent).filter(|it| !found.contains(it)));
        found.extend(new);
        next += 1;
    }
    found.retain(|it| !it.has_ended);
    found.into_iter().map(|it| it.id).collect()
}

#[derive(Debug, PartialEq)]
struct Process {
    id: Pid,
    parent: Pid,
    has_ended: bool,
}

impl Process {
    /// Parses `/proc/ID/stat`, in which the name may have any bytes.
    fn parse(stat: &[u8]) -> Option<Self> {
        let stat = String::from_utf8_lossy(stat);
        let id = |text: &str| text.parse().ok().map(Pid::from_raw);
        let fields = Vec::from_iter(stat.rsplit_once(") ")?.1.split(' '));
        let (state, parent, threads) = (*fields.first()?, *fields.get(1)?, *fields.get(17)?);
        Some(Self {
            id: id(stat.split_once(' ')?.0)?,
            parent: id(parent)?,
            // The state is that of the main thread.
            has_ended: state == "Z" && matches!(threads, "0" | "1"),
        })
    }

    fn has_variable(&self, variable: &[u8]) -> bool {
        let environment = std::fs::read(format!("/proc/{}/environ", self.id)).unwrap_or_default();
        environment
            .split(|byte| *byte == 0)
            .any(|it| it == variable)
    }
}

fn read(directory: std::path::PathBuf) -> Option<Process> {
    Process::parse(&std::fs::read(directory.join("stat")).ok()?)
}

/// Whether `/proc` is mounted, and is that of this PID namespace.
pub(super) fn can_list() -> bool {
    read("/proc/self".into()).is_some_and(|own| own.id == Pid::this())
}

fn children(all: &[Process], parent: Pid) -> impl Iterator<Item = &Process> {
    all.iter().filter(move |it| it.parent == parent)
}

/// Empty if `/proc` is missing, or has the IDs of another namespace.
fn processes() -> Vec<Process> {
    if !can_list() {
        return Vec::new();
    }
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let numbered = entries.filter(|it| it.file_name().to_string_lossy().parse::<u32>().is_ok());
    numbered.filter_map(|it| read(it.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_pose_as_other_fields() {
        let parse = |state: &str, threads: u32| {
            let stat = format!("12 (a) Z 1 \n) {state} 7 {}{threads} 0\n", "0 ".repeat(15));
            let process = Process::parse(stat.as_bytes()).unwrap();
            (
                process.id.as_raw(),
                process.parent.as_raw(),
                process.has_ended,
            )
        };
        assert_eq!(parse("S", 1), (12, 7, false));
        assert_eq!(parse("Z", 1), (12, 7, true));
        assert_eq!(parse("Z", 2), (12, 7, false));
    }
}
