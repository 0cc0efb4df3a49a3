//! Applies the cluster's settings to this host's member and archiver. The caller holds the host's
//! lock.

use std::time::Duration;

use super::journal::{Lines, Written, trials};
use super::lines::{Progress, checked_values, lacking, record};
use super::member;
use super::values::{archive_request, is_standby};
use crate::backup::archiving::{Archiving, ArchivingHost};
use crate::backup::{ARCHIVER, SETTINGS, TIMER, revisions};
use crate::host::service::{self, MEMBER};
use crate::host::{Host, Outcome};
use crate::local_status::{self, JOINING};
use crate::plan::execute;
use crate::variables::is_of_archive;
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
    let (mut written, [mut server, backups]) = lacking(host, &changes, trial, &own)?;
    let tried = trial.and_then(|id| changes.get(id));
    let is_first = is_first && tried.is_some_and(|it| it.values.contains_key(LOCATION_VARIABLE));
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
    let is_trial = trial.is_some() || !of_server.is_empty();
    let mut refusal = Ok(());
    if !is_trial && !server.is_empty() {
        refusal = member::drop_refused(host, &mut server, &own).await;
    }
    let member = member::configure(host, &mut written, &server, &own, is_trial);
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
    refusal?;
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
    let (mut written, [mut lines, backups]) = lacking(host, &state.settings, None, &own)?;
    lines.extend(backups);
    // A host that has been a member all along has the cluster's earlier values.
    let is_new = host.read_journal::<serde_json::Value>(JOINING)?.is_some();
    lines.retain(|name, _| {
        if is_of_archive(name) {
            has_own_archive
        } else {
            is_new && !own[name].is_empty()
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
        host.complete_archive(&mut values, &[].into(), Vec::new())
            .await?;
        host.store.update(now(), |state| {
            Ok(state.settings.add(values, ChangeStage::Committed))
        })?;
        keep_own_lines(host, true)?;
    }
    if let Err(error) = catch_up(host).await {
        host.report.note(error.to_string());
    }
    advise_backups(host).await?;
    host.compare_encryption().await?;
    if service::is_started(ARCHIVER).await? {
        revisions::await_archived(host).await?;
    }
    Ok(())
}

/// Names the command that enables backups, if this host makes none.
pub(crate) async fn advise_backups(host: &Host) -> Outcome {
    if host.backup_location()?.is_none() && !service::is_enabled(TIMER).await? && !is_standby(host)?
    {
        host.report.line("This host makes no backups. To archive every change from all members, run:\n\n    \
            etcd cluster set ETCD_BACKUP_TO=s3://BUCKET/etcd ETCD_BACKUP_RECIPIENTS=AGE-PUBLIC-KEY\n");
    }
    Ok(())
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
