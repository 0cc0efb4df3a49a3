//! Plans the return of selected keys to one earlier state.

use std::cmp::Ordering;

use super::kubernetes::{cascade, namespace};
use super::plan::{Planner, Precondition, RestoreAction, RestorePlan, RestorePolicy, Wanted};
use crate::past::{Pager, Readable, Selection, Selector, StateOrigin, Writable};
use etcd_cli::exit::Failure;

pub(super) async fn plan(
    source: &impl Readable,
    origin: StateOrigin,
    cluster: &impl Writable,
    selection: &Selection,
    policy: &RestorePolicy,
) -> Result<RestorePlan, Failure> {
    let mut plan = RestorePlan::new(origin);
    plan.notes.extend(selection.omission().map(str::to_owned));
    for selector in &selection.selectors {
        if Pager::of_keys(source, selector).peek().await?.is_some() {
            continue;
        }
        let may_delete = policy.deletes_newer && selector.is_prefix;
        if may_delete && Pager::of_keys(cluster, selector).peek().await?.is_some() {
            return Err(Failure::error(format!(
                "the source has no {selector}, so --delete-newer would delete all of them: check the key and the target, or use `etcdctl del`"
            )));
        }
        plan.empty.push(selector.clone());
    }
    compare(
        source,
        Planner::new(cluster, policy, &mut plan),
        cluster,
        selection,
    )
    .await?;
    let deletes = plan.count(|it| it.action == RestoreAction::Delete) > 0;
    if plan.empty.len() == selection.selectors.len() && !deletes {
        let selectors = Vec::from_iter(selection.selectors.iter().map(Selector::to_string));
        return Err(Failure::error(format!(
            "nothing to restore: the source has no {}; check the key and the target",
            selectors.join(" and no ")
        )));
    }
    Ok(plan)
}

/// A Kubernetes namespace with its objects, and what it owned elsewhere as far as that is gone.
pub(super) async fn plan_namespace(
    source: &impl Readable,
    origin: StateOrigin,
    cluster: &impl Writable,
    name: &str,
    policy: &RestorePolicy,
) -> Result<RestorePlan, Failure> {
    let (mut plan, registry) = (RestorePlan::new(origin), &policy.registry);
    let newer = policy.deletes_newer.then_some(cluster);
    let selection = namespace::select(source, newer, registry, name).await?;
    compare(
        source,
        Planner::new(cluster, policy, &mut plan),
        cluster,
        &selection,
    )
    .await?;
    let root = registry.key(&format!("namespaces/{name}"));
    let mut owned = cascade::of(source, cluster, registry, &root).await?.certain;
    owned.retain(|it| !selection.contains(&it.key));
    Planner::new(cluster, policy, &mut plan)
        .add_all(owned)
        .await?;
    Ok(plan)
}

/// Merges the pages of both sides.
async fn compare<C: Writable>(
    source: &impl Readable,
    mut planner: Planner<'_, C>,
    cluster: &C,
    selection: &Selection,
) -> Result<(), Failure> {
    for selector in &selection.selectors {
        let mut earlier = Pager::new(source, selector);
        let mut current = Pager::new(cluster, selector);
        loop {
            let (order, key) = match (earlier.peek().await?, current.peek().await?) {
                (None, None) => break,
                (Some(was), None) => (Ordering::Less, was.key.clone()),
                (None, Some(is)) => (Ordering::Greater, is.key.clone()),
                (Some(was), Some(is)) => (was.key.cmp(&is.key), (&was.key).min(&is.key).clone()),
            };
            let was = if order.is_le() {
                earlier.next().await?
            } else {
                None
            };
            let is = if order.is_ge() {
                current.next().await?
            } else {
                None
            };
            if selection.contains(&key) {
                let wanted = Wanted::new(&key, was.as_ref(), Precondition::Always);
                planner.add(wanted, is).await?;
            }
        }
    }
    Ok(())
}
