//! Compares wanted states with the cluster.
//!
//! The plan holds the values to be written, because the history that they come from may be
//! compacted while the user reads the difference. Keys that are equal are only counted, except
//! for Kubernetes' objects, which its controllers may change until they have stopped.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hasher};
use std::pin::pin;

use bytes::Bytes;
use futures_util::TryStreamExt;

use super::kubernetes::object::{is_gone, is_object, is_terminating};
use super::kubernetes::status::{as_next, intent};
use crate::past::{Registry, Selector, StateOrigin, Writable};
use etcd_base::pb::KeyValueFields;
use etcd_client::Error;

/// What the user has allowed and asked for.
#[derive(Clone, Debug)]
pub(super) struct RestorePolicy {
    pub(super) deletes_newer: bool,
    /// Whether keys whose lease is gone are restored without one.
    pub(super) detaches: bool,
    /// Whether the values are shown.
    pub(super) shows_values: bool,
    pub(super) registry: Registry,
}

/// The state that a key is to get.
#[derive(Clone, Debug)]
pub(super) struct Wanted {
    pub(super) key: Bytes,
    /// `None`: absent.
    pub(super) pair: Option<KeyValueFields>,
    pub(super) precondition: Precondition,
}

/// When a key that differs is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Precondition {
    Always,
    /// The cluster lacks this Kubernetes object, or is deleting it.
    Gone,
    /// Like `Gone`, for an encrypted object that is only presumed to belong to a deleted one.
    GoneAlongside,
    /// The key is as a change has left it.
    Left(Option<Fingerprint>),
    /// The key is absent, or a terminating object: a change has begun its deletion.
    Deleting,
    Never(SkipReason),
}

/// Identifies a version of a key, even in another history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fingerprint {
    revision: i64,
    content: u64,
    /// Of a Kubernetes object, all but its status, which controllers keep changing.
    intent: Option<u64>,
}

impl Fingerprint {
    pub(super) fn of(key: &[u8], pair: &KeyValueFields, registry: &Registry) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write_i64(pair.lease);
        hasher.write(&pair.value);
        Self {
            revision: pair.mod_revision,
            content: hasher.finish(),
            intent: registry
                .path(key)
                .and_then(|path| intent(&path, &pair.value)),
        }
    }

    /// Whether both say the same, at whichever revisions.
    pub(super) fn is_like(self, other: Self) -> bool {
        self.content == other.content || self.intent.is_some() && self.intent == other.intent
    }

    /// Whether nobody has changed a key since this version, except for an object's status.
    pub(super) fn is_current(self, current: Self) -> bool {
        self.is_like(current) && (self.revision == current.revision || self.intent.is_some())
    }
}

impl Wanted {
    /// Copies, or key and value would keep their whole page in memory.
    pub(super) fn new(
        key: &[u8],
        pair: Option<&KeyValueFields>,
        precondition: Precondition,
    ) -> Self {
        Self {
            key: Bytes::copy_from_slice(key),
            pair: pair.map(|pair| detached(pair, &pair.value)),
            precondition,
        }
    }

    pub(super) fn always(key: Bytes, pair: Option<KeyValueFields>) -> Self {
        Self {
            key,
            pair,
            precondition: Precondition::Always,
        }
    }
}

fn detached(pair: &KeyValueFields, value: &[u8]) -> KeyValueFields {
    KeyValueFields {
        key: Bytes::new(),
        value: Bytes::copy_from_slice(value),
        ..*pair
    }
}

/// What is to be done about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestoreAction {
    Create,
    Update,
    Delete,
    /// It did not exist at the target, and stays.
    Keep,
    Skip(SkipReason),
    /// It needs no write, and is only tracked.
    Unchanged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SkipReason {
    LeaseGone,
    /// It was changed again after the period that is undone.
    ChangedSince,
    /// Its controller creates and deletes such objects by itself.
    Controlled,
    /// Kubernetes was deleting it at the target.
    Terminating,
    /// Kubernetes would delete it, because of its owners, its namespace or its definition.
    Orphaned,
    /// A namespace, a definition or a volume that would be deleted, but that objects still need.
    InUse,
    /// An encrypted object that was deleted together with another, and is presumed unrelated.
    OwnerUnknown,
    /// The Lease of kube-controller-manager.
    ControllersLease,
}

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteStatus {
    /// Not attempted, or without a response.
    Pending,
    Done,
    /// Another client has changed the key since it was compared.
    Conflict,
    /// The key's lease has expired since the key was compared.
    LeaseExpired,
    /// It exceeds a size limit even in a transaction of its own.
    TooLarge,
    /// It was restored, and Kubernetes has deleted it again.
    Lost,
}

/// A key of a plan.
#[derive(Clone, Debug)]
pub(super) struct Difference {
    pub(super) wanted: Wanted,
    pub(super) action: RestoreAction,
    /// Its pair in the cluster. That has a value only if it is shown, or an object's.
    pub(super) seen: Option<KeyValueFields>,
    pub(super) seen_value_bytes: usize,
    /// The value to write, if the object keeps its current status.
    pub(super) merged: Option<Bytes>,
    pub(super) is_lease_gone: bool,
    pub(super) status: WriteStatus,
    /// The revision at which the cluster had the restored key.
    pub(super) written_revision: i64,
}

impl Difference {
    pub(super) fn key(&self) -> &Bytes {
        &self.wanted.key
    }

    /// The value to write.
    pub(super) fn value(&self) -> Bytes {
        let wanted = self.wanted.pair.as_ref().map(|pair| &pair.value);
        self.merged.as_ref().or(wanted).cloned().unwrap_or_default()
    }

    /// Its lease in the source; 0: none.
    pub(super) fn lease(&self) -> i64 {
        self.wanted.pair.as_ref().map_or(0, |pair| pair.lease)
    }

    /// Its `mod_revision` in the cluster; 0: it is absent.
    pub(super) fn seen_revision(&self) -> i64 {
        self.seen.as_ref().map_or(0, |pair| pair.mod_revision)
    }

    pub(super) fn is_put(&self) -> bool {
        matches!(self.action, RestoreAction::Create | RestoreAction::Update)
    }

    pub(super) fn is_write(&self) -> bool {
        self.is_put() || self.action == RestoreAction::Delete
    }

    pub(super) fn grows(&self) -> bool {
        self.seen.is_none() || self.value().len() > self.seen_value_bytes
    }

    pub(super) fn lease_to_write(&self) -> i64 {
        if self.is_lease_gone { 0 } else { self.lease() }
    }
}

#[derive(Debug)]
pub(super) struct RestorePlan {
    /// Objects that were created after its revision count as newer.
    pub(super) origin: StateOrigin,
    /// What the user should know about the selection.
    pub(super) notes: Vec<String>,
    /// What the guards have found, without objecting to it.
    pub(super) cautions: Vec<String>,
    /// The flag with which a later command selects the same source.
    pub(super) pin: Option<String>,
    /// In key order.
    pub(super) differences: Vec<Difference>,
    /// Number of keys that need no write, and are not tracked.
    untracked: usize,
    /// Number of unchanged objects whose status or generation differs from that in the source.
    pub(super) kept_statuses: usize,
    /// The selectors for which the source has no key.
    pub(super) empty: Vec<Selector>,
    /// Other objects that Kubernetes will delete, because the plan takes their owners away.
    pub(super) collected: Vec<Bytes>,
    /// Whether kube-controller-manager is held back while it is written.
    pub(super) pauses_controllers: bool,
    /// Whether a write has been sent.
    pub(super) was_started: bool,
}

impl RestorePlan {
    pub(super) fn new(origin: StateOrigin) -> Self {
        Self {
            origin,
            notes: Vec::new(),
            cautions: Vec::new(),
            pin: None,
            differences: Vec::new(),
            untracked: 0,
            kept_statuses: 0,
            empty: Vec::new(),
            collected: Vec::new(),
            pauses_controllers: false,
            was_started: false,
        }
    }

    pub(super) fn count(&self, is_meant: impl Fn(&Difference) -> bool) -> usize {
        self.differences.iter().filter(|it| is_meant(it)).count()
    }

    pub(super) fn writes(&self) -> usize {
        self.count(Difference::is_write)
    }

    pub(super) fn unchanged(&self) -> usize {
        self.untracked + self.count(|it| it.action == RestoreAction::Unchanged)
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<&Difference> {
        let at = self
            .differences
            .binary_search_by(|it| it.key()[..].cmp(key));
        self.differences.get(at.ok()?)
    }
}

/// Adds keys to a plan.
pub(super) struct Planner<'a, C> {
    cluster: &'a C,
    policy: &'a RestorePolicy,
    plan: &'a mut RestorePlan,
    /// Whether each lease exists.
    leases: HashMap<i64, bool>,
}

impl<'a, C: Writable> Planner<'a, C> {
    pub(super) fn new(
        cluster: &'a C,
        policy: &'a RestorePolicy,
        plan: &'a mut RestorePlan,
    ) -> Self {
        Self {
            cluster,
            policy,
            plan,
            leases: HashMap::from([(0, true)]),
        }
    }

    /// Reads these keys, which the plan must lack, and sorts the plan.
    pub(super) async fn add_all(mut self, wanted: Vec<Wanted>) -> Result<(), Error> {
        let keys = wanted.iter().map(|it| it.key.clone()).collect();
        let mut current = pin!(self.cluster.get_each(keys));
        for wanted in wanted {
            let seen = current.try_next().await?.flatten();
            self.add(wanted, seen).await?;
        }
        self.plan.differences.sort_by(|a, b| a.key().cmp(b.key()));
        Ok(())
    }

    /// Compares Kubernetes' objects again.
    pub(super) async fn refresh(self) -> Result<(), Error> {
        self.plan.kept_statuses = 0;
        let registry = &self.policy.registry;
        let objects = self
            .plan
            .differences
            .extract_if(.., |it| registry.contains(it.key()));
        let wanted = objects.map(|it| it.wanted).collect();
        self.add_all(wanted).await
    }

    /// `seen`: the key's pair in the cluster.
    pub(super) async fn add(
        &mut self,
        wanted: Wanted,
        seen: Option<KeyValueFields>,
    ) -> Result<(), Error> {
        let lease = wanted.pair.as_ref().map_or(0, |pair| pair.lease);
        // A lease with a key exists.
        let is_attached = seen.as_ref().is_some_and(|it| it.lease == lease);
        if !is_attached && !self.leases.contains_key(&lease) {
            self.leases
                .insert(lease, self.cluster.has_lease(lease).await?);
        }
        let is_lease_gone = !is_attached && !self.leases[&lease];
        let action = action(&wanted, seen.as_ref(), is_lease_gone, self.policy);
        if action == RestoreAction::Unchanged && !self.policy.registry.contains(&wanted.key) {
            self.plan.untracked += 1;
            return Ok(());
        }
        let pairs = wanted.pair.as_ref().zip(seen.as_ref());
        if action == RestoreAction::Unchanged
            && let Some((pair, seen)) = pairs
            && pair.value != seen.value
        {
            let [pair, seen] =
                [pair, seen].map(|it| Fingerprint::of(&wanted.key, it, &self.policy.registry));
            self.plan.kept_statuses += usize::from(pair.is_like(seen));
        }
        let needs_value = matches!(
            action,
            RestoreAction::Update
                | RestoreAction::Delete
                | RestoreAction::Skip(SkipReason::ChangedSince)
        ) && (self.policy.shows_values
            || seen.as_ref().is_some_and(|it| is_object(&it.value)));
        let updated = pairs.filter(|_| action == RestoreAction::Update);
        let merged = updated.and_then(|(pair, seen)| {
            let path = self.policy.registry.path(&wanted.key)?;
            let is_same = is_object(&pair.value) && !is_gone(pair, Some(seen));
            is_same.then(|| as_next(&path, &pair.value, &seen.value))?
        });
        self.plan.differences.push(Difference {
            wanted,
            merged: merged.map(Bytes::from),
            action,
            seen_value_bytes: seen.as_ref().map_or(0, |it| it.value.len()),
            seen: seen.map(|it| detached(&it, if needs_value { &it.value } else { &[] })),
            is_lease_gone,
            status: WriteStatus::Pending,
            written_revision: 0,
        });
        Ok(())
    }
}

fn action(
    wanted: &Wanted,
    seen: Option<&KeyValueFields>,
    is_lease_gone: bool,
    policy: &RestorePolicy,
) -> RestoreAction {
    use RestoreAction::{Create, Delete, Keep, Skip, Unchanged, Update};
    let is_skipped = is_lease_gone && !policy.detaches;
    let action = match (&wanted.pair, seen) {
        (None, None) => return Unchanged,
        (None, Some(_)) if policy.deletes_newer => Delete,
        (None, Some(_)) => Keep,
        (Some(_), _) if is_skipped => Skip(SkipReason::LeaseGone),
        (Some(_), None) => Create,
        (Some(pair), Some(seen)) => {
            let lease = if is_lease_gone { 0 } else { pair.lease };
            let intent = |value| intent(&policy.registry.path(&wanted.key)?, value);
            let has_same_intent =
                || intent(&pair.value).is_some_and(|it| Some(it) == intent(&seen.value));
            if seen.lease == lease && (seen.value == pair.value || has_same_intent()) {
                return Unchanged;
            }
            Update
        }
    };
    let changed = Skip(SkipReason::ChangedSince);
    match wanted.precondition {
        Precondition::Gone | Precondition::GoneAlongside
            if wanted
                .pair
                .as_ref()
                .is_some_and(|pair| !is_gone(pair, seen)) =>
        {
            Unchanged
        }
        Precondition::Left(left) => match (left, seen) {
            (None, None) => action,
            (Some(left), Some(seen))
                if left.is_current(Fingerprint::of(&wanted.key, seen, &policy.registry)) =>
            {
                action
            }
            _ => changed,
        },
        Precondition::Deleting if seen.is_some_and(|it| !is_terminating(&it.value)) => changed,
        Precondition::Never(reason) => Skip(reason),
        _ => action,
    }
}
