//! Server addresses: `host:port`, `http://`, `https://`, `unix:`, `unixs:`.
//!
//! An endpoint that cannot be dialled is not rejected here. Like an unreachable one it surfaces
//! when a call exceeds its deadline, since other endpoints on the list may work.

use super::{Error, TlsOptions};
use etcd_platform::net::{Address, AddressError, ConnectError, Url, UrlError, url};
use etcd_platform::tls::Client;
use std::sync::Arc;

/// One server address, parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The original text.
    pub text: String,
    /// Where to connect to, or why the endpoint is invalid.
    pub address: Result<Address, AddressError>,
    /// The `:authority` of calls.
    pub authority: String,
    /// What the scheme implies about TLS.
    pub security: Security,
}

/// What an endpoint's scheme implies about TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    /// `https`, `unixs`: TLS is required.
    Tls,
    /// `http`: TLS is never used, even if certificates are given.
    Plain,
    /// No scheme, or `unix`: TLS is used if certificates are given or TLS is requested.
    Optional,
}

impl Endpoint {
    /// Parses an endpoint.
    pub fn parse(text: &str) -> Self {
        for (scheme, security) in [("unix:", Security::Optional), ("unixs:", Security::Tls)] {
            if let Some(rest) = text.strip_prefix(scheme) {
                let path = rest.strip_prefix("//").unwrap_or(rest);
                let path = path.trim_end_matches('/');
                return Self {
                    text: text.to_owned(),
                    address: Ok(Address::Unix(path.into())),
                    authority: path.rsplit('/').next().unwrap_or_default().to_owned(),
                    security,
                };
            }
        }
        // User information in a URL is not used to log in; `--user` is.
        let (security, authority) = match url::split(text) {
            Ok((scheme, authority, _)) if scheme.eq_ignore_ascii_case("http") => {
                (Security::Plain, authority)
            }
            Ok((scheme, authority, _)) if scheme.eq_ignore_ascii_case("https") => {
                (Security::Tls, authority)
            }
            _ => (Security::Optional, text),
        };
        let address = match security {
            Security::Optional => Address::parse(authority),
            _ => Address::from_authority(authority),
        };
        Self {
            text: text.to_owned(),
            address,
            authority: authority.to_owned(),
            security,
        }
    }

    /// Where to connect to. An invalid endpoint fails like an unreachable one.
    pub(super) fn dialable(&self) -> Result<&Address, ConnectError> {
        let invalid = |reason| ConnectError::other(format!("dial tcp: {reason}"));
        self.address.as_ref().map_err(invalid)
    }

    /// The host without brackets, which is the name expected in the certificate.
    pub fn server_name(&self) -> &str {
        match &self.address {
            Ok(address) => address.server_name(),
            Err(_) => &self.authority,
        }
    }

    /// The TLS configuration to connect with, given what is configured; `None`: plaintext.
    pub fn tls(&self, configured: Option<Arc<Client>>) -> Result<Option<Arc<Client>>, Error> {
        match (self.security, configured) {
            (Security::Plain, _) => Ok(None),
            (Security::Tls, None) => TlsOptions::default().build().map(Some),
            (_, configured) => Ok(configured),
        }
    }

    /// The endpoint as a URL with or without TLS, regardless of its own scheme.
    pub fn url(&self, is_tls: bool) -> Result<Url, UrlError> {
        let address = self.address.clone().map_err(UrlError::Undialable)?;
        let scheme = match (&address, is_tls) {
            (Address::Tcp(..), false) => "http",
            (Address::Tcp(..), true) => "https",
            (Address::Unix(_), false) => "unix",
            (Address::Unix(_), true) => "unixs",
        };
        let address = match address {
            tcp @ Address::Tcp(..) => tcp.to_string().replace('%', "%25"),
            unix => unix.to_string(),
        };
        Url::parse(&format!("{scheme}://{address}"))
    }

    /// The text without its scheme.
    pub(crate) fn without_scheme(&self) -> &str {
        let text = self.text.as_str();
        if let Some((_, rest)) = text.split_once("://") {
            // The result is logged, so user information is left out.
            return rest.rsplit_once('@').map_or(rest, |(_, rest)| rest);
        }
        text.strip_prefix("unix:")
            .or_else(|| text.strip_prefix("unixs:"))
            .unwrap_or(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(host: &str, port: u16) -> Address {
        Address::Tcp(host.to_owned(), port)
    }

    #[test]
    fn every_form_of_endpoint() {
        let unix = |path: &str| Address::Unix(path.into());
        for (text, address, authority, security) in [
            (
                "127.0.0.1:2379",
                tcp("127.0.0.1", 2379),
                "127.0.0.1:2379",
                Security::Optional,
            ),
            ("http://h:1/x", tcp("h", 1), "h:1", Security::Plain),
            ("HTTP://h:1", tcp("h", 1), "h:1", Security::Plain),
            ("Https://me:p@ss@h:1", tcp("h", 1), "h:1", Security::Tls),
            (
                "https://[::1]:2379",
                tcp("::1", 2379),
                "[::1]:2379",
                Security::Tls,
            ),
            (
                "unix:localhost:20000",
                unix("localhost:20000"),
                "localhost:20000",
                Security::Optional,
            ),
            (
                "unix:///run/etcd.sock",
                unix("/run/etcd.sock"),
                "etcd.sock",
                Security::Optional,
            ),
            (
                "unixs://localhost:20000",
                unix("localhost:20000"),
                "localhost:20000",
                Security::Tls,
            ),
        ] {
            let endpoint = Endpoint::parse(text);
            assert_eq!(
                (
                    endpoint.address,
                    endpoint.authority.as_str(),
                    endpoint.security
                ),
                (Ok(address), authority, security),
                "{text}"
            );
        }
    }

    #[test]
    fn an_ipv6_address_can_have_a_zone() {
        for text in ["https://[fe80::1%25lo]:1", "[fe80::1%lo]:1"] {
            let endpoint = Endpoint::parse(text);
            assert_eq!(endpoint.address, Ok(tcp("fe80::1%lo", 1)));
            assert_eq!(endpoint.server_name(), "fe80::1");
            assert_eq!(endpoint.url(true).unwrap().address(), endpoint.address);
        }
    }

    #[test]
    fn logs_have_no_password() {
        let endpoint = Endpoint::parse("http://me:secret@h:1/x");
        assert_eq!(endpoint.without_scheme(), "h:1/x");
    }

    #[test]
    fn undialable_endpoints_report_the_cause() {
        let bad = |text: &str| Endpoint::parse(text).dialable().unwrap_err().to_string();
        assert_eq!(
            bad("http://h"),
            "dial tcp: address h: missing port in address"
        );
        assert_eq!(
            bad("::1:2379"),
            "dial tcp: address ::1:2379: too many colons in address"
        );
        assert_eq!(bad("h:port"), "dial tcp: lookup tcp/port: unknown port");
    }

    #[test]
    fn the_caller_decides_about_tls_of_a_url() {
        for (text, plain, encrypted) in [
            ("[::1]:1", "http://[::1]:1", "https://[::1]:1"),
            ("https://h:1/x", "http://h:1", "https://h:1"),
            ("unix:/run/x", "unix:///run/x", "unixs:///run/x"),
        ] {
            let url = |is_tls| Endpoint::parse(text).url(is_tls).unwrap().to_string();
            assert_eq!((url(false), url(true)), (plain.into(), encrypted.into()));
        }
    }

    #[test]
    fn certificates_are_checked_for_the_host() {
        assert_eq!(Endpoint::parse("https://[::1]:2379").server_name(), "::1");
        assert_eq!(
            Endpoint::parse("unixs:localhost:20000").server_name(),
            "localhost"
        );
    }
}
