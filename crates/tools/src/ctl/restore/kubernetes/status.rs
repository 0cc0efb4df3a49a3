//! Separates what users specify in an object from the status that controllers report.
//!
//! A status describes the present. An earlier one would mislead its controller: a CronJob, for
//! example, would run its last job again.

use std::hash::{DefaultHasher, Hasher};

use prost::Message;
use prost::encoding::{bytes, uint64};
use serde_json::{Map, Value};

use super::object::{Envelope, PROTOBUF, is_object};
use crate::past::ObjectPath;
use etcd_base::pb::EncodedField;

/// The numbers of an object's fields, and of those of its metadata.
const METADATA: u32 = 1;
const STATUS: u32 = 3;
const GENERATION: u32 = 7;
const MANAGED_FIELDS: u32 = 17;

/// In other built-in resources, that field is no status.
#[rustfmt::skip]
const WITH_STATUS: [&str; 17] = [
    "controllers/", "cronjobs/", "daemonsets/", "deployments/", "horizontalpodautoscalers/", "ingress/", "jobs/", "minions/",
    "namespaces/", "persistentvolumeclaims/", "persistentvolumes/", "poddisruptionbudgets/", "pods/", "replicasets/",
    "resourcequotas/", "services/specs/", "statefulsets/",
];

/// A message without one of its fields, and that field.
fn take(mut message: &[u8], number: u32) -> Option<(Vec<u8>, Option<EncodedField<'_>>)> {
    let (mut rest, mut taken) = (Vec::new(), None);
    while !message.is_empty() {
        let whole = message;
        match EncodedField::take(&mut message)? {
            field if field.number == number => taken = Some(field),
            _ => rest.extend_from_slice(&whole[..whole.len() - message.len()]),
        }
    }
    Some((rest, taken))
}

/// An object in protobuf.
struct Parts {
    type_meta: Vec<u8>,
    /// Without the generation.
    metadata: Vec<u8>,
    generation: u64,
    /// All other fields.
    body: Vec<u8>,
    status: Option<Vec<u8>>,
}

impl Parts {
    fn of(path: &ObjectPath<'_>, envelope: &[u8]) -> Option<Self> {
        let Envelope { type_meta, object } = Envelope::decode(envelope).ok()?;
        let (body, metadata) = take(&object, METADATA)?;
        let (metadata, generation) = take(metadata?.bytes, GENERATION)?;
        // No field has the number 0.
        let (body, status) = take(
            &body,
            if WITH_STATUS.contains(&path.resource) {
                STATUS
            } else {
                0
            },
        )?;
        Some(Self {
            type_meta,
            metadata,
            generation: generation.map_or(0, |it| it.value),
            body,
            status: status.map(|it| it.bytes.to_vec()),
        })
    }
}

/// A hash of an object without its status and what changes along with it. `None`: the value is
/// opaque, or no object.
pub(in crate::ctl::restore) fn intent(path: &ObjectPath<'_>, value: &[u8]) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    if let Some(envelope) = value.strip_prefix(PROTOBUF) {
        let parts = Parts::of(path, envelope)?;
        hasher.write(&take(&parts.metadata, MANAGED_FIELDS)?.0);
        hasher.write(&parts.body);
    } else {
        let mut object: Map<String, Value> = serde_json::from_slice(value)
            .ok()
            .filter(|_| is_object(value))?;
        object.shift_remove("status");
        let metadata = object.get_mut("metadata")?.as_object_mut()?;
        metadata.retain(|name, _| name != "generation" && name != "managedFields");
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
    if let Some(generation) = current.get("metadata")?["generation"]
        .as_u64()
        .and_then(next)
    {
        earlier
            .get_mut("metadata")?
            .as_object_mut()?
            .insert("generation".to_owned(), generation.into());
    }
    match current.shift_remove("status") {
        Some(status) => earlier.insert("status".to_owned(), status),
        None => earlier.shift_remove("status"),
    };
    Some(Value::from(earlier).to_string().into_bytes())
}
