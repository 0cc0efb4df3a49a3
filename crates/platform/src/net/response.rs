//! HTTP responses with the texts and framing of Go's HTTP library.

use std::io;

use bytes::Bytes;
use futures_util::stream;
use http::header::{ALLOW, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};

pub type HttpResponse = Response<Body>;

/// A body that is complete, or one that is produced while it is sent: an error then closes the
/// connection, or resets the HTTP/2 stream.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A complete body without a content length, as Go sends responses that are not complete when the
/// headers leave.
pub fn chunked(data: impl Into<Bytes>) -> Body {
    StreamBody::new(stream::iter([Ok(Frame::data(data.into()))])).boxed_unsync()
}

/// The text of a complete body; of others, nothing.
#[cfg(any(test, feature = "test-support"))]
pub fn text(body: Body) -> String {
    let body = futures_util::FutureExt::now_or_never(body.collect()).and_then(Result::ok);
    let text = |body: http_body_util::Collected<Bytes>| String::from_utf8(body.to_bytes().into());
    body.map(text).and_then(Result::ok).unwrap_or_default()
}

pub const PLAIN_TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
pub const JSON: HeaderValue = HeaderValue::from_static("application/json");
const NO_SNIFF: HeaderValue = HeaderValue::from_static("nosniff");

/// A response with status 200.
pub fn ok(content_type: HeaderValue, body: impl Into<Bytes>) -> HttpResponse {
    let body = Full::new(body.into()).map_err(|never| match never {});
    let mut response = Response::new(body.boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Go's `http.Error`: plain text with a newline, protected from content sniffing.
pub fn error(status: StatusCode, text: impl std::fmt::Display) -> HttpResponse {
    let mut response = ok(PLAIN_TEXT, format!("{text}\n"));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(X_CONTENT_TYPE_OPTIONS, NO_SNIFF);
    response
}

/// Status 200 with the framing of [`error`], as Go's health checks send it.
pub fn checked(body: String) -> HttpResponse {
    let mut response = ok(PLAIN_TEXT, body);
    response
        .headers_mut()
        .insert(X_CONTENT_TYPE_OPTIONS, NO_SNIFF);
    response
}

/// A response with status 404.
pub fn not_found() -> HttpResponse {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

/// Status 405; `allowed` is the only supported method, if it is to be named.
pub fn method_not_allowed(allowed: Option<&'static str>) -> HttpResponse {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    if let Some(allowed) = allowed {
        response
            .headers_mut()
            .insert(ALLOW, HeaderValue::from_static(allowed));
    }
    response
}

/// The decoded values of a query parameter.
pub fn query_values(uri: &http::Uri, name: &str) -> Vec<String> {
    let query = uri.query().unwrap_or_default().as_bytes();
    let pairs = url::form_urlencoded::parse(query);
    pairs
        .filter(|(key, _)| key == name)
        .map(|(_, value)| value.into_owned())
        .collect()
}
