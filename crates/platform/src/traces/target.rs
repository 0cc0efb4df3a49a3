//! The collector's address, which is a gRPC target.

use percent_encoding::percent_decode_str;

use crate::net::{Address, AddressError};

/// Why no collector can be at an address.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    #[error("the address is empty")]
    Empty,
    #[error("{0}:// is not a scheme of gRPC targets")]
    Scheme(String),
    #[error(transparent)]
    Address(#[from] AddressError),
}

/// gRPC's port for targets without one.
const DEFAULT_PORT: u16 = 443;

/// Parses `host:port`, `dns:///host:port`, `passthrough:///host:port`, `unix:path`, `unix:///path`
/// or `unix-abstract:name`.
pub(super) fn parse(target: &str) -> Result<Address, TargetError> {
    let (scheme, rest) = target.split_once(':').unwrap_or_default();
    match (&*scheme.to_ascii_lowercase(), rest.strip_prefix("//")) {
        ("unix", Some(path)) => Ok(unix(&percent_decode_str(path).decode_utf8_lossy())),
        ("unix", None) => Ok(unix(rest)),
        ("unix-abstract", name) => Ok(unix(&format!("@{}", name.unwrap_or(rest)))),
        ("passthrough", Some(path)) if path.starts_with("/unix:") => parse(&path[1..]),
        // The authority would name a DNS server; the system's resolver is used instead.
        ("dns" | "passthrough", Some(path)) => tcp(path.split_once('/').unwrap_or_default().1),
        ("dns" | "passthrough", None) => tcp(rest.trim_start_matches('/')),
        (_, Some(_)) => Err(TargetError::Scheme(scheme.to_owned())),
        _ => tcp(target),
    }
}

/// Go writes a socket of the abstract namespace with `@`.
fn unix(path: &str) -> Address {
    let abstract_name = path.strip_prefix('@').map(|name| format!("\0{name}"));
    Address::Unix(abstract_name.as_deref().unwrap_or(path).into())
}

fn tcp(endpoint: &str) -> Result<Address, TargetError> {
    if endpoint.is_empty() {
        return Err(TargetError::Empty);
    }
    let host = endpoint.trim_start_matches('[').trim_end_matches(']');
    if !endpoint.contains(':') || host.parse::<std::net::Ipv6Addr>().is_ok() {
        return Ok(Address::Tcp(host.to_owned(), DEFAULT_PORT));
    }
    Ok(Address::parse(endpoint)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_target() {
        for (target, address) in [
            ("collector:4317", "collector:4317"),
            (":4317", ":4317"),
            ("collector", "collector:443"),
            ("::1", "[::1]:443"),
            ("[::1]:4317", "[::1]:4317"),
            ("dns:collector:4317", "collector:4317"),
            ("dns:///collector:4317", "collector:4317"),
            ("dns://192.0.2.1/collector", "collector:443"),
            ("passthrough:///192.0.2.1:4317", "192.0.2.1:4317"),
            ("DNS:///collector:4317", "collector:4317"),
            ("passthrough:///unix:///a%20b", "/a b"),
            ("unix:@otel", "\0otel"),
            ("unix:otel.sock", "otel.sock"),
            ("unix:///run/otel.sock", "/run/otel.sock"),
            ("unix-abstract:otel", "\0otel"),
        ] {
            assert_eq!(parse(target).unwrap().to_string(), address);
        }
        for target in ["", "dns:///", "http://collector:4317", "collector:otlp"] {
            assert!(parse(target).is_err(), "{target}");
        }
    }
}
