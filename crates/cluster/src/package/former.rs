//! The files that the scripts have saved before unpacking, and the drop-in that carries their settings over.

use etcd_base::disk::parent_of;
use etcd_config::replacement::{
    DEBIAN_UNIT, DROP_IN, ENVIRONMENT_FILES, FEDORA_UNIT, Installation, VENDOR_UNIT,
};
use etcd_pki::files::{self, FileAccess};

use crate::host::{Host, Outcome};
use crate::service::{has_systemd, systemctl};

/// Has the saved files under their paths. An empty one did not exist.
pub(super) const STATE: &str = "/var/lib/etcd-package";
/// `etcd.service` does not start while this exists.
pub(super) const UNFINISHED: &str = "/var/lib/etcd-package/unfinished";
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

/// Whether this installation is the first to give the host an `etcd.service`.
pub(super) fn had_no_unit(host: &Host) -> bool {
    let traces = [
        &format!("{STATE}{VENDOR_UNIT}"),
        UNFINISHED,
        "/etc/systemd/system/etcd.service",
    ];
    host.path(STATE).exists() && !traces.iter().any(|it| host.path(it).exists())
}

pub(super) fn is_unfinished(host: &Host) -> bool {
    host.path(UNFINISHED).exists()
}

pub(super) async fn block_starts(host: &Host) -> Outcome {
    host.step(
        "keep etcd.service from starting until the installation has finished",
        async { write(host, UNFINISHED, "") },
    )
    .await
}

pub(super) fn forget(host: &Host) -> Outcome {
    let (state, obsolete) = (host.path(STATE), host.path(&format!("{STATE}.obsolete")));
    if !host.is_dry_run() && state.exists() {
        // Atomically: a part of the files would describe a unit that never existed.
        files::remove(&obsolete)?;
        files::rename(&state, &obsolete)?;
        files::remove(&obsolete)?;
    }
    Ok(())
}

/// Removes it if `contents` is empty.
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
            host.step(what, async { write(host, DROP_IN, contents) })
                .await?;
        }
    }
    if has_systemd(host) && !host.is_dry_run() {
        systemctl(&["daemon-reload"]).await?;
    }
    Ok(())
}

fn write(host: &Host, path: &str, contents: &str) -> Outcome {
    let (path, access) = (host.path(path), FileAccess::of(&host.path("/etc"))?);
    if !parent_of(&path).exists() {
        files::create_directory(parent_of(&path), access.with_mode(0o755))?;
    }
    files::write(&path, contents, access.with_mode(0o644))?;
    Ok(())
}
