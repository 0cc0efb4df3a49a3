//! Access control for HTTP: the host whitelist, web pages of other origins, and CORS.

use std::collections::HashSet;
use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    AUTHORIZATION, CONTENT_LENGTH, COOKIE, HeaderMap, HeaderValue, ORIGIN, SEC_WEBSOCKET_PROTOCOL,
};
use http::{Method, Request, StatusCode};

use super::connection::RemoteEnd;
use etcd_platform::net::Origins;
use etcd_platform::net::origins::{host, is_websocket};
use etcd_platform::net::response::{Body, HttpResponse, error};

/// The rules of `--host-whitelist` and `--cors`.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Host names accepted in plaintext requests; `None`: any.
    hosts: Option<HashSet<String>>,
    origins: Arc<Origins>,
}

/// What protects a route from a web page whose origin is not listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protection {
    /// Nothing, so the page is rejected.
    Absent,
    /// Authentication. The page is served if it brings a password or a token of its own.
    Login,
    /// The route has no data and no effect.
    Needless,
}

/// The allowed origin to name in the response, if any.
pub struct CorsHeaders(Option<HeaderValue>);

impl Access {
    /// An empty whitelist, or one that contains `*`, allows every host. `names` are the server's.
    pub fn new<'a>(
        host_whitelist: &'a [String],
        cors: &[String],
        names: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let all = host_whitelist.is_empty() || host_whitelist.iter().any(|entry| entry == "*");
        let whitelisted = host_whitelist.iter().map(String::as_str);
        Self {
            hosts: (!all).then(|| host_whitelist.iter().cloned().collect()),
            origins: Arc::new(Origins::new(cors, names.into_iter().chain(whitelisted))),
        }
    }

    pub fn origins(&self) -> &Arc<Origins> {
        &self.origins
    }

    /// Checks the host and the origin, and responds to OPTIONS requests, in this order. Returns the
    /// headers to add to the response, or the response if the request does not reach an endpoint.
    /// CORS alone would only hide the response, and not even that of a WebSocket.
    pub fn check<B>(
        &self,
        request: &Request<B>,
        remote: &RemoteEnd,
        protection: impl FnOnce() -> Protection,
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
        if let Err(rejection) = self.origins.check(request, remote.secure) {
            match protection() {
                Protection::Needless => {}
                Protection::Absent => return Err(rejection),
                Protection::Login if is_websocket(request) && !self.origins.lists_none() => {
                    return Err(rejection);
                }
                Protection::Login if brings_credentials(request) => {}
                Protection::Login => {
                    let text = "a web page of this origin needs a token: log in, or add its \
                                origin to --cors";
                    return Err(error(StatusCode::UNAUTHORIZED, text));
                }
            }
        }
        let cors = self.cors(request.headers());
        if request.method() == Method::OPTIONS {
            let mut response = empty();
            cors.apply(response.headers_mut());
            return Err(response);
        }
        Ok(cors)
    }

    /// Without a list, whoever has been admitted may read the response, as in etcd.
    fn cors(&self, headers: &HeaderMap) -> CorsHeaders {
        if self.origins.lists_none() || self.origins.lists_all() {
            return CorsHeaders(Some(HeaderValue::from_static("*")));
        }
        let known = |origin: &&HeaderValue| origin.to_str().is_ok_and(|it| self.origins.lists(it));
        CorsHeaders(headers.get(ORIGIN).filter(known).cloned())
    }
}

/// Whether a request of the JSON API has a password or a token that its page must have known, or is
/// the preflight of one. A browser adds cookies by itself.
fn brings_credentials<B>(request: &Request<B>) -> bool {
    let (headers, path) = (request.headers(), request.uri().path());
    if is_websocket(request) {
        return headers.contains_key(SEC_WEBSOCKET_PROTOCOL) && token_cookie(headers).is_none();
    }
    let has_them_in_body = ["/auth/authenticate", "/maintenance/snapshot"];
    request.method() == Method::OPTIONS
        || headers.contains_key(AUTHORIZATION)
        || has_them_in_body.iter().any(|route| path.ends_with(route))
}

pub(crate) fn token_cookie(headers: &HeaderMap) -> Option<&str> {
    let mut cookies = headers.get(COOKIE)?.to_str().ok()?.split(';');
    cookies.find_map(|cookie| cookie.trim().strip_prefix("token="))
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
    use http::header::HOST;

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
        match access.check(request, &remote, || Protection::Absent) {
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
        let access = Access::new(&owned(&["good.example", "::1"]), &[], []);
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
        for open in [Access::default(), Access::new(&owned(&["x", "*"]), &[], [])] {
            assert_eq!(outcome(&open, &request("GET", "evil", None), false).0, 0);
        }
        let text = error(StatusCode::MISDIRECTED_REQUEST, misdirected("evil.com"));
        let text = etcd_platform::net::response::text(text.into_body());
        assert_eq!(text.len(), 370);
        assert!(text.starts_with("\netcd received") && text.ends_with("(CVE-2018-5702).\n\n"));
        assert!(text.contains("etcd --host-whitelist \"evil.com\"\n"));
    }

    #[test]
    fn a_foreign_page_is_served_only_with_credentials_that_it_knows() {
        const WEBSOCKET: (&str, &str) = ("upgrade", "websocket");
        const BEARER: (&str, &str) = ("sec-websocket-protocol", "Bearer, t");
        let listing = Access::new(&[], &owned(&["http://a.example:80"]), []);
        // The statuses without and with a list of other origins.
        for (method, path, headers, statuses) in [
            ("POST", "/v3/auth/status", &[][..], [401, 401]),
            ("POST", "/v3/auth/authenticate", &[], [0, 0]),
            ("POST", "/v3/kv/put", &[("authorization", "t")], [0, 0]),
            ("OPTIONS", "/v3/kv/put", &[], [200, 200]),
            ("GET", "/v3/watch", &[WEBSOCKET], [401, 403]),
            ("GET", "/v3/watch", &[WEBSOCKET, BEARER], [0, 403]),
            (
                "GET",
                "/v3/watch",
                &[WEBSOCKET, BEARER, ("cookie", "a=b; token=t")],
                [401, 403],
            ),
        ] {
            let mut request = request(method, "127.0.0.1", Some("http://b.example"));
            *request.uri_mut() = path.parse().unwrap();
            for (name, value) in headers {
                request.headers_mut().insert(*name, value.parse().unwrap());
            }
            let status = |access: &Access, protection: Protection| {
                let checked = access.check(&request, &RemoteEnd::default(), || protection);
                checked.map_or_else(|response| response.status().as_u16(), |_| 0)
            };
            for (access, expected) in [&Access::default(), &listing].into_iter().zip(statuses) {
                assert_eq!(status(access, Protection::Login), expected, "{request:?}");
                assert_eq!(status(access, Protection::Absent), 403, "{request:?}");
            }
        }
    }

    #[test]
    fn cors_headers_follow_the_allowed_origins() {
        let access = Access::new(
            &[],
            &owned(&["http://a.example:80", "http://b.example:80"]),
            [],
        );
        let with = |origin| outcome(&access, &request("GET", "h", origin), false);
        assert_eq!(
            with(Some("http://a.example:80")),
            (0, Some("http://a.example:80".into()))
        );
        assert_eq!(with(Some("http://c.example:80")), (403, None));
        let short = Some("http://a.example");
        assert_eq!(with(short), (0, short.map(str::to_owned)));
        assert_eq!(with(None), (0, None));
        let options = |origin| outcome(&access, &request("OPTIONS", "h", origin), false);
        assert_eq!(
            options(Some("http://b.example:80")),
            (200, Some("http://b.example:80".into()))
        );
        assert_eq!(options(Some("http://c.example:80")), (403, None));
        let all = Access::new(&[], &owned(&["*"]), []);
        assert_eq!(
            outcome(&all, &request("OPTIONS", "h", None), false),
            (200, Some("*".into()))
        );
    }
}
