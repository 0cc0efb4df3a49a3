//! Checks that request headers are valid for gRPC, and extracts options.

use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use tonic::Status;

use super::response::GrpcBody;
use super::status::add_status;
use etcd_base::go::parse_uint;

const GRPC: &str = "application/grpc";
/// Maximum length of `grpc-timeout`: digits and unit.
const TIMEOUT_LENGTH_MAX: usize = 9;

/// Options in the request headers.
#[derive(Debug)]
pub(super) struct Head {
    /// How long the client waits.
    pub(super) timeout: Option<Duration>,
    /// Request messages may be compressed, and responses will be.
    pub(super) gzip: bool,
    /// Content type of the response.
    pub(super) content_type: HeaderValue,
}

impl Head {
    /// Parses the headers, or returns the response to invalid ones.
    pub(super) fn read(parts: &Parts) -> Result<Self, Response<GrpcBody>> {
        let content_type = parts.headers.get(CONTENT_TYPE);
        let Some(content_type) = content_type.and_then(response_content_type) else {
            let found = content_type.map_or("", |value| value.to_str().unwrap_or(""));
            let status =
                Status::invalid_argument(format!("invalid gRPC request content-type {found:?}"));
            return Err(reject_with(StatusCode::UNSUPPORTED_MEDIA_TYPE, status));
        };
        let timeout = match parts
            .headers
            .get("grpc-timeout")
            .map(parse_timeout)
            .transpose()
        {
            Ok(timeout) => timeout,
            Err(reason) => {
                let status = Status::internal(format!("malformed grpc-timeout: {reason}"));
                return Err(reject_with(StatusCode::BAD_REQUEST, status));
            }
        };
        if parts.method != Method::POST {
            let status = Status::internal(format!(
                "Received a HEADERS frame with :method {:?} which should be POST",
                parts.method.as_str()
            ));
            return Err(reject_with(StatusCode::METHOD_NOT_ALLOWED, status));
        }
        let gzip = match parts
            .headers
            .get("grpc-encoding")
            .map(HeaderValue::as_bytes)
        {
            None | Some(b"" | b"identity") => false,
            Some(b"gzip") => true,
            Some(other) => {
                let other = String::from_utf8_lossy(other);
                return Err(reject(Status::unimplemented(format!(
                    "grpc: Decompressor is not installed for grpc-encoding {other:?}"
                ))));
            }
        };
        Ok(Self {
            timeout,
            gzip,
            content_type,
        })
    }

    /// [`reject`], with the content type that the client asked for.
    pub(super) fn reject(self, status: Status) -> Response<GrpcBody> {
        let mut response = reject(status);
        response
            .headers_mut()
            .insert(CONTENT_TYPE, self.content_type);
        response
    }
}

/// The response to a call of a method that does not exist.
pub fn unknown_method(parts: &Parts, has_service: impl Fn(&str) -> bool) -> Response<GrpcBody> {
    let head = match Head::read(parts) {
        Ok(head) => head,
        Err(response) => return response,
    };
    let path = parts.uri.path();
    let text = match path.strip_prefix('/').unwrap_or(path).rsplit_once('/') {
        None => format!("malformed method name: {path:?}"),
        Some((service, method)) if has_service(service) => {
            format!("unknown method {method} for service {service}")
        }
        Some((service, _)) => format!("unknown service {service}"),
    };
    head.reject(Status::unimplemented(text))
}

/// The content type of the response, if the request's is gRPC.
fn response_content_type(asked: &HeaderValue) -> Option<HeaderValue> {
    if asked == GRPC {
        return Some(HeaderValue::from_static(GRPC));
    }
    let (separator, subtype) = asked
        .to_str()
        .ok()?
        .strip_prefix(GRPC)?
        .split_at_checked(1)?;
    match (separator, subtype) {
        ("+" | ";", "") => Some(HeaderValue::from_static(GRPC)),
        ("+", _) => Some(asked.clone()),
        (";", _) => HeaderValue::try_from(format!("{GRPC}+{subtype}")).ok(),
        _ => None,
    }
}

fn parse_timeout(value: &HeaderValue) -> Result<Duration, String> {
    let text = String::from_utf8_lossy(value.as_bytes());
    if text.len() < 2 {
        return Err(format!("transport: timeout string is too short: {text:?}"));
    }
    if text.len() > TIMEOUT_LENGTH_MAX {
        return Err(format!("transport: timeout string is too long: {text:?}"));
    }
    let unknown = || format!("transport: timeout unit is not recognized: {text:?}");
    let (number, unit) = text.split_at_checked(text.len() - 1).ok_or_else(unknown)?;
    let of: fn(u64) -> Duration = match unit {
        "H" => |hours| Duration::from_secs(hours * 3600),
        "M" => |minutes| Duration::from_secs(minutes * 60),
        "S" => Duration::from_secs,
        "m" => Duration::from_millis,
        "u" => Duration::from_micros,
        "n" => Duration::from_nanos,
        _ => return Err(unknown()),
    };
    let number = parse_uint(number, 10).map_err(|error| error.to_string())?;
    Ok(of(number))
}

/// A response that only has a status.
pub fn reject(status: Status) -> Response<GrpcBody> {
    reject_with(StatusCode::OK, status)
}

fn reject_with(http: StatusCode, status: Status) -> Response<GrpcBody> {
    let mut response = Response::new(GrpcBody::empty());
    *response.status_mut() = http;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
    add_status(response.headers_mut(), &status);
    response
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn read(headers: &[(&str, &str)]) -> Result<Head, Response<GrpcBody>> {
        let mut request = Request::builder().method("POST").uri("/s/m");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        Head::read(&request.body(()).unwrap().into_parts().0)
    }

    fn rejection(headers: &[(&str, &str)]) -> (u16, String, String) {
        let response = read(headers).unwrap_err();
        let text = |name: &str| response.headers()[name].to_str().unwrap().to_owned();
        let message = text("grpc-message");
        (response.status().as_u16(), text("grpc-status"), message)
    }

    #[test]
    fn content_types_are_accepted_and_echoed_as_upstream() {
        for (asked, response) in [
            ("application/grpc", Some("application/grpc")),
            ("application/grpc+proto", Some("application/grpc+proto")),
            ("application/grpc+x", Some("application/grpc+x")),
            ("application/grpc;x", Some("application/grpc+x")),
            ("application/grpc+", Some("application/grpc")),
            ("application/grpcx", None),
            ("application/json", None),
        ] {
            let read = read(&[("content-type", asked)])
                .ok()
                .map(|head| head.content_type);
            assert_eq!(read, response.map(HeaderValue::from_static), "{asked}");
        }
        let (http, code, message) = rejection(&[("content-type", "text/plain")]);
        assert_eq!((http, code.as_str()), (415, "3"));
        assert_eq!(message, "invalid gRPC request content-type \"text/plain\"");
    }

    #[test]
    fn errors_have_the_content_type_of_the_request() {
        let request = Request::post("/s/m").header("content-type", "application/grpc+proto");
        let response = unknown_method(&request.body(()).unwrap().into_parts().0, |_| true);
        assert_eq!(response.headers()["content-type"], "application/grpc+proto");
        assert_eq!(
            response.headers()["grpc-message"],
            "unknown method m for service s"
        );
    }

    #[test]
    fn timeouts_are_parsed_as_upstream() {
        let timeout = |value| read(&[("content-type", GRPC), ("grpc-timeout", value)]);
        assert_eq!(
            timeout("100m").unwrap().timeout,
            Some(Duration::from_millis(100))
        );
        assert_eq!(
            timeout("99999999H").unwrap().timeout,
            Some(Duration::from_secs(359_999_996_400))
        );
        for (value, reason) in [
            ("5", "transport: timeout string is too short: \"5\""),
            (
                "123456789S",
                "transport: timeout string is too long: \"123456789S\"",
            ),
            ("5x", "transport: timeout unit is not recognized: \"5x\""),
            ("-1S", "strconv.ParseUint: parsing \"-1\": invalid syntax"),
        ] {
            let (http, code, message) =
                rejection(&[("content-type", GRPC), ("grpc-timeout", value)]);
            assert_eq!((http, code.as_str()), (400, "13"));
            assert_eq!(message, format!("malformed grpc-timeout: {reason}"));
        }
    }

    #[test]
    fn compression_other_than_gzip_is_rejected() {
        assert!(
            read(&[("content-type", GRPC), ("grpc-encoding", "gzip")])
                .unwrap()
                .gzip
        );
        let (http, code, message) =
            rejection(&[("content-type", GRPC), ("grpc-encoding", "snappy")]);
        assert_eq!((http, code.as_str()), (200, "12"));
        assert_eq!(
            message,
            "grpc: Decompressor is not installed for grpc-encoding \"snappy\""
        );
    }
}
