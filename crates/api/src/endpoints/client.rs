//! HTTP endpoints of client and metrics listeners, besides gRPC.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::Either;

use super::console;
use super::debug;
use super::health;
use super::member::ServedMember;
use etcd_base::types::BoxError;
use etcd_http::json_api::JsonApi;
use etcd_http::listener::Bound;
use etcd_http::listener::IncomingBody;
use etcd_http::listener::profiles;
use etcd_http::listener::scrape_metrics;
use etcd_http::listener::{Access, Protection};
use etcd_http::listener::{Audience, Opened, RouteTable, Serving, serve, serve_http};
use etcd_http::listener::{Http2Settings, RemoteEnd, run_http2};
use etcd_http::listener::{Idle, run_http1};
use etcd_platform::net::response::{Body, HttpResponse, JSON, method_not_allowed, not_found, ok};
use etcd_platform::tls;

/// State of the HTTP endpoints.
pub struct Endpoints<M> {
    pub member: M,
    /// `None`: the JSON API below `/v3/` is disabled.
    pub json: Option<JsonApi>,
    pub access: Access,
    /// The version this server is compatible with, such as `3.7.1`.
    pub server_version: &'static str,
    /// The command-line arguments that are safe to publish.
    pub command_line: Vec<String>,
    /// Whether to serve `/debug/pprof/`.
    pub profiles: bool,
    /// Whether to serve `/console/`, to which browsers are redirected.
    pub console: bool,
    pub http2: Http2Settings,
}

#[derive(Clone, Copy)]
enum Page {
    Version,
    Variables,
    Profiles,
    ConsoleFile,
    Console,
    Root,
}

const PAGES: RouteTable<Page> = RouteTable(&[
    ("/version", Page::Version),
    ("/debug/vars", Page::Variables),
    ("/debug/pprof/*", Page::Profiles),
    ("/console/*", Page::ConsoleFile),
    ("/console", Page::Console),
    ("/", Page::Root),
]);

#[derive(Clone, Copy)]
enum Monitoring {
    Metrics,
    Health,
    Checks,
}

const MONITORING: RouteTable<Monitoring> = RouteTable(&[
    ("/metrics", Monitoring::Metrics),
    ("/health", Monitoring::Health),
    ("/livez", Monitoring::Checks),
    ("/livez/*", Monitoring::Checks),
    ("/readyz", Monitoring::Checks),
    ("/readyz/*", Monitoring::Checks),
]);

/// The paths that a client listener serves besides gRPC and the JSON API.
pub fn patterns() -> Vec<&'static str> {
    [PAGES.patterns(), MONITORING.patterns()].concat()
}

/// The paths that a metrics listener serves.
pub fn metrics_patterns() -> Vec<&'static str> {
    MONITORING.patterns()
}

/// The protocols served by a client listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Traffic {
    pub grpc: bool,
    /// Whether the endpoints of this module are served.
    pub http: bool,
}

impl Traffic {
    /// The name used in log lines.
    pub fn name(self) -> &'static str {
        match (self.grpc, self.http) {
            (true, true) => "grpc+http",
            (true, false) => "grpc",
            _ => "http",
        }
    }
}

/// Serves clients until shutdown. A port may accept plaintext, TLS, or both. `grpc` handles gRPC
/// calls and receives the peer of the connection with each.
pub fn serve_clients<M, G, F, B>(
    bound: Bound,
    serving: &Serving,
    traffic: Traffic,
    plain: bool,
    tls: Option<Arc<tls::Server>>,
    endpoints: Arc<Endpoints<M>>,
    grpc: G,
) where
    M: ServedMember,
    G: Fn(&Arc<RemoteEnd>, Request<IncomingBody>) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    if plain {
        tracing::info!(
            traffic = traffic.name(),
            address = bound.local(),
            "serving client traffic insecurely; this is strongly discouraged!"
        );
    }
    if tls.is_some() {
        tracing::info!(
            traffic = traffic.name(),
            address = bound.local(),
            "serving client traffic securely"
        );
    }
    let shutdown = serving.shutdown.clone();
    let run = move |Opened { is_http2, io }, remote: Arc<RemoteEnd>| {
        let (endpoints, grpc, shutdown) = (endpoints.clone(), grpc.clone(), shutdown.clone());
        async move {
            let settings = &endpoints.http2;
            let any = |request| respond_to_any(&endpoints, traffic, &remote, &grpc, request);
            if !is_http2 {
                if traffic.http {
                    run_http1(io, Idle::StaysOpen, &shutdown, &remote, any).await;
                }
            } else if remote.secure && traffic.http {
                run_http2(io, settings, &shutdown, &remote, any).await;
            } else if remote.secure {
                // A browser can send a gRPC call, with its client certificate.
                let call = |call: Request<IncomingBody>| {
                    let admitted = endpoints.access.origins().check(&call, true);
                    let response = admitted.map(|()| grpc(&remote, call));
                    async move {
                        match response {
                            Ok(response) => response.await.map(Either::Right),
                            Err(rejection) => rejection.map(Either::Left),
                        }
                    }
                };
                run_http2(io, settings, &shutdown, &remote, call).await;
            } else if traffic.grpc {
                // Browsers use HTTP/2 only with TLS, so access control does not apply.
                run_http2(io, settings, &shutdown, &remote, |call| grpc(&remote, call)).await;
            }
        }
    };
    serve(bound, serving, Audience::Clients, plain, tls, run);
}

/// Handles a request after access control. With HTTP/2, the content type distinguishes gRPC from
/// other requests.
fn respond_to_any<M, G, F, B>(
    endpoints: &Arc<Endpoints<M>>,
    traffic: Traffic,
    remote: &Arc<RemoteEnd>,
    grpc: &G,
    request: Request<IncomingBody>,
) -> impl Future<Output = Response<Either<Body, B>>> + Send + 'static + use<M, G, F, B>
where
    M: ServedMember,
    G: Fn(&Arc<RemoteEnd>, Request<IncomingBody>) -> F,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Send + 'static,
{
    let content_type = request.headers().get(CONTENT_TYPE);
    let is_grpc = traffic.grpc
        && request.version() == Version::HTTP_2
        && content_type.is_some_and(|value| contains(value.as_bytes(), b"application/grpc"));
    let protection = || protection(&endpoints.member, request.uri().path());
    let admitted = endpoints.access.check(&request, remote, protection);
    let next = if is_grpc && admitted.is_ok() {
        Either::Right(grpc(remote, request))
    } else {
        Either::Left((endpoints.clone(), remote.clone(), request))
    };
    async move {
        let cors = match admitted {
            Ok(cors) => cors,
            Err(rejection) => return rejection.map(Either::Left),
        };
        let mut response = match next {
            Either::Right(response) => response.await.map(Either::Right),
            Either::Left((endpoints, remote, request)) => {
                respond(&endpoints, remote, request).await.map(Either::Left)
            }
        };
        cors.apply(response.headers_mut());
        response
    }
}

fn protection(member: &impl ServedMember, path: &str) -> Protection {
    match PAGES.find(path) {
        // The console can then say why its calls are rejected.
        Some(Page::ConsoleFile | Page::Console | Page::Root) => Protection::Needless,
        _ if is_json(path) && member.requires_login() => Protection::Login,
        _ => Protection::Absent,
    }
}

fn is_json(path: &str) -> bool {
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

async fn respond<M: ServedMember>(
    endpoints: &Endpoints<M>,
    remote: Arc<RemoteEnd>,
    request: Request<IncomingBody>,
) -> HttpResponse {
    let path = request.uri().path();
    if let Some(clean) = clean_path(path) {
        return redirect(&clean, request.uri().query());
    }
    match &endpoints.json {
        Some(json) if is_json(path) => json(remote, request).await,
        Some(_) if path == "/v3" => redirect("/v3/", request.uri().query()),
        _ => route(endpoints, &request).await,
    }
}

/// The path without empty segments and dots, if it has any: Go's HTTP library redirects such
/// requests. Clients send them if their base URL ends with a slash.
fn clean_path(path: &str) -> Option<String> {
    if !path.starts_with('/') || !(path.contains("//") || path.contains("/.")) {
        return None;
    }
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            segment => segments.push(segment),
        }
    }
    let is_directory = ["/", "/.", "/.."].iter().any(|end| path.ends_with(end));
    let end = if is_directory && !segments.is_empty() {
        "/"
    } else {
        ""
    };
    let clean = format!("/{}{end}", segments.join("/"));
    (clean != path).then_some(clean)
}

fn redirect(path: &str, query: Option<&str>) -> HttpResponse {
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    let mut response = HttpResponse::new(Body::default());
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    let location = HeaderValue::try_from(format!("{path}{query}").into_bytes());
    response
        .headers_mut()
        .extend(location.map(|location| (LOCATION, location)));
    response
}

/// Routes a request on a client listener.
pub(super) async fn route<M: ServedMember, B>(
    endpoints: &Endpoints<M>,
    request: &Request<B>,
) -> HttpResponse {
    match PAGES.find(request.uri().path()) {
        Some(Page::Version) => version(&endpoints.member, endpoints.server_version, request),
        Some(Page::Variables) => debug::vars(&endpoints.member, &endpoints.command_line, request),
        Some(Page::Profiles) if endpoints.profiles => profiles(request.uri()).await,
        Some(Page::ConsoleFile) if endpoints.console => console::file(request),
        Some(Page::Console) if endpoints.console => redirect(console::ROOT, None),
        Some(Page::Root) if endpoints.console && console::is_visit(request) => {
            redirect(console::ROOT, None)
        }
        _ => observe(&endpoints.member, request).await,
    }
}

/// Routes requests for the endpoints shared by metrics and client listeners.
async fn observe<M: ServedMember, B>(member: &M, request: &Request<B>) -> HttpResponse {
    match MONITORING.find(request.uri().path()) {
        Some(Monitoring::Metrics) => scrape_metrics(request),
        Some(Monitoring::Health) => health::health(member, request).await,
        Some(Monitoring::Checks) => health::checks(member, request)
            .await
            .unwrap_or_else(not_found),
        None => not_found(),
    }
}

/// Serves `/metrics` and health checks until shutdown, without the host whitelist and CORS.
pub fn serve_metrics<M: ServedMember>(
    bound: Bound,
    serving: &Serving,
    tls: Option<Arc<tls::Server>>,
    member: M,
) {
    tracing::info!(address = bound.local(), "serving metrics");
    let response = move |_: &Arc<RemoteEnd>, request: Request<IncomingBody>| {
        let member = member.clone();
        async move { observe(&member, &request).await }
    };
    serve_http(bound, serving, Audience::Metrics, tls, response);
}

/// Serves `/version` on client and peer listeners.
pub(super) fn version<B>(
    member: &impl ServedMember,
    server_version: &str,
    request: &Request<B>,
) -> HttpResponse {
    if request.method() != Method::GET {
        return method_not_allowed(Some("GET"));
    }
    let versions = serde_json::json!({
        "etcdserver": server_version,
        "etcdcluster": member.cluster_version().unwrap_or_else(|| "not_decided".to_owned()),
        "storage": member.storage_version().unwrap_or_else(|| "unknown".to_owned()),
    });
    ok(JSON, versions.to_string())
}

#[test]
fn a_redirect_keeps_text_that_is_not_ascii() {
    let response = redirect("/é", Some("ü"));
    assert_eq!(response.headers()[LOCATION].as_bytes(), "/é?ü".as_bytes());
}
