//! The files that the scripts have saved before unpacking, and the drop-in that carries their
//! settings over.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use etcd_config::host_root;
use etcd_config::replacement::{
    DEBIAN_UNIT, DROP_IN, ENVIRONMENT_FILES, FEDORA_UNIT, Installation, VENDOR_UNIT,
};
use etcd_pki::files;

use super::disk;
use crate::host::service::{has_systemd, systemctl};
use crate::host::{Host, Outcome};
use crate::report::say;

/// The directory with the saved files, each under its original path. An empty file means that the
/// original did not exist.
pub(super) const STATE: &str = "/var/lib/etcd-package";
/// `etcd.service` does not start while this exists.
pub(super) const UNFINISHED: &str = "/var/lib/etcd-package/unfinished";
/// The directory that keeps the operator's replaced files until the package is removed.
pub(super) const KEPT: &str = "/var/lib/etcd-package.kept";
pub(super) const PROGRAM: &str = "/usr/bin/etcd";
pub(super) const OWN_UNIT: &str = "/etc/systemd/system/etcd.service";
/// Overrides the packaged unit. It is a copy of the previous one if it starts with [`COPY_HEADER`].
const LOCAL_UNIT: &str = "/usr/local/lib/systemd/system/etcd.service";
const COPY_HEADER: &[u8] = b"# Temporary copy by the etcd package";
/// Markers that name the previous package, whose unit may already be gone.
const DISTRIBUTIONS: [(&str, &str); 2] = [("debian", DEBIAN_UNIT), ("fedora", FEDORA_UNIT)];
const TEMPLATE: &str = "/usr/lib/systemd/system/etcd@.service";

/// The host as it was before the package operation.
pub(super) fn installation(host: &Host) -> Outcome<Installation> {
    let mut former = Installation::current(&host.root).with_own_unit();
    for path in [VENDOR_UNIT, TEMPLATE, DROP_IN]
        .into_iter()
        .chain(ENVIRONMENT_FILES)
    {
        if let Some(saved) = files::read(&host.path(&format!("{STATE}{path}")))? {
            former = former.with(path, saved);
        }
    }
    for (marker, unit) in DISTRIBUTIONS {
        if host.path(STATE).join(marker).exists() && !former.is_upstream() {
            former = former.with(VENDOR_UNIT, unit);
        }
    }
    Ok(former)
}

/// The member directories on the host, if a removed .deb has left no unit, so that [`installation`]
/// has Debian's. Other vendors' packages have the same name.
pub(super) fn members_of_unknown_unit(host: &Host) -> Outcome<Vec<PathBuf>> {
    let listed = files::read_text(&host.path(STATE).join("debian"))?;
    let listed = listed.filter(|_| !host.path(&format!("{STATE}{VENDOR_UNIT}")).exists());
    let members = listed.iter().flat_map(|it| it.lines());
    Ok(members
        .map(|it| host.path(it))
        .filter(|it| it.exists())
        .collect())
}

/// The same as [`installation`], but without a unit in `/etc` that the next package has brought.
pub(super) fn installation_before_rollback(host: &Host) -> Outcome<Installation> {
    let mut former = installation(host)?;
    if host.path(STATE).join("had-no-own-unit").exists() {
        former = former.with(OWN_UNIT, "");
    }
    Ok(former)
}

/// Returns the evidence of an unpackaged etcd that `preinst` found during a first installation, if
/// any.
pub(super) fn other_etcd(host: &Host) -> Outcome<Option<String>> {
    Ok(kind(host)?.strip_prefix("other ").map(str::to_owned))
}

/// Whether `preinst` found no etcd at all.
pub(super) fn was_empty(host: &Host) -> Outcome<bool> {
    Ok(kind(host)? == "empty")
}

/// The record of `preinst`: the kind of host, and after a space any evidence of another etcd.
fn kind(host: &Host) -> Outcome<String> {
    let record = files::read_text(&host.path(STATE).join("kind"))?;
    Ok(record.unwrap_or_default().trim().to_owned())
}

/// The paths in one of the lists that `preinst` keeps until the package is removed.
pub(super) fn kept_list(host: &Host, name: &str) -> Outcome<Vec<String>> {
    let list = files::read_text(&host.path(KEPT).join(name))?.unwrap_or_default();
    Ok(list.lines().map(str::to_owned).collect())
}

/// Whether a path existed before the first installation, on a host with another etcd.
pub(super) fn was_there_before(host: &Host, path: &str) -> Outcome<bool> {
    Ok(kept_list(host, "existing")?.iter().any(|it| it == path))
}

/// Whether the first installation found another etcd.
pub(super) fn had_other_etcd(host: &Host) -> bool {
    is_kept(host, "/existing")
}

pub(super) fn is_kept(host: &Host, path: &str) -> bool {
    disk::is_present(&host.path(&format!("{KEPT}{path}")))
}

/// The paths at which this package, or the one that it replaces or that replaces it, has its
/// server.
pub(super) fn packaged_programs(host: &Host) -> Vec<PathBuf> {
    let other = std::fs::read_to_string(host.path(KEPT).join("server")).unwrap_or_default();
    let paths = other.lines().chain([PROGRAM]);
    paths.map(|path| host.path(path)).collect()
}

pub(super) fn replaces_program(host: &Host) -> bool {
    host.path(&format!("{STATE}{PROGRAM}")).exists()
}

/// The units that may run the replaced program; for a template, the pattern of its instances.
pub(super) fn member_units(host: &Host) -> Outcome<Vec<String>> {
    let paths = files::read_text(&host.path(STATE).join("units"))?.unwrap_or_default();
    let names = paths.lines().filter_map(|it| it.rsplit('/').next());
    // etcd2.service is an alias of etcd.service.
    let names = names.filter(|it| *it != "etcd2.service");
    Ok(names.map(|it| it.replace("@.", "@*.")).collect())
}

/// Whether `etcd.service` is the operator's file, which no package replaces.
pub(super) fn has_own_unit(host: &Host) -> bool {
    [OWN_UNIT, LOCAL_UNIT]
        .iter()
        .any(|it| host.path(it).is_file())
}

/// Executes the program that an unfinished installation has replaced, so that no start converts
/// data before the checks have passed. Returns `None` if there is no such program, or if the new
/// program handles these arguments.
pub fn run_previous_program() -> Option<ExitCode> {
    let below_root = |path: &str| host_root().join(path.trim_start_matches('/'));
    let previous = below_root(&format!("{STATE}{PROGRAM}"));
    let first = std::env::args_os().nth(1).unwrap_or_default();
    if first == "config"
        || first == "--version"
        || !previous.exists()
        || std::env::current_exe().ok()? != below_root(PROGRAM)
    {
        return None;
    }
    say(format_args!(
        "the installation of the etcd package has not finished: running {}",
        previous.display()
    ));
    let error = Command::new(&previous)
        .arg0(PROGRAM)
        .args(std::env::args_os().skip(1))
        .exec();
    say(format_args!(
        "Error: {error}: finish the installation, or undo it"
    ));
    Some(ExitCode::FAILURE)
}

/// Runs `command` with the packaged unit in effect. If the command fails while the previous program
/// is still saved, the previous unit is restored.
pub(super) async fn without_previous_unit(
    host: &Host,
    command: impl Future<Output = Outcome>,
) -> Outcome {
    if host.is_dry_run() {
        return command.await;
    }
    let unit = host.path(LOCAL_UNIT);
    let inactive = files::with_suffix(&unit, ".inactive");
    if files::read(&unit)?.is_some_and(|it| it.starts_with(COPY_HEADER)) {
        files::rename(&unit, &inactive)?;
    }
    let outcome = command.await;
    if inactive.exists() && outcome.is_err() && replaces_program(host) {
        // Restore the drop-in first, because the previous unit may need it to find its data.
        let saved = files::read_text(&host.path(&format!("{STATE}{DROP_IN}")))?;
        write_drop_in(host, &saved.unwrap_or_default()).await?;
        files::rename(&inactive, &unit)?;
        reload(host).await?;
    } else if inactive.exists() {
        files::remove(&inactive)?;
    }
    outcome
}

pub(super) fn is_unfinished(host: &Host) -> bool {
    host.path(UNFINISHED).exists()
}

pub(super) async fn block_starts(host: &Host) -> Outcome {
    if is_unfinished(host) {
        return Ok(());
    }
    host.step(
        "keep etcd.service from starting until the installation has finished",
        async { disk::write(host, &host.path(UNFINISHED), "", 0o644) },
    )
    .await
}

pub(super) fn forget(host: &Host) -> Outcome {
    let state = host.path(STATE);
    let obsolete = files::with_suffix(&state, ".obsolete");
    if !host.is_dry_run() && state.exists() {
        // Rename first to make the removal atomic: a subset of the files would describe a unit that
        // never existed.
        files::remove(&obsolete)?;
        files::rename(&state, &obsolete)?;
        files::remove(&obsolete)?;
    }
    Ok(())
}

/// Writes the drop-in, or removes it if `contents` is empty, and reloads systemd.
pub(super) async fn write_drop_in(host: &Host, contents: &str) -> Outcome {
    let path = host.path(DROP_IN);
    if files::read_text(&path)?.unwrap_or_default() != contents {
        if contents.is_empty() {
            host.step(format!("remove {DROP_IN}"), async {
                Ok(files::remove(&path)?)
            })
            .await?;
        } else {
            let what = format!("keep the member's data directory and settings with {DROP_IN}");
            host.step(what, async { disk::write(host, &path, contents, 0o644) })
                .await?;
        }
    }
    reload(host).await
}

pub(super) async fn reload(host: &Host) -> Outcome {
    if has_systemd(host) && !host.is_dry_run() {
        systemctl(&["daemon-reload"]).await?;
    }
    Ok(())
}
