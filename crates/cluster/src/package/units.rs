//! Stops, starts and restarts the package's units around an operation. A unit that fails gets a
//! note, because it must not leave the package half installed. `install` restarts the members.

use super::disk;
use super::former::{self, PROGRAM};
use super::running::{INSTANCES, MainProcess, expand, is_permitted};
use crate::host::service::{self, MEMBER, SOCKET, has_systemd, property, systemctl};
use crate::host::{Host, Outcome};
use etcd_pki::files;

const BACKUP: &str = "etcd-backup.service";
pub(super) const BACKUP_TIMER: &str = "etcd-backup.timer";
const VERIFICATION: &str = "etcd-archive-verify.service";
const VERIFICATION_TIMER: &str = "etcd-archive-verify.timer";
/// The services other than members that run the server's program.
pub(super) const DAEMONS: [&str; 3] = [
    "etcd-gateway.service",
    "etcd-grpc-proxy.service",
    service::AGENT,
];
/// `preinst` leaves this if the package was removed, which stopped units but left them enabled.
const REINSTALLED: &str = "/run/etcd-server.reinstalled";

/// Those of the units whose file or program is the package's. An operator's unit can have the same
/// name.
pub(super) async fn owned(host: &Host, units: &[impl AsRef<str>]) -> Outcome<Vec<String>> {
    let mut owned = Vec::new();
    for unit in expand(host, units).await? {
        let file = property(&unit, "FragmentPath").await?;
        let file = file.trim_start_matches("/usr");
        let service = unit
            .replace(".timer", ".service")
            .replace(".socket", ".service");
        let is_ours = |it: MainProcess| {
            it.is_current(host)
                || it.is_packaged(host).unwrap_or(false) && !former::is_kept(host, PROGRAM)
        };
        if file.starts_with("/lib/") && !former::is_kept(host, file)
            || property(&service, "ExecStart")
                .await?
                .contains("/usr/libexec/etcd/")
            || MainProcess::of(host, &service).await?.is_some_and(is_ours)
        {
            owned.push(unit);
        }
    }
    Ok(owned)
}

/// Stops the units that upstream's packages lack. A timer fails if its unit vanishes.
pub(super) async fn stop_additions(host: &Host) {
    let backups = [
        VERIFICATION_TIMER,
        VERIFICATION,
        BACKUP_TIMER,
        "etcd-backup-boot.service",
        "etcd-backup-now.service",
        BACKUP,
    ];
    apply(host, "stop", &[&backups[..], &DAEMONS].concat()).await;
    if has_systemd(host) && !host.is_dry_run() {
        // The stop may have interrupted a verification. This fails if the unit is not loaded.
        let _ = systemctl(&["reset-failed", VERIFICATION]).await;
    }
}

pub(super) async fn stop_members(host: &Host) {
    apply(host, "stop", &[SOCKET, MEMBER, INSTANCES]).await;
}

pub(super) async fn restart_daemons(host: &Host) {
    apply(host, "try-restart", &DAEMONS).await;
}

/// Restarts a running archiver without waiting for its store, and schedules the verification.
pub(super) async fn restart_backups(host: &Host) -> Outcome {
    if owned(host, &[BACKUP]).await?.is_empty() {
        return Ok(());
    }
    if is_permitted(host, BACKUP, "restart") {
        note_failure(host, backup_setup(host, "restart"));
    } else if is_permitted(host, VERIFICATION_TIMER, "start") {
        note_failure(host, backup_setup(host, "schedule"));
    }
    Ok(())
}

pub(super) fn backup_setup(host: &Host, verb: &str) -> Outcome {
    disk::output(host.path("/usr/libexec/etcd/etcd-backup-setup"), [verb]).map(drop)
}

/// The last step of `postinst`, whose first argument is `action`.
pub(super) async fn resume(host: &Host, action: &str) -> Outcome {
    if action == "configure" {
        restart_backups(host).await?;
        restart_daemons(host).await;
    }
    let marker = host.path(REINSTALLED);
    if has_systemd(host) && (marker.exists() || action == "abort-remove") {
        files::remove(&marker)?;
        start_enabled(host).await?;
    }
    Ok(())
}

async fn start_enabled(host: &Host) -> Outcome {
    for instance in enabled_instances(host) {
        if is_permitted(host, &instance, "start") {
            note_failure(host, systemctl(&["start", "--no-block", &instance]).await);
        }
    }
    for unit in [BACKUP_TIMER].into_iter().chain(DAEMONS) {
        if service::is_enabled(unit).await? {
            apply(host, "start", &[unit]).await;
        }
    }
    Ok(())
}

/// systemd lists only loaded instances, so these are taken from the links that enable them.
fn enabled_instances(host: &Host) -> Vec<String> {
    disk::entries(&host.path("/etc/systemd/system"))
        .filter(|path| path.extension().is_some_and(|it| it == "wants"))
        .flat_map(|directory| disk::entries(&directory))
        .filter_map(|link| link.file_name()?.to_str().map(str::to_owned))
        .filter(|name| name.starts_with("etcd@") && name.ends_with(".service"))
        .filter(|name| name != "etcd@.service")
        .collect()
}

/// Runs `systemctl VERB` for those of the units that the package owns and `policy-rc.d` permits.
async fn apply(host: &Host, verb: &str, units: &[&str]) {
    let applied = async {
        let owned = owned(host, units).await?;
        let permitted = owned.iter().filter(|unit| is_permitted(host, unit, verb));
        let mut arguments = vec![verb];
        arguments.extend(permitted.map(String::as_str));
        if arguments.len() > 1 && !host.is_dry_run() {
            systemctl(&arguments).await?;
        }
        Ok(())
    };
    note_failure(host, applied.await);
}

pub(super) fn note_failure<T>(host: &Host, outcome: Outcome<T>) {
    if let Err(error) = outcome {
        host.report.note(error.to_string());
    }
}
