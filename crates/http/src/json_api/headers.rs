//! Call options from request headers.

use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_TYPE, SEC_WEBSOCKET_PROTOCOL};
use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::Status;

use crate::listener::token_cookie;

/// Prefix of headers that are metadata of the call.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// Prefix of metadata that belong to gRPC itself, such as the compression of messages.
const RESERVED_PREFIX: &str = "grpc-";
const PASSED_ON: [&str; 3] = ["authorization", "traceparent", "tracestate"];
const BEARER: &str = "Bearer";

/// Metadata: the client's token and trace context, and whatever it marks as such. Other headers are
/// not passed on. Unlike in etcd's gateway, an invalid `Grpc-Metadata-…-Bin` header is ignored.
pub(super) fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for name in PASSED_ON {
        if let Some(value) = headers.get(name) {
            metadata.insert(name, value.clone());
        }
    }
    for (name, value) in headers {
        let name = name.as_str().strip_prefix(METADATA_PREFIX);
        let own = name.filter(|name| !name.starts_with(RESERVED_PREFIX) && *name != CONTENT_TYPE);
        if let Some(name) = own.and_then(|name| HeaderName::try_from(name).ok()) {
            metadata.insert(name, value.clone());
        }
    }
    metadata
}

/// Metadata of a WebSocket, for which browsers can send a token only as cookie or as protocol
/// `Bearer, token`.
pub(super) fn websocket_metadata(headers: &HeaderMap) -> HeaderMap {
    let text = |name| {
        headers
            .get(name)
            .and_then(|value: &HeaderValue| value.to_str().ok())
    };
    let protocol = text(SEC_WEBSOCKET_PROTOCOL).map(|protocols| {
        let token = protocols.split_once("Bearer,");
        token.map_or("", |(_, token)| token.trim())
    });
    let mut metadata = HeaderMap::new();
    if let Some(token) = token_cookie(headers).or(protocol)
        && let Ok(token) = HeaderValue::try_from(token)
    {
        metadata.insert(AUTHORIZATION, token);
    }
    metadata
}

/// The protocol to be confirmed to the client.
pub(super) fn websocket_protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL)?;
    let is_token = protocol.as_bytes().starts_with(BEARER.as_bytes());
    is_token.then(|| HeaderValue::from_static(BEARER))
}

/// How long the client waits: an integer and a unit. `None`: forever.
pub(super) fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get("grpc-timeout") else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(value.as_bytes());
    let unit = text.char_indices().next_back();
    let parsed = unit.and_then(|(at, unit)| {
        let nanoseconds = match unit {
            'H' => 3_600_000_000_000,
            'M' => 60_000_000_000,
            'S' => 1_000_000_000,
            'm' => 1_000_000,
            'u' => 1_000,
            'n' => 1,
            _ => return None,
        };
        Some(text[..at].parse::<i64>().ok()?.saturating_mul(nanoseconds))
    });
    match parsed {
        None => Err(Status::invalid_argument(format!(
            "invalid grpc-timeout: {text}"
        ))),
        Some(0) => Ok(None),
        // Time that is over already.
        Some(nanoseconds) => Ok(Some(Duration::from_nanos(nanoseconds.max(0) as u64))),
    }
}
