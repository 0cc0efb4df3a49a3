//! The requests of etcd's v2 keys API that a discovery URL needs.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, LOCATION};
use http::{Method, Request, Response, StatusCode};
use serde::Deserialize;
use url::form_urlencoded;

use etcd_config::DiscoveryUrl;
use etcd_platform::net::{ForwardProxies, HttpClient, HttpOptions, Url};

/// Timeout of every request but a watch.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A watch without an event is renewed after this time, in case its connection was lost.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 4 << 20;
const REDIRECTS_MAX: usize = 10;

const KEY_NOT_FOUND: u32 = 100;
const KEY_EXISTS: u32 = 105;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RequestError {
    /// A transient failure that is worth a retry.
    Unavailable(String),
    /// The server does not speak the protocol, or rejects the request.
    Rejected(String),
    /// The URL of `--discovery-proxy` is invalid.
    BadProxy(String),
}

/// A key or a directory.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct V2Node {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) created_index: u64,
    pub(super) nodes: Vec<V2Node>,
    /// The store's index when this was read.
    #[serde(skip)]
    pub(super) read_index: u64,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Body {
    Success {
        node: V2Node,
    },
    Failure {
        #[serde(rename = "errorCode")]
        code: u32,
        #[serde(default)]
        message: String,
    },
}

/// Keys are relative to the discovery URL: empty, or with a leading slash.
pub(super) struct V2Client<'a> {
    url: &'a DiscoveryUrl,
    http: HttpClient,
}

impl<'a> V2Client<'a> {
    /// As in etcd, `HTTP_PROXY` and `HTTPS_PROXY` do not apply.
    pub(super) fn new(url: &'a DiscoveryUrl) -> Result<Self, RequestError> {
        let proxies = ForwardProxies::only(&url.proxy).map_err(RequestError::BadProxy)?;
        let options = HttpOptions {
            dial_timeout: REQUEST_TIMEOUT,
            pause_max: 2 * WATCH_TIMEOUT,
            proxies: Some(proxies.into()),
            ..HttpOptions::default()
        };
        let http = HttpClient::new(options);
        Ok(Self { url, http })
    }

    /// A linearizable read; `None` if the key does not exist.
    pub(super) async fn get(&self, key: &str) -> Result<Option<V2Node>, RequestError> {
        let target = format!("{key}?quorum=true");
        self.request(Method::GET, &target, "", KEY_NOT_FOUND).await
    }

    /// Returns false if the key exists.
    pub(super) async fn create(&self, key: &str, value: &str) -> Result<bool, RequestError> {
        let target = format!("{key}?prevExist=false");
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("value", value)
            .finish();
        let created = self
            .request(Method::PUT, &target, &form, KEY_EXISTS)
            .await?;
        Ok(created.is_some())
    }

    /// Returns when a key may have changed after this index. Errors are left to the read that
    /// follows.
    pub(super) async fn wait(&self, index: u64) {
        let target = format!(
            "?wait=true&recursive=true&waitIndex={}",
            index.saturating_add(1)
        );
        let _ = tokio::time::timeout(WATCH_TIMEOUT, self.send(Method::GET, &target, "")).await;
    }

    /// `None`: the response is the error with the code `expected`.
    async fn request(
        &self,
        method: Method,
        target: &str,
        form: &str,
        expected: u32,
    ) -> Result<Option<V2Node>, RequestError> {
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.send(method, target, form)).await;
        let response =
            response.map_err(|_| RequestError::Unavailable("i/o timeout".to_owned()))??;
        let status = response.status();
        if status.is_server_error()
            || [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status)
        {
            return Err(RequestError::Unavailable(format!("HTTP status {status}")));
        }
        match serde_json::from_slice(response.body()) {
            Ok(Body::Success { node }) => {
                let index = response.headers().get("x-etcd-index");
                let index = index.and_then(|index| index.to_str().ok()?.parse().ok());
                let newest = node.nodes.iter().map(|node| node.created_index).max();
                let read_index = index.or(newest).unwrap_or(node.created_index);
                Ok(Some(V2Node { read_index, ..node }))
            }
            Ok(Body::Failure { code, .. }) if code == expected => Ok(None),
            Ok(Body::Failure { code, message }) => {
                Err(RequestError::Rejected(format!("{code}: {message}")))
            }
            Err(_) => Err(RequestError::Rejected(format!(
                "HTTP status {status} without a response of etcd's v2 API"
            ))),
        }
    }

    /// Follows redirects with the same method and body, as etcd's v2 client does.
    async fn send(
        &self,
        method: Method,
        target: &str,
        form: &str,
    ) -> Result<Response<Bytes>, RequestError> {
        let rejected = |error: &dyn std::fmt::Display| RequestError::Rejected(error.to_string());
        let first = format!("{}{}{target}", self.url.server, self.url.path);
        let mut location = url::Url::parse(&first).map_err(|error| rejected(&error))?;
        for _ in 0..=REDIRECTS_MAX {
            let (scheme, host) = (location.scheme(), location.host_str().unwrap_or_default());
            let port = location.port_or_known_default().unwrap_or_default();
            let server = Url::parse(&format!("{scheme}://{host}:{port}"))
                .map_err(|error| rejected(&error))?;
            if server.is_unix() {
                return Err(rejected(&"redirected to a Unix socket"));
            }
            let request = Request::builder()
                .method(&method)
                .uri(&location[url::Position::BeforePath..url::Position::AfterQuery])
                .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                .body(Bytes::from(form.to_owned()))
                .map_err(|error| rejected(&error))?;
            let response = self.http.ask(&server, request, RESPONSE_BYTES_MAX).await;
            let response =
                response.map_err(|error| RequestError::Unavailable(error.to_string()))?;
            let next = response
                .headers()
                .get(LOCATION)
                .and_then(|next| next.to_str().ok());
            match next.filter(|_| response.status().is_redirection()) {
                Some(next) => location = location.join(next).map_err(|error| rejected(&error))?,
                None => return Ok(response),
            }
        }
        Err(rejected(&"too many redirects"))
    }
}
