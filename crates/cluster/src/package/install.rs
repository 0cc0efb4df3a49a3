//! An installation or upgrade, after unpacking.

use std::process::Stdio;
use std::time::Duration;

use etcd_base::disk::RealDisk;
use etcd_config::replacement::{DROP_IN, Installation, VENDOR_UNIT, carry_over};
use etcd_config::{Config, SETTINGS_FILE};
use etcd_datadir::migration::{self, Found};
use etcd_platform::diagnostic::shell_word;
use etcd_storage::store::{Store, database_path};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::former::{self, PROGRAM, STATE};
use super::release;
use super::running::{self, INSTANCES, MainProcess};
use crate::data;
use crate::host::service::{self, MEMBER, has_systemd, systemctl};
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::stop_check;

/// The check of a migration is retried, because a running upstream etcd may overwrite pages while
/// they are read.
const READ_ATTEMPTS: usize = 3;
const READ_PAUSE: Duration = Duration::from_millis(300);
const GUIDE: &str = "/usr/share/doc/etcd-server/migration.md";

pub(super) async fn run(host: &Host, may_restart: bool, may_start: bool) -> Outcome {
    let installation = Box::pin(install(host, may_restart, may_start));
    former::without_previous_unit(host, installation).await
}

async fn install(host: &Host, may_restart: bool, may_start: bool) -> Outcome {
    let other = former::other_etcd(host)?;
    if let Some(other) = other.as_ref().filter(|_| !former::is_unfinished(host)) {
        host.report.note(format!(
            "this host has another etcd ({other}), so nothing was enabled or started. To switch to this server, follow {GUIDE}"
        ));
        return former::forget(host);
    }
    let former = former::installation(host)?;
    if let Some(drop_in) = or_refuse(host, plan_drop_in(host, &former).await).await? {
        former::write_drop_in(host, &drop_in).await?;
    }
    let is_migration = former.is_upstream() || former::replaces_program(host);
    let listed = former::member_units(host)?;
    let mut outdated = Vec::new();
    for unit in running::expand(
        host,
        listed.iter().map(String::as_str).chain([MEMBER, INSTANCES]),
    )
    .await?
    {
        // The default directory of a unit that nobody uses may be another etcd's.
        let is_used = listed.contains(&unit) || !former::had_other_etcd(host);
        let checked = Box::pin(check_unit(host, &unit, is_migration, is_used)).await;
        outdated.extend(or_refuse(host, checked).await?.map(|config| (unit, config)));
    }
    former::forget(host)?;
    if other.is_some() {
        return Ok(host.report.note(format!(
            "{PROGRAM} is now this server, which converts the data of a member at its next start. Nothing was restarted: follow {GUIDE}, \
             or remove the package to get the previous files back"
        )));
    }
    for (unit, config) in outdated.iter().filter(|_| may_restart) {
        Box::pin(restart(host, unit, config)).await?;
    }
    let is_operators = former::had_other_etcd(host) && former::has_own_unit(host);
    if may_start
        && !is_operators
        && has_systemd(host)
        && MainProcess::of(host, MEMBER).await?.is_none()
    {
        start(host).await?;
    }
    Ok(())
}

/// If the check has failed, blocks starts of `etcd.service`, which would do what the installation
/// has refused.
async fn or_refuse<T>(host: &Host, checked: Outcome<T>) -> Outcome<T> {
    if checked.is_err() {
        former::block_starts(host).await?;
    }
    checked.map_err(|error| format!("no member was restarted: {error}").into())
}

/// The drop-in with which the new `etcd.service` finds the data of the previous one; `None` keeps
/// the present one.
async fn plan_drop_in(host: &Host, former: &Installation) -> Outcome<Option<String>> {
    let way_out = format!(
        "Correct the settings, or keep the previous unit by copying {STATE}{VENDOR_UNIT} to /etc/systemd/system. To accept the new \
         settings instead, stop the member, name its data directory in {SETTINGS_FILE}, and delete {STATE} and {DROP_IN}"
    );
    let old = match former.service(MEMBER) {
        Ok(old) => old,
        Err(error) if former.is_upstream() && !former::has_own_unit(host) => {
            return Err(format!("{error}. {way_out}").into());
        }
        // The new unit reads the same invalid settings and cannot start either, so the drop-in
        // stays as it is.
        Err(_) => return Ok(None),
    };
    for unit in running::expand(host, [MEMBER, INSTANCES]).await? {
        if let (Some(_), Ok(service)) = (MainProcess::of(host, &unit).await?, former.service(&unit))
            && !running::runs_other_program(host, &service)
        {
            running::require_persistence(&service)?;
        }
    }
    if former::has_own_unit(host) {
        return Ok(None);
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
    // Settings that the scriptlet has recovered from an .rpmsave file may be obsolete, and so are
    // those of a refused rollback.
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
    if is_unused && let Some(member) = former::members_of_unknown_unit(host)?.first() {
        return Err(format!(
            "the previous package was removed, so its unit is unknown. /etc/default/etcd leads to {}, but {} has data: write all of \
             that member's settings to /etc/default/etcd, or rename that directory",
            member_dir.display(),
            member.display()
        )
        .into());
    }
    let drop_in = match carry_over(&old, &[current]) {
        Ok(drop_in) => drop_in,
        // The member has never run, so there is nothing to carry over. Outside /var/lib/etcd,
        // missing data could mean an unmounted disk.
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

/// Returns the next configuration of a member that can be restarted. A failed check is an error
/// only for a migration, which the operator must resolve before upstream etcd stops. A member of
/// this server can keep running.
async fn check_unit(
    host: &Host,
    unit: &str,
    is_migration: bool,
    is_used: bool,
) -> Outcome<Option<Config>> {
    let process = match MainProcess::of(host, unit).await? {
        Some(process) if process.is_current(host) => return Ok(None),
        Some(process) if process.is_packaged(host).unwrap_or(false) => process,
        process => {
            if process.is_some() {
                host.report.note(format!(
                    "{unit} was not restarted: its main process is not {PROGRAM}"
                ));
                report_next_start(host, unit, is_migration).await;
            }
            let will_start = process.is_some() || service::is_enabled(unit).await?;
            if is_used || will_start {
                let checked = check_next_start(host, unit, is_migration, will_start).await;
                checked.map_err(|error| format!("{unit} would not start: {error}"))?;
            }
            return Ok(None);
        }
    };
    // The process keeps the settings of its start, also after the operator has corrected them.
    let config = process.config(host).or_else(|error| {
        let next = Installation::current(&host.root).service(unit)?;
        next.program.map(|_| next.config).ok_or(error)
    });
    let (is_migration, checked) = match config {
        Ok(config) => (
            is_migration || needs_migration(&config),
            Box::pin(check(host, unit, &process, &config)).await,
        ),
        Err(error) => (is_migration, Err(error)),
    };
    match checked {
        Ok(next) => Ok(Some(next)),
        Err(error) if is_migration => {
            Err(format!("{unit} still runs upstream etcd: {error}").into())
        }
        Err(error) => {
            let later = later(unit);
            let reason = format!(
                "{error}\nCorrect that now, because a crash or a reboot also starts the new program. {later}"
            );
            defer(host, unit, reason).map(|()| None)
        }
    }
}

fn defer(host: &Host, unit: &str, reason: impl std::fmt::Display) -> Outcome {
    Ok(host
        .report
        .note(format!("{unit} still runs the previous program: {reason}")))
}

fn later(unit: &str) -> String {
    match unit {
        MEMBER => "Later, run: etcd cluster ok-to-stop && systemctl restart etcd".to_owned(),
        _ => format!(
            "When its cluster can spare it, run: systemctl restart {}",
            shell_word(unit)
        ),
    }
}

async fn restart(host: &Host, unit: &str, config: &Config) -> Outcome {
    let later = later(unit);
    if unit != MEMBER && !unit.starts_with("etcd@") {
        return defer(
            host,
            unit,
            format!("it is not a unit of the package. {later}"),
        );
    }
    if !running::is_permitted(host, unit, "restart") {
        return defer(
            host,
            unit,
            format!("policy-rc.d forbids a restart. {later}"),
        );
    }
    // The check of the turn below reports data or credentials that cannot be read.
    if let Ok(Some(conflict)) = Box::pin(release::find_conflict(host, config)).await {
        return defer(host, unit, conflict);
    }
    // A cluster without a quorum may need hosts that are upgraded after this one, so that restart
    // is not waited for.
    let is_serving =
        service::is_ready(unit).await? && Box::pin(has_quorum(host, config)).await.unwrap_or(true);
    if let Err(error) = Box::pin(stop_check::wait_for_turn(host, unit, config)).await {
        return defer(host, unit, format!("{error}. {later}"));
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
    // Only the process shows what a wrapper program passes on.
    let is_wrapped = next.program.is_none();
    let (flags, variables, config) = if !is_wrapped {
        (Vec::new(), String::new(), next.config)
    } else {
        let (flags, variables) = process.invocation()?.additions_to(&next);
        (flags, variables, running.clone())
    };
    process.require_same_data(&config)?;
    check_migration(&config).await?;
    match check_configuration(unit, &flags, &variables).await {
        Err(error) if is_wrapped => Err(format!(
            "{error}\nThese are the settings of the running process, so a correction counts only once the member has stopped"
        )
        .into()),
        checked => checked.map(|()| config),
    }
}

/// Runs `etcd config check` in a child process, because the check switches to the unit's user.
/// `flags` and the environment file `variables` add to the unit's settings.
async fn check_configuration(unit: &str, flags: &[String], variables: &str) -> Outcome {
    let mut child = Command::new(std::env::current_exe()?)
        .args(["config", "check", &format!("--unit={unit}")])
        // They may contain passwords, so they go into neither the arguments nor a file.
        .args((!variables.is_empty()).then_some("--env-file=/dev/stdin"))
        .args(flags)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(variables.as_bytes()).await?;
    }
    let output = child.wait_with_output().await?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        return Err(format!("the check of its new settings fails:\n{}", text.trim_end()).into());
    }
    Ok(())
}

/// For a member behind a shell or another parent process, whose own settings are unknown.
async fn report_next_start(host: &Host, unit: &str, is_migration: bool) {
    let next = Installation::current(&host.root).service(unit);
    if !is_migration
        && next.is_ok_and(|it| !running::runs_other_program(host, &it))
        && let Err(error) = check_configuration(unit, &[], "").await
    {
        host.report
            .note(format!("{unit} may not start again: {error}"));
    }
}

/// For a unit that does not run the replaced program now: reports a migration that would fail at
/// its next start.
async fn check_next_start(
    host: &Host,
    unit: &str,
    is_migration: bool,
    will_start: bool,
) -> Outcome {
    match Installation::current(&host.root).service(unit) {
        Ok(next) if next.program.is_some() && !running::runs_other_program(host, &next) => {
            check_migration(&next.config).await?;
            if will_start && needs_migration(&next.config) {
                check_configuration(unit, &[], "").await?;
            }
            Ok(())
        }
        Err(error)
            if is_migration
                && will_start
                && service::property(unit, "ExecStart")
                    .await?
                    .contains(PROGRAM) =>
        {
            Err(error.into())
        }
        _ => Ok(()),
    }
}

fn needs_migration(config: &Config) -> bool {
    let member_dir = config.member.member_dir();
    database_path(&member_dir).exists() && !Store::exists(&RealDisk, &member_dir)
}

async fn check_migration(config: &Config) -> Outcome {
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    let dry_run = || -> Outcome {
        if !needs_migration(config) {
            return Ok(());
        }
        let found = migration::read(&RealDisk, &member_dir, &wal_dir)?;
        found.check_v2_keys(config.storage.drops_v2_keys)?;
        if let Found::Member(member) = found {
            member.check_snapshot(config.cluster.force_new)?;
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
    let config = match Installation::current(&host.root).service(MEMBER) {
        Ok(next) if running::runs_other_program(host, &next) => return Ok(()),
        next => next.ok().map(|it| it.config),
    };
    // The start reports data or credentials that cannot be read.
    if let Some(config) = &config
        && let Ok(Some(conflict)) = Box::pin(release::find_conflict(host, config)).await
    {
        let note = format!("{MEMBER} was not started: {conflict}");
        return Ok(host.report.note(note));
    }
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
                "{unit} is ready once a majority of its cluster runs; see systemctl status {}",
                shell_word(unit)
            ));
        } else if let Err(error) = host.run_job(verb, unit).await {
            return Err(format!("{error}{}", service::journal(unit).await).into());
        }
        Ok(())
    })
    .await
}
