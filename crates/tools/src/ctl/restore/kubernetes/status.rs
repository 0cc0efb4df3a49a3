//! Separates what users specify in an object from the status that controllers report.
//!
//! A status describes the present. An earlier one would mislead its controller: a CronJob, for
//! example, would run its last job again.

use std::hash::{DefaultHasher, Hasher};

use prost::Message;
use prost::encoding::{bytes, message, uint64};
use serde_json::{Map, Value};

use super::object::{Envelope, Metadata, PROTOBUF, is_object};
use crate::past::ObjectPath;
use etcd_base::pb::EncodedField;

/// The numbers of an object's fields, and of those of its metadata.
const METADATA: u32 = 1;
const STATUS: u32 = 3;
const GENERATION: u32 = 7;
const ANNOTATIONS: u32 = 12;
const MANAGED_FIELDS: u32 = 17;

/// In other built-in resources, that field is no status.
#[rustfmt::skip]
const WITH_STATUS: [&str; 17] = [
    "controllers/", "cronjobs/", "daemonsets/", "deployments/", "horizontalpodautoscalers/", "ingress/", "jobs/", "minions/",
    "namespaces/", "persistentvolumeclaims/", "persistentvolumes/", "poddisruptionbudgets/", "pods/", "replicasets/",
    "resourcequotas/", "services/specs/", "statefulsets/",
];

/// Their specification is immutable. The rest says what is in use, so all of it counts as status.
const IMMUTABLE: [&str; 2] = ["resourceclaims/", "volumeattachments/"];

/// The annotation in which Kubernetes counts an object's rollouts. If it went back, pods of an
/// undone rollout would pass for those of the next one.
fn counter_name(path: &ObjectPath<'_>) -> Option<&'static str> {
    match path.resource {
        "deployments/" => Some("deployment.kubernetes.io/revision"),
        "daemonsets/" => Some("deprecated.daemonset.template.generation"),
        _ => None,
    }
}

fn next_count(count: &str) -> Option<String> {
    Some(count.parse::<u64>().ok()?.checked_add(1)?.to_string())
}

#[derive(Message)]
struct Annotation {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

/// A message without one of its fields, and that field.
fn take(
    mut message: &[u8],
    is_wanted: impl Fn(&EncodedField<'_>) -> bool,
) -> Option<(Vec<u8>, Option<EncodedField<'_>>)> {
    let (mut rest, mut taken) = (Vec::new(), None);
    while !message.is_empty() {
        let whole = message;
        match EncodedField::take(&mut message)? {
            field if is_wanted(&field) => taken = Some(field),
            _ => rest.extend_from_slice(&whole[..whole.len() - message.len()]),
        }
    }
    Some((rest, taken))
}

/// An object in protobuf.
struct Parts {
    type_meta: Vec<u8>,
    /// Without the generation and the counter.
    metadata: Vec<u8>,
    generation: u64,
    counter: Option<Annotation>,
    /// All other fields.
    body: Vec<u8>,
    status: Option<Vec<u8>>,
}

impl Parts {
    fn of(path: &ObjectPath<'_>, envelope: &[u8]) -> Option<Self> {
        let Envelope { type_meta, object } = Envelope::decode(envelope).ok()?;
        let (body, metadata) = take(&object, |it| it.number == METADATA)?;
        let (metadata, generation) = take(metadata?.bytes, |it| it.number == GENERATION)?;
        let (metadata, counter) = take(&metadata, |it| {
            it.number == ANNOTATIONS
                && counter_name(path).is_some_and(|name| {
                    Annotation::decode(it.bytes).is_ok_and(|it| it.name == name)
                })
        })?;
        let has_status = WITH_STATUS.contains(&path.resource);
        let (body, status) = take(&body, |it| has_status && it.number == STATUS)?;
        Some(Self {
            type_meta,
            metadata,
            generation: generation.map_or(0, |it| it.value),
            counter: counter.and_then(|it| Annotation::decode(it.bytes).ok()),
            body,
            status: status.map(|it| it.bytes.to_vec()),
        })
    }
}

/// A hash of an object without its status and what changes along with it. `None`: the value is
/// opaque, or no object.
pub(in crate::ctl::restore) fn intent(path: &ObjectPath<'_>, value: &[u8]) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    if IMMUTABLE.contains(&path.resource) {
        let metadata = Metadata::of(value).filter(|it| !it.uid.is_empty())?;
        hasher.write(metadata.uid.as_bytes());
        hasher.write_u8(metadata.is_terminating().into());
    } else if let Some(envelope) = value.strip_prefix(PROTOBUF) {
        let parts = Parts::of(path, envelope)?;
        hasher.write(&take(&parts.metadata, |it| it.number == MANAGED_FIELDS)?.0);
        hasher.write(&parts.body);
    } else {
        let mut object: Map<String, Value> = serde_json::from_slice(value)
            .ok()
            .filter(|_| is_object(value))?;
        object.shift_remove("status");
        let metadata = object.get_mut("metadata")?.as_object_mut()?;
        metadata.retain(|name, _| name != "generation" && name != "managedFields");
        if let Some(Value::Object(mut annotations)) = metadata.shift_remove("annotations") {
            annotations.retain(|name, _| Some(name.as_str()) != counter_name(path));
            if !annotations.is_empty() {
                hasher.write(Value::from(annotations).to_string().as_bytes());
            }
        }
        hasher.write(Value::from(object).to_string().as_bytes());
    }
    Some(hasher.finish())
}

/// An earlier version of an object as the next one, with the current status. `None`: they are
/// opaque, or stored in different ways.
pub(in crate::ctl::restore) fn as_next(
    path: &ObjectPath<'_>,
    earlier: &[u8],
    current: &[u8],
) -> Option<Vec<u8>> {
    let next = |generation: u64| (generation > 0).then(|| generation.saturating_add(1));
    if let Some((earlier, current)) = earlier
        .strip_prefix(PROTOBUF)
        .zip(current.strip_prefix(PROTOBUF))
    {
        let (mut earlier, current) = Parts::of(path, earlier).zip(Parts::of(path, current))?;
        if let Some(mut counter) = current.counter {
            counter.value = next_count(&counter.value).unwrap_or(counter.value);
            message::encode(ANNOTATIONS, &counter, &mut earlier.metadata);
        }
        uint64::encode(
            GENERATION,
            &next(current.generation).unwrap_or(0),
            &mut earlier.metadata,
        );
        let mut object = Vec::new();
        bytes::encode(METADATA, &earlier.metadata, &mut object);
        object.extend(earlier.body);
        current
            .status
            .iter()
            .for_each(|status| bytes::encode(STATUS, status, &mut object));
        let envelope = Envelope {
            type_meta: earlier.type_meta,
            object,
        };
        return (envelope.type_meta == current.type_meta)
            .then(|| [PROTOBUF, &envelope.encode_to_vec()].concat());
    }
    let [earlier, current] =
        [earlier, current].map(|it| serde_json::from_slice::<Map<String, Value>>(it).ok());
    let (mut earlier, mut current) = earlier
        .zip(current)
        .filter(|(a, b)| a.get("apiVersion") == b.get("apiVersion"))?;
    let (metadata, now) = (
        earlier.get_mut("metadata")?.as_object_mut()?,
        current.get("metadata")?,
    );
    if let Some(generation) = now["generation"].as_u64().and_then(next) {
        metadata.insert("generation".to_owned(), generation.into());
    }
    if let Some(name) = counter_name(path)
        && let Some(count) = now["annotations"][name].as_str().and_then(next_count)
    {
        let annotations = metadata.entry("annotations").or_insert(Map::new().into());
        annotations
            .as_object_mut()?
            .insert(name.to_owned(), count.into());
    }
    let mut status = current.shift_remove("status");
    if let Some(status) = status.as_mut().filter(|_| path.is_definition()) {
        fit_stored_versions(status, &earlier);
    }
    match status {
        Some(status) => earlier.insert("status".to_owned(), status),
        None => earlier.shift_remove("status"),
    };
    Some(Value::from(earlier).to_string().into_bytes())
}

/// The API server rejects updates of a definition unless its stored versions include the one for
/// storage, and are all in its specification.
fn fit_stored_versions(status: &mut Value, earlier: &Map<String, Value>) {
    let list = |part: &str, name: &str| {
        earlier
            .get(part)
            .and_then(|it| it[name].as_array())
            .into_iter()
            .flatten()
    };
    if let Some(Value::Array(stored)) = status.get_mut("storedVersions") {
        stored.retain(|name| list("spec", "versions").any(|it| it["name"] == *name));
        for name in list("status", "storedVersions") {
            if !stored.contains(name) {
                stored.push(name.clone());
            }
        }
    }
}
