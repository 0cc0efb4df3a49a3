//! The HTTP endpoints of the proxy: its own health and metrics, and those of the cluster.

use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Method, Request, StatusCode};
use serde_json::json;
use tokio::time::Instant;

use etcd_base::pb::etcdserverpb::WatchCreateRequest;
use etcd_client::{Client, text};
use etcd_http::listener::{RouteTable, scrape_metrics};
use etcd_platform::logging::List;
use etcd_platform::metrics;
use etcd_platform::net::response::{self, HttpResponse, error, method_not_allowed, not_found};
use etcd_platform::net::{HttpClient, Url};

/// Timeout for the read of a health check, and for its watch.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval for asking whether the watch has begun.
const PROGRESS_PAUSE: Duration = Duration::from_millis(100);
/// Maximum size of a member's page.
const PAGE_BYTES_MAX: usize = 64 << 20;
/// The key that health checks read.
const HEALTH_KEY: &[u8] = b"a";

#[derive(Clone, Copy)]
enum Page {
    OfMember,
    Metrics,
    ClusterHealth,
    ProxyHealth,
    Profiles,
}

const PAGES: RouteTable<Page> = RouteTable(&[
    ("/metrics", Page::OfMember),
    // Clients of the JSON API look at the version first.
    ("/version", Page::OfMember),
    ("/health", Page::ClusterHealth),
    ("/proxy/metrics", Page::Metrics),
    ("/proxy/health", Page::ProxyHealth),
    ("/debug/pprof/*", Page::Profiles),
]);

/// The paths that the gRPC proxy serves besides gRPC and the JSON API.
pub fn page_patterns() -> Vec<&'static str> {
    PAGES.patterns()
}

pub(super) struct Pages {
    /// The client for the cluster.
    pub(super) client: Client,
    pub(super) http: HttpClient,
    /// The members, one of which is asked for its pages.
    pub(super) members: Vec<Url>,
    /// Whether to serve `/debug/pprof/`.
    pub(super) profiles: bool,
}

impl Pages {
    pub(super) async fn respond<B>(&self, request: &Request<B>) -> HttpResponse {
        let path = request.uri().path();
        match PAGES.find(path) {
            Some(Page::OfMember) => self.member_page(path).await,
            Some(Page::Metrics) => scrape_metrics(request),
            Some(Page::ClusterHealth) => health(request, read(&self.client)).await,
            Some(Page::ProxyHealth) => health(request, read_and_watch(&self.client)).await,
            Some(Page::Profiles) if self.profiles => {
                etcd_http::listener::profiles(request.uri()).await
            }
            Some(Page::Profiles) | None => not_found(),
        }
    }

    /// A page of the first member that responds.
    async fn member_page(&self, path: &str) -> HttpResponse {
        let mut reason = String::new();
        for member in &self.members {
            match self.http.get(member, path, PAGE_BYTES_MAX).await {
                Ok(response) => {
                    let (head, body) = response.into_parts();
                    let content_type = head.headers.get(CONTENT_TYPE).cloned();
                    let mut result =
                        response::ok(content_type.unwrap_or(response::PLAIN_TEXT), body);
                    *result.status_mut() = head.status;
                    return result;
                }
                Err(error) => reason = error.to_string(),
            }
        }
        tracing::warn!(members = %List(&self.members), path, error = reason, "all members are unreachable");
        error(StatusCode::INTERNAL_SERVER_ERROR, reason)
    }
}

/// Why a health check has failed, in etcd's words.
#[derive(Debug, thiserror::Error)]
enum Unhealthy {
    #[error("GET ERROR:{0}")]
    Read(etcd_client::Error),
    #[error("WATCH TIMEOUT")]
    WatchTimeout,
}

/// What clients of the proxy need. That they can reach it is shown by the request for this page.
async fn read_and_watch(client: &Client) -> Result<(), Unhealthy> {
    read(client).await?;
    let watching = async {
        let stream = client.watch_stream(false);
        let create = WatchCreateRequest {
            key: Bytes::from_static(HEALTH_KEY),
            ..Default::default()
        };
        let mut watcher = stream.watch(create).await;
        loop {
            // The response only comes once the watch has begun.
            stream.request_progress().await;
            let next = tokio::time::timeout(PROGRESS_PAUSE, watcher.next()).await;
            if next.is_ok() {
                return;
            }
        }
    };
    let watched = tokio::time::timeout(WATCH_TIMEOUT, watching).await;
    watched.map_err(|_| Unhealthy::WatchTimeout)
}

/// A linearizable read. Without a user it may be rejected, which also shows that the cluster works.
async fn read(client: &Client) -> Result<(), Unhealthy> {
    let deadline = Some(Instant::now() + READ_TIMEOUT);
    match client.get(HEALTH_KEY, deadline).await {
        Err(error) if !error.is(text::PERMISSION_DENIED) && !error.is(text::USER_EMPTY) => {
            Err(Unhealthy::Read(error))
        }
        _ => Ok(()),
    }
}

/// The response in the format of a member's `/health`.
async fn health<B>(
    request: &Request<B>,
    check: impl Future<Output = Result<(), Unhealthy>>,
) -> HttpResponse {
    if request.method() != Method::GET {
        return method_not_allowed(Some("GET"));
    }
    let checked = check.await;
    let reason = checked
        .as_ref()
        .err()
        .map(Unhealthy::to_string)
        .unwrap_or_default();
    let output = json!({ "health": checked.is_ok().to_string(), "reason": reason }).to_string();
    if checked.is_ok() {
        metrics::global().health_success.inc();
        return response::ok(response::PLAIN_TEXT, output);
    }
    metrics::global().health_failures.inc();
    tracing::warn!(output, "status-code" = 503, "/health error");
    error(StatusCode::SERVICE_UNAVAILABLE, output)
}
