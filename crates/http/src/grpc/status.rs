//! A call's status as headers or trailers.

use http::{HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tonic::{Code, Status};

/// What the gRPC specification requires to be escaped, besides non-ASCII bytes. tonic also escapes
/// spaces and quotes, which breaks clients that compare the raw text with etcd's, such as eetcd.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Adds `grpc-status` and `grpc-message`. A status that the proxy received also has that response's
/// other headers as metadata, which are left out.
pub(super) fn add_status(headers: &mut HeaderMap, status: &Status) {
    let code = match status.code() {
        Code::Ok => HeaderValue::from_static("0"),
        code => HeaderValue::from(code as i32),
    };
    headers.insert("grpc-status", code);
    let message = utf8_percent_encode(status.message(), ESCAPED).to_string();
    // Only printable ASCII is left, which is always a valid value.
    if let Ok(message) = HeaderValue::try_from(message) {
        headers.insert("grpc-message", message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The right column is what etcd 3.7.1 sends.
    #[test]
    fn only_what_the_specification_requires_is_escaped() {
        for (message, raw) in [
            (
                "etcdserver: invalid auth token",
                "etcdserver: invalid auth token",
            ),
            ("\"a\" <b> {c} `d` #e? ~", "\"a\" <b> {c} `d` #e? ~"),
            ("100%\n\t\x7f", "100%25%0A%09%7F"),
            ("é", "%C3%A9"),
            ("", ""),
        ] {
            let mut headers = HeaderMap::new();
            add_status(&mut headers, &Status::unauthenticated(message));
            assert_eq!(headers["grpc-status"], "16");
            assert_eq!(headers["grpc-message"], raw);
            assert_eq!(
                Status::from_header_map(&headers).unwrap().message(),
                message
            );
        }
    }
}
