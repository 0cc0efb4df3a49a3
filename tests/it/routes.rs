//! Every route of every listener, with every kind of caller. The routes come from the routers'
//! tables, and `routes.txt` has the decision for each, so a route cannot be added without one.
//! `docs/reference/threat-model.md` gives the reasons.
//!
//! The PKI agent does not speak HTTP; `crates/pki/src/tests/callers.rs` does the same for it.

#[cfg(feature = "diff")]
mod surface;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd_harness::{Proxy, free_port};
use futures_util::{SinkExt, StreamExt};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_util::either::Either;

use crate::rpc;
use etcd_api::endpoints::{client, peer};
use etcd_base::disk::RealDisk;
use etcd_base::types::MemberId;
use etcd_member::node::ProofKey;
use etcd_platform::tls;

/// Detects a hang.
const TIMEOUT: Duration = Duration::from_secs(60);
const CORS: &str = "--cors=https://listed.example:443";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    Anonymous,
    InvalidToken,
    /// The token of a user without permissions.
    Stranger,
    /// The token of a user who may read and write the keys of the requests.
    Permitted,
    Root,
    PermittedCertificate,
    RootCertificate,
    /// The proof of a running member.
    Member,
    /// A member's ID with another key.
    ForgedProof,
    /// A member's proof for another receiver.
    ReplayedProof,
    /// A page of an origin that `--cors` does not list, with root's token.
    ForeignPage,
}

use Caller::*;

const CALLERS: [Caller; 11] = [
    Anonymous,
    InvalidToken,
    Stranger,
    Permitted,
    Root,
    PermittedCertificate,
    RootCertificate,
    Member,
    ForgedProof,
    ReplayedProof,
    ForeignPage,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Page,
    Grpc,
    Json,
    WebSocket,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The request may still have failed for another reason.
    Admitted,
    Denied,
    Absent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    Plain,
    /// TLS without certificates of clients.
    Encrypted,
    ClientCa,
    PeerCa,
}

#[derive(Debug)]
struct Listener {
    name: &'static str,
    address: String,
    transport: Transport,
    /// The section of `routes.txt` with its pages.
    pages: &'static str,
    rpcs: &'static [Protocol],
}

struct Decision {
    who: &'static str,
    /// `METHOD PATH` of a page, or the JSON of an RPC; empty if the default does.
    request: &'static str,
}

/// By section and route.
type Decisions = BTreeMap<(&'static str, &'static str), Decision>;

fn decisions() -> Decisions {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/routes.txt");
    let text: &'static str = std::fs::read_to_string(path).unwrap().leak();
    let (mut section, mut decisions) = ("", Decisions::new());
    for line in text
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
    {
        let Some((route, rest)) = line.split_once(' ') else {
            section = line.trim_matches(['[', ']']);
            continue;
        };
        let (who, request) = rest.trim().split_once(' ').unwrap_or((rest.trim(), ""));
        let request = request.trim();
        decisions.insert((section, route), Decision { who, request });
    }
    let tables = [
        ("client", client::patterns()),
        ("metrics", client::metrics_patterns()),
        ("peer", peer::patterns()),
        ("proxy", etcd_proxy::page_patterns()),
        ("rpc", etcd_api::rpc::Router::paths()),
    ];
    let routes = tables
        .into_iter()
        .flat_map(|(section, routes)| routes.into_iter().map(move |it| (section, it)));
    let (routes, decided) = (
        BTreeSet::from_iter(routes),
        decisions.keys().copied().collect(),
    );
    let differing: Vec<_> = routes.symmetric_difference(&decided).collect();
    assert!(
        differing.is_empty(),
        "decide in routes.txt who may use {differing:?}"
    );
    decisions
}

/// `None`: either outcome is right.
fn admits(who: &str, caller: Caller, listener: &Listener, probe: &Probe) -> Option<bool> {
    let protocol = probe.protocol;
    let is_own_list = listener.pages == "proxy" && probe.route.ends_with("/MemberList");
    let who = if is_own_list { "anyone" } else { who };
    let is_nameless = listener.transport == Transport::ClientCa && protocol == Protocol::Grpc;
    let is_page_served = match protocol {
        Protocol::Page => probe.route == "/" || probe.route.starts_with("/console"),
        // No browser speaks HTTP/2 without TLS.
        Protocol::Grpc => listener.transport == Transport::Plain,
        // The browser withholds the response.
        Protocol::Json => listener.pages != "proxy",
        Protocol::WebSocket => false,
    };
    let caller = match caller {
        ForeignPage if !is_page_served => return Some(false),
        ForeignPage => Root,
        _ if listener.transport == Transport::PeerCa => Member,
        // Any page can make a browser send its certificate.
        PermittedCertificate | RootCertificate if protocol == Protocol::WebSocket => Anonymous,
        Anonymous | Member if is_nameless => Stranger,
        PermittedCertificate => Permitted,
        RootCertificate => Root,
        other => other,
    };
    let admitted: &[Caller] = match who {
        "anyone" if caller == InvalidToken && protocol != Protocol::Page => return None,
        "anyone" => &CALLERS,
        "user" => &[Stranger, Permitted, Root],
        "permitted" => &[Permitted, Root],
        "root" => &[Root],
        "member" => &[Member],
        "member,root" => &[Member, Root],
        other => panic!("unknown callers: {other}"),
    };
    Some(admitted.contains(&caller))
}

/// Two CAs, and certificates for the loopback address that are named after their files.
fn certificates() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let write =
        |name: String, pem: String| std::fs::write(directory.path().join(name), pem).unwrap();
    for (ca, names) in [
        ("ca", &["nameless", "root", "permitted"][..]),
        ("peer-ca", &["peer"]),
    ] {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, ca);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        write(ca.to_owned(), issuer.pem());
        for &name in names {
            let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
            params.distinguished_name = DistinguishedName::new();
            let field = if name == "nameless" {
                DnType::OrganizationName
            } else {
                DnType::CommonName
            };
            params.distinguished_name.push(field, name);
            let key = KeyPair::generate().unwrap();
            write(
                name.to_owned(),
                params.signed_by(&key, &issuer).unwrap().pem(),
            );
            write(format!("{name}.key"), key.serialize_pem());
        }
    }
    directory
}

fn tls_clients(directory: &Path) -> BTreeMap<&'static str, Arc<tls::Client>> {
    let clients = ["", "nameless", "root", "permitted", "peer"].map(|name| {
        let files = (directory.join(name), directory.join(format!("{name}.key")));
        let options = tls::ClientOptions {
            certificate: (!name.is_empty()).then_some(files),
            insecure_skip_verify: true,
            ..Default::default()
        };
        (name, tls::Client::load(options).unwrap())
    });
    clients.into()
}

fn address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// A member with authentication, and its callers' credentials.
struct World {
    member: etcd_harness::Member,
    _certificates: tempfile::TempDir,
    /// By the name of the certificate; "" has none.
    tls: BTreeMap<&'static str, Arc<tls::Client>>,
    /// Serves the JSON API in plaintext.
    json: String,
    peer_url: String,
    /// Of the cluster and of the member.
    ids: (u64, u64),
    tokens: BTreeMap<&'static str, String>,
}

impl World {
    /// `@` in a flag stands for the directory of the certificates.
    fn start(json: &str, peer: &str, flags: &str) -> Self {
        let certificates = certificates();
        let directory = certificates.path();
        let flags = format!(
            "{flags} --initial-advertise-peer-urls=http://{peer} --initial-cluster=default=http://{peer} {CORS} --enable-pprof \
             --bcrypt-cost=4 --browser-cert-cn=root,permitted --unsafe-no-fsync --auth-token-ttl=3600"
        );
        let flags = flags.replace('@', &format!("{}/", directory.display()));
        let tls = tls_clients(directory);
        let mut world = Self {
            member: etcd_harness::Member::start(&flags.split_whitespace().collect::<Vec<_>>()),
            _certificates: certificates,
            tls,
            json: json.to_owned(),
            peer_url: format!("http://{peer}"),
            ids: (0, 0),
            tokens: BTreeMap::new(),
        };
        let header = &world.post("kv/put", r#"{"key":"ay8x"}"#)["header"];
        let id = |name: &str| header[name].as_str().unwrap().parse().unwrap();
        world.ids = (id("cluster_id"), id("member_id"));
        for name in ["root", "permitted", "stranger"] {
            world.post(
                "auth/user/add",
                &format!(r#"{{"name":"{name}","password":"p"}}"#),
            );
            world.post("auth/role/add", &format!(r#"{{"name":"{name}"}}"#));
            world.post(
                "auth/user/grant",
                &format!(r#"{{"user":"{name}","role":"{name}"}}"#),
            );
        }
        world.post("auth/role/grant", r#"{"name":"permitted","perm":{"permType":"READWRITE","key":"aw==","range_end":"bA=="}}"#);
        world.enable_authentication();
        world
    }

    fn post(&self, path: &str, body: &str) -> Value {
        let request = format!(
            "POST /v3/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let (head, body) = crate::http::exchange(&self.json, &request);
        assert!(head[0].ends_with("200 OK"), "{path}: {body}");
        serde_json::from_str(&body).unwrap()
    }

    fn enable_authentication(&mut self) {
        self.post("auth/enable", "{}");
        self.log_in();
    }

    fn log_in(&mut self) {
        for name in ["root", "permitted", "stranger"] {
            let login = self.post(
                "auth/authenticate",
                &format!(r#"{{"name":"{name}","password":"p"}}"#),
            );
            self.tokens
                .insert(name, login["token"].as_str().unwrap().to_owned());
        }
    }

    fn headers(&self, caller: Caller, protocol: Protocol) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let mut set =
            |name: &'static str, value: &str| drop(headers.insert(name, value.parse().unwrap()));
        // Anyone can read these IDs at /members.
        set("x-etcd-cluster-id", &format!("{:x}", self.ids.0));
        set("x-server-from", &format!("{:x}", self.ids.1));
        let token = match caller {
            InvalidToken => Some("invalid.1"),
            Stranger => Some(&*self.tokens["stranger"]),
            Permitted => Some(&*self.tokens["permitted"]),
            Root | ForeignPage => Some(&*self.tokens["root"]),
            _ => None,
        };
        match (token, protocol) {
            (Some(token), Protocol::WebSocket) => {
                set("sec-websocket-protocol", &format!("Bearer, {token}"))
            }
            (Some(token), _) => set("authorization", token),
            (None, _) => {}
        }
        if caller == ForeignPage {
            set("origin", "https://foreign.example");
        } else {
            set("origin", "https://listed.example");
            set("sec-fetch-site", "same-origin");
        }
        let key = || {
            ProofKey::load(&RealDisk, &self.member.data_dir().join("member"))
                .unwrap()
                .unwrap()
        };
        let id = MemberId(self.ids.1);
        match caller {
            Member => key().sign(&mut headers, id, &self.peer_url),
            ForgedProof => ProofKey::own().sign(&mut headers, id, &self.peer_url),
            ReplayedProof => key().sign(&mut headers, id, "http://other.invalid:2380"),
            _ => {}
        }
        headers
    }

    /// The outcome and the start of the response. `certificate` names the client's.
    async fn attempt(
        &self,
        listener: &Listener,
        certificate: &str,
        protocol: Protocol,
        request: Request<Bytes>,
    ) -> (Outcome, String) {
        let uri = request.uri().clone();
        let attempt = async {
            let stream = TcpStream::connect(&listener.address).await.unwrap();
            stream.set_nodelay(true).unwrap();
            let io = TokioIo::new(if listener.transport == Transport::Plain {
                Either::Left(stream)
            } else {
                let alpn = if protocol == Protocol::Grpc {
                    "h2"
                } else {
                    "http/1.1"
                };
                Either::Right(
                    self.tls[certificate]
                        .connect("127.0.0.1", stream, alpn)
                        .await
                        .ok()?,
                )
            });
            if protocol == Protocol::Grpc {
                let (mut sender, connection) =
                    http2::handshake(TokioExecutor::new(), io).await.ok()?;
                tokio::spawn(connection);
                let response = sender.send_request(request.map(Full::new));
                // A request that is queued while the connection closes only fails once its sender
                // is gone.
                drop(sender);
                return Some(first_part(response.await.ok()?).await);
            }
            let (mut sender, connection) = http1::handshake(io).await.ok()?;
            tokio::spawn(connection.with_upgrades());
            let (head, body) = request.into_parts();
            let sent = if protocol == Protocol::WebSocket {
                Bytes::new()
            } else {
                body.clone()
            };
            let response = sender.send_request(Request::from_parts(head, Full::new(sent)));
            drop(sender);
            let response = response.await.ok()?;
            if response.status() != 101 {
                return Some(first_part(response).await);
            }
            let io = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
            let mut socket = WebSocketStream::from_raw_socket(io, Role::Client, None).await;
            socket.send(Message::Binary(body)).await.unwrap();
            Some(socket.next().await?.unwrap().to_string())
        };
        let Some(text) = tokio::time::timeout(TIMEOUT, attempt)
            .await
            .unwrap_or_else(|_| {
                panic!(
                    "{protocol:?} {uri} hangs at {listener:?}: {}",
                    self.member.log()
                )
            })
        else {
            return (Outcome::Absent, String::new());
        };
        let denials = [
            "user name is empty",
            "permission denied",
            "invalid auth token",
        ];
        let outcome = if text.contains("404 page not found") {
            Outcome::Absent
        } else if text.starts_with("403")
            || (protocol != Protocol::Page && denials.iter().any(|it| text.contains(it)))
        {
            Outcome::Denied
        } else {
            Outcome::Admitted
        };
        (outcome, text.chars().take(200).collect())
    }

    fn request(&self, listener: &Listener, caller: Caller, probe: &Probe) -> Request<Bytes> {
        let request = Request::builder().header("host", &listener.address);
        let json = probe.body.replace("$PEER", &self.peer_url);
        let (request, body) = match probe.protocol {
            Protocol::Page => (request.header("accept", "text/html"), Vec::new()),
            Protocol::Json => (request, json.into()),
            Protocol::WebSocket => {
                let request = request
                    .header("connection", "Upgrade")
                    .header("upgrade", "websocket");
                let request = request.header("sec-websocket-version", "13");
                (
                    request.header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
                    json.into(),
                )
            }
            Protocol::Grpc => {
                let input = rpc::method(&probe.path[1..]).input();
                let message =
                    rpc::build(input, &serde_json::from_str(&json).unwrap()).encode_to_vec();
                let framed = [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat();
                (request.header("content-type", "application/grpc"), framed)
            }
        };
        let uri = match probe.protocol {
            Protocol::Grpc => format!("http://{}{}", listener.address, probe.path),
            _ => probe.path.clone(),
        };
        let mut request = request
            .method(probe.method)
            .uri(uri)
            .body(body.into())
            .unwrap();
        request
            .headers_mut()
            .extend(self.headers(caller, probe.protocol));
        request
    }

    /// Returns the outcomes that contradict a decision.
    async fn try_all(
        &mut self,
        listener: &Listener,
        probes: &[Probe],
        decisions: &Decisions,
    ) -> Vec<String> {
        let mut wrong = Vec::new();
        for (number, probe) in probes.iter().enumerate() {
            let section = match probe.protocol {
                Protocol::Page => listener.pages,
                protocol if listener.rpcs.contains(&protocol) => "rpc",
                _ => "",
            };
            let decision = decisions.get(&(section, probe.route));
            for caller in CALLERS {
                if number % 7 != 0 && is_sampled(listener, caller) {
                    continue;
                }
                let certificate = match (caller, listener.transport) {
                    // A route that is absent for root and for members is absent for all.
                    (other, _) if decision.is_none() && ![Root, Member].contains(&other) => {
                        continue;
                    }
                    (ForgedProof | ReplayedProof, _) if probe.protocol != Protocol::Page => {
                        continue;
                    }
                    (PermittedCertificate, Transport::ClientCa) => "permitted",
                    (RootCertificate, Transport::ClientCa) => "root",
                    (PermittedCertificate | RootCertificate, _) => continue,
                    (_, Transport::ClientCa) => "nameless",
                    (_, Transport::PeerCa) => "peer",
                    (_, Transport::Plain | Transport::Encrypted) => "",
                };
                let request = self.request(listener, caller, probe);
                let (outcome, text) = self
                    .attempt(listener, certificate, probe.protocol, request)
                    .await;
                let expected = match decision.map(|it| admits(it.who, caller, listener, probe)) {
                    None => Outcome::Absent,
                    Some(Some(true)) => Outcome::Admitted,
                    Some(Some(false)) => Outcome::Denied,
                    Some(None) => continue,
                };
                if outcome != expected {
                    let (name, Probe { protocol, path, .. }) = (listener.name, probe);
                    wrong.push(format!(
                        "{name}: {protocol:?} {path}: {caller:?} is {outcome:?}: {text:?}"
                    ));
                }
                if probe.route.ends_with("/AuthDisable") && outcome == Outcome::Admitted {
                    self.enable_authentication();
                }
                if probe.route.ends_with("/Logout") && outcome == Outcome::Admitted {
                    self.log_in();
                }
            }
        }
        // Without a certificate of the right CA, nothing is served.
        let rejected: &[&str] = match listener.transport {
            Transport::ClientCa => &["", "peer"],
            Transport::PeerCa => &["", "root"],
            Transport::Plain | Transport::Encrypted => &[],
        };
        for certificate in rejected {
            let request = Request::get("/")
                .header("host", "h")
                .body(Bytes::new())
                .unwrap();
            let (_, text) = self
                .attempt(listener, certificate, Protocol::Page, request)
                .await;
            assert_eq!(text, "", "{listener:?} accepts {certificate:?}");
        }
        wrong
    }
}

/// Whether a sample of the routes suffices, because the listener "client" tries all of them with
/// the same handlers and the same caller.
fn is_sampled(listener: &Listener, caller: Caller) -> bool {
    let is_repeated = match listener.name {
        "gateway" | "gRPC only" | "HTTP only" => true,
        // Only here can a certificate identify the caller.
        "client with TLS" => {
            [InvalidToken, Stranger, Permitted, Root, ForeignPage].contains(&caller)
        }
        _ => false,
    };
    is_repeated && !crate::is_long_run()
}

/// The status, the error of gRPC, and the first frame: streams have no end.
async fn first_part(mut response: Response<Incoming>) -> String {
    let frame = response.frame().await.and_then(Result::ok);
    let headers = frame.as_ref().and_then(|it| it.trailers_ref());
    let error = headers.unwrap_or(response.headers()).get("grpc-message");
    let data = frame.as_ref().and_then(|it| it.data_ref());
    let data = String::from_utf8_lossy(data.map_or(&[][..], |it| &it[..]));
    format!("{} {error:?} {data}", response.status()).replace("%20", " ")
}

/// A request for a route.
#[derive(Clone, PartialEq)]
struct Probe {
    route: &'static str,
    protocol: Protocol,
    method: &'static str,
    path: String,
    body: &'static str,
}

fn probes(decisions: &Decisions) -> Vec<Probe> {
    let (mut probes, json_paths) = (Vec::new(), etcd_http::json_api::paths());
    for (&(section, route), decision) in decisions {
        let body = Some(decision.request)
            .filter(|it| it.starts_with('{'))
            .unwrap_or("{}");
        let mut add = |protocol, method, path| {
            let probe = Probe {
                route,
                protocol,
                method,
                path,
                body,
            };
            if !probes.contains(&probe) {
                probes.push(probe);
            }
        };
        if section != "rpc" {
            let (method, path) = decision
                .request
                .split_once(' ')
                .unwrap_or(("GET", route.trim_end_matches('*')));
            add(Protocol::Page, method, path.to_owned());
            continue;
        }
        add(Protocol::Grpc, "POST", route.to_owned());
        for (path, _) in json_paths.iter().filter(|(_, rpc)| *rpc == route) {
            add(Protocol::Json, "POST", format!("/v3/{path}"));
            add(Protocol::WebSocket, "GET", format!("/v3beta/{path}"));
        }
    }
    probes
}

const ALL: &[Protocol] = &[Protocol::Grpc, Protocol::Json, Protocol::WebSocket];

type Row<'a> = (
    &'static str,
    &'a str,
    Transport,
    &'static str,
    &'static [Protocol],
);

fn check(world: &mut World, listeners: &[Row<'_>]) {
    let decisions = decisions();
    let (probes, runtime) = (probes(&decisions), tokio::runtime::Runtime::new().unwrap());
    let wrong = listeners
        .iter()
        .flat_map(|&(name, address, transport, pages, rpcs)| {
            let address = address.to_owned();
            let listener = Listener {
                name,
                address,
                transport,
                pages,
                rpcs,
            };
            runtime.block_on(world.try_all(&listener, &probes, &decisions))
        });
    let wrong: Vec<_> = wrong.collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A member with mutual TLS beside plaintext listeners. Returns the addresses for clients, peers
/// and metrics, each without and with TLS.
fn start_with_mutual_tls() -> (World, [String; 6]) {
    let addresses = [(); 6].map(|()| address());
    let [plain, secure, peer, secure_peer, metrics, secure_metrics] = &addresses;
    let flags = format!(
        "--listen-client-urls=http://{plain},https://{secure} --advertise-client-urls=http://{plain} \
         --listen-peer-urls=http://{peer},https://{secure_peer} --listen-metrics-urls=http://{metrics},https://{secure_metrics} \
         --cert-file=@nameless --key-file=@nameless.key --trusted-ca-file=@ca --client-cert-auth \
         --peer-cert-file=@peer --peer-key-file=@peer.key --peer-trusted-ca-file=@peer-ca"
    );
    (World::start(plain, peer, &flags), addresses)
}

#[test]
fn every_route_admits_only_its_callers_with_mutual_tls() {
    use Transport::*;

    let (mut world, [plain, secure, peer, secure_peer, metrics, secure_metrics]) =
        start_with_mutual_tls();
    check(
        &mut world,
        &[
            ("client", &plain, Plain, "client", ALL),
            ("client with TLS", &secure, ClientCa, "client", ALL),
            ("peer", &peer, Plain, "peer", &[]),
            ("peer with TLS", &secure_peer, PeerCa, "peer", &[]),
            ("metrics", &metrics, Plain, "metrics", &[]),
            (
                "metrics with TLS",
                &secure_metrics,
                ClientCa,
                "metrics",
                &[],
            ),
        ],
    );
}

#[test]
fn every_route_admits_only_its_callers_through_the_proxies() {
    use Transport::*;

    let (mut world, [plain, ..]) = start_with_mutual_tls();
    let metrics = address();
    let flags = [
        CORS,
        "--enable-grpc-gateway",
        "--enable-pprof",
        &format!("--metrics-addr=http://{metrics}"),
    ];
    let grpc_proxy = Proxy::start("grpc-proxy", &plain, &flags);
    let gateway = Proxy::start("gateway", &plain, &[]);
    check(
        &mut world,
        &[
            ("gRPC proxy", &grpc_proxy.address, Plain, "proxy", ALL),
            ("metrics of the proxy", &metrics, Plain, "proxy", &[]),
            ("gateway", &gateway.address, Plain, "client", ALL),
        ],
    );
}

#[test]
fn every_route_admits_only_its_callers_with_passwords_and_separate_listeners() {
    use Transport::*;

    let [grpc, secure, http, peer, auto_tls] = [(); 5].map(|()| address());
    let flags = format!(
        "--listen-client-urls=http://{grpc},https://{secure} --auto-tls --advertise-client-urls=http://{grpc} --listen-client-http-urls=http://{http} \
         --listen-peer-urls=http://{peer},https://{auto_tls} --peer-auto-tls"
    );
    let mut world = World::start(&http, &peer, &flags);
    check(
        &mut world,
        &[
            ("gRPC only", &grpc, Plain, "", &[Protocol::Grpc]),
            ("gRPC only", &secure, Encrypted, "", &[Protocol::Grpc]),
            (
                "HTTP only",
                &http,
                Plain,
                "client",
                &[Protocol::Json, Protocol::WebSocket],
            ),
            ("peer with passwords", &peer, Plain, "peer", &[]),
            ("peer with automatic TLS", &auto_tls, Encrypted, "peer", &[]),
        ],
    );
}

#[test]
fn a_single_member_with_authentication_serves_no_peer_until_one_is_added() {
    let member = etcd_harness::Member::start(&["--bcrypt-cost=4"]);
    let address = &member.peer_endpoint;
    let is_closed = |route: &str| {
        let request = format!("{route} HTTP/1.0\r\nContent-Length: 0\r\n\r\n");
        let (head, body) = crate::http::exchange(address, &request);
        head[0].contains(" 412 ") && body.contains("has no other member")
    };
    let routes = [
        "POST /raft",
        "POST /raft/snapshot",
        "POST /raft/snapshot/native",
        "POST /leases",
        "POST /leases/internal",
        "POST /leases/many",
        "POST /leases/live",
        "GET /members/hashkv",
    ];
    assert_eq!(routes.map(is_closed), [false; 8]);
    for line in [
        "user add root:p",
        "user grant-role root root",
        "auth enable",
    ] {
        member.ctl(line).expect_success();
    }
    assert_eq!(routes.map(is_closed), [true; 8]);
    let open = [
        "GET /version",
        "GET /members",
        "GET /raft/probing",
        "GET /raft/stream/message/1",
    ];
    assert_eq!(open.map(is_closed), [false; 4]);
    let port = free_port();
    let add = format!("--user=root:p member add b --learner --peer-urls=http://127.0.0.1:{port}");
    member.ctl(&add).expect_success();
    assert_eq!(routes.map(is_closed), [false; 8]);
}
