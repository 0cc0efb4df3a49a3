//! The member's sockets: all are bound first, then served as soon as the member allows.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::browsers::BrowserCertificates;
use super::overview;
use crate::startup::sockets::{ClientPort, ListenError, bind_all, client_ports};
use crate::startup::{Refusal, StartupError, certificates};
use etcd_api::endpoints::client::{Endpoints, serve_clients, serve_metrics};
use etcd_api::endpoints::peer::{PeerEndpoints, serve_peers, serve_proofs};
use etcd_api::rpc;
use etcd_base::disk::RealDisk;
use etcd_config::{self as config, Config};
use etcd_http::json_api::{Backend, CallBody, TRANSLATED, json_api};
use etcd_http::listener::{self, Access, Bound, ConnectionLimits, Http2Settings};
use etcd_member::node::NodeHandle;
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::logging::List;
use etcd_platform::net::Url;
use etcd_platform::tls;
use etcd_storage::wal;

/// Long-lived streams continue for this time after clients have been asked to leave, so that writes
/// move to other members first, and thousands of watches do not delay them there.
const STREAMS_NOTICE: Duration = Duration::from_millis(200);
/// Time for clients to receive the end of their keep-alive streams. Nobody can renew a lease
/// meanwhile.
const KEEP_ALIVES_GRACE: Duration = Duration::from_millis(250);

/// Bound sockets that are not served yet.
pub(super) struct Listeners {
    client: Vec<ClientPort>,
    peer: Vec<(Bound, bool)>,
    metrics: Vec<(Bound, bool)>,
    client_tls: Option<Arc<tls::Server>>,
    peer_tls: Option<Arc<tls::Server>>,
    connection_limits: ConnectionLimits,
}

pub(super) struct Serving {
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
    client: Mutex<Vec<ClientPort>>,
    peer_addresses: Vec<String>,
    client_tls: Option<Arc<tls::Server>>,
    /// The TLS configurations of all listeners.
    pub(super) tls: Vec<Arc<tls::Server>>,
}

impl Listeners {
    /// Binds all sockets. `connection_limits` limits the number of connections. Errors have etcd's
    /// texts. Addresses, certificates and names may become available after this start.
    pub(super) fn bind(
        config: &Config,
        connection_limits: ConnectionLimits,
    ) -> Result<Self, StartupError> {
        let listen = &config.listen;
        tracing::info!(
            "listen-peer-urls" = %List(&listen.peer_urls),
            "configuring peer listeners"
        );
        let peer_tls = certificates::for_peers(config)?;
        // Production still lists these URLs, and its members and commands would take the responses
        // for their own cluster's.
        let peer = if wal::metadata(&RealDisk, &config.member.wal_dir())
            .is_ok_and(|it| it.cluster_id.is_drill())
        {
            if config.cluster.is_read_replica {
                let text = "this read replica is in a drill, so its readers would get the drill's data: run etcd cluster end-drill";
                return Err(Refusal::lasting(Diagnostic::critical(Code::StartFailed, text)).into());
            }
            tracing::warn!("this member runs a drill, so its peer port stays closed");
            Vec::new()
        } else {
            bind_all("listen-peer-urls", &listen.peer_urls, listen.reuse_port)?
        };
        // Otherwise a stream that a firewall has cut would count as open for 15 minutes.
        for (bound, _) in &peer {
            bound
                .set_write_timeout(config.raft.peer_timeout)
                .map_err(|source| ListenError::WriteTimeout {
                    address: bound.local().to_owned(),
                    source,
                })?;
        }
        tracing::info!(
            "listen-client-urls" = %List(&listen.client_urls),
            "configuring client listeners"
        );
        let client_tls = certificates::for_clients(config)?;
        let client = client_ports(config)?;
        let metrics = bind_all(
            "listen-metrics-urls",
            &listen.metrics_urls,
            listen.reuse_port,
        )?;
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
    pub(super) async fn during_repair<T>(
        &self,
        repair: impl Future<Output = T>,
    ) -> Result<T, StartupError> {
        let agent = config::host_root().join(etcd_pki::AGENT_SOCKET);
        let serving = listener::Serving::new(self.connection_limits).with_pki_agent(&agent);
        for (bound, secure) in &self.peer {
            let failed = |source| ListenError::Duplicate {
                address: bound.local().to_owned(),
                source,
            };
            let tls = self.peer_tls.clone().filter(|_| *secure);
            serve_proofs(bound.try_clone().map_err(failed)?, &serving, tls);
        }
        let outcome = repair.await;
        serving.shutdown.finish(Duration::ZERO).await;
        Ok(outcome)
    }

    /// Serves peers and metrics, which do not need a ready member.
    pub(super) fn serve_before_ready(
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
    pub(super) fn serve_clients(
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
        let hooks = rpc::Hooks {
            streams_end: self.streams_end.clone(),
            keep_alives_end: self.keep_alives_end.clone(),
            audit,
            diagnose: config.http.console.then(|| overview::judge(node.clone())),
        };
        let services = rpc::Router::new(node.clone(), limits, hooks);
        if config.http.console {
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
                    clients: Some(node.clients().clone()),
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
        let ports: Vec<ClientPort> = self.client.lock().drain(..).collect();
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
    pub(super) fn reload_certificates(&self) -> String {
        let errors = self.tls.iter().filter_map(|tls| tls.reload().err());
        errors
            .map(|error| format!("the previous TLS files remain in use: {error}\n"))
            .collect()
    }

    /// Stops accepting clients and drains the connected ones. Calls that they send before they
    /// notice are still served. New connections are refused, so that clients fail over, unless no
    /// other member could renew their leases. The only voter lets them wait in the listen backlog:
    /// a Go client that is refused backs off, and could miss the restart.
    pub(super) fn drain_clients(&self, is_only_voter: bool) {
        self.client.lock().clear();
        if is_only_voter {
            self.serving.shutdown.begin_stalling();
        } else {
            self.serving.shutdown.begin();
        }
    }

    /// A handle for temporarily draining clients to other members.
    pub(super) fn clients(&self) -> listener::Shutdown {
        self.serving.shutdown.clone()
    }

    /// Waits up to `grace` until all clients have drained, then closes their connections.
    pub(super) async fn finish_clients(&self, grace: Duration) {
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

    pub(super) fn end_keep_alives(&self) {
        self.keep_alives_end.cancel();
    }

    /// Closes the metrics ports and their connections.
    pub(super) async fn finish_metrics(&self) {
        self.metrics.shutdown.finish(Duration::ZERO).await;
    }

    /// Waits until the sampler has stored the time of the last change. It begins to do so in
    /// [`Self::finish_clients`].
    pub(super) async fn finish_sampler(&self) {
        let sampler = self.sampler.lock().take();
        if let Some(sampler) = sampler {
            // The sampler logs its own errors.
            let _ = sampler.await;
        }
    }

    /// Closes the connections of other members.
    pub(super) async fn finish_peers(&self) {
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
