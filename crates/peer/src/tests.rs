//! Members connected over real sockets. Instead of raft, a list records what they receive.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

use super::stream_kind::StreamKind;
use super::test_support::{Heard, PUBLISHED, Recorder, settings};
use super::writer::Writer;
use super::*;
use etcd_base::types::{ClusterId, MemberId, RestoreId};
use etcd_core::membership::{ConfigurationChange, Member, Membership};
use etcd_core::raft::eraftpb::{Entry, Message, MessageType, Snapshot, SnapshotMetadata};
use etcd_platform::net::response;

const CLUSTER: ClusterId = ClusterId(0xc1);
const TIMEOUT: Duration = Duration::from_secs(20);

/// A member that accepts connections while `server` runs.
struct TestPeer {
    id: u64,
    port: u16,
    peers: Peers,
    heard: mpsc::UnboundedReceiver<Heard>,
    server: JoinHandle<()>,
}

impl TestPeer {
    async fn start(id: u64) -> Self {
        Self::on(0, id, TIMEOUT).await
    }

    async fn on(port: u16, id: u64, pause_max: Duration) -> Self {
        Self::begin(port, id, pause_max, Some(RestoreId(0)), (false, false)).await
    }

    async fn restored(id: u64, restore_id: Option<u64>, has_leader: bool) -> Self {
        let restore_id = restore_id.map(RestoreId);
        Self::begin(0, id, TIMEOUT, restore_id, (has_leader, false)).await
    }

    /// A member that has never taken part, as far as it knows.
    async fn new(id: u64) -> Self {
        Self::begin(0, id, TIMEOUT, Some(RestoreId(0)), (false, true)).await
    }

    async fn begin(
        port: u16,
        id: u64,
        pause_max: Duration,
        restore_id: Option<RestoreId>,
        (has_leader, is_new): (bool, bool),
    ) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, heard) = mpsc::unbounded_channel();
        let recorder = Recorder {
            heard: sender,
            has_leader,
            is_new,
        };
        let mut settings = settings(CLUSTER, MemberId(id));
        settings.restore_id = restore_id;
        settings.peer_urls = vec![url(port)];
        settings.http.pause_max = pause_max;
        let peers = Peers::new(settings, Arc::new(recorder));
        let server = tokio::spawn(serve(listener, peers.clone()));
        Self {
            id,
            port,
            peers,
            heard,
            server,
        }
    }

    fn member(&self) -> Member {
        Member {
            id: self.id,
            peer_urls: vec![url(self.port)],
            ..Member::default()
        }
    }

    /// The next event, ignoring lost messages.
    async fn next(&mut self) -> Heard {
        loop {
            let heard = tokio::time::timeout(TIMEOUT, self.heard.recv()).await;
            match heard.expect("nothing is heard").unwrap() {
                Heard::Unreachable(_) => {}
                heard => return heard,
            }
        }
    }

    /// Waits until both streams to another member are open.
    async fn streams_to(&self, other: &TestPeer) {
        let remote = self.peers.member(MemberId(other.id)).unwrap();
        let kinds = [StreamKind::Append, StreamKind::Message];
        until(|| {
            kinds
                .iter()
                .all(|kind| remote.outlet(*kind).open().is_some())
        })
        .await;
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

async fn until(mut is_so: impl FnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !is_so() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "it never comes to that"
        );
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Serves until the task is aborted, which closes all connections.
async fn serve(listener: TcpListener, peers: Peers) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let peers = peers.clone();
        let response = service_fn(move |request: Request<Incoming>| {
            let peers = peers.clone();
            let request = request.map(|body| peers.without_pauses(body));
            async move { Ok::<_, Infallible>(peers.serve(request).await) }
        });
        stream.set_nodelay(true).unwrap();
        connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), response));
    }
}

fn membership(members: &[Member], removed: &[u64]) -> Membership {
    let mut membership = Membership::default();
    let mut apply = |change| membership.apply(&change, 1).unwrap();
    for member in members {
        apply(ConfigurationChange::Add(member.clone()));
    }
    for id in removed {
        apply(ConfigurationChange::Remove(MemberId(*id)));
    }
    membership
}

/// Two members that know each other.
async fn pair() -> (TestPeer, TestPeer) {
    let (one, two) = (TestPeer::start(1).await, TestPeer::start(2).await);
    let both = membership(&[one.member(), two.member()], &[]);
    one.peers.set_members(&both);
    two.peers.set_members(&both);
    (one, two)
}

fn message(kind: MessageType, from: u64, to: u64) -> Message {
    Message {
        msg_type: kind as i32,
        from,
        to,
        term: 1,
        ..Message::default()
    }
}

fn append(index: u64) -> Message {
    let entry = Entry {
        term: 1,
        index: index + 1,
        data: Bytes::from(vec![7; 100]),
        ..Entry::default()
    };
    Message {
        log_term: 1,
        index,
        entries: vec![entry],
        ..message(MessageType::MsgAppend, 1, 2)
    }
}

fn snapshot_at(index: u64) -> Message {
    let metadata = SnapshotMetadata {
        index,
        term: 1,
        conf_state: None,
    };
    Message {
        snapshot: Some(Snapshot {
            metadata: Some(metadata),
            data: Bytes::from_static(b"{}"),
        }),
        ..message(MessageType::MsgSnapshot, 1, 2)
    }
}

#[tokio::test]
async fn members_exchange_messages_over_streams_with_appends_in_order() {
    let (one, mut two) = pair().await;
    one.streams_to(&two).await;
    two.streams_to(&one).await;
    assert!(one.peers.connected_since(MemberId(2)).is_some());
    // The order in which a leader of etcd 3.7 sends them.
    one.peers.send(vec![append(3), append(2), append(1)]);
    for index in 1..=3 {
        assert_eq!(two.next().await, Heard::Message(append(index)));
    }
    let heartbeat = message(MessageType::MsgHeartbeat, 1, 2);
    one.peers.send(vec![heartbeat.clone()]);
    assert_eq!(two.next().await, Heard::Message(heartbeat));
    let remote = one.peers.member(MemberId(2)).unwrap();
    assert!(remote.sent_bytes.get() > 300);
}

#[tokio::test]
async fn a_new_connection_is_announced() {
    let (one, _two) = pair().await;
    tokio::time::timeout(TIMEOUT, one.peers.new_connection())
        .await
        .unwrap();
    assert!(one.peers.connected_since(MemberId(2)).is_some());
}

#[tokio::test]
async fn an_unreachable_member_is_reconnected() {
    let (mut one, two) = pair().await;
    one.streams_to(&two).await;
    let (id, port) = (MemberId(2), two.port);
    two.server.abort();
    two.peers.stop();
    until(|| one.peers.connected_since(id).is_none()).await;
    while one.heard.try_recv().is_ok() {}
    let vote = message(MessageType::MsgRequestVote, 1, 2);
    one.peers.send(vec![vote.clone()]);
    let lost = tokio::time::timeout(TIMEOUT, one.heard.recv()).await;
    assert_eq!(lost.unwrap(), Some(Heard::Unreachable(id)));

    let mut two = TestPeer::on(port, 2, TIMEOUT).await;
    let both = membership(&[one.member(), two.member()], &[]);
    two.peers.set_members(&both);
    one.streams_to(&two).await;
    assert!(one.peers.connected_since(id).is_some());
    one.peers.send(vec![vote.clone()]);
    assert_eq!(two.next().await, Heard::Message(vote));
}

#[tokio::test]
async fn a_probe_replaces_the_clock_offset_and_an_unreachable_member_keeps_it() {
    let (one, two) = pair().await;
    let id = MemberId(2);
    let hour = Duration::from_secs(3600);
    let set_ahead = || one.peers.member(id).unwrap().clock_offset.lock().ahead = hour;
    set_ahead();
    until(|| one.peers.clock_offset().ahead < hour).await;
    two.server.abort();
    two.peers.stop();
    until(|| one.peers.connected_since(id).is_none()).await;
    set_ahead();
    // Triggers a probe, which fails.
    one.peers.member(id).unwrap().status.activate();
    until(|| one.peers.connected_since(id).is_none()).await;
    assert_eq!(one.peers.clock_offset().ahead, hour);
}

#[tokio::test]
async fn both_sides_see_the_progress_of_a_snapshot() {
    let (mut one, two) = pair().await;
    let (pieces, database) = mpsc::channel(1);
    let database = tokio_stream::wrappers::ReceiverStream::new(database);
    one.peers.send_snapshot(snapshot_at(5), 8 << 20, database);
    let remote = one.peers.member(MemberId(2)).unwrap();
    let url = remote.url();
    let mut reported = None;
    for text in ["snapshot 1M/8M ", "snapshot 2M/8M "] {
        pieces.send(Ok(vec![1; 1 << 20].into())).await.unwrap();
        let is_shown =
            |it: Option<Arc<Transfer>>| it.is_some_and(|it| it.to_string().starts_with(text));
        let arrival = async {
            while !is_shown(two.peers.incoming_snapshot()) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, arrival).await.unwrap();
        assert!(is_shown(one.peers.outgoing_snapshot(MemberId(2))));
        let now = snapshot_sender::reported_progress(&remote, &url).await;
        assert!(now > std::mem::replace(&mut reported, now));
    }
    drop(pieces);
    assert_eq!(one.next().await, Heard::SnapshotSent(MemberId(2), true));
    assert_eq!(
        snapshot_sender::reported_progress(&remote, &url).await,
        None
    );
}

#[tokio::test]
async fn a_snapshot_is_delivered_when_raft_has_it() {
    let (mut one, mut two) = pair().await;
    let piece = |_| Ok(Bytes::from(vec![1; 10_000]));
    let database = || stream::iter((0..100).map(piece));
    one.peers.send_snapshot(snapshot_at(5), 0, database());
    assert_eq!(two.next().await, Heard::Snapshot(snapshot_at(5), 1_000_000));
    assert_eq!(one.next().await, Heard::SnapshotSent(MemberId(2), true));

    one.peers.send_snapshot(snapshot_at(13), 0, database());
    assert_eq!(one.next().await, Heard::SnapshotSent(MemberId(2), false));
    let broken = database().chain(stream::iter([Err(io::ErrorKind::Other.into())]));
    one.peers.send_snapshot(snapshot_at(6), 0, broken);
    assert_eq!(one.next().await, Heard::SnapshotSent(MemberId(2), false));

    // Failures are reported to raft even if the member no longer exists.
    let endless = stream::pending();
    one.peers.send_snapshot(snapshot_at(7), 0, endless);
    one.peers.stop();
    assert_eq!(one.next().await, Heard::SnapshotSent(MemberId(2), false));
    one.peers.send_snapshot(snapshot_at(8), 0, database());
    assert_eq!(one.next().await, Heard::SnapshotSent(MemberId(2), false));
    assert!(two.heard.try_recv().is_err(), "half a database is none");
}

#[tokio::test(start_paused = true)]
async fn the_read_timeout_of_a_body_counts_only_the_wait_for_the_sender() {
    let one = TestPeer::start(1).await;
    let frames = stream::iter(0..3).then(|_| async {
        tokio::time::sleep(TIMEOUT / 2).await;
        Ok::<_, Infallible>(http_body::Frame::data(Bytes::from_static(b"x")))
    });
    let body = http_body_util::StreamBody::new(frames.chain(stream::pending()));
    let mut pieces = one.peers.without_pauses(body);
    for _ in 0..3 {
        tokio::time::sleep(TIMEOUT * 2).await;
        pieces.next().await.unwrap().unwrap();
    }
    let error = pieces.next().await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
}

#[tokio::test]
async fn a_removed_member_is_notified() {
    let (one, mut two) = pair().await;
    let members = [one.member(), two.member()];
    one.peers.set_members(&membership(&members, &[2]));
    assert_eq!(two.next().await, Heard::Removed);
    assert!(one.peers.member(MemberId(2)).is_none());
}

#[tokio::test]
async fn a_foreign_server_at_a_peer_url_is_only_unreachable() {
    for head in ["410 Gone", "410 Gone\r\nX-Etcd-Cluster-ID: c2", "200 OK"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut one = TestPeer::start(1).await;
        let dead = Member {
            id: 2,
            peer_urls: vec![url(listener.local_addr().unwrap().port())],
            ..Member::default()
        };
        one.peers.set_members(&membership(&[dead], &[]));
        // Each stream is dialed again after its response was handled.
        for _ in 0..6 {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            let response = format!("HTTP/1.1 {head}\r\nContent-Length: 0\r\n\r\n");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
        assert!(one.heard.try_recv().is_err(), "{head}");
        assert_eq!(one.peers.connected_since(MemberId(2)), None, "{head}");
    }
}

#[tokio::test]
async fn an_unknown_sender_gets_responses() {
    let (mut one, mut two) = (TestPeer::start(1).await, TestPeer::start(2).await);
    two.peers.set_members(&membership(&[one.member()], &[]));
    let question = message(MessageType::MsgHeartbeat, 2, 1);
    two.peers.send(vec![question.clone()]);
    assert_eq!(one.next().await, Heard::Message(question));
    let response = message(MessageType::MsgHeartbeatResponse, 1, 2);
    one.peers.send(vec![response.clone()]);
    assert_eq!(two.next().await, Heard::Message(response));
}

#[tokio::test]
async fn malformed_input_closes_the_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let one = TestPeer::start(1).await;
    let liar = Member {
        id: 0xbad,
        peer_urls: vec![url(port)],
        ..Member::default()
    };
    one.peers.set_members(&membership(&[liar], &[]));
    let remote = one.peers.member(MemberId(0xbad)).unwrap();
    // A probe can arrive between the two streams.
    let next_stream = async || loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut request = String::new();
        stream.read_line(&mut request).await.unwrap();
        if request.starts_with("GET /raft/stream/") {
            return stream;
        }
    };
    for _ in 0..2 {
        let mut stream = next_stream().await;
        let head =
            b"HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: c1\r\nTransfer-Encoding: chunked\r\n\r\n9\r\n";
        let response = [&head[..], &[0xff; 9], b"\r\n"].concat();
        stream.write_all(&response).await.unwrap();
        // This member closes both kinds of streams.
        let mut rest = Vec::new();
        let closed = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut rest)).await;
        assert!(closed.is_ok());
    }
    until(|| remote.received_failures.get() == 2).await;
    assert!(remote.status.active_since().is_none());
}

#[tokio::test]
async fn requests_are_checked_as_in_etcd() {
    let one = TestPeer::start(0x1a).await;
    let member = |id| Member {
        id,
        peer_urls: vec![format!("http://127.0.0.1:{id}")],
        ..Member::default()
    };
    let members = [member(2), member(3)];
    one.peers.set_members(&membership(&members, &[3]));
    let ask = async |path: &str, cluster: &str, to: &str, body: Vec<u8>| {
        let method = if body.is_empty() { "GET" } else { "POST" };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("X-Server-Version", "3.5.30")
            .header("X-Min-Cluster-Version", "3.0.0")
            .header("X-Etcd-Cluster-ID", cluster)
            .header("X-Raft-To", to)
            .body(one.peers.without_pauses(Full::<Bytes>::from(body)))
            .unwrap();
        let result = one.peers.serve(request).await;
        let status = result.status().as_u16();
        (status, response::text(result.into_body()))
    };
    for (path, cluster, to, status, response) in [
        ("message/2", "c1", "1a", 200, ""),
        ("msgapp/2", "c1", "1a", 200, ""),
        ("message/2", "c2", "1a", 412, "cluster ID mismatch\n"),
        ("message/2", "", "1a", 412, "cluster ID mismatch\n"),
        ("message/2", "c1", "1b", 412, "to field mismatch\n"),
        ("message/3", "c1", "1a", 410, "removed member\n"),
        ("message/4", "c1", "1a", 404, "error sender not found\n"),
        ("message/x", "c1", "1a", 404, "invalid from\n"),
        ("nothing/2", "c1", "1a", 404, "invalid path\n"),
    ] {
        let path = format!("/raft/stream/{path}");
        let (got, body) = ask(&path, cluster, to, Vec::new()).await;
        assert_eq!(
            (got, body.as_str()),
            (status, response),
            "{path} {cluster} {to}"
        );
    }
    let heartbeat = |from, to| message(MessageType::MsgHeartbeat, from, to).encode_to_vec();
    let removed = "{\"message\":\"cannot process message from removed member\"}";
    let other = "cannot process message to mismatch member\n";
    let snapshot = |from, to| {
        let message = message(MessageType::MsgSnapshot, from, to);
        let mut framed = bytes::BytesMut::new();
        codec::encode(&message, &mut framed);
        framed.to_vec()
    };
    let undecodable = "failed to decode raft message (unexpected EOF)\n";
    let wrong_type = "wrong raft message type\n";
    for (path, body, status, response) in [
        ("/raft", heartbeat(2, 0x1a), 204, ""),
        // The sender may be a member that this one does not know yet.
        ("/raft", heartbeat(5, 0x1a), 204, ""),
        ("/raft", heartbeat(3, 0x1a), 403, removed),
        ("/raft", heartbeat(2, 0x1b), 412, other),
        (
            "/raft",
            vec![0xff],
            400,
            "error unmarshalling raft message\n",
        ),
        ("/raft", snapshot(2, 0x1a)[8..].to_vec(), 400, wrong_type),
        ("/raft/snapshot", snapshot(2, 0x1a), 204, ""),
        ("/raft/snapshot", snapshot(3, 0x1a), 403, removed),
        ("/raft/snapshot", snapshot(2, 0x1b), 412, other),
        ("/raft/snapshot", vec![0; 3], 400, undecodable),
    ] {
        let (got, body) = ask(path, "c1", "", body).await;
        assert_eq!(
            (got, body.as_str()),
            (status, response),
            "{path} {response}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_stream_sends_heartbeats() {
    let pause_max = Duration::from_millis(300);
    let one = TestPeer::on(0, 1, pause_max).await;
    one.peers.add_remote(MemberId(2), "http://127.0.0.1:1");
    let remote = one.peers.remote(MemberId(2)).unwrap();
    let start = tokio::time::Instant::now();
    let mut body = Writer::begin(remote.clone(), StreamKind::Message);
    for thirds in 0..3 {
        let frame = body.frame().await.unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap()[8..], [8, 8]);
        assert!(start.elapsed() >= pause_max / 3 * thirds);
    }
    // A new stream replaces this one: it ends, but the member remains connected.
    let _next = Writer::begin(remote.clone(), StreamKind::Message);
    assert!(body.frame().await.is_none());
    drop(body);
    assert!(remote.status.active_since().is_some());
}

/// No message passes in either direction, and only the one without a leader is told that it must
/// stop.
#[tokio::test]
async fn members_with_different_data_reject_each_other() {
    for (own, other) in [(Some(7), Some(8)), (None, Some(8)), (Some(7), None)] {
        let mut one = TestPeer::restored(1, own, false).await;
        let mut two = TestPeer::restored(2, other, true).await;
        let both = membership(&[one.member(), two.member()], &[]);
        one.peers.set_members(&both);
        two.peers.set_members(&both);
        assert_eq!(one.next().await, Heard::OtherData(MemberId(2)));
        // Without streams, messages are sent by POST.
        two.peers
            .send(vec![message(MessageType::MsgHeartbeat, 2, 1)]);
        one.peers
            .send(vec![message(MessageType::MsgRequestVote, 1, 2)]);
        let lost = tokio::time::timeout(TIMEOUT, two.heard.recv()).await;
        assert_eq!(lost.unwrap(), Some(Heard::Unreachable(MemberId(1))));
        assert_eq!(one.next().await, Heard::OtherData(MemberId(2)));
        assert!(two.heard.try_recv().is_err(), "{own:?} {other:?}");
    }
}

/// For example, a member whose log was begun by etcd, or by an older release.
#[tokio::test]
async fn a_member_without_a_restore_id_is_accepted_where_it_is_published() {
    let one = TestPeer::restored(PUBLISHED, None, false).await;
    let two = TestPeer::restored(2, Some(8), true).await;
    let both = membership(&[one.member(), two.member()], &[]);
    one.peers.set_members(&both);
    two.peers.set_members(&both);
    one.streams_to(&two).await;
    two.streams_to(&one).await;
}

/// It may have been started first, without a disk that was to be mounted, so that no peer could
/// reject it at its start.
#[tokio::test]
async fn a_member_that_lost_its_data_neither_votes_nor_gets_entries() {
    async fn loses_its_message(node: &mut TestPeer) {
        loop {
            let heard = tokio::time::timeout(TIMEOUT, node.heard.recv()).await;
            match heard.expect("nothing is heard").unwrap() {
                Heard::Unreachable(_) => return,
                Heard::Message(message) => panic!("{message:?}"),
                _ => {}
            }
        }
    }
    for has_leader in [false, true] {
        let mut one = TestPeer::new(PUBLISHED).await;
        let mut two = TestPeer::restored(2, Some(0), has_leader).await;
        let both = membership(&[one.member(), two.member()], &[]);
        one.peers.set_members(&both);
        two.peers.set_members(&both);
        let vote = message(MessageType::MsgRequestVote, 2, PUBLISHED);
        two.peers.send(vec![vote]);
        loses_its_message(&mut two).await;
        if has_leader {
            assert_eq!(one.next().await, Heard::OtherData(MemberId(2)));
        }
        let vote = message(MessageType::MsgRequestVoteResponse, PUBLISHED, 2);
        one.peers.send(vec![vote]);
        loses_its_message(&mut one).await;
        assert!(two.heard.try_recv().is_err());
    }
}

#[tokio::test]
async fn new_members_are_accepted_by_new_and_by_running_ones() {
    for two in [
        TestPeer::new(2).await,
        TestPeer::restored(2, Some(0), true).await,
    ] {
        let one = TestPeer::new(1).await;
        let both = membership(&[one.member(), two.member()], &[]);
        one.peers.set_members(&both);
        two.peers.set_members(&both);
        one.streams_to(&two).await;
        two.streams_to(&one).await;
    }
}

#[tokio::test]
async fn no_metrics_are_left_of_a_removed_member() {
    let one = TestPeer::start(1).await;
    let other = Member {
        id: 0x7e57,
        peer_urls: vec!["http://127.0.0.1:1".to_owned()],
        ..Member::default()
    };
    let both = [one.member(), other];
    let count = || {
        let families = etcd_platform::metrics::global().gather();
        let labels = families
            .iter()
            .flat_map(|family| &family.series)
            .flat_map(|series| &series.label);
        labels.filter(|label| label.value() == "7e57").count()
    };
    one.peers.set_members(&membership(&both, &[]));
    assert!(count() > 5);
    one.peers.set_members(&membership(&both, &[0x7e57]));
    assert_eq!(count(), 0);

    // A member that lags may learn of its addition and its removal at once.
    let lagging = TestPeer::start(1).await;
    lagging
        .peers
        .add_remote(MemberId(0x7e57), "http://127.0.0.1:1");
    assert!(count() > 5);
    lagging.peers.set_members(&membership(&both, &[0x7e57]));
    assert_eq!(count(), 0);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_suit_a_member_with_a_shorter_timeout() {
    let one = TestPeer::on(0, 1, Duration::from_secs(60)).await;
    one.peers.add_remote(MemberId(2), "http://127.0.0.1:1");
    let remote = one.peers.remote(MemberId(2)).unwrap();
    let mut body = Writer::begin(remote, StreamKind::Message);
    for _ in 0..3 {
        let frame = tokio::time::timeout(Duration::from_secs(5), body.frame()).await;
        assert!(matches!(frame, Ok(Some(Ok(_)))));
    }
}

#[tokio::test]
async fn a_rejection_by_another_cluster_is_logged() {
    let one = TestPeer::start(1).await;
    one.peers.add_remote(MemberId(2), "http://127.0.0.1:1");
    let remote = one.peers.remote(MemberId(2)).unwrap();
    let before = Instant::now();
    remote.failed(&remote.url(), &handshake::PeerError::OtherCluster);
    assert_eq!(remote.rejections.allow((), before), None);
}
