//! The members that run on this host. Their processes, not their units' files, tell which data they
//! serve.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use etcd_base::disk::RealDisk;
use etcd_config::Config;
use etcd_config::replacement::{Installation, Invocation, Service};
use etcd_config::table::OPTIONS;
use etcd_platform::diagnostic::shell_path;
use etcd_storage::store::{database_path, locate};
use procfs::process::{FDTarget, Process};

use super::disk::{self, is_same_file};
use super::former::{self, PROGRAM, STATE};
use crate::host::service::{MEMBER, has_systemd, property, systemctl};
use crate::host::{Host, Outcome};

pub(super) const INSTANCES: &str = "etcd@*.service";

/// The main process of a unit.
pub(super) struct MainProcess(Process);

impl MainProcess {
    pub(super) async fn of(host: &Host, unit: &str) -> Outcome<Option<Self>> {
        if !has_systemd(host) {
            return Ok(None);
        }
        let pid = property(unit, "MainPID").await?.parse()?;
        Ok(Process::new(pid).ok().map(Self))
    }

    fn entry(&self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.0.pid).into()
    }

    /// Whether the process was started from the packaged program's path or from its saved copy.
    pub(super) fn is_packaged(&self, host: &Host) -> Outcome<bool> {
        let path = self.0.exe()?.display().to_string();
        let original = PathBuf::from(path.trim_end_matches(" (deleted)"));
        Ok(former::packaged_programs(host).contains(&original) || path.starts_with(STATE))
    }

    pub(super) fn is_current(&self, host: &Host) -> bool {
        is_same_file(&self.entry("exe"), &host.path(PROGRAM))
    }

    pub(super) fn config(&self, host: &Host) -> Outcome<Config> {
        Ok(Installation::current(&host.root).config_of_process(self.0.pid)?)
    }

    pub(super) fn invocation(&self) -> Outcome<Invocation> {
        Ok(Invocation::of_process(self.0.pid)?)
    }

    /// Fails if the process has another database or WAL open than `config` names, as when the
    /// settings were edited without a restart.
    pub(super) fn require_same_data(&self, config: &Config) -> Outcome {
        let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
        for descriptor in self.0.fd()?.flatten() {
            let FDTarget::Path(path) = descriptor.target else {
                continue;
            };
            let expected = match path.file_name().and_then(|it| it.to_str()) {
                Some("db") => database_path(&member_dir),
                Some("state.redb") => locate(&RealDisk, &member_dir),
                Some(name) if name.ends_with(".wal") => wal_dir.join(name),
                _ => continue,
            };
            let open = self.entry(&format!("fd/{}", descriptor.fd));
            // The member may have closed or replaced the file since the descriptors were listed.
            if !is_same_file(&open, &expected) && open.read_link().is_ok_and(|it| it == path) {
                let (path, expected) = (path.display(), expected.display());
                return Err(format!("it has {path} open, but its next start would use another file, {expected}: correct the settings").into());
            }
        }
        Ok(())
    }
}

/// Whether `etcd.service` runs with another program, or with other settings, than its next start
/// would use.
pub(crate) async fn is_restart_pending(host: &Host, next: &Config) -> Outcome<bool> {
    let Some(process) = MainProcess::of(host, MEMBER).await? else {
        return Ok(false);
    };
    let current = process.config(host)?;
    let rows = current.settings.rows().iter().zip(next.settings.rows());
    // Ignore the bootstrap settings, which `etcd cluster` updates while the member runs.
    let mut rows = OPTIONS
        .iter()
        .zip(rows)
        .filter(|(option, _)| !option.name.starts_with("initial-cluster"));
    Ok(!process.is_current(host)
        || host.needs_restart()?
        || rows.any(|(_, (old, new))| old.value != new.value))
}

/// The configuration with which the member runs, if it does and that can be read.
pub(crate) async fn running_config(host: &Host) -> Option<Config> {
    let pid = property(MEMBER, "MainPID").await.ok()?.parse().ok()?;
    Installation::current(&host.root)
        .config_of_process(pid)
        .ok()
}

/// Whether the host has the unit, the process or the data of an etcd other than the packaged
/// member.
pub(crate) async fn has_other_etcd(host: &Host) -> Outcome<bool> {
    let own = MainProcess::of(host, MEMBER)
        .await?
        .map(|process| process.0.pid);
    let is_other_member = |process: &Process| {
        let is_wal = |target| matches!(target, FDTarget::Path(path) if path.extension().is_some_and(|end| end == "wal"));
        Some(process.pid) != own
            && process.stat().is_ok_and(|stat| stat.comm == "etcd")
            && process
                .fd()
                .into_iter()
                .flatten()
                .flatten()
                .any(|descriptor| is_wal(descriptor.target))
    };
    let mut nested = disk::entries(&host.path("/var/lib/etcd"));
    Ok(Installation::current(&host.root).is_upstream()
        || former::has_own_unit(host)
        || ["/etc/kubernetes/manifests/etcd.yaml", "/usr/local/bin/etcd"]
            .map(|path| host.path(path))
            .iter()
            .any(|path| path.exists() && !is_same_file(path, &host.path(PROGRAM)))
        || nested.any(|entry| entry.join("member").exists())
        || has_systemd(host)
            && procfs::process::all_processes()?
                .flatten()
                .any(|process| is_other_member(&process)))
}

/// Whether a unit is known to run an etcd that no package owns, such as that of a tarball.
pub(super) fn runs_other_program(host: &Host, service: &Service) -> bool {
    // These directories are systemd's search path. `join` ignores them if the program's path is
    // absolute.
    let path = |program: &PathBuf| {
        let paths = ["/usr/local/bin", "/usr/bin"]
            .map(|it| host.path(&Path::new(it).join(program).to_string_lossy()));
        paths.into_iter().find(|it| it.exists())
    };
    let is_packaged = |program: &Path| {
        let mut packaged = former::packaged_programs(host).into_iter();
        packaged.any(|it| is_same_file(program, &it))
    };
    let program = service.program.as_ref().and_then(path);
    program.is_some_and(|it| !is_packaged(&it))
}

/// Fails if the unit under which a member was started deletes its data at a stop. A reload does not
/// lift that.
pub(super) fn require_persistence(service: &Service) -> Outcome {
    for path in service.config.member.canonical_dirs() {
        if let Some((setting, _)) = service.unit.discards(&path) {
            return Err(format!(
                "systemd deletes {} when the member stops, because it was started with {setting}. In a cluster, \
                 replace the member. For a single one, run etcdctl snapshot save, stop it, and run etcdutl snapshot restore \
                 --data-dir {} with its name, peer URL and WAL directory, as its user",
                path.display(),
                shell_path(&service.config.member.data_dir)
            )
            .into());
        }
    }
    Ok(())
}

/// Replaces each pattern with the started units that match it, and omits duplicates.
pub(super) async fn expand(
    host: &Host,
    units: impl IntoIterator<Item = impl AsRef<str>>,
) -> Outcome<Vec<String>> {
    let mut expanded = BTreeSet::new();
    for unit in units.into_iter().filter(|_| has_systemd(host)) {
        let (unit, states) = (unit.as_ref(), "--state=active,activating,reloading");
        let listed = if unit.contains('*') {
            systemctl(&[
                "list-units",
                "--plain",
                "--full",
                "--no-legend",
                states,
                unit,
            ])
            .await?
        } else {
            unit.to_owned()
        };
        expanded.extend(
            listed
                .lines()
                .filter_map(|it| Some(it.split_whitespace().next()?.to_owned())),
        );
    }
    Ok(expanded.into_iter().collect())
}

/// Whether Debian's `policy-rc.d` lets packages take an action.
pub(super) fn is_permitted(host: &Host, unit: &str, action: &str) -> bool {
    let status = std::process::Command::new(host.path("/usr/sbin/policy-rc.d"))
        .args([unit, action])
        .status();
    status.map_or(true, |it| matches!(it.code(), Some(0 | 104)))
}
