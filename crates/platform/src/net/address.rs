//! Where to connect to or listen on.

use std::fmt;
use std::path::PathBuf;

/// An address to connect to or listen on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Address {
    /// Host name or IP address without brackets, and port.
    Tcp(String, u16),
    /// Path of a Unix socket.
    Unix(PathBuf),
}

impl Address {
    /// Parses `host:port`. The error has the text of Go's library, without its prefix `dial tcp: `
    /// or `listen tcp: `.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (host, port) =
            split_host_port(text).map_err(|reason| format!("address {text}: {reason}"))?;
        let port = match port {
            "" => 0,
            port if !port.bytes().all(|byte| byte.is_ascii_digit()) => {
                return Err(format!("lookup tcp/{port}: unknown port"));
            }
            port => port
                .parse()
                .map_err(|_| format!("address {port}: invalid port"))?,
        };
        Ok(Self::Tcp(host.to_owned(), port))
    }

    /// Parses the `host:port` of a URL, in which the `%` before the zone of an IPv6 address is
    /// escaped.
    pub fn from_authority(text: &str) -> Result<Self, String> {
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

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp(host, port) => write!(f, "{host}:{port}"),
            Self::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}

/// Host, without brackets, and port. The error is the one of Go's `net.SplitHostPort`.
pub(super) fn split_host_port(text: &str) -> Result<(&str, &str), &'static str> {
    let (host, port) = text
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .ok_or("missing port in address")?;
    let host = match host.strip_prefix('[') {
        Some(inner) => inner.strip_suffix(']').ok_or("missing ']' in address")?,
        None if host.contains(':') => return Err("too many colons in address"),
        None => host,
    };
    if host.contains('[') {
        return Err("unexpected '[' in address");
    }
    if host.contains(']') {
        return Err("unexpected ']' in address");
    }
    Ok((host, port))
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
            assert_eq!(Address::parse(text), Err(error.to_owned()));
        }
    }

    #[test]
    fn unix_socket_paths_have_a_server_name() {
        let name_on = |path: &str| Address::Unix(path.into()).server_name().to_owned();
        assert_eq!(name_on("localhost:20000"), "localhost");
        assert_eq!(name_on("/run/etcd.sock"), "etcd.sock");
    }
}
