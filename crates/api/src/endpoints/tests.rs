//! Tests with real sockets, a stub member, and recorded responses of etcd.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, Version};
use http_body_util::{BodyExt, Empty, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

mod drain;
mod recorded;

use super::client::{Endpoints, Traffic, serve_clients, serve_metrics};
use super::member::{LeaseError, ServedMember};
use super::peer::{PeerEndpoints, serve_peers};
use super::*;
use crate::rpc::TokenKind;
use etcd_base::pb::etcdserverpb::{AlarmMember, AlarmType};
use etcd_base::pb::inspectpb::MemberReport;
use etcd_base::types::{BoxError, ClusterId, LeaseId, MemberId};
use etcd_core::machine::ApplyError;
use etcd_core::membership::{ChangeRejected, MembershipError};
use etcd_core::mvcc::{KvHash, MvccError};
use etcd_http::listener::IncomingBody;
use etcd_http::listener::*;
use etcd_member::node::{CommandError, LeaseLeft, NodeError, UnknownSender, WitnessCommand};
use etcd_platform::net::Address;
use etcd_platform::net::response::{HttpResponse, JSON, ok, text};
use etcd_platform::tls;

/// A member in the state of the recorded one.
#[derive(Clone, Default)]
struct Fake {
    alarm: Arc<AtomicI32>,
    condition: Condition,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Condition {
    #[default]
    None,
    NoLeader,
    NoQuorum,
    Learner,
    Undecided,
}

impl ServedMember for Fake {
    fn alarms(&self) -> Vec<AlarmMember> {
        match self.alarm.load(Ordering::Relaxed) {
            0 => Vec::new(),
            alarm => vec![AlarmMember {
                member_id: 1,
                alarm,
            }],
        }
    }

    fn has_leader(&self) -> bool {
        self.condition != Condition::NoLeader
    }

    fn is_learner(&self) -> bool {
        self.condition == Condition::Learner
    }

    async fn linearizable_read(&self) -> Result<(), NodeError> {
        match self.condition {
            Condition::NoQuorum => Err(NodeError::Timeout),
            _ => Ok(()),
        }
    }

    fn cluster_version(&self) -> Option<String> {
        (self.condition != Condition::Undecided).then(|| "3.7.0".into())
    }

    fn storage_version(&self) -> Option<String> {
        self.cluster_version()
    }

    fn cluster_id(&self) -> ClusterId {
        ClusterId(0xcdf818194e3a8c32)
    }

    fn members(&self) -> Vec<etcd_core::membership::Member> {
        vec![etcd_core::membership::Member {
            id: 10276657743932975437,
            peer_urls: vec!["http://127.0.0.1:2380".into()],
            name: "default".into(),
            client_urls: vec!["http://127.0.0.1:2379".into()],
            ..Default::default()
        }]
    }

    fn member_id(&self) -> MemberId {
        MemberId(10276657743932975437)
    }

    fn is_only_member(&self) -> bool {
        true
    }

    fn requires_login(&self) -> bool {
        false
    }

    fn may_require_login(&self) -> bool {
        false
    }

    async fn verify_sender(&self, _: &HeaderMap) -> Result<(), UnknownSender> {
        Err(UnknownSender::NoProof)
    }

    async fn is_root(&self, _: &TokenKind, _: &HeaderValue) -> bool {
        false
    }

    async fn log_out(&self, _: &HeaderValue) -> Result<(), NodeError> {
        Ok(())
    }

    async fn promote(&self, learner: MemberId, _: Option<&HeaderValue>) -> Result<(), NodeError> {
        let rejected = match learner.0 {
            10276657743932975437 => MembershipError::NotLearner,
            2 => return Ok(()),
            3 => return Err(ChangeRejected::LearnerNotReady.into()),
            4 => return Err(ChangeRejected::NotEnoughStarted.into()),
            _ => MembershipError::IdNotFound,
        };
        Err(ApplyError::Membership(rejected).into())
    }

    async fn drain_own_clients(&self) {
        self.alarm.store(-1, Ordering::Relaxed);
    }

    async fn pause_writes_for_removal(&self, leaving: MemberId) {
        self.alarm.store(leaving.0 as i32, Ordering::Relaxed);
    }

    fn is_downgrading(&self) -> bool {
        false
    }

    fn report(&self) -> MemberReport {
        MemberReport {
            metrics: "m 1\n".to_owned(),
            ..MemberReport::default()
        }
    }

    fn backups_report(&self) -> MemberReport {
        MemberReport::default()
    }

    fn is_read_replica(&self) -> bool {
        false
    }

    async fn serve_repair(&self, _: Request<Bytes>) -> HttpResponse {
        ok(JSON, "{}")
    }

    async fn command_witness(&self, _: WitnessCommand) -> Result<String, CommandError> {
        Ok(String::new())
    }

    fn raft_status(&self) -> Value {
        json!({ "id": "1" })
    }

    async fn hash_kv(&self, revision: i64) -> Result<(KvHash, i64), NodeError> {
        match revision {
            0 => Ok((
                KvHash {
                    legacy_hash: None,
                    hash: 7,
                    compact_revision: 3,
                    revision: 6,
                },
                6,
            )),
            ..3 => Err(MvccError::Compacted.into()),
            5 => Ok((
                KvHash {
                    legacy_hash: Some(8),
                    hash: 7,
                    compact_revision: 3,
                    revision: 5,
                },
                6,
            )),
            _ => Err(MvccError::FutureRevision.into()),
        }
    }

    async fn keep_alive(&self, leases: &[LeaseId]) -> Result<Vec<i64>, LeaseError> {
        let ttl = |lease: &LeaseId| 60 * i64::from(lease.0 == 5);
        Ok(leases.iter().map(ttl).collect())
    }

    async fn keep_live_alive(&self, leases: &[LeaseId]) -> Result<Vec<i64>, NodeError> {
        Ok(self.keep_alive(leases).await.unwrap())
    }

    async fn lease_left(
        &self,
        lease: LeaseId,
        keys: bool,
    ) -> Result<Option<LeaseLeft>, LeaseError> {
        let found = || LeaseLeft {
            seconds: 59,
            granted_seconds: 60,
            keys: keys.then(|| Bytes::from_static(b"k")).into_iter().collect(),
        };
        Ok((lease.0 == 5).then(found))
    }
}

fn peer_endpoints(member: Fake) -> PeerEndpoints<Fake> {
    let peers = etcd_peer::test_support::unconnected(member.cluster_id());
    PeerEndpoints {
        member,
        peers,
        server_version: "3.7.1",
        token_kind: TokenKind::Simple,
        clients_need_certificates: false,
    }
}

/// Sends a request without a peer certificate.
async fn ask_peer<B>(endpoints: &PeerEndpoints<Fake>, request: Request<B>) -> HttpResponse
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    peer::route(endpoints, &RemoteEnd::default(), request).await
}

const BOTH: Traffic = Traffic {
    grpc: true,
    http: true,
};

fn endpoints(member: Fake) -> Arc<Endpoints<Fake>> {
    Arc::new(Endpoints {
        member,
        // As in etcd, whose responses are recorded.
        access: Access::new(&[], &["*".to_owned()], []),
        server_version: "3.7.1",
        json: Some(Box::new(|_, request| {
            let response = format!("json {}", request.uri().path());
            Box::pin(std::future::ready(ok(JSON, response)))
        })),
        command_line: vec!["etcd".to_owned()],
        profiles: false,
        console: true,
        http2: Http2Settings::default(),
    })
}

/// Stands in for gRPC and echoes the request and its peer.
async fn grpc(peer: Arc<RemoteEnd>, request: Request<IncomingBody>) -> Response<Full<Bytes>> {
    let name = peer.common_name.as_deref().unwrap_or("-");
    Response::new(Full::from(format!("grpc {} {name}", request.uri().path())))
}

fn any_port() -> Bound {
    bind(&Address::Tcp("127.0.0.1".into(), 0), false).unwrap()
}

/// State with `slots` connections for each kind of listener.
fn serving(slots: usize) -> Serving {
    Serving::new(ConnectionLimits {
        clients: slots,
        metrics: slots,
        peers: slots,
    })
}

/// Serves clients on a new port.
fn clients(
    serving: &Serving,
    traffic: Traffic,
    plain: bool,
    tls: Option<Arc<tls::Server>>,
    endpoints: Arc<Endpoints<Fake>>,
) -> SocketAddr {
    let bound = any_port();
    let address = bound.local().parse().unwrap();
    let response = |peer: &Arc<RemoteEnd>, request| grpc(peer.clone(), request);
    serve_clients(bound, serving, traffic, plain, tls, endpoints, response);
    address
}

/// Sends bytes and reads until the other side closes.
async fn exchange(mut io: impl AsyncRead + AsyncWrite + Unpin, bytes: &[u8]) -> Vec<u8> {
    io.write_all(bytes).await.unwrap();
    let mut read = Vec::new();
    // A reset counts as a close.
    let _ = tokio::time::timeout(Duration::from_secs(10), io.read_to_end(&mut read))
        .await
        .unwrap();
    read
}

async fn plain_exchange(address: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    exchange(TcpStream::connect(address).await.unwrap(), bytes).await
}

const GET_VERSION: &[u8] = b"GET /version HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";

fn is_ok(response: &[u8]) -> bool {
    response.starts_with(b"HTTP/1.1 200 OK\r\n")
}

type Http2 = hyper::client::conn::http2::SendRequest<Empty<Bytes>>;

async fn http2(io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Http2 {
    let executor = TokioExecutor::new();
    let (sender, connection) = hyper::client::conn::http2::handshake(executor, TokioIo::new(io))
        .await
        .unwrap();
    tokio::spawn(connection);
    sender
}

/// Status, body and allowed origin of a request over HTTP/2.
async fn ask(client: &mut Http2, path: &str, content_type: &str) -> (u16, String, bool) {
    let request = Request::post(format!("http://h{path}"))
        .version(Version::HTTP_2)
        .header("content-type", content_type)
        .body(Empty::new())
        .unwrap();
    let response = client.send_request(request).await.unwrap();
    let cors = response
        .headers()
        .contains_key("access-control-allow-origin");
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap(), cors)
}

#[tokio::test(start_paused = true)]
async fn a_peer_request_whose_body_stalls_times_out() {
    let silence = futures_util::stream::pending::<std::io::Result<http_body::Frame<Bytes>>>();
    let request = Request::post("/leases").body(http_body_util::StreamBody::new(silence));
    let endpoints = peer_endpoints(Fake::default());
    let asking = ask_peer(&endpoints, request.unwrap());
    let response = tokio::time::timeout(std::time::Duration::from_secs(3600), asking).await;
    assert_eq!(response.unwrap().status(), 400);
}

#[tokio::test]
async fn a_plaintext_port_detects_the_protocol() {
    let serving = serving(100);
    let address = clients(&serving, BOTH, true, None, endpoints(Fake::default()));
    assert!(is_ok(&plain_exchange(address, GET_VERSION).await));
    let mut client = http2(TcpStream::connect(address).await.unwrap()).await;
    // All HTTP/2 traffic on a plaintext port goes to gRPC.
    assert_eq!(
        ask(&mut client, "/metrics", "").await,
        (200, "grpc /metrics -".into(), false)
    );
    for bytes in [
        b"hello there\r\n".as_slice(),
        b"\x16\x03\x01\x00\x10hello",
        b"\0\0\0\0",
    ] {
        assert_eq!(plain_exchange(address, bytes).await, b"");
    }
    let upgrade = b"GET /version HTTP/1.1\r\nHost: h\r\nConnection: Upgrade, HTTP2-Settings\r\n\
        Upgrade: h2c\r\nHTTP2-Settings: AAMAAABkAARAAAAAAAIAAAAA\r\n\r\n\
        GET /version HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
    let response = plain_exchange(address, upgrade).await;
    assert!(is_ok(&response));
    assert_eq!(
        String::from_utf8_lossy(&response)
            .matches("HTTP/1.1 200 OK")
            .count(),
        2
    );
}

/// Virtual time jumps to the next deadline whenever all tasks are idle.
#[tokio::test(start_paused = true)]
async fn clients_that_stop_before_their_request_is_complete_are_disconnected() {
    let certificate = Certificate::new();
    let serving = serving(100);
    let tls = Some(certificate.server.clone());
    let address = clients(&serving, BOTH, true, tls, endpoints(Fake::default()));
    let first_part_of_a_hello = b"\x16\x03\x01\x02\x00\x01\x00";
    for (sent, seconds_max) in [
        // A connection pool may connect long before its first request.
        (&b""[..], None),
        (first_part_of_a_hello, Some(10)),
        (b"GET /version HTTP/1.1\r\nHost:", Some(300)),
    ] {
        let began = tokio::time::Instant::now();
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(sent).await.unwrap();
        let mut received = Vec::new();
        let closed = stream.read_to_end(&mut received);
        let closed = tokio::time::timeout(Duration::from_secs(3600), closed).await;
        let seconds = closed.ok().map(|_| began.elapsed().as_secs());
        assert_eq!(seconds, seconds_max, "{sent:?}");
    }
}

#[tokio::test]
async fn split_ports_carry_one_protocol() {
    let serving = serving(100);
    let grpc_only = Traffic {
        grpc: true,
        http: false,
    };
    let http_only = Traffic {
        grpc: false,
        http: true,
    };
    let grpc_port = clients(&serving, grpc_only, true, None, endpoints(Fake::default()));
    let http_port = clients(&serving, http_only, true, None, endpoints(Fake::default()));
    assert_eq!(plain_exchange(grpc_port, GET_VERSION).await, b"");
    assert!(is_ok(&plain_exchange(http_port, GET_VERSION).await));
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    assert_eq!(plain_exchange(http_port, preface).await, b"");
    let mut client = http2(TcpStream::connect(grpc_port).await.unwrap()).await;
    assert_eq!(
        ask(&mut client, "/s/m", "application/grpc").await.1,
        "grpc /s/m -"
    );
}

#[tokio::test]
async fn the_json_api_is_served_on_every_http_listener() {
    const CALL: &[u8] =
        b"POST /v3/kv/put HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
    const ANSWER: &str = "json /v3/kv/put";
    let certificate = Certificate::new();
    let serving = serving(100);
    for grpc in [true, false] {
        let traffic = Traffic { grpc, http: true };
        let tls = Some(certificate.server.clone());
        let address = clients(&serving, traffic, true, tls, endpoints(Fake::default()));
        let dial = || async move { TcpStream::connect(address).await.unwrap() };
        let plain = exchange(dial().await, CALL).await;
        assert!(plain.ends_with(ANSWER.as_bytes()));
        let encrypted = certificate.connect(dial().await, "http/1.1").await;
        assert!(exchange(encrypted, CALL).await.ends_with(ANSWER.as_bytes()));
        let mut client = http2(certificate.connect(dial().await, "h2").await).await;
        let response = ask(&mut client, "/v3/kv/put", "application/json").await;
        assert_eq!(response, (200, ANSWER.to_owned(), true));
    }
}

/// A self-signed server certificate and a client that trusts it.
struct Certificate {
    _dir: tempfile::TempDir,
    server: Arc<tls::Server>,
    client: Arc<tls::Client>,
}

impl Certificate {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let made = tls::self_signed(dir.path(), &["localhost".to_owned()], 1, true).unwrap();
        let server = tls::Server::load(tls::ServerOptions {
            usage: "http-tests",
            cert_file: made.cert_file.clone(),
            key_file: made.key_file,
            ..Default::default()
        });
        let trusted_ca_file = Some(made.cert_file);
        let client = tls::Client::load(tls::ClientOptions {
            trusted_ca_file,
            ..Default::default()
        });
        Self {
            _dir: dir,
            server: server.unwrap(),
            client: client.unwrap(),
        }
    }

    async fn connect<S>(&self, io: S, protocol: &str) -> tokio_rustls::client::TlsStream<S>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.client
            .connect("localhost", io, protocol)
            .await
            .unwrap()
    }
}

#[tokio::test]
async fn after_a_handshake_the_content_type_decides() {
    let certificate = Certificate::new();
    let serving = serving(100);
    let tls = Some(certificate.server.clone());
    let address = clients(
        &serving,
        BOTH,
        false,
        tls.clone(),
        endpoints(Fake::default()),
    );
    let dial = || async move { TcpStream::connect(address).await.unwrap() };

    let stream = certificate.connect(dial().await, "http/1.1").await;
    assert!(is_ok(&exchange(stream, GET_VERSION).await));
    let mut client = http2(certificate.connect(dial().await, "h2").await).await;
    let asked = ask(&mut client, "/s/m", "application/grpc+proto").await;
    assert_eq!(asked, (200, "grpc /s/m -".into(), true));
    let asked = ask(&mut client, "/nope", "text/plain").await;
    assert_eq!(asked, (404, "404 page not found\n".into(), true));
    // Plaintext requests to a TLS port get no response.
    assert_eq!(plain_exchange(address, GET_VERSION).await, b"");

    let both = clients(&serving, BOTH, true, tls, endpoints(Fake::default()));
    assert!(is_ok(&plain_exchange(both, GET_VERSION).await));
    let stream = TcpStream::connect(both).await.unwrap();
    assert!(is_ok(
        &exchange(certificate.connect(stream, "http/1.1").await, GET_VERSION).await
    ));
}

#[tokio::test]
async fn unix_sockets_serve_like_ports() {
    let certificate = Certificate::new();
    let dir = tempfile::tempdir().unwrap();
    let serving = serving(100);
    for tls in [None, Some(certificate.server.clone())] {
        let path = dir.path().join(format!("s{}", u8::from(tls.is_some())));
        let bound = bind(&Address::Unix(path.clone()), false).unwrap();
        let (plain, endpoints) = (tls.is_none(), endpoints(Fake::default()));
        let response = |peer: &Arc<RemoteEnd>, request| grpc(peer.clone(), request);
        serve_clients(bound, &serving, BOTH, plain, tls, endpoints, response);
        let stream = UnixStream::connect(&path).await.unwrap();
        let result = if plain {
            exchange(stream, GET_VERSION).await
        } else {
            exchange(certificate.connect(stream, "http/1.1").await, GET_VERSION).await
        };
        assert!(is_ok(&result));
    }
}

#[tokio::test]
async fn shutdown_needs_no_grace_for_connections_without_requests() {
    let serving = serving(100);
    let address = clients(&serving, BOTH, true, None, endpoints(Fake::default()));
    let mut client = http2(TcpStream::connect(address).await.unwrap()).await;
    ask(&mut client, "/s/m", "application/grpc").await;
    let _silent = TcpStream::connect(address).await.unwrap();
    let hour = Duration::from_secs(3600);
    let finished = tokio::time::timeout(hour / 120, serving.shutdown.finish(hour)).await;
    assert!(finished.is_ok(), "idle connections hold the shutdown up");
    assert!(
        TcpStream::connect(address).await.is_err(),
        "the port is closed"
    );
    assert!(client.ready().await.is_err(), "the client is told");
}

#[tokio::test]
async fn shutdown_finishes_requests_and_closes_those_that_do_not_end() {
    let serving = serving(100);
    let bound = any_port();
    let address: SocketAddr = bound.local().parse().unwrap();
    let begun = Arc::new(tokio::sync::Notify::new());
    let go_on = Arc::new(tokio::sync::Notify::new());
    let (begun_inside, go_on_inside) = (begun.clone(), go_on.clone());
    let response = move |peer: &Arc<RemoteEnd>, request: Request<IncomingBody>| {
        let (peer, begun, go_on) = (peer.clone(), begun_inside.clone(), go_on_inside.clone());
        async move {
            begun.notify_one();
            match request.uri().path() {
                "/ends" => go_on.notified().await,
                _ => std::future::pending().await,
            }
            grpc(peer, request).await
        }
    };
    let endpoints = endpoints(Fake::default());
    serve_clients(bound, &serving, BOTH, true, None, endpoints, response);
    let mut calls = Vec::new();
    for path in ["/ends", "/never"] {
        let mut client = http2(TcpStream::connect(address).await.unwrap()).await;
        let request = Request::post(format!("http://h{path}"))
            .body(Empty::new())
            .unwrap();
        let result = client.send_request(request);
        calls.push(tokio::spawn(async move { result.await.is_ok() }));
        begun.notified().await;
    }
    serving.shutdown.begin();
    go_on.notify_one();
    let never = calls.pop().unwrap();
    assert!(
        calls.pop().unwrap().await.unwrap(),
        "a call that ends is answered"
    );
    serving.shutdown.finish(Duration::from_millis(10)).await;
    assert!(!never.await.unwrap(), "the other is cut off");
}

#[tokio::test]
async fn the_connection_limit_delays_only_clients() {
    let serving = serving(1);
    let address = clients(&serving, BOTH, true, None, endpoints(Fake::default()));
    let waited = || {
        let waited = &etcd_platform::metrics::global().connections_waited;
        waited.with(&["client"]).get()
    };
    let waited_before = waited();
    let first = TcpStream::connect(address).await.unwrap();
    let mut second = TcpStream::connect(address).await.unwrap();
    second.write_all(GET_VERSION).await.unwrap();

    let (metrics_socket, peer_socket) = (any_port(), any_port());
    let metrics_port = metrics_socket.local().parse().unwrap();
    let peer_port = peer_socket.local().parse().unwrap();
    let peers = peer_endpoints(Fake::default());
    serve_metrics(metrics_socket, &serving, None, Fake::default());
    serve_peers(peer_socket, &serving, None, Arc::new(peers));
    let get_health = b"GET /health HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
    assert!(is_ok(&plain_exchange(metrics_port, get_health).await));
    assert!(is_ok(&plain_exchange(peer_port, GET_VERSION).await));

    let mut byte = [0];
    let waiting = tokio::time::timeout(Duration::from_millis(100), second.read(&mut byte)).await;
    assert!(waiting.is_err());
    assert_eq!(waited(), waited_before + 1);
    drop(first);
    assert_eq!(second.read(&mut byte).await.unwrap(), 1);
}

/// Status and body of an endpoint.
async fn get(member: Fake, path: &str) -> (u16, String) {
    let request = Request::get(path).body(()).unwrap();
    let response = client::route(&endpoints(member), &request).await;
    (response.status().as_u16(), text(response.into_body()))
}

#[tokio::test]
async fn health_reports_the_cause_of_a_failure() {
    let with = |condition| Fake {
        condition,
        ..Fake::default()
    };
    let health = |reason: &str| {
        (
            503,
            format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n"),
        )
    };
    assert_eq!(
        get(with(Condition::NoLeader), "/health").await,
        health("RAFT NO LEADER")
    );
    let timeout = health("RANGE ERROR:etcdserver: request timed out");
    assert_eq!(get(with(Condition::NoQuorum), "/health").await, timeout);
    assert_eq!(
        get(with(Condition::NoQuorum), "/health?serializable=true")
            .await
            .0,
        200
    );
    assert_eq!(
        get(with(Condition::NoQuorum), "/livez").await,
        (200, "ok\n".into())
    );
    let report = "[+]data_corruption ok\n[+]serializable_read ok\n\
        [-]linearizable_read failed: etcdserver: request timed out\n[+]non_learner ok\n\n";
    assert_eq!(
        get(with(Condition::NoQuorum), "/readyz").await,
        (503, report.into())
    );
    let learner = "[-]non_learner failed: not supported for learner\n\n";
    assert_eq!(
        get(with(Condition::Learner), "/readyz/non_learner").await,
        (503, learner.into())
    );
    let version =
        "{\"etcdserver\":\"3.7.1\",\"etcdcluster\":\"not_decided\",\"storage\":\"unknown\"}";
    assert_eq!(
        get(with(Condition::Undecided), "/version").await,
        (200, version.into())
    );
}

#[tokio::test]
async fn a_poll_for_backups_gets_no_metrics() {
    use etcd_member::node::{BACKUPS_REPORT_URI, REPORT_PATH};

    let endpoints = peer_endpoints(Fake::default());
    for (uri, metrics) in [(REPORT_PATH, "m 1\n"), (BACKUPS_REPORT_URI, "")] {
        let request = Request::get(uri).body(Full::<Bytes>::default()).unwrap();
        let response = ask_peer(&endpoints, request).await;
        assert_eq!(response.status(), 200);
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        let report: MemberReport = prost::Message::decode(bytes).unwrap();
        assert_eq!(report.metrics, metrics);
    }
}

#[tokio::test]
async fn peers_renew_leases_and_query_their_ttl() {
    use prost::Message;

    use etcd_base::pb::Renewals;
    use etcd_base::pb::etcdserverpb::{LeaseKeepAliveResponse, LeaseTimeToLiveRequest};
    use etcd_base::pb::leasepb::{LeaseInternalRequest, LeaseInternalResponse};

    let endpoints = peer_endpoints(Fake::default());
    let post = |path: &str, body: Vec<u8>| {
        let request = Request::post(path).body(Full::<Bytes>::from(body)).unwrap();
        ask_peer(&endpoints, request)
    };
    let response = post("/leases", b"\x08\x05".to_vec()).await;
    assert_eq!(response.headers()["content-type"], "application/protobuf");
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    let response = LeaseKeepAliveResponse::decode(bytes).unwrap();
    assert_eq!((response.id, response.ttl, response.header), (5, 60, None));

    let ask = Renewals {
        leases: vec![5, 6, 5],
        ttls: Vec::new(),
    };
    for path in [Renewals::PATH, etcd_member::node::LIVE_LEASES_PATH] {
        let bytes = post(path, ask.encode_to_vec()).await;
        let bytes = bytes.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(Renewals::decode(bytes).unwrap().ttls, [60, 0, 60]);
    }

    let ask = LeaseTimeToLiveRequest { id: 5, keys: true };
    let ask = LeaseInternalRequest {
        lease_time_to_live_request: Some(ask),
    };
    let bytes = post("/leases/internal", ask.encode_to_vec()).await;
    let bytes = bytes.into_body().collect().await.unwrap().to_bytes();
    let left = LeaseInternalResponse::decode(bytes)
        .unwrap()
        .lease_time_to_live_response
        .unwrap();
    assert_eq!((left.ttl, left.granted_ttl, left.keys.len()), (59, 60, 1));

    assert_eq!(post("/leases", vec![0; 70_000]).await.status(), 413);
}

#[tokio::test]
async fn promotion_responses_match_upstream() {
    let endpoints = peer_endpoints(Fake::default());
    for (id, status, text) in [
        (2, 200, "[{\"id\":10276657743932975437,"),
        (
            3,
            412,
            "etcdserver: can only promote a learner member which is in sync with leader\n",
        ),
        (4, 500, "{\"message\":\"Internal Server Error\"}"),
        (
            10276657743932975437_u64,
            412,
            "membership: can only promote a learner member\n",
        ),
    ] {
        let request = Request::post(format!("/members/promote/{id}"));
        let request = request.body(Empty::<Bytes>::new()).unwrap();
        let response = ask_peer(&endpoints, request).await;
        assert_eq!(response.status(), status, "{id}");
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let body = String::from_utf8(body.to_vec()).unwrap();
        assert!(body.starts_with(text), "{id}: {body}");
    }
}

/// Followers that run etcd send neither a token nor a proof then.
#[tokio::test]
async fn client_certificates_alone_protect_the_data_but_not_promotions() {
    let endpoints = PeerEndpoints {
        clients_need_certificates: true,
        ..peer_endpoints(Fake::default())
    };
    for (path, status) in [
        ("/members/repair/database", 403),
        ("/members/promote/2", 200),
    ] {
        let request = Request::post(path).body(Empty::<Bytes>::new()).unwrap();
        assert_eq!(ask_peer(&endpoints, request).await.status(), status);
    }
}

#[tokio::test]
async fn a_web_page_needs_a_proof_even_if_clients_need_no_credentials() {
    let endpoints = peer_endpoints(Fake::default());
    for (name, value, is_denied) in [
        ("host", "127.0.0.1:2380", false),
        ("host", "rebound.example:2380", true),
        ("origin", "http://page.example", true),
    ] {
        let request = Request::get("/members/repair/database").header(name, value);
        let response = ask_peer(&endpoints, request.body(Empty::<Bytes>::new()).unwrap()).await;
        assert_eq!(response.status() == 403, is_denied, "{value}");
    }
}

#[tokio::test]
async fn a_browser_gets_no_raft_messages_whatever_it_claims_to_be() {
    let request = Request::get("/raft/stream/message/1")
        .header("user-agent", "Go-http-client/1.1")
        .header("accept-language", "");
    let request = request.body(Empty::<Bytes>::new()).unwrap();
    let response = ask_peer(&peer_endpoints(Fake::default()), request).await;
    assert_eq!(response.status(), 403);
}

/// Release 0.7.0 would otherwise reject some grants, and mark others for the rules below level 2.
#[tokio::test]
async fn the_apply_level_is_reported_to_any_member() {
    let endpoints = PeerEndpoints {
        clients_need_certificates: true,
        ..peer_endpoints(Fake::default())
    };
    let request = Request::get("/members/apply-level").body(Empty::<Bytes>::new());
    let response = ask_peer(&endpoints, request.unwrap()).await;
    assert_eq!(response.status(), 200);
    assert_eq!(
        response.into_body().collect().await.unwrap().to_bytes(),
        "2"
    );
}

/// A member that has missed the compaction would exit, or raise a CORRUPT alarm.
#[tokio::test]
async fn a_hash_that_a_compaction_has_changed_is_withheld() {
    for (question, status) in [(r#"{"revision":0}"#, 200), (r#"{"revision":5}"#, 400)] {
        let request = Request::get("/members/hashkv").body(Full::new(Bytes::from(question)));
        let response = ask_peer(&peer_endpoints(Fake::default()), request.unwrap()).await;
        assert_eq!(response.status(), status, "{question}");
    }
}
