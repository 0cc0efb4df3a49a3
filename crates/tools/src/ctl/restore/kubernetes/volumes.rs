//! Finds the volume claims whose data a plan puts at risk.

use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;

use super::super::plan::{Difference, RestoreAction, RestorePlan};
use super::graph::{Graph, is_built_in};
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

/// Whether an earlier version of the object, such as one with fewer replicas, can make its
/// controller delete claims.
pub(super) fn manages_claims(path: &ObjectPath<'_>) -> bool {
    path.resource == STATEFUL_SETS
        || path
            .group_and_plural()
            .is_some_and(|(group, _)| !is_built_in(group))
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
    let uprooted = below(&|it| removes(it) || changes_owners(it));
    let rolled_back = below(&|it| {
        registry
            .path(it.key())
            .is_some_and(|path| manages_claims(&path))
    });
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

/// The claims that the plan takes a volume from, and those for whose absence Kubernetes would
/// delete a restored volume.
pub(super) async fn endangered_by_volumes(
    cluster: &impl Readable,
    plan: &RestorePlan,
    registry: &Registry,
) -> Result<BTreeSet<String>, Error> {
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
    let mut endangered = BTreeSet::new();
    for write in writes(plan, registry.key(VOLUMES)) {
        let [before, after] = [&write.seen, &write.wanted.pair].map(|pair| {
            let volume = pair.as_ref().and_then(|pair| decode::<Volume>(&pair.value));
            volume.unwrap_or_default().spec
        });
        let (bound, claim) = (&before.claim_ref, &after.claim_ref);
        if !bound.uid.is_empty() && bound.uid != claim.uid && will_exist(bound).await? {
            endangered.insert(name(bound));
        }
        let is_reclaimed =
            !claim.uid.is_empty() && after.persistent_volume_reclaim_policy != "Retain";
        if is_reclaimed && !will_exist(claim).await? {
            endangered.insert(name(claim));
        }
    }
    Ok(endangered)
}

/// The claims, as `NAMESPACE/NAME`, that return without their volumes.
pub(super) async fn lost(
    cluster: &impl Readable,
    plan: &RestorePlan,
    registry: &Registry,
) -> Result<Vec<String>, Error> {
    let (claims, mut lost) = (registry.key(CLAIMS), Vec::new());
    for write in writes(plan, claims.clone()).filter(|it| it.action == RestoreAction::Create) {
        let volume = decode::<VolumeClaim>(&write.value())
            .unwrap_or_default()
            .spec
            .volume_name;
        let key = registry.key(&format!("{VOLUMES}{volume}"));
        if !volume.is_empty() && resulting(cluster, plan, &key).await?.is_none() {
            lost.push(String::from_utf8_lossy(&write.key()[claims.len()..]).into_owned());
        }
    }
    Ok(lost)
}
