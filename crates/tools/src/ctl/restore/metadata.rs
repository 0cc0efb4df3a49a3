//! The metadata of a Kubernetes object, as kube-apiserver stores it in protobuf or JSON.
//!
//! Deliberately absent: CBOR, which is behind a feature gate. It is handled like an encrypted
//! value.

use prost::Message;
use serde::Deserialize;
use serde::de::IgnoredAny;

/// `runtime.Unknown`, which wraps an object in protobuf.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "2")]
    object: Option<Object>,
}

#[derive(Message, Deserialize)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    #[prost(string, tag = "5")]
    pub(super) uid: String,
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Present>,
    #[prost(message, repeated, tag = "13")]
    pub(super) owner_references: Vec<OwnerReference>,
}

#[derive(Message, Deserialize)]
pub(super) struct OwnerReference {
    #[prost(string, tag = "3")]
    pub(super) name: String,
    #[prost(string, tag = "4")]
    pub(super) uid: String,
}

/// A field whose content does not matter.
#[derive(Message, Deserialize)]
#[serde(from = "IgnoredAny")]
struct Present {}

impl From<IgnoredAny> for Present {
    fn from(_: IgnoredAny) -> Self {
        Self {}
    }
}

impl Metadata {
    /// `None`: the value is opaque, for example because it is encrypted at rest.
    pub(super) fn of(value: &[u8]) -> Option<Self> {
        let object = match value.strip_prefix(b"k8s\0") {
            Some(envelope) => Envelope::decode(envelope).ok()?.object?,
            None => serde_json::from_slice(value).ok()?,
        };
        object.metadata
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}
