//! Finds objects that kube-apiserver could not read after a plan. One is enough to make every list
//! of its resource fail.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::super::plan::{Difference, RestorePlan};
use super::object::{EncryptionKey, is_object};
use super::volumes::resulting;
use crate::past::{Pager, Readable, Registry, Selector};
use etcd_base::go::{escape_controls, quote};
use etcd_client::Error;
use etcd_platform::diagnostic::shell_word;

/// The provider that reads what is not encrypted.
const IDENTITY: &str = "identity";

/// Why the plan's values must not be written as they are encrypted. `allowed`: the names of the
/// keys that the user has confirmed.
pub(in crate::ctl::restore) async fn retired_keys(
    cluster: &impl Readable,
    plan: &RestorePlan,
    registry: &Registry,
    allowed: &[String],
) -> Result<Option<String>, Error> {
    let (mut unused, mut encrypted, mut plain) =
        (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for put in plan.differences.iter().filter(|it| it.is_put()) {
        let (key, path) = (EncryptionKey::of(&put.value()), registry.path(put.key()));
        let is_in_use = put
            .seen
            .as_ref()
            .is_some_and(|it| EncryptionKey::of(&it.value) == key);
        match (key, path.filter(|_| !is_in_use)) {
            (Some(key), Some(path)) => {
                unused.insert(key);
                encrypted.insert(path.resource);
            }
            (None, Some(path)) if is_object(&put.value()) => drop(plain.insert(path.resource)),
            _ => {}
        }
    }
    unused.retain(|key| !allowed.iter().any(|it| it.as_bytes() == key.name));
    // The same resources most likely have the same keys.
    for resource in encrypted.into_iter().chain([""]) {
        let mut current = Pager::new(cluster, &Selector::prefix(registry.key(resource)));
        while !unused.is_empty()
            && let Some(object) = current.next().await?
        {
            EncryptionKey::of(&object.value).map(|key| unused.remove(&key));
        }
    }
    let mut names = BTreeSet::from_iter(unused.iter().map(|key| &key.name[..]));
    for resource in plain
        .into_iter()
        .filter(|_| !allowed.iter().any(|it| it == IDENTITY))
    {
        if is_all_encrypted(cluster, &Selector::prefix(registry.key(resource))).await? {
            names.insert(IDENTITY.as_bytes());
        }
    }
    let names = Vec::from_iter(names).join(&b',');
    Ok((!names.is_empty()).then(|| format!(
        "no current object is stored with the encryption key {}. An API server that lacks it fails to list these objects, and does \
         not start. Make sure that every EncryptionConfiguration has it, and add --allow-encryption-key={}",
        escape_controls(&names),
        shell_word(&names)
    )))
}

/// Whether there are objects, and none in plaintext.
async fn is_all_encrypted(cluster: &impl Readable, objects: &Selector) -> Result<bool, Error> {
    let (mut current, mut has_any) = (Pager::new(cluster, objects), false);
    while let Some(object) = current.next().await? {
        if EncryptionKey::of(&object.value).is_none() {
            return Ok(false);
        }
        has_any = true;
    }
    Ok(has_any)
}

/// Definitions and custom resources are stored as JSON.
#[derive(Deserialize)]
struct Definition {
    spec: DefinitionSpec,
}

#[derive(Deserialize)]
struct DefinitionSpec {
    versions: Vec<DefinedVersion>,
}

#[derive(Deserialize)]
struct DefinedVersion {
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CustomResource {
    api_version: String,
}

fn version(value: &[u8]) -> Option<String> {
    let resource: CustomResource = serde_json::from_slice(value).ok()?;
    Some(resource.api_version.rsplit_once('/')?.1.to_owned())
}

/// Why the plan must not be written: it would leave a custom resource in a version that its
/// definition lacks.
pub(in crate::ctl::restore) async fn removed_versions(
    cluster: &impl Readable,
    plan: &RestorePlan,
    registry: &Registry,
) -> Result<Option<String>, Error> {
    // For each definition, the versions in use, each with one of its objects.
    let mut used = BTreeMap::<String, BTreeMap<String, String>>::new();
    for put in plan.differences.iter().filter(|it| it.is_put()) {
        let Some(path) = registry.path(put.key()) else {
            continue;
        };
        if let Some((definition, version)) = path.definition().zip(version(&put.value())) {
            used.entry(definition)
                .or_default()
                .insert(version, quote(put.key()));
        }
        if let Some((plural, group)) = path.name.split_once('.').filter(|_| path.is_definition()) {
            let versions = used
                .entry(format!("{}{}", path.resource, path.name))
                .or_default();
            let resources = Selector::prefix(registry.key(&format!("{group}/{plural}/")));
            let mut current = Pager::new(cluster, &resources);
            while let Some(object) = current.next().await? {
                if !plan.find(&object.key).is_some_and(Difference::is_write) {
                    versions.extend(version(&object.value).map(|it| (it, quote(&object.key))));
                }
            }
        }
    }
    for (path, mut versions) in used {
        let value = resulting(cluster, plan, &registry.key(&path)).await?;
        let Some(Definition { spec }) = value.and_then(|it| serde_json::from_slice(&it).ok())
        else {
            continue;
        };
        versions.retain(|version, _| spec.versions.iter().all(|it| it.name != *version));
        if let Some((version, object)) = versions.pop_first() {
            return Ok(Some(format!(
                "{object} would be stored in the version {}, which its definition would lack, so that nobody could list its resource. \
                 Add that version to the definition with kubectl, and leave the definition out of the selection",
                quote(version)
            )));
        }
    }
    Ok(None)
}
