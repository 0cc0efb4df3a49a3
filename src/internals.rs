//! Paths that earlier releases exported. New code uses the crates in `crates/`.

pub mod bbolt {
    pub use etcd_storage::bbolt::File;
}
pub mod client {
    pub use etcd_client::RequestBody;
}
pub mod disk {
    pub use etcd_base::disk::{Disk, Fault, SimulatedDisk};
}
pub mod failpoint {
    pub use etcd_base::failpoint::NAMES;
}
pub mod fault {
    pub use etcd_base::fault::{Fault, plant};
}
pub mod lease {
    pub use etcd_core::lease::Expiry;
}
pub mod machine {
    pub use etcd_core::machine::{
        Applied, ApplyError, Command, Effect, Machine, Published, Request, Response,
    };
}
pub mod membership {
    pub use etcd_core::membership::Member;
}
pub mod metrics {
    pub use etcd_platform::metrics::grpc_code_name;
}
pub mod mvcc {
    pub use etcd_core::mvcc::{KvHash, MvccError};
}
pub mod net {
    pub use etcd_platform::net::{CoalescingWriter as Gathered, HttpOptions};
}
pub mod node {
    pub use etcd_member::node::{
        Bootstrap as Beginning, CorruptionChecks, Logins, Received, Settings, open,
    };
}
pub mod pb {
    pub use etcd_base::pb::{Event, EventType, KeyValue, KeyValueFields, etcdserverpb, inspectpb};
}
pub mod raft {
    pub use etcd_core::raft::{
        Actions, Config, Core, CoreStatus, CoreStatus as Status, Driver, FETCH_BYTES_MAX, Fetch,
        Proposal, Rejected, Restored, Role, Write, eraftpb,
    };
}
pub mod store {
    pub use etcd_storage::store::{Change, Checkpoint, Snapshot, Store, StoreError, Values};
}
pub mod tls {
    pub use etcd_platform::tls::{Client, ClientOptions};
}
pub mod types {
    pub use etcd_base::types::{LeaseId, MemberId};
}
pub mod wal {
    pub use etcd_storage::wal::{
        Decoded, LogReader, LogReader as Reader, Wal, WalError, decode_segment,
    };
}
pub mod watch {
    pub use etcd_core::watch::{Delivery, Events, Hub, Outbox, StreamId};
}
