//! Writes the cluster's settings to this host's files, and restarts the services that need them.
//! The caller holds the host's lock.

use std::time::Duration;

use super::inspect::check_member;
use super::journal::{JOURNAL, Line, Lines, Written, trials};
use super::task::Progress;
use crate::backup::archiving::{Archiving, ArchivingHost};
use crate::backup::{ARCHIVER, ArchiveRequest, SETTINGS, TIMER};
use crate::host::service::{self, MEMBER};
use crate::host::settings::Changes;
use crate::host::{Host, Outcome};
use crate::plan::execute;
use crate::stop_check::await_turn;
use crate::variables::{self, is_of_archive};
use crate::{api, data, local_status, package, standby};
use etcd_config::Config;
use etcd_pki::{ChangeStage, Variables, files, now};
use etcd_tools::backup::LOCATION_VARIABLE;

/// Applies the committed changes and `trial`, and undoes those that were rolled back. A failure
/// rolls back the trials that it concerns. `is_first` says that the operator has run the command
/// here.
pub(crate) async fn apply(host: &Host, trial: Option<&str>, is_first: bool) -> Outcome<Progress> {
    if let Err(reason) = local_status::require_member(host) {
        return Ok(Progress::Deferred(reason.to_string()));
    }
    let (changes, own) = (host.enrolled()?.settings, host.own_variables()?);
    let mut written: Written = host.read_journal(JOURNAL)?.unwrap_or_default();
    let mut backups = written.lacks(&changes, trial, &own);
    for (name, line) in backups.iter_mut().filter(|(_, line)| !line.is_undo) {
        line.value = host.localized(name, &line.value)?;
    }
    let is_of_server = |name: &str| variables::of_server().any(|it| it.0 == name);
    let mut server = Lines::from_iter(backups.extract_if(.., |name, _| is_of_server(name)));
    // A change of the member must not depend on the archive's store, or the reverse.
    if let Some(trial) = trial.and_then(|id| changes.get(id)) {
        for (lines, kind) in [(&mut server, true), (&mut backups, false)] {
            lines.retain(|_, _| trial.values.keys().any(|name| is_of_server(name) == kind));
        }
    }
    let conclude = |trials: Vec<String>, outcome: Outcome<Progress>| {
        if let Err(error) = &outcome {
            let stage = ChangeStage::RolledBack(error.to_string());
            host.store.update(now(), |state| {
                Ok(trials
                    .iter()
                    .for_each(|id| state.settings.advance(id, stage.clone())))
            })?;
        }
        outcome
    };
    let (of_server, of_backups) = (trials(&changes, &server), trials(&changes, &backups));
    let member = configure_member(host, &mut written, &server, &own, trial.is_some());
    let member = conclude(of_server, Box::pin(member).await);
    if trial.is_some() && !matches!(member, Ok(Progress::Done)) {
        return member;
    }
    let archiver = configure_backups(
        host,
        &mut written,
        backups,
        &own,
        (trial.is_some(), is_first),
    );
    let archiver = conclude(of_backups, Box::pin(archiver).await);
    // A command repeats its request when a restart has cut the connection.
    Ok(
        match (
            member?,
            archiver?,
            trial.and_then(|id| changes.why_rolled_back(id)),
        ) {
            (deferred @ Progress::Deferred(_), ..) | (_, deferred @ Progress::Deferred(_), _) => {
                deferred
            }
            (.., Some(reason)) => Progress::RolledBack(reason.to_owned()),
            (_, progress, None) => progress,
        },
    )
}

fn record(host: &Host, written: &mut Written, lines: &Lines, is_unfinished: bool) -> Outcome {
    written.record(lines, is_unfinished);
    host.write_journal(JOURNAL, written)
}

fn checked_values(host: &Host, lines: &Lines, own: &Variables) -> Outcome<Variables> {
    let value = |(name, line): (&String, &Line)| (name.clone(), line.value.clone());
    let received = lines.iter().filter(|(_, line)| !line.is_undo);
    host.check_values(&received.map(value).collect(), own)?;
    Ok(lines.iter().map(value).collect())
}

/// The variables of the server among `values`.
pub(crate) fn server_changes(values: &Variables) -> Changes {
    let known = variables::of_server();
    Vec::from_iter(known.filter_map(|(name, _)| Some((name, values.get(name)?.clone()))))
}

/// Whether the member needs a restart to get from one configuration to another, for these
/// variables.
pub(super) fn differ(before: &Config, after: &Config, values: &Variables) -> bool {
    let mut options = variables::of_server().filter(|it| values.contains_key(it.0));
    options.any(|(_, it)| before.settings.get(it.name).value != after.settings.get(it.name).value)
}

async fn configure_member(
    host: &Host,
    written: &mut Written,
    lines: &Lines,
    own: &Variables,
    is_asked: bool,
) -> Outcome<Progress> {
    if lines.is_empty() {
        return Ok(Progress::Done);
    }
    written.check_untried(lines)?;
    let values = checked_values(host, lines, own)?;
    let (changes, config) = (server_changes(&values), host.service_config()?.config);
    // A host that was down has not checked the values yet.
    let planned = if lines.values().all(|line| line.is_undo) {
        host.edit_settings(&changes)?.config
    } else {
        check_member(host, &values, &config).await?
    };
    let running = package::running_config(host).await;
    let is_resumed = lines.values().any(|line| line.is_resumed);
    let is_outdated = is_resumed || differ(running.as_ref().unwrap_or(&config), &planned, &values);
    let (was_started, was_ready) = (
        service::is_started(MEMBER).await?,
        service::is_ready(MEMBER).await?,
    );
    let starting = Progress::Deferred("the member is starting".to_owned());
    if is_outdated && was_started {
        // Only a member that was ready shows whether new values work.
        if is_asked && !was_ready && !service::is_failing(MEMBER).await? {
            return Ok(starting);
        }
        Box::pin(await_turn(host)).await?;
    }
    let mut unchanged = written.clone();
    record(host, written, lines, true)?;
    host.configure(&changes, false).await?;
    if is_outdated && was_ready {
        if let Err(error) = restart(host).await {
            let earlier =
                Vec::from_iter(changes.iter().map(|(name, _)| (*name, own[*name].clone())));
            host.configure(&earlier, false).await?;
            let outcome = match restart(host).await {
                Ok(()) => format!("{error}\nThe member runs with its earlier settings"),
                Err(cause) => format!("{error}\nThe rollback failed too: {cause}"),
            };
            unchanged.record_failure(lines, outcome.clone());
            *written = unchanged;
            host.write_journal(JOURNAL, written)?;
            return Err(outcome.into());
        }
    } else if is_outdated && (was_started || is_resumed) {
        // It may lack a quorum, so nothing waits for it unless a command does.
        host.stop(MEMBER).await?;
        host.resume_member().await?;
        if is_asked {
            host.wait_for(MEMBER).await?;
        }
    } else if is_outdated && service::is_started(MEMBER).await? {
        // It has started meanwhile, perhaps with the earlier lines.
        return Ok(starting);
    }
    record(host, written, lines, false).map(|()| Progress::Done)
}

async fn restart(host: &Host) -> Outcome {
    host.stop(MEMBER).await?;
    host.resume_member().await?;
    host.wait_for(MEMBER).await?;
    let url = host.store.state()?.own()?.details.client_url.clone();
    let connected = Box::pin(api::connect(&host.store, &url)).await;
    connected.map_err(|error| format!("clients cannot connect to {url}: {error}"))?;
    Ok(())
}

pub(crate) fn is_standby(host: &Host) -> Outcome<bool> {
    let config = host.service_config()?.config;
    standby::is_standby(host, &config, data::stored(&config)?.as_ref())
}

/// The archive that a host has with these values, if any. `own` are its present ones.
pub(crate) fn archive_request(
    values: &Variables,
    own: &Variables,
    is_first: bool,
) -> Option<ArchiveRequest> {
    let value = |name: &str| values.get(name).or(own.get(name)).cloned();
    let known = variables::of_backups().filter(|name| values.contains_key(*name));
    // A key that the operator has removed is not added again with another change.
    let names = known.chain([etcd_tools::archive_keys::IDENTITY_VARIABLE]);
    Some(ArchiveRequest {
        location: value(LOCATION_VARIABLE).filter(|it| !it.is_empty())?,
        is_named_here: is_first && values.contains_key(LOCATION_VARIABLE),
        allows_unencrypted: value(etcd_tools::backup::UNENCRYPTED_VARIABLE)? == "true",
        lines: Vec::from_iter(names.filter_map(|name| Some((name, value(name)?)))),
    })
}

async fn configure_backups(
    host: &Host,
    written: &mut Written,
    mut lines: Lines,
    own: &Variables,
    (is_trial, is_first): (bool, bool),
) -> Outcome<Progress> {
    let (had_archive, mut progress) = (!own[LOCATION_VARIABLE].is_empty(), Progress::Done);
    // A standby is at another site, so it has an archive of its own, or none until it votes.
    if is_standby(host)? {
        let skipped = Lines::from_iter(lines.extract_if(.., |name, _| is_of_archive(name)));
        if had_archive {
            record(host, written, &skipped, false)?;
        } else if !skipped.is_empty() {
            progress = Progress::UntilPromoted;
        }
    }
    if lines.is_empty() {
        return Ok(progress);
    }
    let values = checked_values(host, &lines, own)?;
    let (request, config) = (
        archive_request(&values, own, is_first),
        host.service_config()?.config,
    );
    let has_archive = request.is_some();
    if !had_archive {
        written.had_timer = service::is_enabled(TIMER).await?;
    }
    if let Some(request) = request.filter(|_| lines.values().any(|line| !line.is_undo)) {
        if !service::is_ready(MEMBER).await? {
            return Ok(Progress::Deferred("the member is not ready".to_owned()));
        }
        let writer = ArchivingHost::Member {
            config: &config,
            is_replaced: false,
        };
        let archiving = Archiving::plan(host, request, writer).await?;
        if !is_first {
            // Only in a trial has the first host just created the archive.
            let patience = if is_trial {
                host.timeout()
            } else {
                Duration::ZERO
            };
            archiving.require_shared(host, patience).await?;
        }
        record(host, written, &lines, true)?;
        execute(host, async { Ok(archiving) }).await?;
    } else {
        // An earlier location gets no checks, because it may fail and still be the one to return
        // to.
        let edits =
            (values.iter()).map(|(name, it)| (&**name, Some(&**it).filter(|it| !it.is_empty())));
        let file = files::read(&host.path(SETTINGS))?.unwrap_or_default();
        let edited = etcd_config::edit(&file, &Vec::from_iter(edits))?;
        let is_switched = edited != file || lines.values().any(|line| line.is_resumed);
        record(host, written, &lines, true)?;
        host.replace_file(SETTINGS, &edited, 0o600)?;
        if is_switched && (has_archive || lines.contains_key(LOCATION_VARIABLE)) {
            host.stop(ARCHIVER).await?;
            host.set_enabled(TIMER, has_archive || written.had_timer)
                .await?;
            if has_archive {
                host.start(TIMER).await?;
                host.start(ARCHIVER).await?;
            } else if !written.had_timer {
                host.stop(TIMER).await?;
            }
        }
    }
    record(host, written, &lines, false).map(|()| progress)
}

/// Lets a joining host keep the lines that its operator has set. With `has_own_archive`, those are
/// all that concern the archive, and otherwise none of them.
pub(crate) fn keep_own_lines(host: &Host, has_own_archive: bool) -> Outcome {
    let (state, own) = (host.store.state()?, host.own_variables()?);
    let mut written: Written = host.read_journal(JOURNAL)?.unwrap_or_default();
    let mut lines = written.lacks(&state.settings, None, &own);
    lines.retain(|name, _| {
        if is_of_archive(name) {
            has_own_archive
        } else {
            !own[name].is_empty()
        }
    });
    record(host, &mut written, &lines, false)
}

/// After a recovery: applies what this host lacks, and makes its archive the cluster's, because
/// that of the lost members may be gone with them.
pub(crate) async fn continue_backups(host: &Host) -> Outcome {
    let (own, cluster) = (
        host.own_variables()?,
        host.store.state()?.settings.committed(),
    );
    let location = &own[LOCATION_VARIABLE];
    if !location.is_empty() && cluster.get(LOCATION_VARIABLE) != Some(location) {
        let mut values = Variables::from([(LOCATION_VARIABLE.to_owned(), location.clone())]);
        host.complete_archive(&mut values, &[].into(), Vec::new())?;
        host.store.update(now(), |state| {
            Ok(state.settings.add(values, ChangeStage::Committed))
        })?;
        keep_own_lines(host, true)?;
    }
    if let Err(error) = catch_up(host).await {
        host.report.note(error.to_string());
    }
    if host.backup_location()?.is_none() && !service::is_enabled(TIMER).await? {
        host.report
            .note("NOTHING MAKES BACKUPS: run etcd cluster set ETCD_BACKUP_TO=LOCATION");
    }
    host.compare_encryption().await
}

/// Applies the committed changes at the end of another command.
pub(crate) async fn catch_up(host: &Host) -> Outcome {
    let problem = match apply(&host.for_details(), None, false).await {
        Ok(Progress::Done | Progress::UntilPromoted) => return Ok(()),
        Ok(Progress::Deferred(reason) | Progress::RolledBack(reason)) => reason,
        Err(error) => error.to_string(),
    };
    Err(format!("the member runs, but its host lacks some of the cluster's settings: {problem}\nThe host keeps trying, and etcd cluster set shows what it lacks").into())
}
