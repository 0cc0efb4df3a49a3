//! A transport for the tests of other crates.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::{Peers, Receiver, Settings, SnapshotBody, SnapshotRejected};
use etcd_base::pb::raftpb::Message;
use etcd_base::types::{ClusterId, MemberId};
use etcd_core::reaction::directory_ids::DirectoryIds;
use etcd_core::reaction::handshake::History;
use etcd_platform::net::HttpOptions;

/// Raft that ignores everything.
struct Discard;

impl Receiver for Discard {
    fn message(&self, _: Message) {}
    fn unreachable(&self, _: MemberId) {}
    fn dead(&self, _: MemberId) {}
    fn snapshot_sent(&self, _: MemberId, _: bool) {}
    fn removed(&self) {}
    fn objection(&self, _: MemberId, _: bool) {}
    fn has_leader(&self) -> bool {
        true
    }
    fn is_published(&self, _: MemberId) -> bool {
        true
    }
    fn has_participated(&self, _: MemberId) -> Option<bool> {
        Some(false)
    }
    fn is_new(&self) -> bool {
        false
    }
    fn directory_ids(&self) -> DirectoryIds {
        DirectoryIds::default()
    }

    fn compare(&self, _: MemberId, _: &DirectoryIds) -> History {
        History::Same
    }

    fn admit(&self, _: MemberId, _: DirectoryIds) -> BoxFuture<'_, History> {
        Box::pin(async { History::Same })
    }

    fn disconnected(&self, _: MemberId) {}

    fn snapshot(&self, _: Message, _: SnapshotBody) -> BoxFuture<'_, Result<(), SnapshotRejected>> {
        Box::pin(async { Ok(()) })
    }
}

/// Connections of a member that ignores everything.
pub fn unconnected(cluster_id: ClusterId) -> Peers {
    let settings = Settings {
        cluster_id,
        member_id: MemberId(1),
        restore_id: None,
        server_version: "3.7.1",
        peer_urls: Vec::new(),
        http: HttpOptions {
            tls: None,
            dial_timeout: Duration::from_secs(30),
            pause_max: Duration::from_secs(30),
            idle_connections_max: 0,
            ..HttpOptions::default()
        },
    };
    Peers::new(settings, Arc::new(Discard))
}
