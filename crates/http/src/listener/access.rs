//! Access control for HTTP: host whitelist and CORS.

use std::collections::HashSet;

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    CONTENT_LENGTH, HOST, HeaderMap, HeaderValue, ORIGIN, UPGRADE,
};
use http::{Method, Request, StatusCode};

use super::connection::RemoteEnd;
use etcd_platform::net::response::{Body, HttpResponse, error};

/// The lists of `--host-whitelist` and `--cors`. An empty list, or one that contains `*`, allows
/// everything.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Host names accepted in plaintext requests; `None`: any.
    hosts: Option<HashSet<String>>,
    /// Allowed origins; `None`: any.
    origins: Option<HashSet<String>>,
}

fn list(entries: &[String]) -> Option<HashSet<String>> {
    let all = entries.is_empty() || entries.iter().any(|entry| entry == "*");
    (!all).then(|| entries.iter().cloned().collect())
}

/// The allowed origin to name in the response, if any.
pub struct CorsHeaders(Option<HeaderValue>);

impl Access {
    /// Creates the rules from the values of both options.
    pub fn new(host_whitelist: &[String], cors: &[String]) -> Self {
        Self {
            hosts: list(host_whitelist),
            origins: list(cors),
        }
    }

    /// Like [`Self::new`], but an empty `cors` allows no origin.
    pub fn closed(host_whitelist: &[String], cors: &[String]) -> Self {
        let mut access = Self::new(host_whitelist, cors);
        if cors.iter().all(String::is_empty) {
            access.origins = Some(HashSet::new());
        }
        access
    }

    /// Rejects the request of a web page whose origin is not listed. CORS alone would only hide the
    /// response.
    pub fn require_listed_origin<B>(
        &self,
        request: &Request<B>,
        remote: &RemoteEnd,
    ) -> Result<(), HttpResponse> {
        // Some WebSocket libraries name the server as their origin. So does a page whose name was
        // rebound to the server.
        let is_own_name = remote.secure || self.hosts.is_some() || is_address(host(request));
        if self.admits_origin(request, is_own_name) {
            return Ok(());
        }
        let text = "this origin may not use the JSON API: add it to --cors";
        Err(error(StatusCode::FORBIDDEN, text))
    }

    /// Checks the host, applies CORS, and responds to OPTIONS requests, in this order. Returns the
    /// headers to add to the response, or the response if the request does not reach an endpoint.
    pub fn check<B>(
        &self,
        request: &Request<B>,
        remote: &RemoteEnd,
    ) -> Result<CorsHeaders, HttpResponse> {
        if request.method() == Method::OPTIONS && request.uri().path() == "*" {
            return Err(empty());
        }
        if let Some(hosts) = &self.hosts
            && !remote.secure
        {
            let host = host(request);
            if !hosts.contains(host) {
                tracing::warn!(
                    host,
                    "rejecting HTTP request to prevent DNS rebinding attacks"
                );
                return Err(error(StatusCode::MISDIRECTED_REQUEST, misdirected(host)));
            }
        }
        let cors = self.cors(request.headers());
        if request.method() == Method::OPTIONS {
            let mut response = empty();
            cors.apply(response.headers_mut());
            return Err(response);
        }
        if !self.admits_websocket(request) {
            let text = "this origin may not open a WebSocket: add it to --cors";
            return Err(error(StatusCode::FORBIDDEN, text));
        }
        Ok(cors)
    }

    /// Browsers do not apply CORS to WebSockets, so the server must. They always name the origin;
    /// other clients name none, or the server's own.
    fn admits_websocket<B>(&self, request: &Request<B>) -> bool {
        let upgrades = request.headers().get_all(UPGRADE).iter();
        let mut upgrades = upgrades.flat_map(|it| it.to_str());
        !upgrades.any(|it| it.to_ascii_lowercase().contains("websocket"))
            || self.admits_origin(request, true)
    }

    fn admits_origin<B>(&self, request: &Request<B>, admits_own: bool) -> bool {
        let (Some(origins), Some(origin)) = (&self.origins, request.headers().get(ORIGIN)) else {
            return true;
        };
        let origin = without_default_port(origin.to_str().unwrap_or_default());
        let is_origin = |other: &String| without_default_port(other).eq_ignore_ascii_case(origin);
        // A reverse proxy may have terminated TLS.
        let own = ["http", "https"].map(|scheme| format!("{scheme}://{}", authority(request)));
        origins.iter().any(is_origin) || admits_own && own.iter().any(is_origin)
    }

    fn cors(&self, headers: &HeaderMap) -> CorsHeaders {
        let Some(origins) = &self.origins else {
            return CorsHeaders(Some(HeaderValue::from_static("*")));
        };
        let origin = headers.get(ORIGIN);
        let known = |origin: &&HeaderValue| origin.to_str().is_ok_and(|o| origins.contains(o));
        CorsHeaders(origin.filter(known).cloned())
    }
}

impl CorsHeaders {
    /// Adds the headers to a response.
    pub fn apply(self, headers: &mut HeaderMap) {
        let Some(origin) = self.0 else { return };
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let names = HeaderValue::from_static("accept, content-type, authorization");
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, names);
    }
}

fn empty() -> HttpResponse {
    let mut response = HttpResponse::new(Body::default());
    response
        .headers_mut()
        .insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    response
}

/// `--cors` requires a port, while browsers omit the default one.
fn without_default_port(origin: &str) -> &str {
    let is_tls = origin.starts_with("https://");
    let port = if is_tls { ":443" } else { ":80" };
    origin.strip_suffix(port).unwrap_or(origin)
}

fn authority<B>(request: &Request<B>) -> &str {
    let header = request.headers().get(HOST);
    match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => header
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default(),
    }
}

/// Whether a web page may have made a request: it says so, or its host is a foreign name, as after
/// DNS rebinding.
pub fn may_be_from_page<B>(request: &Request<B>, is_own_name: impl Fn(&str) -> bool) -> bool {
    let (headers, host) = (request.headers(), host(request));
    headers.contains_key(ORIGIN)
        || headers.contains_key("sec-fetch-site")
        || !is_address(host) && !is_own_name(host)
}

/// Whether nobody can rebind a host. Browsers always send one.
fn is_address(host: &str) -> bool {
    ["", "localhost"].contains(&host) || host.parse::<std::net::IpAddr>().is_ok()
}

/// The host of a request without its port.
fn host<B>(request: &Request<B>) -> &str {
    let host = authority(request);
    let without_port = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None if host.matches(':').count() == 1 => host.split(':').next(),
        None => Some(host),
    };
    without_port.unwrap_or(host)
}

/// The response for a host that is not whitelisted.
fn misdirected(host: &str) -> String {
    format!(
        "\netcd received your request, but the Host header was unrecognized.\n\n\
         To fix this, choose one of the following options:\n\
         - Enable TLS, then any HTTPS request will be allowed.\n\
         - Add the hostname you want to use to the whitelist in settings.\n  \
         - e.g. etcd --host-whitelist {host:?}\n\n\
         This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owned(entries: &[&str]) -> Vec<String> {
        entries.iter().map(|entry| (*entry).to_owned()).collect()
    }

    fn request(method: &str, host: &str, origin: Option<&str>) -> Request<()> {
        let mut request = Request::builder()
            .method(method)
            .uri("/health")
            .header(HOST, host);
        if let Some(origin) = origin {
            request = request.header(ORIGIN, origin);
        }
        request.body(()).unwrap()
    }

    /// The status of the response, or 0 if the request is admitted, and the allowed origin.
    fn outcome(access: &Access, request: &Request<()>, secure: bool) -> (u16, Option<String>) {
        let remote = RemoteEnd {
            secure,
            ..RemoteEnd::default()
        };
        let told = |headers: &HeaderMap| {
            let origin = headers.get(ACCESS_CONTROL_ALLOW_ORIGIN);
            origin.map(|origin| origin.to_str().unwrap().to_owned())
        };
        match access.check(request, &remote) {
            Err(response) => (response.status().as_u16(), told(response.headers())),
            Ok(cors) => {
                let mut headers = HeaderMap::new();
                cors.apply(&mut headers);
                (0, told(&headers))
            }
        }
    }

    #[test]
    fn hosts_are_checked_on_plain_connections_only() {
        let access = Access::new(&owned(&["good.example", "::1"]), &[]);
        let any = Some("*".to_owned());
        for (host, allowed) in [
            ("good.example", true),
            ("good.example:2379", true),
            ("[::1]:2379", true),
            ("GOOD.example", false),
            ("localhost", false),
            ("", false),
        ] {
            let request = request("GET", host, None);
            let wanted = if allowed {
                (0, any.clone())
            } else {
                (421, None)
            };
            assert_eq!(outcome(&access, &request, false), wanted, "{host}");
            assert_eq!(outcome(&access, &request, true), (0, any.clone()), "{host}");
        }
        for open in [Access::new(&[], &[]), Access::new(&owned(&["x", "*"]), &[])] {
            assert_eq!(outcome(&open, &request("GET", "evil", None), false).0, 0);
        }
        let text = error(StatusCode::MISDIRECTED_REQUEST, misdirected("evil.com"));
        let text = etcd_platform::net::response::text(text.into_body());
        assert_eq!(text.len(), 370);
        assert!(text.starts_with("\netcd received") && text.ends_with("(CVE-2018-5702).\n\n"));
        assert!(text.contains("etcd --host-whitelist \"evil.com\"\n"));
    }

    #[test]
    fn only_allowed_origins_open_websockets() {
        let listed = Access::new(&[], &owned(&["https://a.example:443"]));
        for (origin, status) in [
            (None, 0),
            (Some("https://a.example"), 0),
            (Some("https://a.example:443"), 0),
            (Some("http://own:2379"), 0),
            (Some("https://own:2379"), 0),
            (Some("http://own:2380"), 403),
            (Some("http://a.example"), 403),
            (Some("https://a.example:8443"), 403),
            (Some("https://b.example"), 403),
            (Some("null"), 403),
            (Some(""), 403),
        ] {
            let mut request = request("GET", "own:2379", origin);
            let upgrade = HeaderValue::from_static("h2c, WebSocket");
            request.headers_mut().insert(UPGRADE, upgrade);
            assert_eq!(outcome(&listed, &request, false).0, status, "{origin:?}");
            assert_eq!(outcome(&Access::default(), &request, false).0, 0);
        }
    }

    #[test]
    fn a_closed_listener_serves_programs_and_listed_origins() {
        for (cors, host, origin, is_served) in [
            ("", "name:1", None, true),
            ("", "127.0.0.1:1", Some("http://127.0.0.1:1"), true),
            ("", "127.0.0.1:1", Some("http://127.0.0.1:2"), false),
            ("", "127.0.0.1:1", Some("null"), false),
            ("", "rebound:1", Some("http://rebound:1"), false),
            ("http://a:80", "name:1", Some("http://a"), true),
            ("http://a:80", "name:1", Some("http://b"), false),
            ("*", "name:1", Some("http://b"), true),
        ] {
            let access = Access::closed(&[], &owned(&[cors]));
            let verdict =
                access.require_listed_origin(&request("POST", host, origin), &RemoteEnd::default());
            assert_eq!(verdict.is_ok(), is_served, "{cors} {host} {origin:?}");
        }
    }

    #[test]
    fn cors_headers_follow_the_allowed_origins() {
        let access = Access::new(&[], &owned(&["http://a.example:80", "http://b.example:80"]));
        let with = |origin| outcome(&access, &request("GET", "h", origin), false);
        assert_eq!(
            with(Some("http://a.example:80")),
            (0, Some("http://a.example:80".into()))
        );
        assert_eq!(with(Some("http://c.example:80")), (0, None));
        assert_eq!(with(None), (0, None));
        let options = |origin| outcome(&access, &request("OPTIONS", "h", origin), false);
        assert_eq!(
            options(Some("http://b.example:80")),
            (200, Some("http://b.example:80".into()))
        );
        assert_eq!(options(Some("http://c.example:80")), (200, None));
        let all = Access::new(&[], &owned(&["*"]));
        assert_eq!(
            outcome(&all, &request("OPTIONS", "h", None), false),
            (200, Some("*".into()))
        );
    }
}
