//! Takes a plan through its guards, its confirmation, its writes and the final check.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;

use super::apply::{REPEAT, apply};
use super::kubernetes::hold::{Hold, HoldError};
use super::kubernetes::object::{is_gone, is_object};
use super::kubernetes::{allocations, guards, order, readability, services};
use super::options::WriteOptions;
use super::plan::{Difference, Fingerprint, Planner, RestoreAction, RestorePlan, WriteStatus};
use super::quotas;
use crate::past::{Registry, Writable};
use crate::progress;
use etcd_base::pb::KeyValueFields;
use etcd_cli::exit::Failure;
use etcd_client::Error;

/// How long restarted controllers get to act before the final check. The namespace controller
/// waits five seconds before it empties a terminating namespace.
const SETTLE_TIME: Duration = Duration::from_secs(8);
/// How long a second confirmation may take, because the controllers may be held meanwhile.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(60);
const ENCRYPTED_SERVICES: &str = "Encrypted services hide their node ports and cluster IPs: afterwards, look for duplicates with kubectl";

/// The user's side.
pub(super) trait Dialog {
    fn show(&self, plan: &RestorePlan) -> Result<(), Failure>;
    async fn confirm(&self, plan: &RestorePlan) -> Result<(), Failure>;
}

/// Leaves the outcome of each key in the plan.
pub(super) async fn carry_out(
    cluster: &impl Writable,
    plan: &mut RestorePlan,
    options: &WriteOptions,
    dialog: &impl Dialog,
) -> Result<(), Failure> {
    let registry = &options.policy.registry;
    let shown = progress::spinner("checking");
    let objection = examine(cluster, plan, options).await?;
    let hold = if objection.is_none() && guards::needs_hold(plan, registry) {
        Hold::find(cluster, registry, options.are_controllers_stopped).await
    } else {
        Ok(None)
    };
    drop(shown);
    plan.pauses_controllers = matches!(hold, Ok(Some(_)));

    dialog.show(plan)?;
    refuse(plan, objection)?;
    let hold = hold.map_err(|error| nothing_written(&error))?;
    quotas::check(cluster, plan).await?;
    if options.is_dry_run || plan.writes() == 0 {
        return Ok(());
    }
    dialog.confirm(plan).await?;
    let Some(hold) = hold else {
        compare_again(cluster, plan, options, dialog).await?;
        if guards::needs_hold(plan, registry) && !options.are_controllers_stopped {
            return Err(nothing_written(
                &"objects were deleted or replaced meanwhile: repeat the command",
            ));
        }
        write(cluster, plan, options).await?;
        return Ok(mark_lost(cluster, plan, options).await?);
    };
    let waiting = progress::spinner("waiting for kube-controller-manager to stop");
    let held = hold.during(async {
        drop(waiting);
        compare_again(cluster, plan, options, dialog).await?;
        write(cluster, plan, options).await
    });
    let held = Box::pin(held).await;
    held.map_err(|error| failed(plan, &error, REPEAT))??;
    let _shown = progress::spinner("waiting for kube-controller-manager to go on");
    let resumed = hold.await_leader().await;
    if !matches!(resumed, Err(HoldError::NotRestarted)) {
        tokio::time::sleep(SETTLE_TIME).await;
    }
    mark_lost(cluster, plan, options).await?;
    resumed.map_err(Failure::error)
}

/// Kubernetes' objects keep changing while the user reads the plan, and until the controllers have
/// stopped. Asks again if more than a status has changed.
async fn compare_again(
    cluster: &impl Writable,
    plan: &mut RestorePlan,
    options: &WriteOptions,
    dialog: &impl Dialog,
) -> Result<(), Failure> {
    let registry = &options.policy.registry;
    if plan.count(|it| it.is_write() && registry.contains(it.key())) == 0 {
        return Ok(());
    }
    let (confirmed, collected) = (summary(plan, registry), plan.collected.clone());
    Planner::new(cluster, &options.policy, plan)
        .refresh()
        .await?;
    let objection = examine(cluster, plan, options).await?;
    let writes = summary(plan, registry);
    let is_same = writes.len() == confirmed.len()
        && writes.iter().zip(&confirmed).all(|(now, then)| {
            (&now.0, now.1) == (&then.0, then.1)
                && then
                    .2
                    .zip(now.2)
                    .is_none_or(|(then, now)| then.is_current(now))
        });
    if is_same && objection.is_none() && plan.collected == collected {
        return Ok(());
    }
    dialog.show(plan)?;
    refuse(plan, objection)?;
    let answer = tokio::time::timeout(ANSWER_TIME_MAX, dialog.confirm(plan)).await;
    answer.map_err(|_| nothing_written(&"there was no answer within a minute"))?
}

/// Adjusts the plan to Kubernetes' rules. Returns why it must not be written.
async fn examine(
    cluster: &impl Writable,
    plan: &mut RestorePlan,
    options: &WriteOptions,
) -> Result<Option<String>, Error> {
    let registry = &options.policy.registry;
    plan.cautions.clear();
    let objections = [
        guards::examine(cluster, plan, registry, &options.allowed_claims).await?,
        services::duplicates(cluster, plan, registry, &options.allowed_duplicates).await?,
        readability::retired_keys(cluster, plan, registry, &options.allowed_keys).await?,
        readability::removed_versions(cluster, plan, registry).await?,
    ];
    if services::has_encrypted_service(plan, registry) {
        plan.cautions.push(ENCRYPTED_SERVICES.to_owned());
    }
    Ok(objections
        .into_iter()
        .flatten()
        .reduce(|all, next| format!("{all}.\nAlso, {next}")))
}

fn refuse(plan: &RestorePlan, objection: Option<String>) -> Result<(), Failure> {
    let Some(mut objection) = objection else {
        return Ok(());
    };
    let pin = plan.pin.iter();
    objection.extend(pin.map(|pin| {
        format!(".\nIf you delete objects meanwhile, also add {pin} to undo this same deletion")
    }));
    Err(nothing_written(&objection))
}

fn nothing_written(why: &dyn std::fmt::Display) -> Failure {
    Failure::error(format!("nothing was written: {why}"))
}

/// With advice, if some keys may have been written.
pub(super) fn failed(plan: &RestorePlan, why: &dyn std::fmt::Display, advice: &str) -> Failure {
    if plan.was_started {
        Failure::error(format!("{why}; the restore is incomplete: {advice}"))
    } else {
        nothing_written(why)
    }
}

/// What the user has agreed to.
fn summary(
    plan: &RestorePlan,
    registry: &Registry,
) -> Vec<(Bytes, RestoreAction, Option<Fingerprint>)> {
    let writes = plan.differences.iter().filter(|it| it.is_write());
    let seen = |it: &Difference| Some(Fingerprint::of(it.key(), it.seen.as_ref()?, registry));
    writes
        .map(|it| (it.key().clone(), it.action, seen(it)))
        .collect()
}

async fn write(
    cluster: &impl Writable,
    plan: &mut RestorePlan,
    options: &WriteOptions,
) -> Result<(), Failure> {
    let (shown, total) = (progress::spinner("writing"), plan.writes());
    let progress = |done| shown.say(|| format!("writing: {done} of {total} keys"));
    let registry = &options.policy.registry;
    let waves = order::waves(plan, registry);
    let applied =
        match allocations::reserve(cluster, registry, &services::added(plan, registry)).await {
            Ok(()) => apply(cluster, plan, &waves, progress).await,
            failed => failed,
        };
    applied.map_err(|error| failed(plan, &error, error.advice()))
}

/// Finds the written objects that have not stayed.
async fn mark_lost(
    cluster: &impl Writable,
    plan: &mut RestorePlan,
    options: &WriteOptions,
) -> Result<(), Error> {
    let is_written_object = |it: &&mut Difference| {
        let is_written = it.is_put() && it.status == WriteStatus::Done;
        is_written && options.policy.registry.contains(it.key()) && is_object(&it.value())
    };
    let written = Vec::from_iter(plan.differences.iter_mut().filter(is_written_object));
    let keys = written.iter().map(|it| it.key().clone()).collect();
    let mut current = pin!(cluster.get_each(keys));
    for object in written {
        let current = current.try_next().await?.flatten();
        // An encrypted object is still the same if its key was not created again.
        let created = current.as_ref().map(|it| it.create_revision);
        let written = KeyValueFields {
            value: object.value(),
            create_revision: created.unwrap_or(0).min(object.written_revision),
            ..KeyValueFields::default()
        };
        if is_gone(&written, current.as_ref()) {
            object.status = WriteStatus::Lost;
        }
    }
    Ok(())
}
