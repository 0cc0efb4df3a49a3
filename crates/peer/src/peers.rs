//! The other members, and the messages for them.
//!
//! Each ID has at most one `Remote`. A member gets streams and probes. A sender that is not in the
//! membership only gets responses by POST, since it may be a leader that this member has yet to
//! learn about. A member is dropped only when it is known to be removed, and after [`Peers::stop`]
//! nothing is added.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::Stream;
use http::HeaderMap;
use parking_lot::RwLock;

use super::clock_offset::ClockOffset;
use super::local::{Local, Settings};
use super::receiver::Receiver;
use super::rejection::{MESSAGE_OF_REMOVED, MESSAGE_TO_OTHER, Rejection};
use super::remote::{Remote, Urls};
use super::restore_id::RESTORE_ID;
use super::stream_kind::StreamKind;
use super::transfer::Transfer;
use super::{post, probe, queue, reader, restore_id, snapshot_sender};
use etcd_base::types::MemberId;
use etcd_core::membership::Membership;
use etcd_core::raft::Connectivity;
use etcd_core::raft::eraftpb::Message;
use etcd_platform::logging::RateLimit;
use etcd_platform::net::ConnectError;

/// Maximum number of senders that get responses although they are not members (yet).
const FOREIGN_MEMBERS_MAX: usize = 16;

/// Connections to all other members. Clones share them.
#[derive(Clone)]
pub struct Peers(pub(super) Arc<PeersState>);

pub(super) struct PeersState {
    local: Arc<Local>,
    remotes: RwLock<Remotes>,
    /// Rate limits of log lines about rejected requests, by message.
    pub(super) rejections: RateLimit<&'static str>,
}

#[derive(Default)]
struct Remotes {
    members: BTreeMap<MemberId, Arc<Remote>>,
    /// Senders that are not members (yet), oldest first.
    foreign_members: Vec<Arc<Remote>>,
    /// The last known membership; needed for the removed members.
    membership: Membership,
    is_stopped: bool,
}

impl Remotes {
    fn find(&self, id: MemberId) -> Option<&Arc<Remote>> {
        let stranger = || {
            self.foreign_members
                .iter()
                .find(|stranger| stranger.id == id)
        };
        self.members.get(&id).or_else(stranger)
    }
}

impl Peers {
    /// Starts without members. Connections run on the current tokio runtime.
    pub fn new(settings: Settings, receiver: Arc<dyn Receiver>) -> Self {
        Self(Arc::new(PeersState {
            local: Arc::new(Local::new(settings, receiver)),
            remotes: RwLock::default(),
            rejections: RateLimit::default(),
        }))
    }

    pub(super) fn local(&self) -> &Arc<Local> {
        &self.0.local
    }

    /// Connects to new members, disconnects removed ones and updates URLs. Members missing in
    /// `membership` are kept: a member that replays an old log may have learned about them
    /// elsewhere.
    pub fn set_members(&self, membership: &Membership) {
        let mut remotes = self.0.remotes.write();
        if remotes.is_stopped {
            return;
        }
        remotes.membership = membership.clone();
        let own = self.local().settings.member_id;
        for member in membership.members() {
            let id = MemberId(member.id);
            let urls = Urls::parse(member.peer_urls.iter().map(String::as_str));
            let Some(urls) = urls.filter(|_| id != own) else {
                continue;
            };
            match remotes.members.get(&id) {
                Some(remote) => remote.set_urls(urls),
                None => {
                    let remote = connect(self.local().clone(), id, urls);
                    remotes.members.insert(id, remote);
                }
            }
        }
        let keep = |remote: &Remote, is_replaced: bool| {
            let is_removed = membership.is_removed(remote.id);
            let stays = !is_removed && !is_replaced;
            if !stays {
                remote.close();
            }
            if is_removed {
                remote.forget();
            }
            stays
        };
        remotes.members.retain(|_, remote| keep(remote, false));
        let foreign_members = &mut remotes.foreign_members;
        foreign_members.retain(|it| keep(it, membership.member(it.id).is_some()));
    }

    /// Sends messages without blocking. Messages that do not fit into a queue are dropped and
    /// reported.
    pub fn send(&self, messages: Vec<Message>) {
        let remotes = self.0.remotes.read();
        for message in messages {
            // Messages to removed members are dropped silently.
            if let Some(remote) = remotes.find(MemberId(message.to)) {
                remote.send(message);
            }
        }
    }

    /// Sends a snapshot with its database, a bbolt file of this many bytes.
    pub fn send_snapshot(
        &self,
        message: Message,
        bytes: u64,
        database: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) {
        self.post_snapshot(snapshot_sender::PATH, message, bytes, database);
    }

    /// Whether a member takes snapshots in the native format.
    pub async fn accepts_native_snapshots(&self, member: MemberId) -> bool {
        match self.remote(member) {
            Some(remote) => snapshot_sender::accepts_native(&remote).await,
            None => false,
        }
    }

    /// Like [`Peers::send_snapshot`], in the native format, whose size is an estimate.
    pub fn send_native_snapshot(
        &self,
        message: Message,
        bytes: u64,
        database: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) {
        self.post_snapshot(snapshot_sender::NATIVE_PATH, message, bytes, database);
    }

    fn post_snapshot(
        &self,
        path: &'static str,
        message: Message,
        bytes: u64,
        database: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) {
        let id = MemberId(message.to);
        match self.remote(id) {
            Some(remote) => snapshot_sender::send(&remote, path, message, bytes, database),
            None => self.local().receiver.snapshot_sent(id, false),
        }
    }

    /// The snapshot that is being sent to a member.
    pub fn outgoing_snapshot(&self, member: MemberId) -> Option<Arc<Transfer>> {
        self.member(member)?.outgoing_snapshot.lock().upgrade()
    }

    /// The snapshot that this member is receiving or importing.
    pub fn incoming_snapshot(&self) -> Option<Arc<Transfer>> {
        self.local().incoming_snapshot.lock().upgrade()
    }

    /// Since when the connection to a member has worked without errors.
    pub fn connected_since(&self, member: MemberId) -> Option<Instant> {
        self.member(member)?.status.active_since()
    }

    /// Resolves once a member has become connected since it last resolved. For a single waiter.
    pub async fn new_connection(&self) {
        self.local().activated.notified().await;
    }

    /// Whether connections can be opened both to and from a member.
    pub fn works_both_ways(&self, member: MemberId) -> bool {
        self.links(member) == [true; 2]
    }

    /// Whether connections can be opened to a member, and from it.
    pub fn links(&self, member: MemberId) -> [bool; 2] {
        self.member(member).map_or([false; 2], |it| {
            let dials =
                it.status.active_since().is_some() && !it.status.fails_to_dial(Instant::now());
            [it.status.is_dialable(), dials]
        })
    }

    pub fn connectivity(&self) -> Connectivity {
        let (remotes, now) = (self.0.remotes.read(), Instant::now());
        let members = || remotes.members.values();
        Connectivity {
            undialable: members()
                .filter(|it| !it.status.is_dialable())
                .map(|it| it.id.0)
                .collect(),
            is_blocked: members().any(|it| it.status.fails_to_dial(now)),
        }
    }

    /// Why this member cannot open a stream to another one.
    pub fn dial_error(&self, member: MemberId) -> Option<ConnectError> {
        self.member(member)?.status.dial_error()
    }

    /// How far the clocks of the other members are from this one's. An unreachable member counts
    /// with its last offset.
    pub fn clock_offset(&self) -> ClockOffset {
        let remotes = self.0.remotes.read();
        let offsets = remotes
            .members
            .values()
            .map(|remote| *remote.clock_offset.lock());
        offsets.fold(ClockOffset::default(), ClockOffset::widen)
    }

    /// Closes all connections for good.
    pub fn stop(&self) {
        let mut remotes = self.0.remotes.write();
        remotes.is_stopped = true;
        let members = std::mem::take(&mut remotes.members).into_values();
        let foreign_members = std::mem::take(&mut remotes.foreign_members);
        members
            .chain(foreign_members)
            .for_each(|remote| remote.close());
    }

    pub(super) fn member(&self, id: MemberId) -> Option<Arc<Remote>> {
        self.0.remotes.read().members.get(&id).cloned()
    }

    /// A member, or a sender that is not a member (yet).
    pub(super) fn remote(&self, id: MemberId) -> Option<Arc<Remote>> {
        self.0.remotes.read().find(id).cloned()
    }

    /// Adds the headers by which another member can compare its history with this one's.
    pub fn describe_history(&self, headers: &mut HeaderMap) {
        let local = self.local();
        headers.insert(RESTORE_ID, restore_id::header(local.settings.restore_id));
        restore_id::name_directories(headers, &local.receiver.directory_ids());
    }

    pub(super) fn is_removed(&self, id: MemberId) -> bool {
        self.0.remotes.read().membership.is_removed(id)
    }

    /// Checks sender and recipient.
    pub(super) fn check_route(&self, message: &Message) -> Result<(), Rejection> {
        if self.is_removed(MemberId(message.from)) {
            return Err(MESSAGE_OF_REMOVED);
        }
        if message.to != self.local().settings.member_id.0 {
            return Err(MESSAGE_TO_OTHER);
        }
        Ok(())
    }

    /// Prepares to respond to an unknown sender at the URLs it has sent. If this member lags
    /// behind, the sender may be the new leader.
    pub(super) fn add_remote(&self, id: MemberId, urls: &str) {
        if id == self.local().settings.member_id || self.remote(id).is_some() {
            return;
        }
        let Some(urls) = Urls::parse(urls.split(',')) else {
            return;
        };
        let mut remotes = self.0.remotes.write();
        let is_known = remotes.find(id).is_some() || remotes.membership.is_removed(id);
        if is_known || remotes.is_stopped {
            return;
        }
        if remotes.foreign_members.len() == FOREIGN_MEMBERS_MAX {
            let oldest = remotes.foreign_members.remove(0);
            oldest.close();
            oldest.forget();
        }
        tracing::info!("remote-peer-id" = %id, "added new remote peer");
        let stranger = respond(self.local().clone(), id, urls);
        remotes.foreign_members.push(stranger);
    }
}

/// Starts connecting to a member.
fn connect(local: Arc<Local>, id: MemberId, urls: Urls) -> Arc<Remote> {
    let remote = respond(local, id, urls);
    tracing::info!("remote-peer-id" = %id, "starting remote peer");
    for kind in [StreamKind::Append, StreamKind::Message] {
        remote.spawn(reader::run(remote.clone(), kind));
    }
    remote.spawn(probe::run(remote.clone()));
    remote
}

/// Prepares to respond to a sender by POST.
fn respond(local: Arc<Local>, id: MemberId, urls: Urls) -> Arc<Remote> {
    let (posts, waiting) = queue::queue(post::WAITING_MAX);
    let remote = Arc::new(Remote::new(local, id, urls, posts));
    remote.spawn(post::run(remote.clone(), waiting));
    remote
}
