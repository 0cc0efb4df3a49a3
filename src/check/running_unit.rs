//! What a unit holds at the moment, according to systemd and `/proc`.
//!
//! The configured data directory does not reveal a member that is still looking for its cluster, or
//! that was started with another directory.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use procfs::process::{FDTarget, Process};

use crate::startup::sockets::CLIENT_SOCKET_NAME;
use etcd_config::Unit;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, shell_word};

/// Empty if the unit is stopped, or systemd does not run.
#[derive(Default)]
pub(super) struct RunningUnit {
    pub(super) pid: i32,
    /// The inodes of the main process's sockets.
    pub(super) sockets: Vec<u64>,
    /// The user of the main process, if its descriptors are hidden from this one.
    pub(super) hidden_user: Option<u32>,
    /// The member directory in which the main process has files open.
    pub(super) member_dir: Option<PathBuf>,
    /// The directory in which it has WAL files open.
    pub(super) wal_dir: Option<PathBuf>,
    pub(super) working_directory: PathBuf,
    /// Its root directory, under which the unit's own mounts are visible.
    root: PathBuf,
    /// The client sockets that systemd passes on. They stay open during a restart.
    pub(super) activated: Vec<SocketAddr>,
}

impl RunningUnit {
    pub(super) fn of(unit: &Unit) -> Self {
        Self::named(&unit.stem)
    }

    pub(super) fn named(stem: &str) -> Self {
        let service = format!("{stem}.service");
        let (triggers, socket) = (show(&service, "TriggeredBy"), format!("{stem}.socket"));
        let triggers: BTreeSet<_> = triggers
            .split_whitespace()
            .chain([socket.as_str()])
            .collect();
        let mut running = Self {
            activated: triggers.into_iter().flat_map(client_sockets).collect(),
            ..Self::default()
        };
        let Ok(Ok(process)) = show(&service, "MainPID").parse().map(Process::new) else {
            return running;
        };
        running.pid = process.pid;
        running.root = format!("/proc/{}/root", process.pid).into();
        running.working_directory = process.cwd().unwrap_or_default();
        let descriptors: Vec<_> = process.fd().into_iter().flatten().flatten().collect();
        if descriptors.is_empty() {
            running.hidden_user = process.status().ok().map(|status| status.euid);
        }
        for descriptor in descriptors {
            match descriptor.target {
                FDTarget::Socket(inode) => running.sockets.push(inode),
                FDTarget::Path(path) if is_wal_file(&path) => {
                    running.wal_dir = path.parent().map(Path::to_owned)
                }
                FDTarget::Path(path) if running.member_dir.is_none() => {
                    // As in `member/snap/db`.
                    let member_dir = path.ancestors().take(3).find(|it| it.ends_with("member"));
                    running.member_dir = member_dir.map(Path::to_owned);
                }
                _ => {}
            }
        }
        running
    }

    /// What an absolute path means to the main process.
    pub(super) fn resolve(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }
}

fn is_wal_file(path: &Path) -> bool {
    path.extension()
        .is_some_and(|it| it == "wal" || it == "wal (deleted)")
}

/// Whether systemd cannot load the unit, or has loaded other files than those that are checked.
pub(super) fn load_problem(unit: &Unit) -> Option<Diagnostic> {
    let service = format!("{}.service", unit.stem);
    let state = show(&service, "LoadState");
    let error = |reason: &str, fix: &str| {
        let text = format!("systemd cannot load {service}: {reason}");
        Diagnostic::critical(Code::UnitUnfit, text)
            .with_fix(format!("{fix}, then run systemctl daemon-reload"))
    };
    if let Some((reason, fix)) = unit.load_error() {
        // No restart depends on a unit that systemd does not manage, as while an image is built.
        return Some(error(reason, fix).critical_if(!matches!(&*state, "" | "not-found")));
    }
    let has_failed = matches!(&*state, "bad-setting" | "error" | "masked");
    // For a unit that has failed to load, NeedDaemonReload does not say whether its files have
    // changed.
    let is_outdated = if has_failed {
        verifies(&service)
    } else {
        show(&service, "NeedDaemonReload") == "yes"
    };
    // The state is that of the previous files, and a script may reload after the check.
    if is_outdated {
        let text = format!(
            "the files of {service} have changed, but a restart would still use the previous ones"
        );
        let fix = Fix::run(&["systemctl", "daemon-reload"]).remarking("then check again");
        return Some(Diagnostic::warning(Code::UnitUnfit, text).with_fix(fix));
    }
    has_failed.then(|| {
        let fix = format!(
            "correct what systemd-analyze verify {} reports",
            shell_word(&service)
        );
        error(&format!("its state is {state}"), &fix)
    })
}

/// Whether systemd accepts the unit's current files.
fn verifies(service: &str) -> bool {
    let verified = Command::new("systemd-analyze")
        .args(["verify", "--man=no", service])
        // A file of that name in the working directory would take precedence.
        .current_dir("/")
        .output();
    verified.is_ok_and(|it| it.status.success())
}

fn client_sockets(unit: &str) -> Vec<SocketAddr> {
    if show(unit, "ActiveState") != "active"
        || show(unit, "FileDescriptorName") != CLIENT_SOCKET_NAME
    {
        return Vec::new();
    }
    let address = |line: &str| line.strip_suffix(" (Stream)")?.parse().ok();
    show(unit, "Listen").lines().filter_map(address).collect()
}

/// The value of a property; empty if it is unknown.
fn show(unit: &str, property: &str) -> String {
    let shown = Command::new("systemctl")
        .args(["show", "--value", "--property", property, unit])
        .output();
    let shown = shown.map(|shown| shown.stdout).unwrap_or_default();
    String::from_utf8_lossy(&shown).trim().to_owned()
}
