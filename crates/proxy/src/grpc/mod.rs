//! `etcd grpc-proxy start`: multiplexes many clients over a few connections to the cluster.
//!
//! Calls are forwarded unchanged (`upstream`) with the caller's token, and responses keep their
//! status codes. `routes` lists what the proxy must decode: watches, which are coalesced (`watch`),
//! and keys, if clients are confined to a prefix (`namespace`) or revisions must be monotonic
//! (`ordering`).
//!
//! etcd's protocol cannot forward the common name of a client certificate. Users therefore need
//! tokens, and the proxy's own certificate must not have a common name.
//!
//! The proxy is stateless: it can be stopped at any time, and clients fail over to another.
//!
//! Every stream gets its response headers at once. Clients may ping at any rate, and members are
//! pinged only while requests are in progress.

mod encoded;
mod kv;
mod leasing;
mod members;
mod namespace;
mod ordering;
pub(crate) mod pages;
mod pool;
mod replay;
mod routes;
mod services;
mod settings;
mod upstream;
mod watch;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Version};
use http_body_util::Either;

use super::abandoned::unless_abandoned;
use super::endpoints::discover;
use super::process::descriptors_max;
use crate::error::ProxyError;
use etcd_base::pb::etcdserverpb::MemberListRequest;
use etcd_cli::Flags;
use etcd_client::{Client, ClientConfig, Credentials, Endpoint};
use etcd_http::json_api::JsonApi;
use etcd_http::json_api::{Backend, TRANSLATED, json_api};
use etcd_http::listener::{
    Access, Audience, ConnectionLimits, IncomingBody, Protection, RemoteEnd, Serving, bind,
    serve_requests,
};
use etcd_platform::logging::List;
use etcd_platform::logging::Logger;
use etcd_platform::net::response::HttpResponse;
use etcd_platform::net::{Address, HttpClient, HttpOptions, Resolver};
use etcd_platform::systemd::Notifier;
use kv::Kv;
use leasing::Leasing;
use members::Members;
use ordering::HighWaterMark;
use pages::Pages;
use pool::Pool;
use services::Services;
use settings::Listen;
use upstream::Upstream;

/// Timeout for logging in, which the proxy does not do, and for connecting to members' pages.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// One in this many file descriptors is kept for the connections of the [`Pool`].
const UPSTREAM_SHARE: usize = 8;

/// Runs the proxy.
pub(super) async fn start(flags: Flags) -> Result<Infallible, ProxyError> {
    let flags = &flags;
    settings::check(flags)?;
    let listen = settings::listen(flags)?;
    let bound = bind(&resolved(&listen.address).await?, false)?;
    tracing::info!(
        address = listen.text,
        "listening for gRPC proxy client requests"
    );
    let endpoints = endpoints(flags).await?;
    let client = connect(flags, endpoints.clone()).await?;
    let namespace = settings::namespace(flags);
    // As in etcd, a limit that is not positive stands for the client library's.
    let limit = |name, default| match usize::try_from(flags.int(name)) {
        Ok(0) | Err(_) => default,
        Ok(bytes) => bytes,
    };
    let upstream = Arc::new(Upstream {
        client: client.clone(),
        streams: Pool::new(client.clone()),
        send_bytes_max: limit("max-send-bytes", ClientConfig::REQUEST_BYTES_MAX),
        receive_bytes_max: limit("max-recv-bytes", ClientConfig::RESPONSE_BYTES_MAX),
    });
    let notes = flags.bytes("experimental-leasing-prefix");
    let leasing = (!notes.is_empty()).then(|| {
        tracing::warn!(
            "--experimental-leasing-prefix only makes writes wait for proxies that own keys; this proxy owns none and \
             forwards all reads"
        );
        Leasing {
            upstream: upstream.clone(),
            notes: namespace.range(&notes.into(), &Bytes::new()).0,
            namespace: namespace.0.clone(),
        }
    });
    let is_ordered = flags.bool("experimental-serializable-ordering");
    let kv = Kv {
        upstream,
        leasing,
        ordering: is_ordered.then(HighWaterMark::default),
        namespace,
    };
    let members = Arc::new(Members::new(
        client.clone(),
        flags.text("advertise-client-url"),
        &flags.text("resolver-prefix"),
        &kv.namespace,
    ));
    let ttl_seconds = flags.int("resolver-ttl");
    let registered = members.clone();
    tokio::spawn(async move { registered.register(ttl_seconds).await });
    let interval = flags.duration("endpoints-auto-sync-interval");
    if !interval.is_zero() {
        tokio::spawn(follow_members(kv.upstream.clone(), interval));
    }
    let logs_calls = flags.bool("experimental-enable-grpc-logging");
    let services = Services::new(kv, members, logs_calls);
    let pages = Arc::new(pages(flags, client, &endpoints)?);
    serve(bound, listen, services, pages).await?;
    tracing::info!(address = flags.text("listen-addr"), "started gRPC proxy");
    Notifier::default().ready();
    std::future::pending().await
}

/// Listeners take IP addresses only.
async fn resolved(address: &Address) -> Result<Address, ProxyError> {
    let Address::Tcp(host, port) = address else {
        return Ok(address.clone());
    };
    if host.is_empty() {
        return Ok(Address::Tcp("0.0.0.0".to_owned(), *port));
    }
    let found = Resolver::of_system().addresses(host).await;
    let found = found.map_err(ProxyError::listen_address)?;
    let host = found
        .first()
        .map_or_else(|| host.clone(), ToString::to_string);
    Ok(Address::Tcp(host, *port))
}

async fn endpoints(flags: &Flags) -> Result<Vec<String>, ProxyError> {
    let found = discover(flags, &flags.text("cacert")).await?;
    if !found.is_empty() {
        return Ok(found.into_iter().map(|(url, _)| url).collect());
    }
    let given = flags.list("endpoints").into_iter();
    Ok(given.map(|endpoint| endpoint.trim().to_owned()).collect())
}

async fn connect(flags: &Flags, endpoints: Vec<String>) -> Result<Client, ProxyError> {
    let tls = settings::cluster_tls(flags)?;
    if tls.insecure_skip_verify {
        tracing::warn!(
            "--insecure-skip-tls-verify was given, this grpc proxy process skips authentication of etcd server TLS \
             certificates. This option should be enabled only for testing purposes."
        );
    }
    let client = Client::connect(ClientConfig {
        endpoints,
        dial_timeout: DIAL_TIMEOUT,
        // Always, so that a partitioned member does not hold all clients.
        keepalive_time: flags
            .duration("dial-keepalive-time")
            .max(Duration::from_secs(1)),
        keepalive_timeout: settings::keepalive_timeout(flags, "dial-keepalive-timeout"),
        request_bytes_max: ClientConfig::REQUEST_BYTES_MAX,
        response_bytes_max: ClientConfig::RESPONSE_BYTES_MAX,
        proxies: None,
        tls: tls.load()?,
        credentials: Credentials::None,
        logger: Logger::silent(),
    });
    Ok(client.await?)
}

/// Switches to the endpoints that the members of the cluster advertise.
async fn follow_members(upstream: Arc<Upstream>, interval: Duration) {
    let mut known = Vec::new();
    loop {
        tokio::time::sleep(interval).await;
        let deadline = Some(tokio::time::Instant::now() + DIAL_TIMEOUT);
        let request = MemberListRequest { linearizable: true };
        let listed = match upstream.client.member_list(request, deadline).await {
            Ok(listed) => listed.members,
            Err(error) => {
                tracing::info!(%error, "Auto sync endpoints failed.");
                continue;
            }
        };
        let of_members = listed.into_iter().filter(|member| !member.is_learner);
        let mut found: Vec<_> = of_members.flat_map(|member| member.client_ur_ls).collect();
        found.sort_unstable();
        if !found.is_empty() && found != known {
            tracing::info!(endpoints = %List(&found), "resolved endpoints of the cluster");
            upstream.streams.set_endpoints(&found);
            known = found;
        }
    }
}

fn pages(flags: &Flags, client: Client, endpoints: &[String]) -> Result<Pages, ProxyError> {
    let tls = settings::cluster_tls(flags)?;
    let tls = tls.load()?;
    let members = endpoints.iter().filter_map(|endpoint| {
        let endpoint = Endpoint::parse(endpoint);
        let is_tls = endpoint.tls(tls.clone()).is_ok_and(|tls| tls.is_some());
        endpoint.url(is_tls).ok()
    });
    Ok(Pages {
        client,
        members: members.collect(),
        http: HttpClient::new(HttpOptions {
            tls,
            dial_timeout: DIAL_TIMEOUT,
            pause_max: DIAL_TIMEOUT,
            ..Default::default()
        }),
        profiles: flags.bool("enable-pprof"),
    })
}

async fn serve(
    bound: etcd_http::listener::Bound,
    listen: Listen,
    services: Services,
    pages: Arc<Pages>,
) -> Result<(), ProxyError> {
    let places = descriptors_max().div_ceil(UPSTREAM_SHARE) * (UPSTREAM_SHARE - 1);
    let serving = Serving::new(ConnectionLimits {
        clients: places,
        metrics: descriptors_max().div_ceil(2 * UPSTREAM_SHARE),
        peers: 0,
    });
    if let Some(tls) = &listen.tls {
        tokio::spawn(tls.clone().follow());
    }
    if let Some(url) = &listen.metrics {
        let address = resolved(&url.address().map_err(ProxyError::listen_address)?).await?;
        let bound = bind(&address, false)?;
        tracing::info!(address = %url, "gRPC proxy listening for metrics");
        if url.is_tls() && listen.tls.is_none() {
            tracing::warn!(address = %url, "serving metrics without TLS; set --cert-file and --key-file, or --auto-tls");
        }
        let (tls, pages) = (listen.tls.clone().filter(|_| url.is_tls()), pages.clone());
        let origins = listen.access.origins().clone();
        serve_requests(
            bound,
            &serving,
            Audience::Metrics,
            tls,
            listen.http2.clone(),
            move |remote: &Arc<RemoteEnd>, request| {
                let (pages, admitted) = (pages.clone(), origins.check(&request, remote.secure));
                async move {
                    match admitted {
                        Ok(()) => pages.respond(&request).await,
                        Err(rejection) => rejection,
                    }
                }
            },
        );
    }
    let calls = services.clone();
    let json = Arc::new(json_api(Backend {
        clients: None,
        message_bytes_max: services.message_bytes_max(),
        call: Box::new(move |connection, _, mut request| {
            // Otherwise the proxy's certificate would make the caller a user.
            request
                .headers_mut()
                .insert(TRANSLATED, HeaderValue::from_static("*/*"));
            let may_be_late = upstream::may_be_late(request.uri().path());
            let call = calls.call(connection.address(), request);
            if may_be_late {
                return call;
            }
            let calls = calls.clone();
            let has_input_ended = move || connection.has_input_ended();
            Box::pin(unless_abandoned(
                has_input_ended,
                move || calls.is_connected(),
                call,
            ))
        }),
        calls_max: listen.http2.concurrent_streams_max,
        certificates_name_users: Box::new(|| false),
        has_browser_certificate: Box::new(|_| false),
    }));
    let (access, json) = (Arc::new(listen.access), listen.serves_json.then_some(json));
    let response = move |remote: &Arc<RemoteEnd>, request: Request<IncomingBody>| {
        let content_type = request.headers().get(CONTENT_TYPE);
        let is_grpc = request.version() == Version::HTTP_2
            && content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
        // Browsers use HTTP/2 only with TLS.
        let running = if is_grpc && (!remote.secure || access.origins().admits(&request, true)) {
            Either::Left(services.call(remote.address(), request))
        } else {
            Either::Right(Box::pin(page(
                access.clone(),
                json.clone(),
                pages.clone(),
                remote.clone(),
                request,
            )))
        };
        async move {
            match running {
                Either::Left(call) => call.await.map(Either::Left),
                Either::Right(page) => page.await.map(Either::Right),
            }
        }
    };
    serve_requests(
        bound,
        &serving,
        Audience::Clients,
        listen.tls,
        listen.http2,
        response,
    );
    Ok(())
}

/// Everything that is not an admitted gRPC call.
async fn page(
    access: Arc<Access>,
    json: Option<Arc<JsonApi>>,
    pages: Arc<Pages>,
    remote: Arc<RemoteEnd>,
    request: Request<IncomingBody>,
) -> HttpResponse {
    // The proxy does not know whether authentication is enabled.
    let cors = match access.check(&request, &remote, || Protection::Absent) {
        Ok(cors) => cors,
        Err(rejection) => return rejection,
    };
    let path = request.uri().path();
    let is_json = path.starts_with("/v3/") || path.starts_with("/v3beta/");
    let mut response = match json.filter(|_| is_json) {
        Some(json) => json(remote, request).await,
        None => pages.respond(&request).await,
    };
    // etcd's proxy sends no CORS headers.
    if !access.origins().lists_none() {
        cors.apply(response.headers_mut());
    }
    response
}
