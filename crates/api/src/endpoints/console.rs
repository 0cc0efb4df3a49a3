//! The web console: serves the files in `crates/api/console`.
//!
//! They are compressed at build time. They contain no data and therefore need no authorization: the
//! pages fetch their data through the JSON API as the logged-in user.

use std::io::Read;

use bytes::Bytes;
use flate2::read::GzDecoder;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, ETAG,
    HeaderMap, HeaderName, HeaderValue, IF_NONE_MATCH, REFERRER_POLICY, VARY,
    X_CONTENT_TYPE_OPTIONS,
};
use http::{Method, Request, StatusCode};

use etcd_platform::net::response::{Body, HttpResponse, method_not_allowed, not_found, ok};

struct Asset {
    path: &'static str,
    gzip: &'static [u8],
}

include!(concat!(env!("OUT_DIR"), "/console.rs"));

/// The URL path of the console.
pub(super) const ROOT: &str = "/console/";

/// The content security policy. Keys and values are only shown as text; this is a second defence
/// against script injection.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
     form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
);

/// Whether a request for `/` comes from a browser, which is redirected to the console. All other
/// clients get etcd's response.
pub(super) fn is_visit<B>(request: &Request<B>) -> bool {
    request.method() == Method::GET
        && request.uri().path() == "/"
        && lists(request.headers(), &ACCEPT, "text/html")
}

/// Answers a request for a path below [`ROOT`].
pub(super) fn file<B>(request: &Request<B>) -> HttpResponse {
    let path = request.uri().path().strip_prefix(ROOT).unwrap_or_default();
    let path = if path.is_empty() { "index.html" } else { path };
    let Some(file) = FILES.iter().find(|file| file.path == path) else {
        return not_found();
    };
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        return method_not_allowed(Some("GET, HEAD"));
    }
    let tag = file.tag();
    let is_known = lists(request.headers(), &IF_NONE_MATCH, &tag);
    let mut response = if is_known {
        let mut response = HttpResponse::new(Body::default());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else if lists(request.headers(), &ACCEPT_ENCODING, "gzip") {
        let mut response = ok(file.content_type(), file.gzip);
        let gzip = HeaderValue::from_static("gzip");
        response.headers_mut().insert(CONTENT_ENCODING, gzip);
        response
    } else {
        ok(file.content_type(), file.content())
    };
    let headers = response.headers_mut();
    headers.extend(HeaderValue::try_from(tag).map(|tag| (ETAG, tag)));
    for (name, value) in [
        // Revalidated on every visit, so that files of different versions are not mixed after an
        // upgrade.
        (CACHE_CONTROL, HeaderValue::from_static("no-cache")),
        (VARY, HeaderValue::from_static("accept-encoding")),
        (CONTENT_SECURITY_POLICY, POLICY),
        // With `no-referrer`, the download's form would not name its origin.
        (REFERRER_POLICY, HeaderValue::from_static("same-origin")),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ] {
        headers.insert(name, value);
    }
    response
}

/// Whether a header contains a word or tag. None of those asked for here is part of another one.
fn lists(headers: &HeaderMap, name: &HeaderName, word: &str) -> bool {
    let mut values = headers.get_all(name).iter();
    values.any(|value| value.to_str().is_ok_and(|value| value.contains(word)))
}

impl Asset {
    /// The ETag, from the checksum and length at the end of the gzip data.
    fn tag(&self) -> String {
        let end = &self.gzip[self.gzip.len().saturating_sub(8)..];
        format!("\"{}\"", hex::encode(end))
    }

    fn content_type(&self) -> HeaderValue {
        HeaderValue::from_static(match self.path.rsplit_once('.') {
            Some((_, "html")) => "text/html; charset=utf-8",
            Some((_, "js")) => "text/javascript; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            _ => "text/plain; charset=utf-8",
        })
    }

    fn content(&self) -> Bytes {
        let mut content = Vec::new();
        // Compressed by the build, so that this cannot fail.
        let _ = GzDecoder::new(self.gzip).read_to_end(&mut content);
        content.into()
    }
}

#[cfg(test)]
mod tests {
    use http::header::{ALLOW, CONTENT_LENGTH};
    use http_body::Body as _;

    use super::*;
    use etcd_platform::net::response;

    /// Maximum size of all files in the program.
    const FILES_BYTES_MAX: usize = 150_000;

    fn get(path: &str, headers: &[(HeaderName, &str)]) -> HttpResponse {
        let mut request = Request::get(path);
        for (name, value) in headers {
            request = request.header(name, *value);
        }
        file(&request.body(()).unwrap())
    }

    fn header(response: &HttpResponse, name: HeaderName) -> &str {
        response
            .headers()
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
    }

    #[test]
    fn files_are_served_compressed_and_revalidated() {
        let plain = get("/console/", &[]);
        assert_eq!(header(&plain, CONTENT_SECURITY_POLICY), POLICY);
        let gzip = get("/console/index.html", &[(ACCEPT_ENCODING, "gzip, br")]);
        assert_eq!(header(&gzip, CONTENT_ENCODING), "gzip");
        assert!(gzip.body().size_hint().exact() < plain.body().size_hint().exact());
        let tag = header(&plain, ETAG);
        assert_eq!(header(&gzip, ETAG), tag);
        let again = get("/console/", &[(IF_NONE_MATCH, tag)]);
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
        assert_eq!(again.body().size_hint().exact(), Some(0));
        let other = get("/console/main.js", &[(IF_NONE_MATCH, tag)]);
        assert_eq!(other.status(), StatusCode::OK);
        assert!(
            other.headers().get(CONTENT_LENGTH).is_none(),
            "left to hyper"
        );
        let page = response::text(plain.into_body());
        assert!(page.starts_with("<!doctype html>"), "{page}");
    }

    #[test]
    fn unknown_paths_are_not_found() {
        for path in ["/console/none", "/console/lib", "/console/lib/"] {
            assert_eq!(get(path, &[]).status(), StatusCode::NOT_FOUND, "{path}");
        }
        let response = file(&Request::post("/console/").body(()).unwrap());
        assert_eq!(header(&response, ALLOW), "GET, HEAD");
    }

    #[test]
    fn scripts_and_styles_have_types_that_browsers_accept() {
        for file in FILES {
            let content_type = file.content_type();
            let is_text = content_type == "text/plain; charset=utf-8";
            assert_eq!(is_text, file.path.ends_with("LICENSE"), "{}", file.path);
        }
    }

    #[test]
    fn all_files_together_are_small() {
        let bytes: usize = FILES.iter().map(|file| file.gzip.len()).sum();
        assert!(bytes <= FILES_BYTES_MAX, "{bytes}");
    }
}
