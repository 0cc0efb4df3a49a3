//! What a restore reads of a Kubernetes object, as kube-apiserver stores it in protobuf or JSON.
//!
//! Deliberately absent: CBOR, which is behind a feature gate. It is handled like an encrypted
//! value.

use std::collections::BTreeMap;

use prost::Message;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use etcd_base::pb::KeyValueFields;

pub(super) const PROTOBUF: &[u8] = b"k8s\0";
const ENCRYPTED: &[u8] = b"k8s:enc:";
const CBOR: &[u8] = b"\xd9\xd9\xf7";

/// `runtime.Unknown`, which wraps an object in protobuf.
#[derive(Message)]
pub(super) struct Envelope {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) type_meta: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) object: Vec<u8>,
}

#[derive(Message, Deserialize)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

#[derive(Clone, Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(in crate::ctl::restore) struct Metadata {
    #[prost(string, tag = "5")]
    pub(super) uid: String,
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Present>,
    #[prost(message, repeated, tag = "13")]
    pub(super) owner_references: Vec<OwnerReference>,
    #[prost(btree_map = "string, string", tag = "12")]
    annotations: BTreeMap<String, String>,
}

#[derive(Message, Deserialize)]
struct Secret {
    #[prost(string, tag = "3")]
    r#type: String,
}

#[derive(Clone, PartialEq, Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct OwnerReference {
    #[prost(string, tag = "1")]
    pub(super) kind: String,
    #[prost(string, tag = "5")]
    pub(super) api_version: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
    #[prost(string, tag = "4")]
    pub(super) uid: String,
}

/// A field whose content does not matter.
#[derive(Clone, Message, Deserialize)]
#[serde(from = "IgnoredAny")]
struct Present {}

impl From<IgnoredAny> for Present {
    fn from(_: IgnoredAny) -> Self {
        Self {}
    }
}

/// `None`: the value is opaque, for example because it is encrypted at rest.
pub(super) fn decode<T: Message + Default + DeserializeOwned>(value: &[u8]) -> Option<T> {
    match value.strip_prefix(PROTOBUF) {
        Some(envelope) => T::decode(&*Envelope::decode(envelope).ok()?.object).ok(),
        None if value.starts_with(ENCRYPTED) || value.starts_with(CBOR) => None,
        None => Some(serde_json::from_slice(value).unwrap_or_default()),
    }
}

impl Metadata {
    /// Without annotations. `None`: the value is opaque. Of a value that is no object, the metadata
    /// is empty.
    pub(in crate::ctl::restore) fn of(value: &[u8]) -> Option<Self> {
        let mut metadata = decode::<Object>(value)?.metadata.unwrap_or_default();

        // The secret with a token is deleted with its service account, like a dependent.
        let mut annotations = std::mem::take(&mut metadata.annotations);
        let mut account =
            |field| annotations.remove(&format!("kubernetes.io/service-account.{field}"));
        if let Some((name, uid)) = account("name").zip(account("uid"))
            && decode::<Secret>(value)
                .is_some_and(|it| it.r#type == "kubernetes.io/service-account-token")
        {
            let (kind, api_version) = ("ServiceAccount".to_owned(), "v1".to_owned());
            metadata.owner_references.push(OwnerReference {
                kind,
                api_version,
                name,
                uid,
            });
        }
        Some(metadata)
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}

/// Whether Kubernetes has written a value. Other applications use the prefix `/registry/` too.
pub(in crate::ctl::restore) fn is_object(value: &[u8]) -> bool {
    Metadata::of(value).is_none_or(|it| !it.uid.is_empty())
}

pub(in crate::ctl::restore) fn is_terminating(value: &[u8]) -> bool {
    Metadata::of(value).is_some_and(|it| it.is_terminating())
}

/// Whether two pairs are known to be versions of one object.
pub(super) fn is_same(one: &KeyValueFields, other: &KeyValueFields) -> bool {
    match Metadata::of(&one.value).zip(Metadata::of(&other.value)) {
        Some((one, other)) => one.uid == other.uid,
        None => one.value == other.value || one.create_revision == other.create_revision,
    }
}

/// Whether an object is absent, replaced by another or terminating, given its key's current pair.
pub(in crate::ctl::restore) fn is_gone(
    object: &KeyValueFields,
    current: Option<&KeyValueFields>,
) -> bool {
    current.is_none_or(|current| !is_same(object, current) || is_terminating(&current.value))
}

/// The key of an encrypted value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EncryptionKey {
    /// As in the `EncryptionConfiguration`.
    pub(super) name: Vec<u8>,
    /// The provider with its version and, for KMS v2, the ID of the remote key.
    provider: [Vec<u8>; 3],
}

/// `EncryptedObject` of KMS v2.
#[derive(Message)]
struct Wrapped {
    #[prost(bytes = "vec", tag = "2")]
    key_id: Vec<u8>,
}

impl EncryptionKey {
    /// A value begins like `k8s:enc:aesgcm:v1:key1:`.
    pub(super) fn of(value: &[u8]) -> Option<Self> {
        let mut parts = value
            .strip_prefix(ENCRYPTED)?
            .splitn(4, |byte| *byte == b':');
        let (provider, version, name) = (parts.next()?, parts.next()?, parts.next()?);
        let wrapped = parts
            .next()
            .filter(|_| (provider, version) == (b"kms", b"v2"));
        let key_id = wrapped.and_then(|it| Wrapped::decode(it).ok());
        Some(Self {
            name: name.to_vec(),
            provider: [
                provider.to_vec(),
                version.to_vec(),
                key_id.unwrap_or_default().key_id,
            ],
        })
    }
}
