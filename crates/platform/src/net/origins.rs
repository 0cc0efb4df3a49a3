//! Recognizes the requests that a web page of another origin has made through a browser (ADR 28).
//!
//! A browser names the page's origin in every request but a plain GET. That is not enough after DNS
//! rebinding, when the page has the server's origin under a name that its author controls. So a
//! browser must also use a name that is known to be the server's, or TLS. Programs may use any.

use std::collections::HashSet;
use std::net::IpAddr;

use http::header::{ACCEPT_LANGUAGE, HOST, HeaderName, ORIGIN, UPGRADE, USER_AGENT};
use http::{Request, StatusCode};

use super::response::{HttpResponse, error};

/// How a page's origin relates to the server's. Scripts cannot set it. Browsers send it only with
/// TLS or to a loopback address, where there is no rebinding.
pub const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// The origins whose pages may use a server.
#[derive(Clone, Debug, Default)]
pub struct Origins {
    /// The entries of `--cors`, in lower case and without default ports.
    listed: HashSet<String>,
    /// Host names that no stranger controls, in lower case.
    names: HashSet<String>,
}

impl Origins {
    /// `cors` lists other origins, or `*` for all. `names` are the server's, besides the host's.
    pub fn new<'a>(cors: &[String], names: impl IntoIterator<Item = &'a str>) -> Self {
        let listed = cors.iter().filter(|it| !it.is_empty());
        let listed: HashSet<_> = listed.map(|it| normalized(it)).collect();
        let mut names: HashSet<_> = names.into_iter().map(str::to_ascii_lowercase).collect();
        let authorities = listed.iter().filter_map(|it| it.split_once("://"));
        names.extend(authorities.map(|(_, authority)| without_port(authority).to_owned()));
        let host_name = nix::unistd::gethostname().unwrap_or_default();
        names.insert(host_name.to_string_lossy().to_ascii_lowercase());
        Self { listed, names }
    }

    pub fn lists_none(&self) -> bool {
        self.listed.is_empty()
    }

    pub fn lists_all(&self) -> bool {
        self.listed.contains("*")
    }

    pub fn lists(&self, origin: &str) -> bool {
        self.listed.contains(&normalized(origin))
    }

    /// Whether a request is from a program, a page of the server, or a listed page. `is_secure`:
    /// it has arrived with TLS.
    pub fn admits<B>(&self, request: &Request<B>, is_secure: bool) -> bool {
        self.lists_all()
            || match header(request, ORIGIN) {
                Some(origin) => self.admits_origin(request, origin, is_secure),
                None => self.admits_without_origin(request, is_secure),
            }
    }

    /// Returns the response for a request that [`Self::admits`] does not.
    pub fn check<B>(&self, request: &Request<B>, is_secure: bool) -> Result<(), HttpResponse> {
        if self.admits(request, is_secure) {
            return Ok(());
        }
        let text = "a web page of this origin may not use etcd: open the server by its IP address, \
                    or add the page's origin to --cors";
        Err(error(StatusCode::FORBIDDEN, text))
    }

    fn admits_origin<B>(&self, request: &Request<B>, origin: &str, is_secure: bool) -> bool {
        // It still holds after a reverse proxy has replaced the host.
        let is_marked = header(request, SEC_FETCH_SITE) == Some("same-origin");
        let origin = normalized(origin);
        let Some((scheme, page)) = origin.split_once("://") else {
            return is_marked;
        };
        let is_same = origin == normalized(&format!("{scheme}://{}", authority(request)));
        // Some WebSocket libraries name the server as their origin, and others a URL with a path.
        let is_library = is_websocket(request) && !is_browsers_websocket(request);
        let is_own = match scheme {
            // A reverse proxy may have terminated TLS. Such a page cannot open a plain WebSocket.
            "https" => is_marked || is_same && (is_secure || is_websocket(request)),
            "http" => (is_marked || is_same) && self.is_own_name(without_port(page)),
            _ => false,
        };
        // A reverse proxy may have removed the port from the host.
        let names_host = without_port(page).eq_ignore_ascii_case(host(request));
        is_own || self.listed.contains(&origin) || is_library && (names_host || page.contains('/'))
    }

    fn admits_without_origin<B>(&self, request: &Request<B>, is_secure: bool) -> bool {
        match header(request, SEC_FETCH_SITE) {
            // A page cannot read where its link leads.
            Some("cross-site" | "same-site") => {
                request.method().is_safe() && header(request, SEC_FETCH_MODE) == Some("navigate")
            }
            Some(_) => true,
            None => is_secure || !is_browsers_get(request) || self.is_own_name(host(request)),
        }
    }

    fn is_own_name(&self, host: &str) -> bool {
        is_address(host) || self.names.contains(&host.to_ascii_lowercase())
    }
}

fn header<B>(request: &Request<B>, name: HeaderName) -> Option<&str> {
    let value = request.headers().get(name)?;
    Some(value.to_str().unwrap_or_default())
}

/// Every browser says `Gecko`, unlike the libraries that say `Mozilla`. Health checks that copy a
/// browser's `User-Agent` state no language.
fn is_browsers_get<B>(request: &Request<B>) -> bool {
    request.method().is_safe()
        && header(request, USER_AGENT).is_some_and(|it| it.contains("Gecko"))
        && request.headers().contains_key(ACCEPT_LANGUAGE)
}

/// Scripts cannot change these headers of a handshake.
fn is_browsers_websocket<B>(request: &Request<B>) -> bool {
    header(request, USER_AGENT).is_some_and(|it| it.starts_with("Mozilla/"))
        || request.headers().contains_key(ACCEPT_LANGUAGE)
        || request.headers().contains_key(SEC_FETCH_SITE)
}

pub fn is_websocket<B>(request: &Request<B>) -> bool {
    let upgrades = request.headers().get_all(UPGRADE).iter();
    let mut upgrades = upgrades.flat_map(|it| it.to_str());
    upgrades.any(|it| it.to_ascii_lowercase().contains("websocket"))
}

/// Whether a web page may have made a request: it says so, or its host is a foreign name. This
/// suspects more than [`Origins::admits`], including programs.
pub fn may_be_from_page<B>(request: &Request<B>, is_own_name: impl Fn(&str) -> bool) -> bool {
    let (headers, host) = (request.headers(), host(request));
    headers.contains_key(ORIGIN)
        || headers.contains_key(SEC_FETCH_SITE)
        || !is_address(host) && !is_own_name(host)
}

/// `--cors` requires a port, while browsers omit the default one.
fn normalized(origin: &str) -> String {
    let origin = origin.to_ascii_lowercase();
    let is_tls = origin.starts_with("https://");
    let port = if is_tls { ":443" } else { ":80" };
    origin.strip_suffix(port).unwrap_or(&origin).to_owned()
}

/// Whether nobody can rebind a host. Browsers always send one.
fn is_address(host: &str) -> bool {
    ["", "localhost"].contains(&host)
        || host.ends_with(".localhost")
        || host.parse::<IpAddr>().is_ok()
}

fn authority<B>(request: &Request<B>) -> &str {
    match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => header(request, HOST).unwrap_or_default(),
    }
}

/// The host of a request without its port.
pub fn host<B>(request: &Request<B>) -> &str {
    without_port(authority(request))
}

fn without_port(authority: &str) -> &str {
    let host = match authority.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None if authority.matches(':').count() == 1 => authority.split(':').next(),
        None => None,
    };
    host.unwrap_or(authority)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A line has a method, a host, an origin or `-`, and words for the other headers.
    fn admits(origins: &Origins, line: &str) -> bool {
        let words: Vec<_> = line.split(' ').collect();
        let mut request = Request::builder().method(words[0]).header(HOST, words[1]);
        if words[2] != "-" {
            request = request.header(ORIGIN, words[2]);
        }
        for word in &words[3..] {
            request = match *word {
                "browser" => request
                    .header(USER_AGENT, "Mozilla/5.0 (X11) Gecko/20100101 Firefox/140.0")
                    .header(ACCEPT_LANGUAGE, "en"),
                "monitor" => request.header(USER_AGENT, "Mozilla/5.0 (KHTML, like Gecko)"),
                "node" => request
                    .header(ACCEPT_LANGUAGE, "*")
                    .header(SEC_FETCH_MODE, "cors"),
                "websocket" => request.header(UPGRADE, "h2c, WebSocket"),
                "navigate" => request.header(SEC_FETCH_MODE, "navigate"),
                "tls" => request,
                site => request.header(SEC_FETCH_SITE, site),
            };
        }
        origins.admits(&request.body(()).unwrap(), words.contains(&"tls"))
    }

    fn origins(cors: &str) -> Origins {
        Origins::new(&[cors.to_owned()], ["Own.example"])
    }

    #[test]
    fn programs_may_use_any_name() {
        for line in [
            "POST any.example:2379 -",
            "POST any.example:2379 - node",
            "GET any.example:2379 - node",
            "GET any.example:2379 - monitor",
            // Python's websocket-client, and Go's x/net/websocket.
            "GET any.example:2379 http://any.example:2379 websocket",
            "GET any.example http://any.example:8080 websocket",
            "GET any.example:2379 http://localhost/ websocket",
        ] {
            assert!(admits(&origins(""), line), "{line}");
        }
    }

    #[test]
    fn own_pages_and_links_are_admitted() {
        for line in [
            "POST 10.0.0.1:2379 http://10.0.0.1:2379 browser",
            "POST [::1]:2379 http://[::1]:2379 browser",
            "POST localhost:2379 http://localhost:2379 browser same-origin",
            "POST own.example:2379 http://own.example:2379 browser",
            "GET own.example:2381 - browser",
            "POST any.example https://any.example browser tls",
            "GET any.example - browser tls",
            "GET 127.0.0.1:2379 - browser cross-site navigate",
            // Behind a reverse proxy with TLS, which keeps or replaces the host.
            "POST 127.0.0.1:2379 https://any.example browser same-origin",
            "POST 127.0.0.1:2379 null browser same-origin navigate",
            "GET any.example - browser none",
            "GET any.example https://any.example browser websocket",
        ] {
            assert!(admits(&origins(""), line), "{line}");
        }
    }

    #[test]
    fn other_pages_are_admitted_only_by_a_wildcard() {
        for line in [
            "POST 127.0.0.1:2379 https://any.example",
            "POST 127.0.0.1:2379 http://127.0.0.1:8080 browser same-site",
            "POST 10.0.0.1:2379 null browser",
            "POST 10.0.0.1:2379 ",
            "POST own.example https://any.example browser cross-site tls",
            "POST own.example http://a.example:8443 browser",
            "GET 127.0.0.1:2379 - browser cross-site",
            "GET 127.0.0.1:2379 https://any.example websocket",
            // After rebinding, also to a reverse proxy that connects with TLS.
            "GET any.example:2379 - browser",
            "POST any.example:2379 http://any.example:2379",
            "POST any.example:2379 https://any.example:2379 browser",
            "POST any.example http://any.example browser tls",
            "GET any.example:2379 http://any.example:2379 browser websocket",
        ] {
            assert!(!admits(&origins(""), line), "{line}");
            assert!(!admits(&origins("https://a.example:8443"), line), "{line}");
            assert!(admits(&origins("*"), line), "{line}");
        }
    }

    #[test]
    fn listed_pages_and_their_names_are_admitted() {
        for line in [
            "POST 127.0.0.1:2379 http://a.example browser cross-site",
            "GET 127.0.0.1:2379 http://a.example browser websocket",
            "GET a.example:2379 - browser",
        ] {
            assert!(admits(&origins("http://A.example:80"), line), "{line}");
            assert!(!admits(&origins(""), line), "{line}");
        }
    }
}
