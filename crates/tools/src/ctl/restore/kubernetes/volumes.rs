//! Finds the volume claims whose data a plan puts at risk.

use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;

use super::super::plan::{Difference, RestoreAction, RestorePlan, SkipReason};
use super::graph::Graph;
use super::object::{Metadata, decode, is_same};
use crate::past::{ObjectPath, Readable, Registry};
use etcd_client::Error;

const CLAIMS: &str = "persistentvolumeclaims/";
const VOLUMES: &str = "persistentvolumes/";
const STATEFUL_SETS: &str = "statefulsets/";

#[derive(Message, Deserialize)]
struct Volume {
    #[prost(message, required, tag = "2")]
    spec: VolumeSpec,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeSpec {
    #[prost(message, required, tag = "4")]
    claim_ref: ClaimReference,
    #[prost(string, tag = "5")]
    persistent_volume_reclaim_policy: String,
}

#[derive(Message, Deserialize)]
#[serde(default)]
struct ClaimReference {
    #[prost(string, tag = "2")]
    namespace: String,
    #[prost(string, tag = "3")]
    name: String,
    #[prost(string, tag = "4")]
    uid: String,
}

#[derive(Message, Deserialize)]
struct VolumeClaim {
    #[prost(message, required, tag = "2")]
    spec: ClaimSpec,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimSpec {
    #[prost(string, tag = "3")]
    volume_name: String,
}

#[derive(Message, Deserialize)]
struct StatefulSet {
    #[prost(message, required, tag = "2")]
    spec: SetSpec,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SetSpec {
    #[prost(int32, tag = "1")]
    replicas: i32,
    #[prost(message, required, tag = "10")]
    persistent_volume_claim_retention_policy: ClaimRetention,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimRetention {
    #[prost(string, tag = "2")]
    when_scaled: String,
}

/// Whether a write takes an existing object away, by deleting or replacing it.
pub(super) fn removes(write: &Difference) -> bool {
    match (&write.wanted.pair, &write.seen) {
        (Some(pair), Some(seen)) => write.is_write() && !is_same(pair, seen),
        _ => write.action == RestoreAction::Delete,
    }
}

/// Whether an update gives an object other owners.
pub(super) fn changes_owners(update: &Difference) -> bool {
    let owners = |value: &[u8]| {
        let owners = Metadata::of(value).map(|it| it.owner_references);
        BTreeSet::from_iter(owners.into_iter().flatten().map(|it| it.uid))
    };
    let seen = update
        .seen
        .as_ref()
        .filter(|_| update.action == RestoreAction::Update);
    seen.is_some_and(|seen| owners(&seen.value) != owners(&update.value()))
}

/// Whether an update can make the object's controller delete claims. What an operator does with
/// another specification is unknown.
pub(super) fn may_shrink(update: &Difference, registry: &Registry) -> bool {
    let Some((path, seen)) = registry.path(update.key()).zip(update.seen.as_ref()) else {
        return false;
    };
    let values = [seen.value.clone(), update.value()];
    if path.is_custom_resource() {
        let spec = |value: Bytes| {
            Some(
                serde_json::from_slice::<serde_json::Value>(&value)
                    .ok()?
                    .get("spec")?
                    .clone(),
            )
        };
        return !matches!(values.map(spec), [Some(before), Some(after)] if before == after);
    }
    path.resource == STATEFUL_SETS
        && match values.map(|it| decode::<StatefulSet>(&it).map(|set| set.spec)) {
            [Some(before), Some(after)] => {
                after.replicas < before.replicas
                    && after.persistent_volume_claim_retention_policy.when_scaled == "Delete"
            }
            _ => true,
        }
}

/// The existing claims, as `NAMESPACE/NAME`, that Kubernetes may delete after the plan or after an
/// interrupted part of it.
pub(super) fn endangered_by_owners(
    live: &Graph,
    plan: &RestorePlan,
    registry: &Registry,
) -> BTreeSet<String> {
    let below = |is_root: &dyn Fn(&Difference) -> bool| {
        let roots = plan
            .differences
            .iter()
            .filter(|it| it.is_write() && is_root(it));
        live.descendants(roots.filter_map(|it| live.position(it.key())))
    };
    let mut uprooted = below(&|it| removes(it) || changes_owners(it));
    uprooted.extend(hidden_dependents(live, registry, &uprooted));
    let rolled_back = below(&|it| may_shrink(it, registry));
    // A StatefulSet need not own its claims, which are named `TEMPLATE-SET-ORDINAL`.
    let mut sets = HashMap::<_, HashSet<_>>::new();
    for path in rolled_back
        .iter()
        .filter_map(|at| registry.path(&live.nodes[*at].key))
    {
        sets.entry(path.namespace)
            .or_default()
            .extend((path.resource == STATEFUL_SETS).then_some(path.name));
    }
    let is_of_set = |claim: &ObjectPath<'_>| {
        let stem = claim.name.rsplit_once('-').unwrap_or_default().0;
        let mut names = stem.match_indices('-').map(|(at, _)| &stem[at + 1..]);
        sets.get(claim.namespace)
            .is_some_and(|sets| names.any(|name| sets.contains(name)))
    };
    let mut endangered = BTreeSet::new();
    for (at, (node, is_doomed)) in live.nodes.iter().zip(live.doomed()).enumerate() {
        let path = registry.path(&node.key);
        let Some(path) = path.filter(|it| it.resource == CLAIMS && !is_doomed) else {
            continue;
        };
        let is_newer = match plan.find(&node.key).map(|it| it.action) {
            Some(RestoreAction::Unchanged | RestoreAction::Update) => false,
            _ => node.create_revision > plan.origin.revision,
        };
        // An encrypted claim can belong to anything in its namespace.
        let may_belong =
            is_of_set(&path) || node.metadata.is_none() && sets.contains_key(path.namespace);
        if uprooted.contains(&at) || is_newer && (rolled_back.contains(&at) || may_belong) {
            endangered.insert(format!("{}/{}", path.namespace, path.name));
        }
    }
    endangered
}

/// What may depend on some objects unseen. An encrypted object can belong to anything in its
/// namespace, and to anything cluster-scoped.
fn hidden_dependents(live: &Graph, registry: &Registry, owners: &HashSet<usize>) -> HashSet<usize> {
    let paths = Vec::from_iter(live.nodes.iter().map(|node| registry.path(&node.key)));
    let namespaces: HashSet<&str> = owners
        .iter()
        .filter_map(|at| paths[*at].map(|it| it.namespace))
        .collect();
    live.descendants((0..paths.len()).filter(|at| {
        live.nodes[*at].metadata.is_none()
            && paths[*at]
                .is_some_and(|it| namespaces.contains("") || namespaces.contains(it.namespace))
    }))
}

/// The value that a key will have.
pub(super) async fn resulting(
    cluster: &impl Readable,
    plan: &RestorePlan,
    key: &Bytes,
) -> Result<Option<Bytes>, Error> {
    match plan.find(key).filter(|it| it.is_write()) {
        Some(write) => Ok(write.is_put().then(|| write.value())),
        None => Ok(cluster.get(key).await?.map(|pair| pair.value)),
    }
}

fn writes(plan: &RestorePlan, prefix: Bytes) -> impl Iterator<Item = &Difference> {
    plan.differences
        .iter()
        .filter(move |it| it.is_write() && it.key().starts_with(&prefix))
}

/// What a plan does to volumes. Claims are named `NAMESPACE/NAME`.
#[derive(Default)]
pub(super) struct VolumeEffects {
    /// Existing claims that it takes a volume from, or may give an owner that is gone.
    pub(super) unbound: BTreeSet<String>,
    /// Volumes that Kubernetes would delete, because their claims will not exist.
    pub(super) reclaimed: Vec<String>,
    /// The writes of volumes that are pointless or harmful, with the reason for skipping them.
    pub(super) skipped: Vec<(Bytes, SkipReason)>,
    /// Claims that return without their volumes, or with ones whose storage was probably deleted.
    pub(super) lost: BTreeSet<String>,
}

fn volume(value: Option<&Bytes>) -> VolumeSpec {
    value
        .and_then(|it| decode::<Volume>(it))
        .unwrap_or_default()
        .spec
}

pub(super) async fn effects(
    cluster: &impl Readable,
    plan: &RestorePlan,
    registry: &Registry,
) -> Result<VolumeEffects, Error> {
    let name = |claim: &ClaimReference| format!("{}/{}", claim.namespace, claim.name);
    let will_exist = async |claim: &ClaimReference| {
        let value = resulting(
            cluster,
            plan,
            &registry.key(&format!("{CLAIMS}{}", name(claim))),
        )
        .await?;
        let is_it = |it: Metadata| it.uid == claim.uid && !it.is_terminating();
        Ok::<_, Error>(value.is_some_and(|value| Metadata::of(&value).is_none_or(is_it)))
    };
    let (volumes, claims, mut effects) = (
        registry.key(VOLUMES),
        registry.key(CLAIMS),
        VolumeEffects::default(),
    );
    let after_prefix =
        |key: &Bytes, prefix: &Bytes| String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
    for write in writes(plan, volumes.clone()) {
        let [before, after] =
            [&write.seen, &write.wanted.pair].map(|pair| volume(pair.as_ref().map(|it| &it.value)));
        let (bound, claim) = (&before.claim_ref, &after.claim_ref);
        if !bound.uid.is_empty() && bound.uid != claim.uid && will_exist(bound).await? {
            if write.is_put() {
                effects.unbound.insert(name(bound));
            } else {
                effects
                    .skipped
                    .push((write.key().clone(), SkipReason::InUse));
            }
        }
        if claim.uid.is_empty() || after.persistent_volume_reclaim_policy == "Retain" {
            continue;
        }
        match (will_exist(claim).await?, &write.seen) {
            (true, Some(_)) => {}
            (true, None) => drop(effects.lost.insert(name(claim))),
            (false, Some(_)) => effects.reclaimed.push(after_prefix(write.key(), &volumes)),
            (false, None) => effects
                .skipped
                .push((write.key().clone(), SkipReason::Orphaned)),
        }
    }
    for write in writes(plan, claims.clone()) {
        if write.action == RestoreAction::Update && Metadata::of(&write.value()).is_none() {
            effects.unbound.insert(after_prefix(write.key(), &claims));
        }
        if write.action != RestoreAction::Create {
            continue;
        }
        let own = decode::<VolumeClaim>(&write.value())
            .unwrap_or_default()
            .spec
            .volume_name;
        if own.is_empty() {
            continue;
        }
        let value = resulting(cluster, plan, &registry.key(&format!("{VOLUMES}{own}"))).await?;
        let bound = volume(value.as_ref()).claim_ref.uid;
        let is_taken =
            !bound.is_empty() && Metadata::of(&write.value()).is_some_and(|it| it.uid != bound);
        if value.is_none() || is_taken {
            effects.lost.insert(after_prefix(write.key(), &claims));
        }
    }
    Ok(effects)
}
