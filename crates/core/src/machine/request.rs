//! Requests in log entries, with their callers. They are decoded once, when they are applied.

use bytes::Bytes;
use prost::Message;
use prost::encoding::message;
use serde::Deserialize;

use super::flat_txn::FlatTxn;
pub use etcd_base::pb::etcdserverpb::internal_raft_request::Command;
use etcd_base::pb::etcdserverpb::{InternalRaftRequest, RequestHeader};
use etcd_base::pb::membershippb::{
    Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest,
};
use etcd_base::pb::raftpb::{Entry, EntryType};
use etcd_base::pb::{lenient, names, schema};

pub(super) const MALFORMED: &str = "its request is malformed";
/// The number of the header's field in an entry.
const HEADER: u32 = 100;

/// A request in the log.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// The request ID, the user, the revision of users and roles at which the user was identified,
    /// and the time.
    pub header: RequestHeader,
    pub command: Command,
}

impl Request {
    /// The size of the header's timestamp: its tag and, until the year 2109, six bytes. etcd has no
    /// such field, so it does not count towards the request size limit.
    pub(crate) const TIME_BYTES: usize = 8;

    /// The size of the header's fields that etcd lacks.
    pub fn extension_bytes(&self) -> usize {
        let level = RequestHeader {
            apply_level: self.header.apply_level,
            ..RequestHeader::default()
        };
        Self::TIME_BYTES + level.encoded_len()
    }

    /// The request of an entry. `None` if it has none or cannot be interpreted;
    /// [`Machine::apply`](super::Machine::apply) tells the two apart. A transaction that prost
    /// cannot decode becomes a flat list of its conditions and operations.
    pub fn of_entry(entry: &Entry) -> Option<Self> {
        Self::decode(entry).ok().flatten()
    }

    /// The user who has made it; empty if that is unknown. The leader revokes expired leases as
    /// root.
    pub fn author(&self) -> &str {
        let user = self.header.username.as_str();
        match self.command {
            Command::LeaseRevoke(_) if user == crate::auth::ROOT => "",
            _ => user,
        }
    }

    /// Whether this release cannot interpret an entry, which therefore stops a replay.
    pub fn is_unknown(entry: &Entry) -> bool {
        let types = [EntryType::EntryNormal, EntryType::EntryConfChange].map(i32::from);
        !types.contains(&entry.entry_type) || Self::decode(entry).is_err()
    }

    /// The error says why the entry cannot be interpreted.
    pub(super) fn decode(entry: &Entry) -> Result<Option<Self>, &'static str> {
        if entry.entry_type != EntryType::EntryNormal as i32 || entry.data.is_empty() {
            return Ok(None);
        }
        if let Some(old) = OldRequest::of_entry(entry) {
            return old.into_request();
        }
        let request = InternalRaftRequest::decode(entry.data.clone()).ok();
        let request = request
            .or_else(|| decode_leniently(&entry.data))
            .ok_or(MALFORMED)?;
        Ok(Some(Self {
            header: request.header.unwrap_or_else(|| header(request.id)),
            command: request.command.ok_or("its request is of an unknown kind")?,
        }))
    }

    /// Encodes the request as the data of a log entry. The bytes are etcd's, except for the header
    /// fields that etcd lacks.
    pub fn to_data(&self) -> Bytes {
        let command_bytes = self.command.encoded_len();
        let header_bytes = message::encoded_len(HEADER, &self.header);
        let mut data = Vec::with_capacity(command_bytes + header_bytes);
        self.command.encode(&mut data);
        message::encode(HEADER, &self.header, &mut data);
        // Fields are encoded in the order of their numbers. Those whose tag is longer than one byte
        // follow the header.
        if data[0] >= 0x80 {
            data.rotate_left(command_bytes);
        }
        data.into()
    }
}

fn decode_leniently(data: &[u8]) -> Option<InternalRaftRequest> {
    let mut request: InternalRaftRequest =
        lenient::decode(data, &schema::ETCDSERVERPB_INTERNALRAFTREQUEST)?;
    if let Some(Command::Txn(txn)) = &mut request.command {
        *txn = FlatTxn::decode(data)?.listing();
    }
    Some(request)
}

/// A change to a key of etcd's v2 API, which has no effect here.
pub enum V2Change {
    Set {
        path: String,
        is_directory: bool,
    },
    /// Only deletions without a condition.
    Delete {
        path: String,
        is_recursive: bool,
    },
}

impl V2Change {
    pub fn of_entry(entry: &Entry) -> Option<Self> {
        let old = OldRequest::of_entry(entry)?;
        let path = names::escape(old.path.strip_prefix(b"/1/")?.to_vec());
        match old.method.as_str() {
            "PUT" | "POST" => Some(Self::Set {
                path,
                is_directory: old.is_directory || old.method == "POST",
            }),
            "DELETE" if old.previous_value.is_empty() && old.previous_index == 0 => {
                Some(Self::Delete {
                    path,
                    is_recursive: old.is_recursive,
                })
            }
            _ => None,
        }
    }
}

fn header(id: u64) -> RequestHeader {
    RequestHeader {
        id,
        ..RequestHeader::default()
    }
}

/// The tag of field 1, with which every request to the v2 store begins.
const OLD_ID_TAG: u8 = 1 << 3;
/// What a request to the v2 store can ask for.
const OLD_METHODS: [&str; 5] = ["PUT", "POST", "DELETE", "QGET", "SYNC"];

/// A request to etcd's v2 store, in which 3.4 and 3.5 still publish members and the cluster
/// version. All others have no effect here.
#[derive(Clone, PartialEq, Message)]
struct OldRequest {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
    #[prost(bool, tag = "5")]
    is_directory: bool,
    #[prost(bytes = "bytes", tag = "6")]
    previous_value: Bytes,
    #[prost(uint64, tag = "7")]
    previous_index: u64,
    #[prost(bool, tag = "12")]
    is_recursive: bool,
}

#[derive(Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[derive(Default)]
struct OldAttributes {
    name: String,
    #[serde(rename = "clientURLs")]
    client_urls: Vec<String>,
}

impl OldRequest {
    /// Decodes a v2 request. The method identifies it, because a v2 request without a path and
    /// value also decodes as an empty v3 range or put.
    fn of_entry(entry: &Entry) -> Option<Self> {
        if entry.entry_type() != EntryType::EntryNormal || entry.data.first() != Some(&OLD_ID_TAG) {
            return None;
        }
        let old = Self::decode(entry.data.clone()).ok()?;
        OLD_METHODS.contains(&old.method.as_str()).then_some(old)
    }

    fn into_request(self) -> Result<Option<Request>, &'static str> {
        if self.method != "PUT" {
            return Ok(None);
        }
        let path = String::from_utf8_lossy(&self.path);
        let member = path
            .strip_prefix("/0/members/")
            .and_then(|rest| u64::from_str_radix(rest.strip_suffix("/attributes")?, 16).ok());
        let command = if path == "/0/version" {
            let ver = String::from_utf8(self.value.into()).map_err(|_| MALFORMED)?;
            Command::ClusterVersionSet(ClusterVersionSetRequest { ver })
        } else if let Some(member_id) = member {
            let attributes: OldAttributes =
                serde_json::from_slice(&self.value).map_err(|_| MALFORMED)?;
            Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
                member_id,
                member_attributes: Some(Attributes {
                    name: attributes.name,
                    client_urls: attributes.client_urls,
                }),
            })
        } else {
            return Ok(None);
        };
        Ok(Some(Request {
            header: header(self.id),
            command,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::etcdserverpb::PutRequest;

    fn read(data: impl Into<Bytes>) -> Option<Request> {
        Request::of_entry(&Entry {
            data: data.into(),
            ..Entry::default()
        })
    }

    #[test]
    fn entries_match_upstream_byte_for_byte() {
        let put = Request {
            header: header(7),
            command: Command::Put(PutRequest {
                key: "k".into(),
                ..PutRequest::default()
            }),
        };
        let publish = Request {
            header: RequestHeader {
                id: 7,
                username: "root".to_owned(),
                auth_revision: 3,
                ..RequestHeader::default()
            },
            command: Command::ClusterVersionSet(ClusterVersionSetRequest {
                ver: "3.7.0".to_owned(),
            }),
        };
        for (request, data) in [
            (put, &b"\x22\x03\x0a\x01k\xa2\x06\x02\x08\x07"[..]),
            (
                publish,
                b"\xa2\x06\x0a\x08\x07\x12\x04root\x18\x03\xa2\x51\x07\x0a\x053.7.0",
            ),
        ] {
            assert_eq!(request.to_data(), data);
            assert_eq!(read(data), Some(request));
        }
    }

    #[test]
    fn the_time_is_one_more_field_of_a_known_size() {
        let put = |time_milliseconds| Request {
            header: RequestHeader {
                time_milliseconds,
                ..header(7)
            },
            command: Command::Put(PutRequest::default()),
        };
        let without = put(0).to_data().len();
        // The years 2001 and 2100.
        for time in [1_000_000_000_000, 4_102_444_800_000] {
            let data = put(time).to_data();
            assert_eq!(data.len(), without + Request::TIME_BYTES);
            assert_eq!(read(data), Some(put(time)));
        }
    }

    #[test]
    fn members_of_3_5_publish_themselves_in_the_old_key_space() {
        let old = |method: &str, path: &str, value: &str| {
            let request = OldRequest {
                id: 9,
                method: method.to_owned(),
                path: path.to_owned().into(),
                value: value.to_owned().into(),
                ..OldRequest::default()
            };
            let mut data = request.encode_to_vec();
            // The other fields are written although they are empty.
            data.extend(b"\x28\x00\x32\x00\x38\x00\x48\x00\x50\x00\x58\x00\x60\x00\x68\x00\x70\x00\x80\x01\x00");
            read(data)
        };
        let version = old("PUT", "/0/version", "3.5.0").unwrap();
        assert_eq!(version.header.id, 9);
        assert!(matches!(version.command, Command::ClusterVersionSet(set) if set.ver == "3.5.0"));
        let attributes = r#"{"name":"a","clientURLs":["http://h:1"]}"#;
        let publish = old("PUT", "/0/members/8e9e05c52164694d/attributes", attributes).unwrap();
        let Command::ClusterMemberAttrSet(set) = publish.command else {
            panic!("{publish:?}")
        };
        assert_eq!(set.member_id, 0x8e9e_05c5_2164_694d);
        let published = set.member_attributes.unwrap();
        assert_eq!(
            (published.name.as_str(), published.client_urls.len()),
            ("a", 1)
        );
        assert_eq!(old("SYNC", "", ""), None);
        assert_eq!(old("PUT", "/1/somebodys/key", "value"), None);
        assert_eq!(old("PUT", "/0/members/x/attributes", attributes), None);
    }

    /// As written by etcd 3.4 for each request to `/health`, and while a v2 key has a TTL.
    #[test]
    fn requests_to_the_v2_store_without_a_path_are_not_puts() {
        for method in ["QGET", "SYNC"] {
            let data = [
                b"\x08\x07\x12\x04",
                method.as_bytes(),
                b"\x1a\x00\x22\x00\x28\x00",
            ];
            assert_eq!(read(data.concat()), None, "{method}");
        }
    }

    #[test]
    fn only_writes_below_the_users_part_of_the_v2_store_are_lost() {
        let changes = |method: &str, path: &str| {
            let request = OldRequest {
                id: 9,
                method: method.to_owned(),
                path: path.to_owned().into(),
                ..OldRequest::default()
            };
            let entry = Entry {
                data: request.encode_to_vec().into(),
                ..Entry::default()
            };
            V2Change::of_entry(&entry).is_some()
        };
        assert!(changes("PUT", "/1/key") && changes("DELETE", "/1/key"));
        assert!(!changes("QGET", "/1/key") && !changes("PUT", "/0/version"));
    }
}
