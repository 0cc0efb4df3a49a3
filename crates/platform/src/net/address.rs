//! Where to connect to or listen on.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

/// An address to connect to or listen on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Address {
    /// Host name or IP address without brackets, and port.
    Tcp(String, u16),
    /// Path of a Unix socket.
    Unix(PathBuf),
}

/// Why a text is no `host:port`. The texts are those of Go's library, without its prefix
/// `dial tcp: ` or `listen tcp: `.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("address {address}: missing port in address")]
    MissingPort { address: String },
    #[error("address {address}: missing ']' in address")]
    MissingBracket { address: String },
    #[error("address {address}: unexpected '{bracket}' in address")]
    UnexpectedBracket { address: String, bracket: char },
    #[error("address {address}: too many colons in address")]
    TooManyColons { address: String },
    #[error("lookup tcp/{port}: unknown port")]
    PortNotNumeric { port: String },
    #[error("address {port}: invalid port")]
    PortOutOfRange { port: String },
}

// The parsers of flags report text.
impl From<AddressError> for String {
    fn from(error: AddressError) -> Self {
        error.to_string()
    }
}

impl Address {
    /// Parses `host:port`.
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        let (host, port) = split_host_port(text)?;
        if !port.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(AddressError::PortNotNumeric { port: port.into() });
        }
        let out_of_range = |_| AddressError::PortOutOfRange { port: port.into() };
        let port = match port {
            "" => 0,
            digits => digits.parse().map_err(out_of_range)?,
        };
        Ok(Self::Tcp(host.to_owned(), port))
    }

    /// Parses the `host:port` of a URL, in which the `%` before the zone of an IPv6 address is
    /// escaped.
    pub fn from_authority(text: &str) -> Result<Self, AddressError> {
        Self::parse(&text.replacen("%25", "%", 1))
    }

    /// The name expected in a certificate: the host, or the last part of a path up to a colon.
    pub fn server_name(&self) -> &str {
        match self {
            Self::Tcp(host, _) => host
                .split_once('%')
                .map_or(host, |(address, _zone)| address),
            Self::Unix(path) => {
                let name = path.file_name().and_then(|name| name.to_str());
                let name = name.unwrap_or_default();
                name.rsplit_once(':').map_or(name, |(host, _)| host)
            }
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        let host = match address {
            SocketAddr::V6(scoped) if scoped.scope_id() != 0 => {
                format!("{}%{}", scoped.ip(), scoped.scope_id())
            }
            _ => address.ip().to_string(),
        };
        Self::Tcp(host, address.port())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp(host, port) => write!(f, "{host}:{port}"),
            Self::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}

/// Host, without brackets, and port, as Go's `net.SplitHostPort` finds them.
pub(super) fn split_host_port(text: &str) -> Result<(&str, &str), AddressError> {
    let address = || text.to_owned();
    let (host, port) = text
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .ok_or_else(|| AddressError::MissingPort { address: address() })?;
    let host = match host.strip_prefix('[') {
        Some(inner) => inner
            .strip_suffix(']')
            .ok_or_else(|| AddressError::MissingBracket { address: address() })?,
        None if host.contains(':') => {
            return Err(AddressError::TooManyColons { address: address() });
        }
        None => host,
    };
    match ['[', ']']
        .into_iter()
        .find(|bracket| host.contains(*bracket))
    {
        Some(bracket) => Err(AddressError::UnexpectedBracket {
            address: address(),
            bracket,
        }),
        None => Ok((host, port)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_addresses_fail_with_upstream_errors() {
        let address = Address::parse("[::1]:2379").unwrap();
        assert_eq!(address, Address::Tcp("::1".to_owned(), 2379));
        assert_eq!(address.to_string(), "[::1]:2379");
        for (text, error) in [
            ("h", "address h: missing port in address"),
            ("[::1]", "address [::1]: missing port in address"),
            ("::1:2379", "address ::1:2379: too many colons in address"),
            ("h:port", "lookup tcp/port: unknown port"),
            ("h:99999", "address 99999: invalid port"),
        ] {
            assert_eq!(Address::parse(text).unwrap_err().to_string(), error);
        }
    }

    #[test]
    fn unix_socket_paths_have_a_server_name() {
        let name_on = |path: &str| Address::Unix(path.into()).server_name().to_owned();
        assert_eq!(name_on("localhost:20000"), "localhost");
        assert_eq!(name_on("/run/etcd.sock"), "etcd.sock");
    }
}
