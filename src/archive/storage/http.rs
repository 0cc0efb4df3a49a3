//! Sends the requests of object stores with this program's own client: its TLS, its proxies, its time limits.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};

use crate::net::{self, HttpOptions, Url};

/// Time limit for connecting.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest pause of a server.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Size of an error's description.
const DESCRIPTION_BYTES_MAX: usize = 64 << 10;

/// Connects to the stores of one provider.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connector {
    /// Has to name the address at which machines of a cloud get the credentials of their role. Without credentials, the crate would
    /// ask there unbidden, and elsewhere anybody may answer.
    pub(super) metadata_variable: &'static str,
}

/// Why a request failed or was not sent.
#[derive(Debug, PartialEq)]
pub(super) enum Refused {
    /// There are no credentials but those that nobody allowed to ask for.
    NoCredentials,
    /// The host would receive everything unencrypted.
    Unencrypted(String),
    /// The store's answer, with its own name for the error.
    Answer(StatusCode, String),
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoCredentials => f.write_str("there are no credentials"),
            Self::Unencrypted(host) => write!(f, "http://{host} is not encrypted"),
            Self::Answer(status, code) if code.is_empty() => write!(f, "{status}"),
            Self::Answer(status, code) => write!(f, "{status}, {code}"),
        }
    }
}

impl std::error::Error for Refused {}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        Ok(HttpClient::new(Service {
            client: net::HttpClient::new(HttpOptions {
                dial_timeout: DIAL_TIMEOUT,
                pause_max: PAUSE_MAX,
                // Requests come from several runtimes, and a connection only lives as long as the one that opened it.
                idle_connections_max: 0,
                ..HttpOptions::default()
            }),
            allows_http: allows_http.as_deref() == Some("true"),
            metadata_address: std::env::var(self.metadata_variable).unwrap_or_default(),
        }))
    }
}

struct Service {
    client: net::HttpClient,
    allows_http: bool,
    metadata_address: String,
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Service")
    }
}

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let host = head.uri.host().unwrap_or_default();
        let is_tls = head.uri.scheme_str() == Some("https");
        if let Some(refused) = self.refusal(host, is_tls) {
            return Err(HttpError::new(HttpErrorKind::Unknown, refused));
        }
        let (scheme, port) = if is_tls { ("https", 443) } else { ("http", 80) };
        let port = head.uri.port_u16().unwrap_or(port);
        let server = Url::parse(&format!("{scheme}://{host}:{port}"));
        let server = server.map_err(|text| failed(io::Error::other(text)))?;
        let request = http::Request::from_parts(head, body);
        let response = self.client.send(&server, request).await.map_err(failed)?;
        let (head, body) = response.into_parts();
        if head.status.is_success() {
            let body = HttpResponseBody::new(body.map_err(failed));
            return Ok(HttpResponse::from_parts(head, body));
        }
        let description = Limited::new(body, DESCRIPTION_BYTES_MAX).collect().await;
        let description = description.map_or_else(|_| Vec::new(), |body| body.to_bytes().to_vec());
        let refused = Refused::Answer(head.status, code(&String::from_utf8_lossy(&description)));
        let kind = match is_temporary(head.status) {
            // Will be repeated.
            true => HttpErrorKind::Request,
            false => HttpErrorKind::Unknown,
        };
        Err(HttpError::new(kind, refused))
    }
}

impl Service {
    fn refusal(&self, host: &str, is_tls: bool) -> Option<Refused> {
        if is_metadata(host) {
            let is_named = self.metadata_address.contains(host);
            return (!is_named).then_some(Refused::NoCredentials);
        }
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_here = host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback());
        let is_open = !is_tls && !self.allows_http && !is_here;
        is_open.then(|| Refused::Unencrypted(host.to_owned()))
    }
}

/// Whether machines of a cloud ask there for credentials.
fn is_metadata(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse() {
        Ok(IpAddr::V4(ip)) => ip.is_link_local(),
        Ok(IpAddr::V6(ip)) => ip.is_unicast_link_local() || ip.segments()[..2] == [0xfd00, 0xec2],
        Err(_) => host.eq_ignore_ascii_case("metadata.google.internal"),
    }
}

fn is_temporary(status: StatusCode) -> bool {
    status.is_server_error()
        || [StatusCode::TOO_MANY_REQUESTS, StatusCode::REQUEST_TIMEOUT].contains(&status)
}

fn failed(error: io::Error) -> HttpError {
    let kind = match error.kind() {
        io::ErrorKind::ConnectionRefused => HttpErrorKind::Connect,
        io::ErrorKind::TimedOut => HttpErrorKind::Timeout,
        _ => HttpErrorKind::Interrupted,
    };
    HttpError::new(kind, error)
}

/// The name of an error in its description, which all providers write as `<Code>name</Code>`.
fn code(description: &str) -> String {
    let code = description.split("<Code>").nth(1).unwrap_or_default();
    let is_letter = |c: &char| c.is_ascii_alphanumeric();
    code.chars().take_while(is_letter).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(metadata_address: &str, url: &str, allows_http: bool) -> Option<Refused> {
        let service = Service {
            client: net::HttpClient::new(HttpOptions::default()),
            allows_http,
            metadata_address: metadata_address.to_owned(),
        };
        let uri: http::Uri = url.parse().unwrap();
        service.refusal(uri.host().unwrap(), uri.scheme_str() == Some("https"))
    }

    #[test]
    fn requests_that_nobody_asked_for_are_not_sent() {
        for host in [
            "169.254.169.254",
            "169.254.170.2",
            "[fd00:ec2::254]",
            "metadata.google.internal",
        ] {
            let url = format!("http://{host}/latest/api/token");
            for named in ["", "http://127.0.0.1:1"] {
                assert_eq!(refusal(named, &url, true), Some(Refused::NoCredentials));
            }
            assert_eq!(refusal(&format!("http://{host}"), &url, true), None);
        }
        let open = Refused::Unencrypted("store.example".to_owned());
        assert_eq!(refusal("", "http://store.example", false), Some(open));
        for (url, allows_http) in [
            ("https://store.example", false),
            ("http://store.example", true),
            ("http://127.0.0.1:9000", false),
            ("http://[::1]:9000", false),
        ] {
            assert_eq!(refusal("", url, allows_http), None, "{url}");
        }
    }

    #[test]
    fn errors_are_known_by_their_names() {
        let description = "<?xml?>\n<Error><Code>NoSuchBucket</Code><Message>no</Message></Error>";
        assert_eq!(code(description), "NoSuchBucket");
        assert_eq!(code("<Code>"), "");
        assert_eq!(code("<html>502"), "");
    }
}
