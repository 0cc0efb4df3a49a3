//! Writes the cluster's values to `etcd.conf`, and restarts the member if it needs them.

use std::collections::BTreeSet;

use super::inspect::check_member;
use super::journal::{Line, Lines, Written};
use super::lines::{Progress, checked_values, lacking, record, save};
use super::values::{differ, server_changes};
use crate::host::service::{self, MEMBER};
use crate::host::settings::Changes;
use crate::host::{Host, Outcome};
use crate::stop_check::await_turn;
use crate::{api, package, variables};
use etcd_config::Config;
use etcd_pki::Variables;

/// Returns the edits for these lines, and the member's configuration with them.
async fn check(host: &Host, lines: &Lines, own: &Variables) -> Outcome<(Changes, Config)> {
    let values = checked_values(host, lines, own)?;
    let changes = server_changes(&values);
    // A host that was down has not checked the values yet.
    let planned = if lines.values().all(|line| line.is_undo) {
        host.edit_settings(&changes)?.config
    } else {
        check_member(host, &values, &host.service_config()?.config).await?
    };
    Ok((changes, planned))
}

/// Removes the changes that this host cannot take, so that they block no others, and says why.
pub(super) async fn drop_refused(host: &Host, lines: &mut Lines, own: &Variables) -> Outcome {
    let outcome = check(host, lines, own).await.map(drop);
    if outcome.is_err() {
        let changes = BTreeSet::from_iter(lines.values().map(Line::change));
        let mut remaining = std::mem::take(lines);
        for change in changes {
            let mut with_it = lines.clone();
            with_it.extend(remaining.extract_if(.., |_, line| line.change() == change));
            if check(host, &with_it, own).await.is_ok() {
                *lines = with_it;
            }
        }
    }
    outcome
}

/// Writes what a stopped member has missed. With an old quota, it would stop the cluster's writes.
pub(crate) async fn prepare_start(host: &Host) -> Outcome {
    if host.store.load()?.is_none() || service::is_ready(MEMBER).await? {
        return Ok(());
    }
    host.announce().await?;
    let (own, host) = (host.own_variables()?, &host.for_details());
    let (mut written, [mut lines, _]) = lacking(host, &host.store.state()?.settings, None, &own)?;
    // The agent reports these.
    let _ = drop_refused(host, &mut lines, &own).await;
    if !lines.is_empty() && written.check_untried(&lines).is_ok() {
        host.configure(&check(host, &lines, &own).await?.0, true)
            .await?;
        record(host, &mut written, &lines, false)?;
    }
    Ok(())
}

/// `is_trial` says that the lines must prove to work.
pub(super) async fn configure(
    host: &Host,
    written: &mut Written,
    lines: &Lines,
    own: &Variables,
    is_trial: bool,
) -> Outcome<Progress> {
    if lines.is_empty() {
        return Ok(Progress::Done);
    }
    written.check_untried(lines)?;
    let ((changes, planned), config) = (
        check(host, lines, own).await?,
        host.service_config()?.config,
    );
    let running = package::running_config(host)
        .await
        .unwrap_or(config.clone());
    let is_resumed = lines.values().any(|line| line.is_resumed);
    let is_outdated = is_resumed || lines.keys().any(|name| differ(&running, &planned, name));
    let (was_started, was_ready) = (
        service::is_started(MEMBER).await?,
        service::is_ready(MEMBER).await?,
    );
    let starting = Progress::Deferred("the member is starting".to_owned());
    if is_outdated && was_started {
        // Only a member that was ready shows whether new values work.
        if is_trial && !was_ready && !service::is_failing(MEMBER).await? {
            return Ok(starting);
        }
        Box::pin(await_turn(host)).await?;
    }
    let mut lines = lines.clone();
    for (name, option) in variables::of_server() {
        // The operator has put the new value into the file already.
        if let Some(line) = lines.get_mut(name)
            && !differ(&config, &planned, name)
            && differ(&running, &planned, name)
        {
            line.return_to(running.settings.get(option.name).value.to_string());
        }
    }
    let (lines, mut unchanged) = (&lines, written.clone());
    record(host, written, lines, true)?;
    host.configure(&changes, false).await?;
    // Only a member that a trial may have broken is started, because its data may be in use.
    let has_failed = lines.values().any(|line| line.follows_trial)
        && service::property(MEMBER, "ActiveState").await? == "failed";
    if is_outdated && was_ready {
        if let Err(error) = restart(host).await {
            let outcome = match roll_back(host, lines, own, &running).await {
                Ok(()) => format!("{error}\nThe member runs with its earlier settings"),
                Err(cause) => format!("{error}\nThe rollback failed too: {cause}"),
            };
            unchanged.record_failure(lines, outcome.clone());
            *written = unchanged;
            save(host, written)?;
            return Err(outcome.into());
        }
    } else if is_outdated && (was_started || is_resumed || has_failed) {
        // It may lack a quorum, so only a trial waits for it.
        host.stop(MEMBER).await?;
        host.resume_member().await?;
        if is_trial {
            host.wait_for(MEMBER).await?;
        }
    } else if is_outdated && service::is_started(MEMBER).await? {
        // It has started meanwhile, perhaps with the earlier lines.
        return Ok(starting);
    }
    record(host, written, lines, false).map(|()| Progress::Done)
}

/// Restarts the member with the values that it was `running` with. The operator's edits that have
/// never run return to the file only afterwards.
async fn roll_back(host: &Host, lines: &Lines, own: &Variables, running: &Config) -> Outcome {
    let (mut working, mut earlier) = (Changes::new(), Changes::new());
    let failed = host.service_config()?.config;
    for (name, option) in variables::of_server() {
        let line = lines.get(name).filter(|line| !line.is_undo);
        earlier.push((name, line.map_or(&*own[name], Line::earlier).to_owned()));
        if differ(running, &failed, name) {
            let setting = running.settings.get(option.name);
            let value = setting.is_set.then(|| setting.value.to_string());
            working.push((name, value.unwrap_or_default()));
        }
    }
    // Another file may override one of those values by now.
    let can_return = host.edit_settings(&working).is_ok();
    host.configure(if can_return { &working } else { &earlier }, false)
        .await?;
    let restarted = restart(host).await;
    host.configure(&earlier, false).await?;
    restarted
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
