//! The hosts that a certificate is valid for.

use std::net::IpAddr;

use rustls::pki_types::ServerName;

use super::VerificationError;
use super::certificate::Certificate;
use super::names::{Name, address};

impl Certificate<'_> {
    /// Whether it is valid for a host. The common name of the subject is ignored.
    pub fn is_for_host(&self, host: &ServerName<'_>) -> bool {
        let names = self.names.as_deref().unwrap_or_default();
        match host {
            ServerName::DnsName(host) => {
                let host = host.as_ref().trim_end_matches('.');
                names
                    .iter()
                    .any(|name| matches!(name, Name::Dns(pattern) if matches(pattern, host)))
            }
            ServerName::IpAddress(host) => {
                let host = Some(IpAddr::from(*host));
                names
                    .iter()
                    .any(|name| matches!(name, Name::Address(bytes) if address(bytes) == host))
            }
            _ => false,
        }
    }

    /// Whether it is valid for an entry of a list of allowed hosts. As in Go, an entry that is no host name, such as
    /// `*.example.com`, only matches the same text in a certificate.
    pub(super) fn has_allowed_name(&self, entry: &str) -> bool {
        let bare = entry.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        let address = bare.and_then(|bare| bare.parse::<IpAddr>().ok());
        match address.map_or_else(|| ServerName::try_from(entry), |it| Ok(it.into())) {
            Ok(host) => self.is_for_host(&host),
            Err(_) => self.names.iter().flatten().any(|name| {
                matches!(name, Name::Dns(name) if !entry.is_empty() && name.eq_ignore_ascii_case(entry))
            }),
        }
    }

    /// The DNS names and IP addresses it is valid for.
    pub fn hosts(&self) -> Vec<String> {
        let names = self.names.iter().flatten();
        names.filter_map(Name::host).collect()
    }

    /// Checks that it is valid for a host. Errors have the text of Go's library.
    pub fn check_host(&self, host: &ServerName<'_>) -> Result<(), VerificationError> {
        if self.is_for_host(host) {
            return Ok(());
        }
        let wanted = host.to_str();
        let is_address = matches!(host, ServerName::IpAddress(_));
        let names = self.names.iter().flatten();
        let alike = names.filter(|name| matches!(name, Name::Address(_)) == is_address);
        let alike = alike.filter_map(Name::host).collect::<Vec<_>>().join(", ");
        let is_common_name = || {
            let name = self.common_name();
            name.is_some_and(|name| name.eq_ignore_ascii_case(&wanted))
        };
        Err(VerificationError::NotForHost(if !alike.is_empty() {
            format!("certificate is valid for {alike}, not {wanted}")
        } else if self.names.is_none() && is_common_name() {
            "certificate relies on legacy Common Name field, use SANs instead".to_owned()
        } else if is_address {
            format!(
                "cannot validate certificate for {wanted} because it doesn't contain any IP SANs"
            )
        } else {
            format!("certificate is not valid for any names, but wanted to match {wanted}")
        }))
    }
}

/// Whether a host matches a name, in which an asterisk can replace the first label.
fn matches(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix("*.") {
        Some(domain) => {
            let parent = host.split_once('.').map(|(_, parent)| parent);
            parent.is_some_and(|parent| parent.eq_ignore_ascii_case(domain))
        }
        None => pattern.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowed_hosts_match_as_in_go() {
        let names = ["*.etcd.example", "db.example", "::1"].map(str::to_owned);
        let certified = rcgen::generate_simple_self_signed(names).unwrap();
        let certificate = Certificate::parse(certified.cert.der()).unwrap();
        for entry in [
            "*.etcd.example",
            "*.ETCD.example",
            "n1.etcd.example",
            "::1",
            "[::1]",
        ] {
            assert!(certificate.has_allowed_name(entry), "{entry}");
        }
        for entry in [
            "*.example",
            "*",
            "etcd.example",
            "a.b.etcd.example",
            "[db.example]",
            "",
        ] {
            assert!(!certificate.has_allowed_name(entry), "{entry}");
        }
    }
}
