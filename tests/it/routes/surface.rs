//! Compares the exposed surface with etcd's, under the settings of common deployments: `make diff`.
//!
//! Each caller tries each route at each listener of both servers. We may admit it only if etcd
//! admits it to the same route in some protocol, or for a route that etcd lacks, to one of the same
//! class. `ETCD` and `OURS` name the programs.

use std::path::PathBuf;
use std::process::Command;

use etcd_harness::{Capture, Running, etcdctl_at, until};

use super::*;

/// The value of the only key, and its base64.
const SECRET: [&str; 2] = ["hidden", "aGlkZGVu"];
const CLIENT_CA: &str = "--trusted-ca-file=@ca --client-cert-auth";
const PEER_CA: &str = "--peer-cert-file=@peer --peer-key-file=@peer.key --peer-trusted-ca-file=@peer-ca --peer-client-cert-auth";

struct Deployment {
    name: &'static str,
    client: Transport,
    peer: Transport,
    has_users: bool,
    flags: &'static str,
}

#[rustfmt::skip]
static DEPLOYMENTS: [Deployment; 6] = {
    use Transport::*;
    [
        Deployment { name: "kubeadm", client: ClientCa, peer: PeerCa, has_users: false, flags: "" },
        Deployment { name: "Kubespray, with users", client: ClientCa, peer: PeerCa, has_users: true, flags: "--metrics=basic" },
        Deployment { name: "OpenShift", client: ClientCa, peer: PeerCa, has_users: false, flags: "--enable-pprof --metrics=extensive" },
        Deployment { name: "Patroni", client: Plain, peer: Plain, has_users: true, flags: "" },
        Deployment { name: "Patroni with TLS", client: Encrypted, peer: Plain, has_users: true, flags: "" },
        Deployment { name: "gRPC only", client: ClientCa, peer: Plain, has_users: false, flags: "--enable-grpc-gateway=false" },
    ]
};

/// Who sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Visitor {
    /// With the certificate of this name, and the token of this user. It may add any header.
    Program(&'static str, &'static str),
    /// A page of another origin, in a browser with this certificate.
    Page(&'static str),
    /// A page whose name now resolves to the server.
    ReboundPage,
}

/// The routes to which each visitor of each listener is admitted; the text is the response.
type Surface = BTreeMap<(&'static str, Visitor), BTreeMap<&'static str, String>>;

impl World {
    fn etcdctl(&self, command: &str) -> String {
        etcdctl_at(&self.json)
            .args(command.split(' '))
            .capture()
            .expect_success()
    }

    fn log_in_with_grpc(&mut self, runtime: &tokio::runtime::Runtime) {
        use etcd_base::pb::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient};
        self.etcdctl("auth enable --user=root:p");
        for name in ["root", "permitted", "stranger"] {
            let login = AuthenticateRequest {
                name: name.to_owned(),
                password: "p".to_owned(),
            };
            let channel =
                tonic::transport::Channel::from_shared(format!("http://{}", self.json)).unwrap();
            let token = runtime.block_on(async {
                AuthClient::new(channel.connect_lazy())
                    .authenticate(login)
                    .await
            });
            self.tokens.insert(name, token.unwrap().into_inner().token);
        }
    }

    fn visit(&self, listener: &Listener, visitor: Visitor, probe: &Probe) -> Request<Bytes> {
        let caller = match visitor {
            Visitor::Program(_, "root") => Root,
            Visitor::Program(_, "permitted") => Permitted,
            Visitor::Program(_, "stranger") => Stranger,
            _ => Anonymous,
        };
        let mut request = self.request(listener, caller, probe);
        let headers = request.headers_mut();
        // nginx rejects it beside `:authority`.
        if probe.protocol == Protocol::Grpc {
            headers.remove("host");
        }
        let mut set =
            |name: &'static str, value: &str| drop(headers.insert(name, value.parse().unwrap()));
        match visitor {
            Visitor::Program(..) => drop(headers.remove("origin")),
            Visitor::Page(_) => {
                set("origin", "https://foreign.example");
                set("sec-fetch-site", "cross-site");
            }
            // Without TLS, a browser marks no GET of a page's own origin.
            Visitor::ReboundPage => {
                set("host", "rebound.example");
                set("origin", "http://rebound.example");
                headers.remove("sec-fetch-site");
                if probe.method == "GET" && probe.protocol == Protocol::Page {
                    headers.remove("origin");
                }
            }
        }
        request
    }
}

/// Passes gRPC and HTTP from two plaintext ports to a listener.
fn nginx(directory: &Path, target: &Listener, certificate: &str) -> (Running, [String; 2]) {
    let (ports, to) = ([address(), address()], &target.address);
    let ([http, grpc], base) = (&ports, directory.join(target.name.replace(' ', "-")));
    std::fs::create_dir(&base).unwrap();
    let secure = if target.transport == Transport::Plain {
        ""
    } else {
        "s"
    };
    let file = directory.join(certificate).display().to_string();
    let identity = |module: &str| match certificate {
        "" => String::new(),
        _ => format!("{module}_ssl_certificate {file}; {module}_ssl_certificate_key {file}.key;"),
    };
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|it| format!("{it}_temp_path {it};"));
    let settings = format!(
        "daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {} proxy_buffering off; proxy_http_version 1.1;
         server {{ listen {http}; location / {{ proxy_pass http{secure}://{to}; {}
             proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection; }} }}
         server {{ listen {grpc} http2; location / {{ grpc_pass grpc{secure}://{to}; {} }} }} }}",
        paths.concat(),
        identity("proxy"),
        identity("grpc"),
    );
    std::fs::write(base.join("conf"), settings).unwrap();
    let child = Command::new("nginx")
        .args(["-e", "log", "-c", "conf", "-p"])
        .arg(&base)
        .spawn();
    let child = Running(child.expect("nginx"));
    until("nginx", || std::net::TcpStream::connect(grpc).is_ok());
    (child, ports)
}

fn surface(
    (program, is_upstream): (&Path, bool),
    deployment: &Deployment,
    probes: &[Probe],
) -> Surface {
    let (certificates, runtime) = (certificates(), tokio::runtime::Runtime::new().unwrap());
    let directory = certificates.path().to_owned();
    let [admin, client, peer, metrics] = [(); 4].map(|()| address());
    let url = |transport, address: &str| {
        format!(
            "http{}://{address}",
            if transport == Transport::Plain {
                ""
            } else {
                "s"
            }
        )
    };
    let (client_url, peer_url) = (url(deployment.client, &client), url(deployment.peer, &peer));
    let flags = format!(
        "--listen-client-urls=http://{admin},{client_url} --advertise-client-urls={client_url} --listen-metrics-urls=http://{metrics} \
         --listen-peer-urls={peer_url} --initial-advertise-peer-urls={peer_url} --initial-cluster=default={peer_url} \
         --cert-file=@nameless --key-file=@nameless.key --bcrypt-cost=4 --unsafe-no-fsync --auth-token-ttl=3600 {} {} {}",
        if deployment.client == Transport::ClientCa {
            CLIENT_CA
        } else {
            ""
        },
        if deployment.peer == Transport::PeerCa {
            PEER_CA
        } else {
            ""
        },
        deployment.flags
    );
    let in_directory = |flags: &str| flags.replace('@', &format!("{}/", directory.display()));
    let mut world = World {
        member: etcd_harness::Member::start_binary(
            program,
            &Vec::from_iter(in_directory(&flags).split_whitespace()),
        ),
        tls: tls_clients(&directory),
        _certificates: certificates,
        json: admin,
        peer_url,
        ids: (0, 0),
        tokens: BTreeMap::new(),
    };
    let put: Value =
        serde_json::from_str(&world.etcdctl(&format!("put k/1 {} -w json", SECRET[0]))).unwrap();
    let id = |name: &str| put["header"][name].as_u64().unwrap();
    world.ids = (id("cluster_id"), id("member_id"));
    if deployment.has_users {
        for name in ["root", "permitted", "stranger"] {
            for command in [
                "user add NAME:p",
                "role add NAME",
                "user grant-role NAME NAME",
            ] {
                world.etcdctl(&command.replace("NAME", name));
            }
        }
        world.etcdctl("role grant-permission permitted readwrite k l");
        world.log_in_with_grpc(&runtime);
    }
    let data_dir = in_directory("--data-dir=@proxy");
    let proxy_tls = in_directory("--cacert=@ca --cert=@nameless --key=@nameless.key");
    let proxy_flags = proxy_tls
        .split(' ')
        .filter(|_| deployment.client != Transport::Plain);
    let grpc_proxy = Proxy::start_binary(
        program,
        "grpc-proxy",
        &client_url,
        &Vec::from_iter(proxy_flags.chain([&*data_dir])),
    );
    // etcd's gateway reads no variable.
    let gateway = Proxy::start_binary(program, "gateway", &client, &["--endpoints", &client]);
    let listener = |name, address: &str, transport, pages, rpcs| Listener {
        name,
        address: address.to_owned(),
        transport,
        pages,
        rpcs,
    };
    let mut listeners = vec![
        listener("member", &client, deployment.client, "client", ALL),
        listener(
            "gRPC proxy",
            &grpc_proxy.address,
            Transport::Plain,
            "proxy",
            ALL,
        ),
        listener(
            "gateway",
            &gateway.address,
            deployment.client,
            "client",
            ALL,
        ),
        listener("peer", &peer, deployment.peer, "peer", &[]),
        listener("metrics", &metrics, Transport::Plain, "metrics", &[]),
    ];
    // One for monitoring passes only HTTP, and a load balancer also gRPC.
    let certificate = if deployment.client == Transport::ClientCa {
        "root"
    } else {
        ""
    };
    let (_monitoring, [http, _]) = nginx(&directory, &listeners[0], certificate);
    let (_balancer, [proxy_http, proxy_grpc]) = nginx(&directory, &listeners[1], "");
    listeners.extend([
        listener(
            "nginx, member",
            &http,
            Transport::Plain,
            "client",
            &ALL[1..],
        ),
        listener(
            "nginx, HTTP of the gRPC proxy",
            &proxy_http,
            Transport::Plain,
            "proxy",
            &ALL[1..],
        ),
        listener(
            "nginx, gRPC proxy",
            &proxy_grpc,
            Transport::Plain,
            "",
            &ALL[..1],
        ),
    ]);

    let (mut surface, decisions) = (Surface::new(), decisions());
    for listener in &listeners {
        let mut visitors = match listener.transport {
            Transport::Plain => vec![
                Visitor::Program("", ""),
                Visitor::Page(""),
                Visitor::ReboundPage,
            ],
            Transport::Encrypted => vec![Visitor::Program("", ""), Visitor::Page("")],
            _ => Vec::from_iter(
                ["", "nameless", "permitted", "root"].map(|it| Visitor::Program(it, "")),
            ),
        };
        let certificate = if listener.transport == Transport::ClientCa {
            "nameless"
        } else {
            ""
        };
        visitors
            .extend((listener.transport == Transport::ClientCa).then_some(Visitor::Page("root")));
        visitors.extend(
            world
                .tokens
                .keys()
                .map(|user| Visitor::Program(certificate, user)),
        );
        for (visitor, probe) in visitors
            .iter()
            .flat_map(|it| probes.iter().map(move |probe| (*it, probe)))
        {
            let certificate = match visitor {
                Visitor::Program(certificate, _) => certificate,
                _ if probe.protocol == Protocol::Grpc => continue,
                Visitor::Page(certificate) => certificate,
                Visitor::ReboundPage => "",
            };
            let is_served = match probe.protocol {
                // etcd's gateway never responds to a unary call over WebSocket. Its verdict is that
                // of the same route in JSON.
                Protocol::WebSocket if is_upstream => false,
                Protocol::Page => decisions.contains_key(&(listener.pages, probe.route)),
                protocol => listener.rpcs.contains(&protocol),
            };
            if !is_served {
                continue;
            }
            let request = world.visit(listener, visitor, probe);
            let attempt = world.attempt(listener, certificate, probe.protocol, request);
            // A stream may have nothing to send.
            let waited = runtime
                .block_on(async { tokio::time::timeout(Duration::from_secs(2), attempt).await });
            let (outcome, text) = waited.unwrap_or((Outcome::Admitted, String::new()));
            if outcome == Outcome::Admitted && !is_turned_away(&text) {
                let routes = surface.entry((listener.name, visitor)).or_default();
                routes.entry(probe.route).or_default().push_str(&text);
                if probe.route.ends_with("/AuthDisable") && deployment.has_users {
                    world.log_in_with_grpc(&runtime);
                }
            }
        }
    }
    surface
}

fn is_turned_away(response: &str) -> bool {
    let reasons = [
        "CommonName of client",
        "needs a token",
        "unknown service",
        "unknown method",
        "<html>",
        "\"message\":\"Not Found\"",
    ];
    response.starts_with("415") || reasons.iter().any(|it| response.contains(it))
}

/// What we admit and etcd does not.
fn excess(ours: &Surface, theirs: &Surface, decisions: &Decisions) -> Vec<String> {
    let (mut found, nothing) = (Vec::new(), BTreeMap::new());
    for (key @ (_, visitor), routes) in ours {
        let permitted = theirs.get(key).unwrap_or(&nothing);
        for (route, response) in routes {
            let who = decisions.iter().find(|it| it.0.1 == *route).unwrap().1.who;
            let is_own = ["/inspectpb.", "/archivepb.", "/etcdserverpb.KV/RangeStream"]
                .iter()
                .any(|it| route.starts_with(it));
            let equivalent = match who {
                _ if SECRET.iter().any(|it| response.contains(it)) => "/etcdserverpb.KV/Range",
                "anyone" => continue,
                // A program that reaches raft can get a snapshot.
                "member" if matches!(visitor, Visitor::Program(..)) => "/raft",
                "permitted" if is_own => "/etcdserverpb.KV/Range",
                "user" if is_own => "/etcdserverpb.Lease/LeaseLeases",
                "root" if is_own => "/etcdserverpb.Maintenance/Snapshot",
                _ => route,
            };
            if !permitted.contains_key(equivalent) {
                found.push(format!("{key:?} {route}: {response:.100?}"));
            }
        }
    }
    found
}

#[test]
fn no_caller_gets_more_than_from_etcd() {
    let theirs = PathBuf::from(std::env::var_os("ETCD").expect("ETCD names upstream etcd"));
    let ours = std::env::var_os("OURS").map_or(env!("CARGO_BIN_EXE_etcd").into(), PathBuf::from);
    let (decisions, mut found) = (decisions(), Vec::new());
    let probes = probes(&decisions);
    // Most of the time goes to waiting for streams.
    let surfaces = std::thread::scope(|scope| {
        let probes = &probes;
        let start = |deployment| {
            [(&*ours, false), (&*theirs, true)]
                .map(|it| scope.spawn(move || surface(it, deployment, probes)))
        };
        let threads = DEPLOYMENTS.each_ref().map(start);
        threads.map(|pair| pair.map(|it| it.join().unwrap()))
    });
    for (deployment, [ours, theirs]) in DEPLOYMENTS.iter().zip(surfaces) {
        let count = |surface: &Surface| surface.values().map(BTreeMap::len).sum::<usize>();
        println!(
            "{}: {} admissions, etcd {}",
            deployment.name,
            count(&ours),
            count(&theirs)
        );
        assert!(count(&ours) > 100 && count(&theirs) > 100);
        let lines = excess(&ours, &theirs, &decisions).into_iter();
        found.extend(lines.map(|line| format!("{}: {line}", deployment.name)));
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}
