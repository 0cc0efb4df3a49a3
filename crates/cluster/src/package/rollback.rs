//! The replacement of this package by upstream etcd, and its removal.

use std::os::unix::fs::MetadataExt;

use etcd_base::disk::{Disk, RealDisk};
use etcd_config::Config;
use etcd_config::replacement::{
    DEBIAN_UNIT, DROP_IN, FEDORA_UNIT, Installation, Service, VENDOR_UNIT, carry_over,
};
use etcd_datadir::migration::{NEWEST, OLDEST};
use etcd_storage::store::{Store, locate};
use tokio::process::Command;

use super::running::{self, INSTANCES, MainProcess};
use super::{former, release, units};
use crate::data;
use crate::host::service::{self, MEMBER, SOCKET, has_systemd};
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::stop_check;

pub(super) const FEDORA_SETTINGS: &str = "/etc/etcd/etcd.conf";

/// Prepares the host for the package of that version. Another release of this server needs nothing,
/// because it checks and restarts the members itself.
pub(super) async fn run(host: &Host, version: &str, is_unpacked: bool) -> Outcome {
    if version.contains(release::SEPARATOR) {
        return Ok(release::require_supported(version)?);
    }
    let preparation = Box::pin(prepare(host, version, is_unpacked));
    former::without_previous_unit(host, preparation).await?;
    units::stop_additions(host).await;
    Ok(())
}

async fn prepare(host: &Host, version: &str, is_unpacked: bool) -> Outcome {
    let former = former::installation_before_rollback(host)?;
    let old = match former.service(MEMBER) {
        Ok(old) => old,
        // Upstream etcd may accept what this one rejects, and gets its unit back.
        Err(_) if former.is_upstream() => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let current = Installation::current(&host.root);
    let next = if is_unpacked {
        current.clone()
    } else {
        current.clone().with(VENDOR_UNIT, DEBIAN_UNIT)
    };
    let mut installations = vec![next.clone()];
    // If dpkg is interrupted, this package's unit stays.
    installations.extend((!is_unpacked && !former::is_unfinished(host)).then_some(current));
    // Write the drop-in before converting. After an interruption, upstream etcd then refuses the
    // unconverted data instead of starting empty in another directory.
    let drop_in = carry_over(&old, &installations)?;
    former::write_drop_in(host, &drop_in).await?;
    let process = MainProcess::of(host, MEMBER).await?;
    let is_affected = !running::runs_other_program(host, &old);
    if process.is_some() && is_affected {
        running::require_persistence(&old)?;
    }
    for unit in running::expand(host, [INSTANCES]).await? {
        if !running::runs_other_program(host, &former.service(&unit)?) {
            return Err(format!(
                "{unit} would not keep its data under that package: stop it, give it a unit of its own, and for upstream etcd convert \
                 its data with etcdutl migrate --to"
            )
            .into());
        }
    }
    if is_affected {
        if next
            .with(DROP_IN, drop_in)
            .service(MEMBER)?
            .unit
            .has_watchdog
        {
            return Err("upstream etcd does not feed a watchdog: remove WatchdogSec= from the drop-ins of etcd.service".into());
        }
        Box::pin(convert(host, old, process, version, is_unpacked)).await?;
    }
    Ok(())
}

pub(super) async fn remove(host: &Host, is_rpm: bool) -> Outcome {
    units::stop_additions(host).await;
    units::stop_members(host).await;
    let current = Installation::current(&host.root);
    let old = current.service(MEMBER);
    let mut members = old.iter().map(|it| &it.config.member);
    let converted = members.find(|it| Store::exists(&RealDisk, &it.member_dir()));
    if let Some(member) = converted {
        host.report.note(format!(
            "the data in {} is kept, but upstream etcd cannot read it. For a rollback, convert it with etcdutl migrate --to, from the package etcd-tools",
            member.data_dir.display()
        ));
    }
    // The drop-in would also apply to the operator's own unit.
    let is_used = converted.is_some() || has_systemd(host) && service::is_enabled(MEMBER).await?;
    let is_operators = former::had_other_etcd(host) && (former::has_own_unit(host) || !is_used);
    if former::is_unfinished(host) || is_operators {
        return Ok(());
    }
    let old = old?;
    if matches!(data::stored(&old.config), Ok(it) if it.as_ref().is_none_or(|it| it.is_unused)) {
        return Ok(());
    }
    let mut next = current
        .clone()
        .with(VENDOR_UNIT, if is_rpm { FEDORA_UNIT } else { DEBIAN_UNIT });
    if is_rpm && !host.path(FEDORA_SETTINGS).exists() {
        next = next.with(FEDORA_SETTINGS, "ETCD_DATA_DIR=/var/lib/etcd/default.etcd");
    }
    let drop_in = carry_over(&old, &[next, current])?;
    if !drop_in.is_empty() {
        host.report.note(format!("{DROP_IN} overrides the settings of any later etcd.service: delete it before you set up another member"));
    }
    former::write_drop_in(host, &drop_in).await
}

/// The minor version to convert to, for the version of a package.
fn target_minor(version: &str) -> Option<u64> {
    let without_epoch = version.split_once(':').map_or(version, |it| it.1);
    let minor: u64 = without_epoch
        .strip_prefix("3.")?
        .split(|c: char| !c.is_ascii_digit())
        .next()?
        .parse()
        .ok()?;
    // Each version of etcd reads the data of its predecessor.
    (OLDEST.minor..=NEWEST.minor + 1)
        .contains(&minor)
        .then_some(minor.min(NEWEST.minor))
}

async fn convert(
    host: &Host,
    old: Service,
    process: Option<MainProcess>,
    version: &str,
    is_unpacked: bool,
) -> Outcome {
    let flags = target_minor(version)
        .map(|minor| old.unknown_flags(minor))
        .unwrap_or_default();
    if !flags.is_empty() {
        return Err(format!(
            "etcd {version} does not start with {}: set a variable instead of the flag",
            flags.join(" and ")
        )
        .into());
    }
    let config = match &process {
        _ if old.program.is_some() => old.config,
        Some(process) if process.is_packaged(host)? => process.config(host)?,
        _ => {
            return Err("the data directory is unknown, because etcd.service uses a wrapper program or a specifier: start the \
                member, or convert its data with etcdutl migrate --to and remove this package first"
                .into());
        }
    };
    process
        .iter()
        .try_for_each(|it| it.require_same_data(&config))?;
    let member_dir = config.member.member_dir();
    if !Store::exists(&RealDisk, &member_dir) {
        return Ok(());
    }
    let minor = target_minor(version).ok_or_else(|| {
        format!(
            "etcd {version} cannot read the data in {}: install etcd 3.5 to 3.7, or stop the member and move that directory away to \
             start without data",
            member_dir.display()
        )
    })?;
    Box::pin(check(host, &config, minor)).await?;
    let started = if has_systemd(host) {
        service::started(&[SOCKET, MEMBER]).await?
    } else {
        Vec::new()
    };
    if !started.is_empty() && !running::is_permitted(host, MEMBER, "stop") {
        return Err(
            "policy-rc.d forbids stopping the member: run systemctl stop etcd.socket etcd".into(),
        );
    }
    if process.is_some() {
        Box::pin(stop_check::wait_for_turn(host, MEMBER, &config)).await?;
    }
    for unit in &started {
        host.stop(unit).await?;
    }
    let what = format!("convert {} for etcd 3.{minor}", member_dir.display());
    let converted = host.step(what, migrate(&config, minor)).await;
    if converted.is_err() && !is_unpacked {
        for unit in &started {
            host.start(unit).await?;
        }
    }
    if converted.is_ok()
        && !is_unpacked
        && process.is_some()
        && !service::is_enabled(MEMBER).await?
    {
        host.report.note("etcd.service is disabled, so Debian's package leaves it stopped: run systemctl start etcd");
    }
    if converted.is_ok() && config.is_enrolled() {
        host.report.note("upstream etcd does not renew the certificates of etcd cluster: replace them within six months");
    }
    converted
}

/// Makes the checks of the conversion that are possible while the member runs.
async fn check(host: &Host, config: &Config, minor: u64) -> Outcome {
    let member_dir = config.member.member_dir();
    let needed_bytes = locate(&RealDisk, &member_dir).metadata()?.blocks() * 512;
    if RealDisk
        .free_bytes(&member_dir)
        .is_some_and(|free| free < needed_bytes)
    {
        return Err(format!(
            "the conversion needs {needed_bytes} free bytes in {}: free some space",
            member_dir.display()
        )
        .into());
    }
    let stored = data::stored(config)?.ok_or("the member has no WAL: correct its WAL directory")?;
    if stored.membership.witness().is_some() {
        return Err(
            "upstream etcd does not support the witness: run etcd cluster witness remove".into(),
        );
    }
    for member in stored
        .membership
        .members()
        .filter(|it| it.id != stored.member_id.0)
    {
        let version = PeerPorts::new(host, config)?.cluster_version(member).await;
        if let Some(version) = version.filter(|it| target_minor(it) > Some(minor)) {
            return Err(format!(
                "etcd 3.{minor} cannot join a cluster of version {version}: downgrade the cluster version first, as \
                 /usr/share/doc/etcd-server/migration.md describes"
            )
            .into());
        }
    }
    Ok(())
}

/// Runs `etcdutl migrate` as the owner of the data, who could otherwise redirect root's writes with
/// links.
async fn migrate(config: &Config, minor: u64) -> Outcome {
    let member = &config.member;
    // During a downgrade of the cluster, the member has converted its data when it stopped.
    if !Store::exists(&RealDisk, &member.member_dir()) {
        return Ok(());
    }
    let owner = member.member_dir().metadata()?;
    let mut command = Command::new(std::env::current_exe()?.with_file_name("etcdutl"));
    command
        .args(["migrate", &format!("--to=3.{minor}"), "--data-dir"])
        .arg(&member.data_dir);
    command.arg("--wal-dir").arg(member.wal_dir());
    let status = command.uid(owner.uid()).gid(owner.gid()).status().await?;
    Ok(status
        .success()
        .then_some(())
        .ok_or(format!("etcdutl migrate failed ({status})"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_that_can_read_a_conversion_are_targets() {
        for (version, minor) in [
            ("3.4.23-4+b4", None),
            ("3.5.16-4", Some(5)),
            ("1:3.6~rc1", Some(6)),
            ("3.8.0", Some(7)),
            ("3.50.1", None),
            ("4.5.0", None),
            ("", None),
        ] {
            assert_eq!(target_minor(version), minor, "{version}");
        }
    }
}
