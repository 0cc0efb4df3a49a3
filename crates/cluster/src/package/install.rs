//! An installation or upgrade, after unpacking.

use std::time::Duration;

use etcd_base::disk::RealDisk;
use etcd_config::replacement::{DROP_IN, Installation, VENDOR_UNIT, carry_over};
use etcd_config::{Config, SETTINGS_FILE};
use etcd_datadir::migration::{self, Found};
use etcd_storage::store::{Store, database_path};
use tokio::process::Command;

use super::former::{self, STATE};
use super::running::{self, MainProcess};
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::service::{self, MEMBER, has_systemd, systemctl};
use crate::{data, stop_check};

/// Upstream etcd may overwrite pages while they are read.
const READ_ATTEMPTS: usize = 3;
const READ_PAUSE: Duration = Duration::from_millis(300);

pub(super) async fn run(host: &Host, may_restart: bool, may_start: bool) -> Outcome {
    let former = former::installation(host)?;
    let drop_in = match plan_drop_in(host, &former).await {
        Ok(drop_in) => drop_in,
        Err(error) => {
            former::block_starts(host).await?;
            return Err(format!("{MEMBER} was not restarted: {error}").into());
        }
    };
    if let Some(drop_in) = drop_in {
        former::write_drop_in(host, &drop_in).await?;
    }
    // dpkg has enabled the unit, whose start would convert that data.
    if may_start && former::had_no_unit(host) && has_foreign_data(host) && has_systemd(host) {
        let what =
            format!("disable {MEMBER}, because its data directory has the data of another etcd");
        host.step(what, async {
            systemctl(&["disable", MEMBER]).await.map(drop)
        })
        .await?;
        host.report.note(
            format!("to migrate that data, stop that etcd for good, give its directory to the user etcd, set ETCD_DATA_DIR to it in {SETTINGS_FILE}, and run systemctl enable --now etcd")
        );
        return former::forget(host);
    }
    former::forget(host)?;
    if !has_systemd(host) {
        return Ok(());
    }
    for unit in [vec![MEMBER.to_owned()], running::instances(host).await?].concat() {
        match MainProcess::of(host, &unit).await? {
            Some(process) if !process.is_current(host) => {
                Box::pin(restart(host, &former, &unit, &process, may_restart)).await?
            }
            None if unit == MEMBER => {
                check_stopped(host).await?;
                if may_start {
                    start(host).await?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// The drop-in with which the new `etcd.service` finds the data of the previous one; `None` keeps the present one.
async fn plan_drop_in(host: &Host, former: &Installation) -> Outcome<Option<String>> {
    let way_out = format!(
        "Correct the settings, or keep the previous unit by copying {STATE}{VENDOR_UNIT} to /etc/systemd/system. To accept the new \
         settings instead, stop the member, name its data directory in {SETTINGS_FILE}, and delete {STATE} and {DROP_IN}"
    );
    let old = match former.service(MEMBER) {
        Ok(old) => old,
        Err(error) if former.is_upstream() => return Err(format!("{error}. {way_out}").into()),
        // Our units read the same files, so the new one cannot start with these either.
        Err(_) => return Ok(None),
    };
    for unit in [vec![MEMBER.to_owned()], running::instances(host).await?].concat() {
        if let (Some(_), Ok(service)) = (MainProcess::of(host, &unit).await?, former.service(&unit))
            && !running::runs_other_program(host, &service)
        {
            running::require_persistence(&service)?;
        }
    }
    let current = Installation::current(&host.root);
    if former.is_upstream()
        && old.program.is_some()
        && let Ok(new) = current.clone().with(DROP_IN, "").service(MEMBER)
    {
        let is_used = |config: &Config| {
            data::stored(config).map_or(true, |it| it.is_some_and(|it| !it.is_unused))
        };
        if is_used(&new.config) && !is_used(&old.config) {
            let [old, new] = [&old, &new].map(|it| it.config.member.data_dir.display());
            return Err(format!(
                "the previous unit has no keys in {old}, but {new} has data. To serve that, stop the member and delete {STATE} and {DROP_IN}; \
                 otherwise rename {new}/member"
            )
            .into());
        }
    }
    let [member_dir, _] = old.config.member.canonical_dirs();
    let usual = host.path("/var/lib/etcd/member").canonicalize();
    // Settings that the scriptlet has recovered from an .rpmsave file may be obsolete, and so are those of a refused rollback.
    let is_unused =
        former.is_upstream() && old.program.is_some() && !old.config.member.member_dir().exists();
    if (is_unused || host.path(STATE).join("fedora").exists())
        && usual.is_ok_and(|it| it != member_dir)
    {
        return Err(format!(
            "the previous package's settings, such as /etc/etcd/etcd.conf, lead to {}, but /var/lib/etcd/member has data: correct them, or rename that directory",
            member_dir.display()
        ).into());
    }
    let drop_in = match carry_over(&old, &[current]) {
        Ok(drop_in) => drop_in,
        // It has never run. Elsewhere, the disk may only be unmounted.
        Err(_)
            if old.program.is_some()
                && old.config.member.data_dir.starts_with("/var/lib/etcd")
                && !old.config.member.member_dir().exists() =>
        {
            String::new()
        }
        Err(differences) => return Err(format!("{differences}. {way_out}").into()),
    };
    Ok(Some(drop_in))
}

/// Restarts a member after all checks have passed. A failed one is an error only for a migration, which the operator must resolve
/// before upstream etcd stops. A member of this server can keep running, and waiting for a quorum is routine.
async fn restart(
    host: &Host,
    former: &Installation,
    unit: &str,
    process: &MainProcess,
    may_restart: bool,
) -> Outcome {
    let defer = |reason: &dyn std::fmt::Display| {
        Ok(host
            .report
            .note(format!("{unit} still runs the previous program: {reason}")))
    };
    let later = match unit {
        MEMBER => "Later, run: etcd cluster ok-to-stop && systemctl restart etcd".to_owned(),
        _ => format!("When its cluster can spare it, run: systemctl restart {unit}"),
    };
    let config = match process.is_packaged(host) {
        Ok(true) => process.config(host),
        Ok(false) => {
            return Ok(host.report.note(format!(
                "{unit} was not restarted: its main process is not /usr/bin/etcd"
            )));
        }
        Err(error) => Err(error),
    };
    let config = match config {
        Ok(config) => config,
        Err(error) => return defer(&error),
    };
    let config = match Box::pin(check(host, unit, process, &config)).await {
        Ok(next) => next,
        Err(error) if needs_migration(&config) || former.is_upstream() => {
            return Err(format!(
                "{unit} still runs upstream etcd, and may not survive a restart: {error}"
            )
            .into());
        }
        Err(error) => return defer(&error),
    };
    if !may_restart {
        return Ok(());
    }
    if !running::is_permitted(host, unit, "restart") {
        return defer(&format!("policy-rc.d forbids a restart. {later}"));
    }
    // A cluster without a quorum may need hosts that are upgraded after this one, so that restart is not waited for.
    let is_serving =
        service::is_ready(unit).await? && Box::pin(has_quorum(host, &config)).await.unwrap_or(true);
    if let Err(error) = Box::pin(stop_check::wait_for_turn(host, unit, &config)).await {
        return defer(&format!("{error}. {later}"));
    }
    invoke(host, "restart", unit, is_serving).await
}

/// Whether the member is alone, or any member serves reads.
async fn has_quorum(host: &Host, config: &Config) -> Outcome<bool> {
    let Some(stored) = data::stored(config)?.filter(|it| it.membership.members().count() > 1)
    else {
        return Ok(true);
    };
    let peers = PeerPorts::new(host, config)?;
    let probes = stored
        .membership
        .members()
        .map(|it| Box::pin(peers.probe_any_version(it)));
    Ok(futures_util::future::select_ok(probes).await.is_ok())
}

/// Checks that the next start succeeds, with the same data. Returns its configuration.
async fn check(
    host: &Host,
    unit: &str,
    process: &MainProcess,
    running: &Config,
) -> Outcome<Config> {
    let next = Installation::current(&host.root).service(unit)?;
    let config = if next.program.is_some() {
        next.config
    } else {
        running.clone()
    };
    process.require_same_data(&config)?;
    check_migration(&config).await?;
    if next.program.is_some() {
        // In another process, because it switches to the unit's user.
        let mut command = Command::new(std::env::current_exe()?);
        let output = command
            .args(["config", "check", &format!("--unit={unit}")])
            .output()
            .await?;
        if !output.status.success() {
            let text =
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            return Err(format!(
                "etcd config check --unit={unit} fails:\n{}",
                text.trim_end()
            )
            .into());
        }
    }
    Ok(config)
}

/// Reports data that cannot be migrated now, rather than at the next start.
async fn check_stopped(host: &Host) -> Outcome {
    match Installation::current(&host.root).service(MEMBER) {
        Ok(next) if next.program.is_some() && !running::runs_other_program(host, &next) => {
            Ok(check_migration(&next.config)
                .await
                .map_err(|error| format!("{MEMBER} would not start: {error}"))?)
        }
        _ => Ok(()),
    }
}

/// Whether the data directory has data that is not this server's, as that of a static pod or a container.
fn has_foreign_data(host: &Host) -> bool {
    let Ok(service) = Installation::current(&host.root).service(MEMBER) else {
        return false;
    };
    let member = &service.config.member;
    let mut nested = member.data_dir.read_dir().into_iter().flatten().flatten();
    needs_migration(&service.config)
        || !member.member_dir().exists() && nested.any(|it| it.path().join("member").exists())
}

fn needs_migration(config: &Config) -> bool {
    let member_dir = config.member.member_dir();
    database_path(&member_dir).exists() && !Store::exists(&RealDisk, &member_dir)
}

async fn check_migration(config: &Config) -> Outcome {
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    let dry_run = || -> Outcome {
        if needs_migration(config)
            && let Found::Member(member) = migration::read(&RealDisk, &member_dir, &wal_dir)?
        {
            member.check_snapshot(config.cluster.force_new)?;
            member.check_v2_keys(config.storage.drops_v2_keys)?;
            member.check_space(&RealDisk, &member_dir)?;
        }
        Ok(())
    };
    for _ in 1..READ_ATTEMPTS {
        if dry_run().is_ok() {
            return Ok(());
        }
        tokio::time::sleep(READ_PAUSE).await;
    }
    dry_run()
}

async fn start(host: &Host) -> Outcome {
    if !service::is_enabled(MEMBER).await? || !running::is_permitted(host, MEMBER, "start") {
        return Ok(());
    }
    let config = Installation::current(&host.root)
        .service(MEMBER)
        .ok()
        .map(|it| it.config);
    let is_waited_for =
        !config.as_ref().is_some_and(awaits_other_members) && !service::is_started(MEMBER).await?;
    let is_waited_for = match &config {
        // If all members are stopped, the others may be on hosts that are upgraded after this one.
        Some(config) if is_waited_for => Box::pin(has_quorum(host, config)).await.unwrap_or(true),
        _ => is_waited_for,
    };
    match invoke(host, "start", MEMBER, is_waited_for).await {
        // Configuration management may deploy certificates and settings after the package.
        Err(error) if !config.as_ref().is_some_and(needs_migration) => {
            Ok(host.report.note(error.to_string()))
        }
        started => started,
    }
}

/// Whether the member has no data yet, and cannot form its cluster alone.
fn awaits_other_members(config: &Config) -> bool {
    let text = |name| config.settings.text(name);
    let mut names = text("initial-cluster")
        .split(',')
        .map(|it| it.split('=').next());
    let first = names.next().flatten();
    let discovers = ["discovery-srv", "discovery-token"]
        .into_iter()
        .any(|it| !text(it).is_empty());
    !config.member.member_dir().exists() && (discovers || names.any(|it| it != first))
}

async fn invoke(host: &Host, verb: &str, unit: &str, is_waited_for: bool) -> Outcome {
    host.step(format!("{verb} {unit}"), async {
        if !is_waited_for {
            systemctl(&[verb, "--no-block", unit]).await?;
            host.report.note(format!(
                "{unit} is ready once a majority of its cluster runs; see systemctl status {unit}"
            ));
        } else if let Err(error) = systemctl(&[verb, unit]).await {
            return Err(format!("{error}{}", service::journal(unit).await).into());
        }
        Ok(())
    })
    .await
}
