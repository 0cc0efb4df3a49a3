//! State shared by all peer connections of this member.

use std::sync::{Arc, Weak};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::handshake::{
    CLUSTER_ID, CLUSTER_VERSION_MIN, IS_NEW, OLDEST_CLUSTER_VERSION, PEER_URLS, SERVER_FROM,
    SERVER_VERSION,
};
use super::receiver::Receiver;
use super::restore_id::{self, RESTORE_ID};
use super::transfer::Transfer;
use etcd_base::types::{ClusterId, MemberId, RestoreId};
use etcd_core::raft::eraftpb::{Message, MessageType};
use etcd_platform::net::{HttpClient, HttpOptions};

/// Idle connections kept per member for messages sent by POST.
const IDLE_CONNECTIONS_MAX: usize = 4;
/// Never reached: `snapshot_sender` ends a transfer that makes no progress.
const SNAPSHOT_PAUSE_MAX: Duration = Duration::from_secs(365 * 86_400);

#[derive(Clone)]
pub struct Settings {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    /// The snapshot from which the cluster was restored, if this member's log knows.
    pub restore_id: Option<RestoreId>,
    /// The version this server is compatible with, such as `3.7.1`.
    pub server_version: &'static str,
    /// This member's advertised peer URLs, sent to members that do not know it yet.
    pub peer_urls: Vec<String>,
    /// Options for connections to other members. `pause_max` also limits incoming requests; the
    /// number of idle connections is ignored.
    pub http: HttpOptions,
}

pub(super) struct Local {
    pub(super) settings: Settings,
    pub(super) receiver: Arc<dyn Receiver>,
    pub(super) runtime: Handle,
    /// Headers of all requests; use [`Local::handshake`].
    headers: HeaderMap,
    /// Opens a connection per stream.
    pub(super) streams: HttpClient,
    /// Reuses connections, for requests with short responses.
    pub(super) posts: HttpClient,
    /// For snapshots: allows the receiver more time to respond.
    pub(super) snapshots: HttpClient,
    pub(super) incoming_snapshot: Mutex<Weak<Transfer>>,
    /// Notified whenever a member becomes connected.
    pub(super) activated: Arc<Notify>,
}

impl Local {
    pub(super) fn new(settings: Settings, receiver: Arc<dyn Receiver>) -> Self {
        let client = |idle_connections_max, pause_max| {
            HttpClient::new(HttpOptions {
                idle_connections_max,
                pause_max,
                ..settings.http.clone()
            })
        };
        let pause_max = settings.http.pause_max;
        Self {
            runtime: Handle::current(),
            headers: headers(&settings),
            streams: client(0, pause_max),
            posts: client(IDLE_CONNECTIONS_MAX, pause_max),
            snapshots: client(0, SNAPSHOT_PAUSE_MAX),
            incoming_snapshot: Mutex::default(),
            activated: Arc::default(),
            settings,
            receiver,
        }
    }

    /// The headers of a request to another member.
    pub(super) fn handshake(&self) -> HeaderMap {
        let mut headers = self.headers.clone();
        restore_id::name_directories(&mut headers, &self.receiver.directory_ids());
        if self.receiver.is_new() {
            headers.insert(IS_NEW, HeaderValue::from_static("true"));
        }
        headers
    }

    /// Passes a message to raft, except for snapshots: these have to arrive with their database.
    pub(super) fn receive(&self, message: Message) {
        if message.msg_type != MessageType::MsgSnapshot as i32 {
            self.receiver.message(message);
        }
    }
}

/// Headers of all requests of this member.
fn headers(settings: &Settings) -> HeaderMap {
    let texts = [
        (SERVER_FROM, settings.member_id.to_string()),
        (SERVER_VERSION, settings.server_version.to_owned()),
        (CLUSTER_VERSION_MIN, OLDEST_CLUSTER_VERSION.to_owned()),
        (CLUSTER_ID, settings.cluster_id.to_string()),
        (PEER_URLS, settings.peer_urls.join(",")),
    ];
    let value =
        |(name, text): (_, String)| Some((name, HeaderValue::try_from(text.into_bytes()).ok()?));
    let restore_id = (RESTORE_ID, restore_id::header(settings.restore_id));
    let texts = texts.into_iter().filter_map(value);
    texts.chain([restore_id]).collect()
}
