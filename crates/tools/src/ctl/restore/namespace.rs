//! Applies the plan of a Kubernetes namespace while the controllers react to each write.
//!
//! * The garbage collector deletes an object whose owner is missing, so owners are written first.
//! * It also remembers the UIDs of deleted owners. If it sees a pod before the pod's replica set,
//!   it examines the replica set, and deletes it because it remembers the deployment as absent. So
//!   objects are written in waves, with a pause in which its informers catch up.
//! * kube-apiserver rejects creations and updates in a namespace that does not exist. So the
//!   namespace is written last, and until then no controller can create a replacement.
//! * Deletions are still admitted, and no order prevents all of them: encrypted values hide their
//!   owners, and the collector may still be working through the original deletion. What is deleted
//!   is therefore written again, and what does not stay is reported.
//!
//! In a namespace that still exists, a pause would only give controllers time to create
//! replacements, and a deletion may be somebody's intention. There, everything is written once.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};

use super::apply::{WriteError, apply_in_order};
use super::cluster::Writable;
use super::metadata::Metadata;
use super::plan::{Difference, Pager, RestoreAction, RestorePlan, WriteStatus};
use super::selection::Selector;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_cli::exit::Failure;
use etcd_client::Error;

/// Number of pauses, of a second each, between two waves.
const WAVE_PAUSES: usize = 2;
/// Number of pauses without a deletion after which the objects count as settled. The namespace
/// controller waits five seconds before it empties a terminating namespace.
const QUIET_PAUSES: usize = 7;
/// Number of rounds in a row that may restore nothing for good.
const FUTILE_ROUNDS_MAX: usize = 2;
/// Number of waves over which the opaque objects of one resource are spread after a futile round.
const SPREAD_WAVES: usize = 8;

/// The ownership graph of a plan. Objects are identified by their positions in the plan.
pub(super) struct Namespace {
    /// The Namespace object.
    root: usize,
    /// Whether the cluster has the namespace.
    pub(super) exists: bool,
    /// The owners of each object; `None`: its value is opaque.
    owners: Vec<Option<Vec<usize>>>,
    selection: Vec<Selector>,
}

/// Splits a key into the prefix of its resource and the object's name.
fn split(key: &[u8]) -> (&[u8], &[u8]) {
    key.split_at(
        key.iter()
            .rposition(|it| *it == b'/')
            .map_or(0, |at| at + 1),
    )
}

fn is_pending(object: &Difference) -> bool {
    object.is_write() && object.status == WriteStatus::Pending
}

fn is_terminating(value: &[u8]) -> Option<bool> {
    Metadata::of(value).map(|it| it.is_terminating())
}

impl Namespace {
    /// The only single key in `selection` is that of the namespace.
    pub(super) fn of(plan: &RestorePlan, selection: Vec<Selector>) -> Result<Self, Failure> {
        let objects = &plan.differences;
        let key = selection.iter().find(|it| !it.is_prefix).map(|it| &it.key);
        let root = objects.iter().position(|it| Some(&it.key) == key);
        let root = root.ok_or_else(|| Failure::error("the source has no such namespace"))?;
        if is_terminating(&objects[root].value) == Some(true) {
            return Err(Failure::error(
                "the namespace is already terminating in the source, so Kubernetes would delete it again: choose an earlier target",
            ));
        }
        let metadata: Vec<_> = objects.iter().map(|it| Metadata::of(&it.value)).collect();
        let (mut by_uid, mut opaque_by_name) = (HashMap::new(), HashMap::new());
        for (at, metadata) in metadata.iter().enumerate() {
            let entry = match metadata {
                Some(metadata) => by_uid.entry(metadata.uid.as_bytes()),
                None => opaque_by_name.entry(split(&objects[at].key).1),
            };
            entry.or_insert_with(Vec::new).push(at);
        }
        let owners_of = |metadata: &Metadata| {
            let owners = metadata.owner_references.iter().filter_map(|owner| {
                let known = by_uid.get(owner.uid.as_bytes());
                known.or_else(|| opaque_by_name.get(owner.name.as_bytes()))
            });
            owners.flatten().copied().collect()
        };
        Ok(Self {
            root,
            exists: objects[root].seen_revision != 0,
            owners: Vec::from_iter(metadata.iter().map(|it| it.as_ref().map(owners_of))),
            selection,
        })
    }

    /// Like [`super::apply::apply`], and then marks the objects that have not stayed.
    pub(super) async fn apply(
        &self,
        cluster: &impl Writable,
        plan: &mut RestorePlan,
        progress: impl Fn(usize),
    ) -> Result<(), WriteError> {
        if plan.writes() == 0 {
            return Ok(());
        }
        if !self.exists {
            self.write_rounds(cluster, plan, false, &progress).await?;
        }
        // From here on, controllers can create replacements, so there is no pause.
        let rest = self.waves(plan, true).concat();
        apply_in_order(cluster, plan, &rest, &progress).await?;
        self.settle(cluster, plan).await?;
        if !self.exists {
            self.write_rounds(cluster, plan, true, &progress).await?;
        }
        let left = plan.differences.iter_mut().filter(|it| is_pending(it));
        left.for_each(|it| it.status = WriteStatus::Lost);
        Ok(())
    }

    /// Writes the pending objects, and again those that get deleted, while that makes progress.
    async fn write_rounds(
        &self,
        cluster: &impl Writable,
        plan: &mut RestorePlan,
        is_complete: bool,
        progress: &impl Fn(usize),
    ) -> Result<(), WriteError> {
        let (mut fewest, mut futile) = (usize::MAX, 0);
        loop {
            let waves = self.waves(plan, is_complete);
            let left = waves.iter().map(Vec::len).sum();
            futile = if left < fewest { 0 } else { futile + 1 };
            fewest = fewest.min(left);
            if left == 0 || futile == FUTILE_ROUNDS_MAX {
                return Ok(());
            }
            let spread = waves.iter().flat_map(|wave| {
                // Opaque objects of one resource may own each other in any order.
                let is_spread = futile > 0 && self.owners[wave[0]].is_none();
                let step = if is_spread { SPREAD_WAVES } else { 1 };
                let part = move |first| Vec::from_iter(wave[first..].iter().copied().step_by(step));
                (0..step.min(wave.len())).map(part)
            });
            for (number, wave) in spread.enumerate() {
                for _ in 0..if number == 0 { 0 } else { WAVE_PAUSES } {
                    cluster.pause().await;
                }
                apply_in_order(cluster, plan, &wave, progress).await?;
            }
            self.settle(cluster, plan).await?;
        }
    }

    /// The pending writes in groups, none of which depends on a later one. Unless `is_complete`, it
    /// leaves out the namespace, what that owns, and cycles of owners.
    fn waves(&self, plan: &RestorePlan, is_complete: bool) -> Vec<Vec<usize>> {
        let objects = &plan.differences;
        let mut left: HashSet<_> = (0..objects.len()).collect();
        left.retain(|at| is_pending(&objects[*at]));
        let mut waves = Vec::new();
        // If it is terminating in the cluster, this ends the deletion of its objects.
        if is_complete && left.remove(&self.root) {
            waves.push(vec![self.root]);
        }
        loop {
            let candidates = left.iter().copied().filter(|at| *at != self.root);
            let (opaque, mut wave): (Vec<_>, Vec<_>) =
                candidates.partition(|at| self.owners[*at].is_none());
            wave.retain(|at| {
                !self.owners[*at]
                    .iter()
                    .flatten()
                    .any(|it| left.contains(it))
            });
            if wave.is_empty() {
                wave = oldest_resource(objects, opaque);
            }
            if wave.is_empty() && is_complete {
                wave.extend(&left);
            }
            if wave.is_empty() {
                return waves;
            }
            // The order of creation also covers dependencies without an owner reference, such as
            // that of a token on its service account.
            wave.sort_by_key(|at| (objects[*at].create_revision, *at));
            wave.iter().for_each(|at| _ = left.remove(at));
            waves.push(wave);
        }
    }

    /// Whether the object may have been deleted because its work is done, which must not be
    /// repeated. The garbage collector deletes only objects with an owner.
    fn may_finish(&self, at: usize, object: &Difference) -> bool {
        let resource = object.key.rsplit(|it| *it == b'/').nth(2);
        let has_no_owner = self.owners[at].as_ref().is_some_and(Vec::is_empty);
        has_no_owner || matches!(resource, Some(b"jobs" | b"pods"))
    }

    /// Waits until the deletions have stopped, which they do because each object counts once.
    /// Deleted objects become pending again, or lost if another client may have written them.
    async fn settle(&self, cluster: &impl Writable, plan: &mut RestorePlan) -> Result<(), Error> {
        let mut quiet = 0;
        while quiet < QUIET_PAUSES {
            cluster.pause().await;
            quiet += 1;
            let mut revisions = HashMap::new();
            for selector in &self.selection {
                let mut keys = Pager::of_keys(cluster, selector);
                while let Some(found) = keys.next().await? {
                    revisions.insert(found.key, (found.create_revision, found.mod_revision));
                }
            }
            let exists = revisions.contains_key(&plan.differences[self.root].key);
            for (at, object) in plan.differences.iter_mut().enumerate() {
                let (created, modified) = revisions.get(&object.key).copied().unwrap_or_default();
                let is_unchanged = object.action == RestoreAction::Unchanged;
                let is_put =
                    object.status == WriteStatus::Done && object.action != RestoreAction::Delete;
                let is_restored = is_unchanged || is_put;
                if is_restored && is_deleted(cluster, object, created, modified, exists).await? {
                    quiet = 0;
                    if is_unchanged {
                        plan.unchanged -= 1;
                        object.action = RestoreAction::Create;
                    }
                    object.status = WriteStatus::Lost;
                }
                // An object with a finalizer is first marked as terminating, and may stay so.
                let is_collected = created == 0 && !self.may_finish(at, object);
                let may_write = !self.exists && (is_collected || !exists);
                if quiet == QUIET_PAUSES && may_write && object.status == WriteStatus::Lost {
                    (object.status, object.seen_revision) = (WriteStatus::Pending, modified);
                }
            }
        }
        Ok(())
    }
}

/// The objects of the resource whose newest object is oldest. Owners are usually older than their
/// dependents, and an informer keeps the order within a resource.
fn oldest_resource(objects: &[Difference], mut opaque: Vec<usize>) -> Vec<usize> {
    let resource = |at: &usize| split(&objects[*at].key).0;
    opaque.sort_by_key(|at| (objects[*at].create_revision, *at));
    let mut seen = HashSet::new();
    let newest_first = opaque.iter().rev().map(resource);
    let oldest = newest_first.filter(|it| seen.insert(*it)).last();
    opaque.retain(|at| Some(resource(at)) == oldest);
    opaque
}

/// Whether a restored object, whose key now has these revisions, is gone, replaced or terminating.
async fn is_deleted(
    cluster: &impl Writable,
    object: &mut Difference,
    created: i64,
    modified: i64,
    namespace_exists: bool,
) -> Result<bool, Error> {
    if modified == object.intact_revision || is_terminating(&object.value) == Some(true) {
        return Ok(false);
    }
    if created == 0 || created > object.intact_revision {
        return Ok(true);
    }
    object.intact_revision = modified;
    let request = RangeRequest {
        key: object.key.clone(),
        ..RangeRequest::default()
    };
    let found = cluster.range(request).await?.kvs.pop();
    // Without the namespace, only a deletion can have changed an opaque value.
    Ok(found.is_none_or(|it| is_terminating(&it.into_fields().value).unwrap_or(!namespace_exists)))
}
