//! The member's sockets: all are bound first, then served as soon as the member allows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::browsers::BrowserCertificates;
use super::{Stop, overview};
use etcd_api::endpoints::client::{Endpoints, Traffic, serve_clients, serve_metrics};
use etcd_api::endpoints::peer::{PeerEndpoints, serve_peers, serve_proofs};
use etcd_api::rpc;
use etcd_base::disk::RealDisk;
use etcd_config::{self as config, Config, Diagnostic, EXIT_CONFIG, Tls};
use etcd_http::json_api::{Backend, CallBody, TRANSLATED, json_api};
use etcd_http::listener::{self, Access, Bound, ConnectionLimits, Http2Settings};
use etcd_member::node::NodeHandle;
use etcd_platform::logging::List;
use etcd_platform::net::{Address, Url};
use etcd_platform::systemd;
use etcd_platform::tls;
use etcd_storage::wal;

/// Long-lived streams continue for this time after clients have been asked to leave, so that writes
/// move to other members first, and thousands of watches do not delay them there.
const STREAMS_NOTICE: Duration = Duration::from_millis(200);
/// Time for clients to receive the end of their keep-alive streams. Nobody can renew a lease
/// meanwhile.
const KEEP_ALIVES_GRACE: Duration = Duration::from_millis(250);
/// Name of client sockets inherited from the service manager.
pub(crate) const CLIENT_SOCKET_NAME: &str = "client";

/// A socket and its protocols.
struct Port {
    bound: Bound,
    plain: bool,
    secure: bool,
    traffic: Traffic,
}

/// Bound sockets that are not served yet.
pub(crate) struct Listeners {
    client: Vec<Port>,
    peer: Vec<(Bound, bool)>,
    metrics: Vec<(Bound, bool)>,
    client_tls: Option<Arc<tls::Server>>,
    peer_tls: Option<Arc<tls::Server>>,
    connection_limits: ConnectionLimits,
}

pub(crate) struct Serving {
    serving: listener::Serving,
    /// Listeners for other members, which stay open until the node has stopped.
    peers: listener::Serving,
    /// Listeners for probes and scrapes. As in etcd, they stay open during the drain, but do not
    /// prolong it.
    metrics: listener::Serving,
    /// Ends watches and other long-lived streams.
    streams_end: CancellationToken,
    /// Ends keep-alive streams, which outlast all other calls.
    keep_alives_end: CancellationToken,
    /// The console's sampler, which ends with the streams.
    sampler: Mutex<Option<JoinHandle<()>>>,
    client: Mutex<Vec<Port>>,
    peer_addresses: Vec<String>,
    client_tls: Option<Arc<tls::Server>>,
    /// The TLS configurations of all listeners.
    pub(crate) tls: Vec<Arc<tls::Server>>,
}

impl Listeners {
    /// Binds all sockets. `connection_limits` limits the number of connections. Errors have etcd's
    /// texts. Addresses, certificates and names may become available after this start.
    pub(crate) fn bind(config: &Config, connection_limits: ConnectionLimits) -> Result<Self, Stop> {
        let listen = &config.listen;
        tracing::info!(
            "listen-peer-urls" = %List(&listen.peer_urls),
            "configuring peer listeners"
        );
        let peer_tls = peer_tls(config)?;
        // Production still lists these URLs, and its members and commands would take the responses
        // for their own cluster's.
        let peer = if wal::metadata(&RealDisk, &config.member.wal_dir())
            .is_ok_and(|it| it.cluster_id.is_drill())
        {
            if config.cluster.is_read_replica {
                let text = "this read replica is in a drill, so its readers would get the drill's data: run etcd cluster end-drill";
                return Err(Stop::Configuration(text.to_owned()));
            }
            tracing::warn!("this member runs a drill, so its peer port stays closed");
            Vec::new()
        } else {
            bind_all(&listen.peer_urls, listen.reuse_port).map_err(Stop::Failure)?
        };
        // Otherwise a stream that a firewall has cut would count as open for 15 minutes.
        for (bound, _) in &peer {
            bound
                .set_write_timeout(config.raft.peer_timeout)
                .map_err(|error| {
                    Stop::Failure(format!(
                        "cannot set the write timeout of {}: {error}",
                        bound.local()
                    ))
                })?;
        }
        tracing::info!(
            "listen-client-urls" = %List(&listen.client_urls),
            "configuring client listeners"
        );
        let client_tls = client_tls(config)?;
        let client = client_ports(config).map_err(Stop::Failure)?;
        let metrics = bind_all(&listen.metrics_urls, listen.reuse_port).map_err(Stop::Failure)?;
        Ok(Self {
            client,
            peer,
            metrics,
            client_tls,
            peer_tls,
            connection_limits,
        })
    }

    /// Runs a repair, during which the other members can have its requests confirmed.
    pub(crate) async fn during_repair<T>(
        &self,
        repair: impl Future<Output = T>,
    ) -> Result<T, Stop> {
        let agent = config::host_root().join(etcd_pki::AGENT_SOCKET);
        let serving = listener::Serving::new(self.connection_limits).with_pki_agent(&agent);
        for (bound, secure) in &self.peer {
            let failed = |error| Stop::Failure(format!("cannot serve {}: {error}", bound.local()));
            let tls = self.peer_tls.clone().filter(|_| *secure);
            serve_proofs(bound.try_clone().map_err(failed)?, &serving, tls);
        }
        let outcome = repair.await;
        serving.shutdown.finish(Duration::ZERO).await;
        Ok(outcome)
    }

    /// Serves peers and metrics, which do not need a ready member.
    pub(crate) fn serve_before_ready(
        self,
        config: &Config,
        node: &NodeHandle,
        token_kind: rpc::TokenKind,
    ) -> Serving {
        let serving = listener::Serving::new(self.connection_limits)
            .with_peer_timeout(config.raft.peer_timeout)
            .with_origins(access(config).origins().clone());
        let agent = config::host_root().join(etcd_pki::AGENT_SOCKET);
        let peers = serving.apart().with_pki_agent(&agent);
        let endpoints = Arc::new(PeerEndpoints {
            member: node.clone(),
            peers: node.peers().clone(),
            token_kind,
            clients_need_certificates: config.clients_need_certificates(),
            server_version: config.cluster.reported_version,
        });
        let peer_addresses = self
            .peer
            .iter()
            .map(|(bound, _)| bound.local().to_owned())
            .collect();
        for (bound, secure) in self.peer {
            let tls = self.peer_tls.clone().filter(|_| secure);
            serve_peers(bound, &peers, tls, endpoints.clone());
        }
        let metrics = serving.apart();
        for (bound, secure) in self.metrics {
            let tls = self.client_tls.clone().filter(|_| secure);
            serve_metrics(bound, &metrics, tls, node.clone());
        }
        let tls = [self.client_tls.clone(), self.peer_tls];
        let tls: Vec<_> = tls.into_iter().flatten().collect();
        for tls in &tls {
            tokio::spawn(tls.clone().follow());
        }
        let listen = &config.listen;
        tracing::info!(
            "local-member-id" = %node.identity().member_id,
            "initial-advertise-peer-urls" = %List(&config.cluster.advertise_peer_urls),
            "listen-peer-urls" = %List(&listen.peer_urls),
            "advertise-client-urls" = %List(&config.cluster.advertise_client_urls),
            "listen-client-urls" = %List(&listen.client_urls),
            "listen-metrics-urls" = %List(&listen.metrics_urls),
            "now serving peer/client/metrics"
        );
        Serving {
            serving,
            peers,
            metrics,
            streams_end: CancellationToken::new(),
            keep_alives_end: CancellationToken::new(),
            sampler: Mutex::default(),
            client: Mutex::new(self.client),
            peer_addresses,
            client_tls: self.client_tls,
            tls,
        }
    }
}

impl Serving {
    /// Serves clients once the member is ready.
    pub(crate) fn serve_clients(
        &self,
        config: &Config,
        node: &NodeHandle,
        token_kind: rpc::TokenKind,
        audit: Option<Arc<rpc::Audit>>,
    ) {
        let limits = rpc::Limits {
            request_bytes_max: usize::try_from(config.rpc.request_bytes_max).unwrap_or(usize::MAX),
            txn_ops_max: usize::try_from(config.rpc.txn_ops_max).unwrap_or(usize::MAX),
            quota_bytes: config
                .storage
                .quota_bytes
                .map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
            watch_progress_interval: config.rpc.watch_progress_interval,
            election_timeout: config.raft.election_timeout,
            warning_unary_duration: config.rpc.warning_unary_duration,
            warning_apply_duration: config.rpc.warning_apply_duration,
            stop_serving_on_defragment: config.feature_gates.enabled("StopGRPCServiceOnDefrag"),
            token_kind,
        };
        let services = rpc::Services::new(node.clone(), limits, self.streams_end.clone());
        services.end_keep_alives_with(self.keep_alives_end.clone());
        if let Some(audit) = audit {
            services.audit_with(audit);
        }
        if config.http.console {
            services.set_diagnose(overview::judge(node.clone()));
            let sampler = services.clone().run_sampler(config.member.member_dir());
            *self.sampler.lock() = Some(tokio::spawn(sampler));
        }
        // Certificates only identify users if they are mandatory.
        let names_users = config.client_tls.client_cert_auth;
        let endpoints = Arc::new(Endpoints {
            member: node.clone(),
            json: config.http.json.then(|| {
                let (services, node) = (services.clone(), node.clone());
                let browsers = BrowserCertificates::new(config);
                json_api(Backend {
                    message_bytes_max: services.message_bytes_max(),
                    call: Box::new(move |remote, name, request| {
                        services.call(remote, name, request.map(CallBody::Right))
                    }),
                    calls_max: config.rpc.concurrent_streams_max,
                    certificates_name_users: Box::new(move || {
                        names_users && node.is_auth_enabled()
                    }),
                    has_browser_certificate: Box::new(move |remote| browsers.contains(remote)),
                })
            }),
            access: access(config),
            server_version: config.cluster.reported_version,
            command_line: config::command_line(),
            profiles: config.http.pprof,
            console: config.http.console,
            http2: Http2Settings {
                concurrent_streams_max: config.rpc.concurrent_streams_max,
                keepalive_interval: Some(config.rpc.keepalive_interval)
                    .filter(|interval| !interval.is_zero()),
                keepalive_timeout: config.rpc.keepalive_timeout,
                stream_window_bytes: node.clients().stream_window_bytes(),
            },
        });
        let ports: Vec<Port> = self.client.lock().drain(..).collect();
        for _ in &ports {
            tracing::info!("ready to serve client requests");
        }
        for port in ports {
            let services = services.clone();
            serve_clients(
                port.bound,
                &self.serving,
                port.traffic,
                port.plain,
                self.client_tls.clone().filter(|_| port.secure),
                endpoints.clone(),
                move |remote, request| {
                    let is_callers =
                        |_: &_| names_users && !request.headers().contains_key(TRANSLATED);
                    let user = remote.common_name.as_ref().filter(is_callers);
                    services.call(
                        remote.connection.clone(),
                        user.cloned(),
                        request.map(CallBody::Left),
                    )
                },
            );
        }
    }

    /// Reloads certificates, keys, CAs and CRLs; an unusable file leaves its old content in use.
    /// Returns a line for each error.
    pub(crate) fn reload_certificates(&self) -> String {
        let errors = self.tls.iter().filter_map(|tls| tls.reload().err());
        errors
            .map(|error| format!("the previous TLS files remain in use: {error}\n"))
            .collect()
    }

    /// Stops accepting clients and drains the connected ones. Calls that they send before they
    /// notice are still served. New connections are refused, so that clients fail over, unless no
    /// other member could renew their leases.
    pub(crate) fn drain_clients(&self, is_only_voter: bool) {
        self.client.lock().clear();
        if is_only_voter {
            self.serving.shutdown.begin_stalling();
        } else {
            self.serving.shutdown.begin();
        }
    }

    /// A handle for temporarily draining clients to other members.
    pub(crate) fn clients(&self) -> listener::Shutdown {
        self.serving.shutdown.clone()
    }

    /// Waits up to `grace` until all clients have drained, then closes their connections.
    pub(crate) async fn finish_clients(&self, grace: Duration) {
        let end_streams = async {
            tokio::time::sleep(STREAMS_NOTICE).await;
            self.streams_end.cancel();
            self.serving.shutdown.only_keep_alives_remain().await;
            self.end_keep_alives();
            self.serving.shutdown.finish(KEEP_ALIVES_GRACE).await;
        };
        tokio::select! {
            () = self.serving.shutdown.finish(grace) => {}
            () = end_streams => {}
        }
        // What ends with the streams does so even if there are none.
        self.streams_end.cancel();
    }

    pub(crate) fn end_keep_alives(&self) {
        self.keep_alives_end.cancel();
    }

    /// Closes the metrics ports and their connections.
    pub(crate) async fn finish_metrics(&self) {
        self.metrics.shutdown.finish(Duration::ZERO).await;
    }

    /// Waits until the sampler has stored the time of the last change. It begins to do so in
    /// [`Self::finish_clients`].
    pub(crate) async fn finish_sampler(&self) {
        let sampler = self.sampler.lock().take();
        if let Some(sampler) = sampler {
            // The sampler logs its own errors.
            let _ = sampler.await;
        }
    }

    /// Closes the connections of other members.
    pub(crate) async fn finish_peers(&self) {
        for address in &self.peer_addresses {
            tracing::info!(address, "stopping serving peer traffic");
        }
        self.peers.shutdown.finish(Duration::ZERO).await;
        for address in &self.peer_addresses {
            tracing::info!(address, "stopped serving peer traffic");
        }
    }
}

/// A browser may use the names in the member's URLs.
fn access(config: &Config) -> Access {
    let (listen, cluster) = (&config.listen, &config.cluster);
    let urls = [
        &cluster.advertise_client_urls,
        &cluster.advertise_peer_urls,
        &listen.client_urls,
        &listen.client_http_urls,
    ];
    let names = urls.into_iter().flatten().map(Url::host);
    Access::new(&config.http.host_whitelist, &config.http.cors, names)
}

/// The TLS configuration for other members; `None` if no URL needs one.
pub(crate) fn peer_tls(config: &Config) -> Result<Option<Arc<tls::Server>>, Stop> {
    load_tls("peer", &config.peer_tls, &config.listen.peer_urls, config)
}

/// The TLS configuration for clients.
pub(crate) fn client_tls(config: &Config) -> Result<Option<Arc<tls::Server>>, Stop> {
    let listen = &config.listen;
    let urls = [
        &listen.client_urls,
        &listen.client_http_urls,
        &listen.metrics_urls,
    ];
    let urls: Vec<Url> = urls.into_iter().flatten().cloned().collect();
    load_tls("client", &config.client_tls, &urls, config)
}

/// Binds all sockets at the same time and closes them again.
pub(crate) fn try_all(config: &Config) -> [Result<(), Stop>; 3] {
    let listen = &config.listen;
    let peer = bind_all(&listen.peer_urls, listen.reuse_port);
    let client = client_ports(config);
    let metrics = bind_all(&listen.metrics_urls, listen.reuse_port);
    [peer.map(drop), client.map(drop), metrics.map(drop)].map(|tried| tried.map_err(Stop::Failure))
}

/// Client URLs with the same address share a port; inherited sockets are used in place of URLs.
fn client_ports(config: &Config) -> Result<Vec<Port>, String> {
    let listen = &config.listen;
    let main = Traffic {
        grpc: true,
        http: listen.client_http_urls.is_empty(),
    };
    let http_only = Traffic {
        grpc: false,
        http: true,
    };
    let mut wanted: BTreeMap<String, (Address, bool, bool, Traffic)> = BTreeMap::new();
    for (urls, traffic) in [
        (&listen.client_urls, main),
        (&listen.client_http_urls, http_only),
    ] {
        for url in urls {
            let address = address(url)?;
            let entry = wanted
                .entry(address.to_string())
                .or_insert((address, false, false, traffic));
            entry.1 |= !url.is_tls();
            entry.2 |= url.is_tls();
            entry.3.grpc |= traffic.grpc;
            entry.3.http |= traffic.http;
        }
    }
    let mut inherited: Vec<Bound> =
        systemd::sockets_named(&mut systemd::inherited_sockets(), CLIENT_SOCKET_NAME)
            .into_iter()
            .map(Bound::inherited)
            .collect::<Result<_, _>>()
            .map_err(|error| format!("socket from the service manager: {error}"))?;
    let mut ports = Vec::new();
    for (_, (address, plain, secure, traffic)) in wanted {
        let delivered = inherited.iter().position(|bound| bound.is_at(&address));
        let bound = match delivered {
            Some(at) => inherited.swap_remove(at),
            None => listener::bind(&address, config.listen.reuse_port)
                .map_err(|error| error.to_string())?,
        };
        ports.push(Port {
            bound,
            plain,
            secure,
            traffic,
        });
    }
    // A socket whose address matches no URL uses TLS if the first URL does.
    let secure = listen.client_urls.first().is_some_and(Url::is_tls);
    for bound in inherited {
        ports.push(Port {
            bound,
            plain: !secure,
            secure,
            traffic: main,
        });
    }
    Ok(ports)
}

fn bind_all(urls: &[Url], reuse_port: bool) -> Result<Vec<(Bound, bool)>, String> {
    urls.iter()
        .map(|url| {
            let bound =
                listener::bind(&address(url)?, reuse_port).map_err(|error| error.to_string())?;
            Ok((bound, url.is_tls()))
        })
        .collect()
}

fn address(url: &Url) -> Result<Address, String> {
    url.address()
        .map_err(|reason| format!("listen tcp: {reason}"))
}

fn load_tls(
    usage: &'static str,
    options: &Tls,
    urls: &[Url],
    config: &Config,
) -> Result<Option<Arc<tls::Server>>, Stop> {
    let Some(secured) = urls.iter().find(|url| url.is_tls()) else {
        return Ok(None);
    };
    let (cert_file, key_file) = match (&options.cert_file, &options.key_file) {
        (Some(cert), Some(key)) => (cert.clone(), key.clone()),
        _ if options.auto_tls => {
            let hosts: Vec<String> = urls
                .iter()
                .map(|url| url.host().to_owned())
                .filter(|host| !host.is_empty())
                .collect();
            let directory = config.member.data_dir.join("fixtures").join(usage);
            let years = u32::try_from(options.self_signed_years).unwrap_or(u32::MAX);
            let made = tls::self_signed(&directory, &hosts, years, usage == "client")
                .map_err(|error| Stop::Failure(error.to_string()))?;
            (made.cert_file, made.key_file)
        }
        _ => {
            let text = no_certificate(usage, secured, &config.listen.metrics_urls);
            let files = match usage {
                "peer" => ["peer-cert-file", "peer-key-file"],
                _ => ["cert-file", "key-file"],
            };
            let [certificate, key] = files.map(|option| config.settings.spelling(option));
            let problem =
                Diagnostic::error(text).with_fix(format!("set both {certificate} and {key}"));
            return Err(Stop::Found(Box::new(problem), EXIT_CONFIG));
        }
    };
    let server = tls::Server::load(options.server_options(usage, (cert_file, key_file)));
    Ok(Some(
        server.map_err(|error| Stop::Failure(error.to_string()))?,
    ))
}

/// What is missing to serve a URL with TLS, in etcd's words.
fn no_certificate(usage: &str, url: &Url, metrics: &[Url]) -> String {
    const CLIENT: &str = "TLS key/cert (--cert-file, --key-file) must be provided for";
    if usage == "peer" {
        let address = url.authority();
        return format!(
            "cannot listen on TLS for {address}: KeyFile and CertFile are not presented \
             (--peer-cert-file, --peer-key-file)"
        );
    }
    if metrics.contains(url) {
        format!("client {CLIENT} metrics secure url")
    } else {
        format!("{CLIENT} client url {url} with HTTPS scheme")
    }
}

/// File descriptors reserved for everything except connections.
const FILES_MAX: u64 = 50;
/// Metrics listeners and peer listeners each get one in this many descriptors.
const SHARE: u64 = 16;
/// Minimum number of descriptors for metrics listeners, and for peer listeners.
const SHARE_MIN: u64 = 50;
/// If there are fewer connections for clients, the log says how to get more.
const CLIENTS_FEW: usize = 1000;

/// Raises the limit of file descriptors to the maximum, like Go programs do, and divides them. The
/// error says how to get more.
pub(crate) fn connection_limits() -> Result<ConnectionLimits, String> {
    let limit = getrlimit(Resource::RLIMIT_NOFILE);
    let (soft, hard) = limit.map_err(|error| format!("file descriptor limit: {error}"))?;
    let limit = match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(_) => soft,
    };
    let connection_limits = divide(limit)?;
    if connection_limits.clients < CLIENTS_FEW {
        tracing::warn!(
            limit,
            "max-client-connections" = connection_limits.clients,
            "the file descriptor limit is low and restricts the number of connections; raise LimitNOFILE of the unit or ulimit -Hn"
        );
    }
    Ok(connection_limits)
}

/// Clients get as many connections as in etcd, unless the other listeners need them.
fn divide(descriptors: u64) -> Result<ConnectionLimits, String> {
    let share = (descriptors / SHARE).max(SHARE_MIN);
    let reserved = FILES_MAX + 2 * share;
    if descriptors <= reserved {
        return Err(format!(
            "file descriptor limit of etcd process is too low; please set higher: it is {descriptors}, and more than \
             {reserved} are needed; raise LimitNOFILE of the unit or ulimit -Hn"
        ));
    }
    let connection_limits = |descriptors| usize::try_from(descriptors).unwrap_or(usize::MAX);
    Ok(ConnectionLimits {
        clients: connection_limits(descriptors - reserved),
        metrics: connection_limits(share),
        peers: connection_limits(share),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_descriptor_limit_is_raised_and_divided() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard.min(512), hard).unwrap();
        let divided = connection_limits().unwrap();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard, hard));
        assert_eq!(divided, divide(hard).unwrap());

        // etcd leaves 250 of 400 to clients.
        let few = ConnectionLimits {
            clients: 250,
            metrics: 50,
            peers: 50,
        };
        assert_eq!(divide(400), Ok(few));
        assert_eq!(divide(524_288).unwrap().clients, 458_702);
        let rejected = divide(150).unwrap_err();
        let etcds = "file descriptor limit of etcd process is too low; please set higher";
        assert!(rejected.starts_with(etcds), "{rejected}");
    }

    #[test]
    fn missing_certificate_errors_match_upstream() {
        let url = Url::parse("https://localhost:2").unwrap();
        assert_eq!(
            no_certificate("client", &url, &[]),
            "TLS key/cert (--cert-file, --key-file) must be provided for client url \
             https://localhost:2 with HTTPS scheme"
        );
        assert_eq!(
            no_certificate("client", &url, std::slice::from_ref(&url)),
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
        );
        let peer = no_certificate("peer", &url, &[]);
        let etcds = "cannot listen on TLS for localhost:2: KeyFile and CertFile are not presented";
        assert!(peer.starts_with(etcds), "{peer}");
    }
}
