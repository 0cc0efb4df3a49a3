//! What the archiver's units cannot reach although root can, so that a dry run fails for it too.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{AccessFlags, Group, User, access};
use tokio::process::Command;

use super::units::{ARCHIVER, STATE_DIRECTORY};
use crate::host::service::property;
use crate::host::{Host, Outcome};
use etcd_archive::storage::{is_bucket, resolved};
use etcd_tools::backup::is_unused;

/// A service with `DynamicUser=` has its own.
const PRIVATE: [&str; 3] = ["/tmp", "/var/tmp", "/run/credentials"];
const USER: &str = "etcd-archiver";
/// The user IDs that systemd allocates for such services.
const DYNAMIC_IDS: std::ops::RangeInclusive<u32> = 61184..=65519;

/// `etcd-archiver-reader.service` opens these files with root's permission to read.
pub(super) fn check_member_file(host: &Host, path: &Path) -> Outcome {
    let real = path.canonicalize()?;
    let hides = |it: &&str| {
        [path, &real]
            .iter()
            .any(|path| path.starts_with(host.path(it)))
    };
    match PRIVATE.into_iter().find(hides) {
        None => Ok(()),
        Some(private) => Err(format!(
            "{private} is hidden from the archiver, so it cannot read {}: move that elsewhere",
            path.display()
        )
        .into()),
    }
}

/// The service becomes the owner of a new or empty directory, but not of its parents.
pub(super) async fn check_location(host: &Host, location: &str) -> Outcome {
    if is_bucket(location) {
        return Ok(());
    }
    let real = resolved(location.as_ref());
    let writable = property(ARCHIVER, "ReadWritePaths").await?;
    let mut writable = writable
        .split(' ')
        .map(|it| it.trim_start_matches(['-', '+']));
    if !writable.any(|it| it.starts_with('/') && real.starts_with(resolved(it.as_ref()))) {
        return Err(format!(
            "{} is read-only for the archiver: use a directory below /srv, or add ReadWritePaths= with systemctl edit etcd-archiver",
            real.display()
        )
        .into());
    }
    let existing = real.ancestors().find(|it| it.is_dir()).unwrap_or(&real);
    // Where root may not write, as with root_squash, the service must.
    let is_used = existing == real && !is_unused(&real).unwrap_or(false)
        || access(existing, AccessFlags::W_OK).is_err();
    let parent = real.parent().filter(|_| existing == real && !is_used);
    let existing = parent.unwrap_or(existing);
    let mut test = as_archiver(host, existing).await?;
    test.args(["test", if is_used { "-w" } else { "-x" }])
        .arg(existing);
    if test.kill_on_drop(true).status().await?.success() {
        return Ok(());
    }
    let existing = existing.display();
    Err(if is_used {
        format!("the archiver's user cannot write to {existing}: let it write there, or use a new or empty directory in a place that everybody can enter")
    } else {
        format!("the archiver's user cannot enter {existing}: let everybody enter it and its parents with chmod o+x, or use another location")
    }
    .into())
}

/// Runs its arguments with the service's user and groups.
async fn as_archiver(host: &Host, directory: &Path) -> Outcome<Command> {
    let ids = User::from_name(USER)?.map(|it| (it.uid.as_raw(), it.gid.as_raw()));
    // systemd takes the ID of the state directory, or else the same as on the other hosts.
    let owners =
        [&*host.path(STATE_DIRECTORY), directory].map(|it| Some(it.metadata().ok()?.uid()));
    let dynamic = owners
        .into_iter()
        .flatten()
        .find(|it| DYNAMIC_IDS.contains(it));
    let dynamic = dynamic.unwrap_or(*DYNAMIC_IDS.start());
    let (uid, gid) = ids.unwrap_or((dynamic, dynamic));
    let mut groups = vec![gid];
    if let Ok(own) = nix::unistd::getgrouplist(c"etcd-archiver", gid.into()) {
        groups.extend(own.iter().map(|it| it.as_raw()));
    }
    for name in property(ARCHIVER, "SupplementaryGroups")
        .await?
        .split_whitespace()
    {
        let named = Group::from_name(name)?.map(|it| it.gid.as_raw());
        groups.extend(named.or(name.parse().ok()));
    }
    let groups = Vec::from_iter(groups.iter().map(u32::to_string)).join(",");
    let mut command = Command::new("setpriv");
    command.args([
        format!("--reuid={uid}"),
        format!("--regid={gid}"),
        format!("--groups={groups}"),
    ]);
    Ok(command)
}
