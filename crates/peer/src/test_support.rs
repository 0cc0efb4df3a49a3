//! A receiver that stands in for raft, for the tests of this crate and of others.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryStreamExt};
use tokio::sync::mpsc;

use crate::{Receiver, Settings, SnapshotBody, SnapshotRejected};
use etcd_base::pb::raftpb::Message;
use etcd_base::types::{ClusterId, MemberId};
use etcd_core::reaction::directory_ids::DirectoryIds;
use etcd_core::reaction::handshake::History;
use etcd_platform::net::HttpOptions;

/// The only member that has published itself.
pub(crate) const PUBLISHED: u64 = 9;

#[derive(Debug, PartialEq)]
pub(crate) enum Heard {
    Message(Message),
    Unreachable(MemberId),
    SnapshotSent(MemberId, bool),
    Removed,
    OtherData(MemberId),
    /// A snapshot, with the size of its database.
    Snapshot(Message, usize),
}

pub(crate) struct Recorder {
    pub(crate) heard: mpsc::UnboundedSender<Heard>,
    pub(crate) has_leader: bool,
    pub(crate) is_new: bool,
}

impl Recorder {
    fn hear(&self, heard: Heard) {
        let _ = self.heard.send(heard);
    }
}

impl Receiver for Recorder {
    fn message(&self, message: Message) {
        self.hear(Heard::Message(message));
    }

    fn unreachable(&self, member: MemberId) {
        self.hear(Heard::Unreachable(member));
    }

    /// Covered with real processes, in `tests/it/failover.rs`.
    fn dead(&self, _: MemberId) {}

    fn snapshot_sent(&self, member: MemberId, is_delivered: bool) {
        self.hear(Heard::SnapshotSent(member, is_delivered));
    }

    fn removed(&self) {
        self.hear(Heard::Removed);
    }

    fn objection(&self, member: MemberId, is_standing: bool) {
        if is_standing {
            self.hear(Heard::OtherData(member));
        }
    }

    fn has_leader(&self) -> bool {
        self.has_leader
    }

    fn is_published(&self, member: MemberId) -> bool {
        member.0 == PUBLISHED
    }

    fn has_participated(&self, member: MemberId) -> Option<bool> {
        Some(self.is_published(member))
    }

    fn is_new(&self) -> bool {
        self.is_new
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

    /// Raft rejects the snapshot at index 13.
    fn snapshot(
        &self,
        message: Message,
        database: SnapshotBody,
    ) -> BoxFuture<'_, Result<(), SnapshotRejected>> {
        async move {
            let pieces: Result<Vec<Bytes>, _> = database.try_collect().await;
            let pieces = pieces.map_err(|e| SnapshotRejected::NotSaved(e.to_string()))?;
            if message.get_snapshot().get_metadata().index == 13 {
                return Err(SnapshotRejected::Rejected("unlucky".to_owned()));
            }
            let bytes = pieces.iter().map(Bytes::len).sum();
            self.hear(Heard::Snapshot(message, bytes));
            Ok(())
        }
        .boxed()
    }
}

/// The settings of a member without a URL.
pub(crate) fn settings(cluster_id: ClusterId, member_id: MemberId) -> Settings {
    Settings {
        cluster_id,
        member_id,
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
    }
}

/// Connections of a member that ignores everything.
#[cfg(feature = "test-support")]
pub fn unconnected(cluster_id: ClusterId) -> crate::Peers {
    let recorder = Recorder {
        heard: mpsc::unbounded_channel().0,
        has_leader: true,
        is_new: false,
    };
    crate::Peers::new(
        settings(cluster_id, MemberId(1)),
        std::sync::Arc::new(recorder),
    )
}
