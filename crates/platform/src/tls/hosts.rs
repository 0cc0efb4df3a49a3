//! The hosts that a certificate is valid for.

use std::net::IpAddr;

use rustls::pki_types::ServerName;

use super::VerificationError;
use super::certificate::Certificate;
use super::names::{Name, address};

impl Certificate<'_> {
    /// Whether it is valid for an entry of a list of allowed hosts. As in Go, an entry that is no
    /// host name, such as `*.example.com`, only matches the same text in a certificate.
    pub(super) fn has_allowed_name(&self, entry: &str) -> bool {
        let bare = entry.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        match bare.unwrap_or(entry).parse::<IpAddr>() {
            Ok(wanted) => self.addresses().any(|it| it == wanted.to_canonical()),
            Err(_) => self.dns_names().any(|pattern| matches(pattern, entry)),
        }
    }

    /// Whether it lists the address that another member connects from. For that, etcd also accepts
    /// a DNS name that spells the address.
    pub fn has_source_address(&self, source: IpAddr) -> bool {
        let text = source.to_canonical().to_string();
        self.has_allowed_name(&text) || self.dns_names().any(|name| name == text)
    }

    /// The DNS names and IP addresses it is valid for.
    pub fn hosts(&self) -> Vec<String> {
        let names = self.extensions.names.iter();
        names.filter_map(Name::host).collect()
    }

    /// The DNS names it is valid for.
    pub fn dns_names(&self) -> impl Iterator<Item = &str> {
        self.extensions.names.iter().filter_map(|name| match name {
            Name::Dns(name) => Some(*name),
            _ => None,
        })
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.extensions.names.iter().filter_map(|name| match name {
            Name::Address(bytes) => address(bytes),
            _ => None,
        })
    }

    /// Checks that it is valid for a host. Errors have the text of Go's library.
    pub fn check_host(&self, host: &ServerName<'_>) -> Result<(), VerificationError> {
        self.check_name(&host.to_str())
    }

    /// The same for a host as it was written.
    pub(super) fn check_name(&self, wanted: &str) -> Result<(), VerificationError> {
        if self.has_allowed_name(wanted) {
            return Ok(());
        }
        let is_address = wanted.parse::<IpAddr>().is_ok();
        let names = self.extensions.names.iter();
        let alike = names.filter(|name| matches!(name, Name::Address(_)) == is_address);
        let alike = alike.filter_map(Name::host).collect::<Vec<_>>().join(", ");
        let is_common_name = || {
            let name = self.common_name();
            name.is_some_and(|name| name.eq_ignore_ascii_case(wanted))
        };
        Err(VerificationError::NotForHost(if !alike.is_empty() {
            format!("certificate is valid for {alike}, not {wanted}")
        } else if self.extensions.encoded_names.is_none() && is_common_name() {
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

/// Whether a host matches a name, in which an asterisk can replace the first label. Unless both are
/// host names, they must be the same text.
fn matches(pattern: &str, host: &str) -> bool {
    let relative = host.strip_suffix('.').unwrap_or(host);
    let domain = pattern.strip_prefix("*.");
    if !is_host_name(relative) || !is_host_name(domain.unwrap_or(pattern)) {
        return !matches!(host, "" | ".") && pattern.eq_ignore_ascii_case(host);
    }
    match domain {
        Some(domain) => {
            let parent = relative.split_once('.').map(|(_, parent)| parent);
            parent.is_some_and(|parent| parent.eq_ignore_ascii_case(domain))
        }
        None => pattern.eq_ignore_ascii_case(relative),
    }
}

fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let mut labels = name.split('.');
    labels.all(|it| !it.is_empty() && !it.starts_with('-') && it.bytes().all(is_allowed))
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
