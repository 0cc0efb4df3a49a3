//! Wire types: everything in `proto/`, generated at build time, and the two messages that this
//! server keeps encoded ([`KeyValue`], [`Event`]).
//!
//! The server also uses these types internally for commands; there are no parallel structs. Byte
//! fields are [`bytes::Bytes`], so a decoded request shares the buffer it arrived in.

mod codec;
mod encoded;
mod entry_text;
mod field;
pub mod lenient;
mod methods;
pub mod names;
mod range_response;
#[allow(dead_code)] // Some messages are only stored.
pub mod schema;
pub mod text;

pub use codec::{TXN_DEPTH_MAX, TXN_TOO_DEEP};
pub use encoded::{Event, EventFields, EventType, KeyValue, KeyValueFields};
pub use field::EncodedField;
pub use range_response::EncodedRangeResponse;

/// Leases to renew and, in the response, their TTLs in the same order; 0 for those that do not
/// exist. Only members of this implementation exchange them.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Renewals {
    #[prost(int64, repeated, tag = "1")]
    pub leases: Vec<i64>,
    #[prost(int64, repeated, tag = "2")]
    pub ttls: Vec<i64>,
}

impl Renewals {
    /// The path at which the leader serves them.
    pub const PATH: &str = "/leases/many";
}

/// Includes the generated code of a protobuf package.
macro_rules! package {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[allow(missing_docs, clippy::all, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
        pub mod $name {
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".rs"));
        }
    };
}

package!(
    /// Client API services and messages, and the payload of raft log entries.
    etcdserverpb
);
package!(
    /// Users, roles and permissions as stored.
    authpb
);
package!(
    /// Membership commands in the raft log. Two other messages belong to it.
    #[allow(dead_code)]
    membershippb
);
package!(
    /// Lease records as stored.
    leasepb
);
package!(v3lockpb);
package!(v3electionpb);
package!(
    /// The inspection service, an extension of etcd's API.
    inspectpb
);

package!(
    /// The archive service, an extension of etcd's API, and the archive's file formats.
    archivepb
);

/// gRPC's health service.
#[allow(
    missing_docs,
    clippy::all,
    unreachable_pub,
    unused_qualifications,
    elided_lifetimes_in_paths
)]
pub mod health {
    include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
}

pub use raft_proto::{conf_state_eq, eraftpb as raftpb};
