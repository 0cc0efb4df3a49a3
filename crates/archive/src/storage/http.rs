//! Sends the requests of object stores with this program's own client: its TLS, its proxies, its
//! timeouts.
//!
//! The only limits are on connecting and on stalls. Those in the crate's `ClientOptions`, such as
//! 30 s for a whole request, belong to its own client and do not apply.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::Method;
use http::response::Parts;
use http_body::Body;
use http_body_util::{BodyExt, Limited};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};

use super::failure::RequestFailure;
use super::response::{ErrorResponse, elements};
use etcd_platform::environment::Environment;
use etcd_platform::net::{self, HttpOptions, Url};
use etcd_platform::tls;

const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than the interval between log files, and shorter than the 20 s after which Amazon closes
/// idle connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const IDLE_CONNECTIONS_MAX: usize = 16;
/// Size of an error's description.
const DESCRIPTION_BYTES_MAX: usize = 64 << 10;
/// Size of a page of a listing, or of the result of a POST.
const RESULT_BYTES_MAX: usize = 32 << 20;

/// Connects to one store. Clones share connections.
#[derive(Clone)]
pub(super) struct Connector {
    client: net::HttpClient,
    allows_http: bool,
    /// The permitted address of the instance metadata service. Without credentials, the crate would
    /// query it by default, and outside a cloud any host may respond.
    metadata_address: String,
}

impl Connector {
    /// `stall`: how long a request may neither send nor receive a byte.
    pub(super) fn new(
        tls: Option<Arc<tls::Client>>,
        stall: Duration,
        metadata_address: &str,
        environment: Environment,
    ) -> Self {
        let options = HttpOptions {
            tls,
            dial_timeout: DIAL_TIMEOUT,
            pause_max: stall,
            idle_connections_max: IDLE_CONNECTIONS_MAX,
            idle_timeout: Some(IDLE_TIMEOUT),
            environment,
            ..HttpOptions::default()
        };
        Self {
            client: net::HttpClient::new(options),
            allows_http: false,
            metadata_address: metadata_address.to_owned(),
        }
    }

    fn rejection(&self, host: &str, is_tls: bool) -> Option<RequestFailure> {
        if is_metadata(host) {
            let is_named = self.metadata_address.contains(host);
            return (!is_named).then_some(RequestFailure::NoCredentials);
        }
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_here = host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback());
        let is_open = !is_tls && !self.allows_http && !is_here;
        is_open.then(|| RequestFailure::Unencrypted(host.to_owned()))
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, RequestFailure> {
        let uri = request.uri();
        let host = uri.host().unwrap_or_default();
        let is_tls = uri.scheme_str() == Some("https");
        if let Some(rejected) = self.rejection(host, is_tls) {
            return Err(rejected);
        }
        // Opening a bucket polls once to learn of a rejection, and must not connect.
        tokio::task::yield_now().await;
        let (scheme, port) = if is_tls { ("https", 443) } else { ("http", 80) };
        let port = uri.port_u16().unwrap_or(port);
        let server = Url::parse(&format!("{scheme}://{host}:{port}"));
        let invalid = |text| RequestFailure::Send(io::Error::new(io::ErrorKind::Unsupported, text));
        let server = server.map_err(invalid)?;
        let mut query = uri.query().unwrap_or_default().split('&');
        let is_listing = query.any(|pair| pair == "list-type=2");
        let is_post = request.method() == Method::POST;

        let response = self.client.send(&server, request).await;
        let (head, body) = response.map_err(RequestFailure::Send)?.into_parts();
        if !head.status.is_success() {
            let body = collect(body, DESCRIPTION_BYTES_MAX)
                .await?
                .unwrap_or_default();
            let body = String::from_utf8_lossy(&body);
            let now = jiff::Timestamp::now();
            return Err(RequestFailure::of_response(
                head.status,
                &head.headers,
                &body,
                now,
            ));
        }
        if !is_listing && !is_post {
            let body = body.map_err(|error| wrapped(RequestFailure::Receive(error)));
            return Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)));
        }
        let body = collect(body, RESULT_BYTES_MAX).await?;
        let body = body.ok_or(RequestFailure::Protocol(
            "the response is larger than 32 MiB",
        ))?;
        check_result(&head, &String::from_utf8_lossy(&body), is_listing)?;
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        Ok(HttpClient::new(Self {
            allows_http: allows_http.as_deref() == Some("true"),
            ..self.clone()
        }))
    }
}

#[async_trait]
impl HttpService for Connector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.send(request).await.map_err(wrapped)
    }
}

/// `None`: the body is larger.
async fn collect(
    body: impl Body<Error = io::Error>,
    bytes_max: usize,
) -> Result<Option<Bytes>, RequestFailure> {
    match Limited::new(body, bytes_max).collect().await {
        Ok(body) => Ok(Some(body.to_bytes())),
        Err(error) => match error.downcast::<io::Error>() {
            Ok(error) => Err(RequestFailure::Receive(*error)),
            Err(_) => Ok(None),
        },
    }
}

fn wrapped(failure: RequestFailure) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, failure)
}

/// Finds the failures in a response with status 200. The crate takes any XML for a complete
/// listing, and panics if a batch deletion reports an error for an unknown key.
fn check_result(head: &Parts, body: &str, is_listing: bool) -> Result<(), RequestFailure> {
    let errors = elements(body, "Error");
    let errors = errors.map(|error| {
        let mut response = ErrorResponse::parse(head.status, &head.headers, error);
        if let Some(key) = elements(error, "Key").next() {
            response.message = format!("{key}: {}", response.message);
        }
        response
    });
    if let Some(error) = errors.min_by_key(ErrorResponse::is_missing_file) {
        return Err(RequestFailure::Response(error));
    }
    if is_listing && !body.contains("ListBucket") {
        return Err(RequestFailure::Protocol(
            "the response is not a listing: check that the endpoint is the store's API",
        ));
    }
    let is_truncated = elements(body, "IsTruncated").any(|value| value == "true");
    if is_truncated && elements(body, "NextContinuationToken").all(str::is_empty) {
        return Err(RequestFailure::Protocol(
            "the listing is incomplete: the store has to support ListObjectsV2",
        ));
    }
    Ok(())
}

/// Whether this is the address of an instance metadata service.
fn is_metadata(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse() {
        Ok(IpAddr::V4(ip)) => ip.is_link_local(),
        Ok(IpAddr::V6(ip)) => ip.is_unicast_link_local() || ip.segments()[..2] == [0xfd00, 0xec2],
        Err(_) => host.eq_ignore_ascii_case("metadata.google.internal"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection(metadata_address: &str, url: &str, allows_http: bool) -> Option<String> {
        let connector = Connector {
            allows_http,
            ..Connector::new(None, DIAL_TIMEOUT, metadata_address, Environment::Process)
        };
        let uri: http::Uri = url.parse().unwrap();
        let rejection = connector.rejection(uri.host().unwrap(), uri.scheme_str() == Some("https"));
        rejection.map(|rejection| rejection.to_string())
    }

    #[test]
    fn unpermitted_requests_are_not_sent() {
        for host in [
            "169.254.169.254",
            "169.254.170.2",
            "[fd00:ec2::254]",
            "metadata.google.internal",
        ] {
            let url = format!("http://{host}/latest/api/token");
            for named in ["", "http://127.0.0.1:1"] {
                assert_eq!(
                    rejection(named, &url, true),
                    Some(RequestFailure::NoCredentials.to_string())
                );
            }
            assert_eq!(rejection(&format!("http://{host}"), &url, true), None);
        }
        let open = RequestFailure::Unencrypted("store.example".to_owned()).to_string();
        assert_eq!(rejection("", "http://store.example", false), Some(open));
        for (url, allows_http) in [
            ("https://store.example", false),
            ("http://store.example", true),
            ("http://127.0.0.1:9000", false),
            ("http://[::1]:9000", false),
        ] {
            assert_eq!(rejection("", url, allows_http), None, "{url}");
        }
    }
}
