//! URLs in etcd's options: `scheme://host:port`, or a socket path for `unix` and `unixs`.
//!
//! The `url` crate follows the rules of the web: it drops port 80, adds a path and normalises host
//! names. Members that compare such URLs as text would then disagree with etcd. The text is
//! therefore kept as written and only checked, with the checks and error texts of Go's `net/url`
//! that operators are likely to meet.

use std::fmt;
use std::net::Ipv6Addr;

use super::address::{Address, AddressError, split_host_port};
use etcd_base::go::quote;
use etcd_base::secrets::without_secrets;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
    /// A plaintext Unix socket.
    Unix,
    /// TLS over a Unix socket.
    Unixs,
}

/// A valid URL. Two URLs are equal if their text is the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    text: String,
    scheme: Scheme,
    authority: String,
    path: String,
}

/// Why a text is not a URL of etcd. The texts are those of Go and etcd.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("parse {}: {reason}", quote(url))]
    Syntax { url: String, reason: SyntaxError },
    #[error("URL scheme must be http, https, unix, or unixs: {url}")]
    Scheme { url: String },
    #[error("URL address does not have the form \"host:port\": {url}")]
    NoPort { url: String },
    #[error("URL must not contain a path: {url}")]
    HasPath { url: String },
    /// Has no URL, because redaction would not find the whole password in it.
    #[error("a password in a URL needs its special characters as %40, %2F, %2C and so on")]
    UnescapedPassword,
    #[error("dial tcp: {0}")]
    Undialable(AddressError),
}

/// Why Go's `net/url` rejects a text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    #[error("missing protocol scheme")]
    MissingScheme,
    #[error("first path segment in URL cannot contain colon")]
    ColonInPath,
    #[error("missing ']' in host")]
    MissingBracket,
    #[error("invalid port {} after host", quote(.0))]
    Port(String),
    #[error("invalid character {} in host name", quote(.0.to_string()))]
    HostCharacter(char),
    #[error("invalid URL escape {}", quote(.0))]
    Escape(String),
}

// The parsers of flags report text.
impl From<UrlError> for String {
    fn from(error: UrlError) -> Self {
        error.to_string()
    }
}

impl From<SyntaxError> for String {
    fn from(error: SyntaxError) -> Self {
        error.to_string()
    }
}

impl Url {
    /// Parses a URL, ignoring surrounding whitespace.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let text = text.trim();
        check_passwords(text)?;
        let (scheme, authority, path) = split(text).map_err(|reason| UrlError::Syntax {
            url: text.into(),
            reason,
        })?;
        let scheme = match scheme.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(UrlError::Scheme { url: text.into() }),
        };
        let url = Self {
            text: format!("{scheme}{}", &text[scheme.to_string().len()..]),
            scheme,
            authority: authority.to_owned(),
            path: path.to_owned(),
        };
        if !url.is_unix() {
            if url.host_port().is_none() {
                return Err(UrlError::NoPort { url: text.into() });
            }
            if !path.is_empty() {
                return Err(UrlError::HasPath { url: text.into() });
            }
        }
        Ok(url)
    }

    /// Whether it also passes Go's remaining checks, which [`Url::parse`] leaves out because stored
    /// URLs may fail them. etcd panics on a member with such a URL.
    pub fn is_portable(&self) -> bool {
        let (rest, fragment) = self.text.split_once('#').unwrap_or((&self.text, ""));
        let rest = rest.split_once("://").unwrap_or_default().1;
        let authority = rest.split(['/', '?']).next().unwrap_or_default();
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        let is_user = |c: char| c.is_ascii_alphanumeric() || "-._:~!$&'()*+,;=%@".contains(c);
        let has_valid_brackets = match host.strip_prefix('[').and_then(|it| it.rsplit_once(']')) {
            Some((literal, _)) => {
                let (address, zone) = literal.split_once("%25").unwrap_or((literal, "none"));
                address.parse::<Ipv6Addr>().is_ok() && !zone.is_empty() && !zone.contains('[')
            }
            None => !host.contains('['),
        };
        // A host may only escape bytes outside of ASCII, and the percent sign.
        let mut escapes = host.split('%').skip(1);
        has_valid_brackets
            && escapes.all(|it| it.starts_with("25") || it >= "8")
            && user.chars().all(is_user)
            && check_escapes(user).and(check_escapes(fragment)).is_ok()
    }

    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    pub fn is_tls(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    /// Whether only this host can connect to its address.
    pub fn is_loopback(&self) -> bool {
        let address = self.host().parse::<std::net::IpAddr>();
        self.host() == "localhost" || address.is_ok_and(|address| address.is_loopback())
    }

    pub fn is_unix(&self) -> bool {
        matches!(self.scheme, Scheme::Unix | Scheme::Unixs)
    }

    /// What to bind or dial: host and port, or the socket's path (host and path joined, as etcd
    /// does).
    pub fn address(&self) -> Result<Address, AddressError> {
        if self.is_unix() {
            Ok(Address::Unix(
                format!("{}{}", self.authority, self.path).into(),
            ))
        } else {
            Address::from_authority(&self.authority)
        }
    }

    /// Host and port as written.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// The host without brackets and the port; `None` for a Unix socket without them.
    pub fn host_port(&self) -> Option<(&str, &str)> {
        split_host_port(&self.authority).ok()
    }

    /// The host without brackets; may be empty.
    pub fn host(&self) -> &str {
        self.host_port()
            .map_or(self.authority.as_str(), |(host, _)| host)
    }

    /// This URL with another host and port.
    pub fn with_host(&self, host: &str, port: &str) -> Self {
        let authority = format!("{host}:{port}");
        let text = format!("{}://{authority}", self.scheme);
        Self {
            text,
            scheme: self.scheme,
            authority,
            path: String::new(),
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Unix => "unix",
            Self::Unixs => "unixs",
        })
    }
}

/// Parses comma-separated URLs and sorts them as text; duplicates are kept.
pub fn parse_list(text: &str) -> Result<Vec<Url>, UrlError> {
    check_passwords(text)?;
    let mut urls = text
        .split(',')
        .map(Url::parse)
        .collect::<Result<Vec<_>, _>>()?;
    urls.sort_by(|a, b| a.text.cmp(&b.text));
    Ok(urls)
}

/// Parses comma-separated URLs, sorts them as text and removes duplicates.
pub fn parse_unique_list(text: &str) -> Result<Vec<Url>, UrlError> {
    let mut urls = parse_list(text)?;
    urls.dedup();
    Ok(urls)
}

/// The URLs separated by commas.
pub fn join(urls: &[Url]) -> String {
    urls.iter()
        .map(Url::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

/// Scheme, authority without a user, and path.
pub fn split(text: &str) -> Result<(&str, &str, &str), SyntaxError> {
    if text.bytes().any(|b| b < 0x20 || b == 0x7f) {
        return Err(SyntaxError::ControlCharacter);
    }
    let without_fragment = text.split('#').next().unwrap_or_default();
    let (scheme, rest) = scheme_of(without_fragment)?;
    let rest = rest.split('?').next().unwrap_or_default();
    if !rest.starts_with('/') {
        if !scheme.is_empty() {
            return Ok((scheme, "", "")); // opaque, as in `localhost:2379`
        }
        if rest.split('/').next().unwrap_or_default().contains(':') {
            return Err(SyntaxError::ColonInPath);
        }
    }
    let (authority, path) = match rest.strip_prefix("//") {
        Some(after) if !after.starts_with('/') || !scheme.is_empty() => {
            after.split_at(after.find('/').unwrap_or(after.len()))
        }
        _ => ("", rest),
    };
    let authority = authority.rsplit('@').next().unwrap_or_default();
    check_authority(authority)?;
    check_escapes(path)?;
    Ok((scheme, authority, path))
}

/// Rejects a text with a login whose password ends early, at a character that separates the parts
/// of URLs and lists. Errors about such a part would quote it.
pub fn check_passwords(text: &str) -> Result<(), UrlError> {
    let is_cut = |url: &str| {
        let user = url.split(['/', '?', '#', ',']).next().unwrap_or_default();
        let url = format!("://{url}");
        !user.contains('@') && without_secrets(&url) != url
    };
    if text.split("://").skip(1).any(is_cut) {
        Err(UrlError::UnescapedPassword)
    } else {
        Ok(())
    }
}

fn scheme_of(text: &str) -> Result<(&str, &str), SyntaxError> {
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' => {}
            b'0'..=b'9' | b'+' | b'-' | b'.' if at > 0 => {}
            b':' if at == 0 => return Err(SyntaxError::MissingScheme),
            b':' => return Ok((&text[..at], &text[at + 1..])),
            _ => break,
        }
    }
    Ok(("", text))
}

fn check_authority(authority: &str) -> Result<(), SyntaxError> {
    let port = match authority.strip_prefix('[') {
        Some(inner) => match inner.rfind(']') {
            Some(end) => &inner[end + 1..],
            None => return Err(SyntaxError::MissingBracket),
        },
        None => authority.find(':').map_or("", |colon| &authority[colon..]),
    };
    let valid = match port.strip_prefix(':') {
        Some(digits) => digits.bytes().all(|b| b.is_ascii_digit()),
        None => port.is_empty(),
    };
    if !valid {
        return Err(SyntaxError::Port(port.into()));
    }
    check_escapes(authority)?;
    let outside = |c: &char| {
        c.is_ascii() && !c.is_ascii_alphanumeric() && !"-_.~!$&'()*+,;=:[]<>\"%".contains(*c)
    };
    match authority.chars().find(outside) {
        Some(c) => Err(SyntaxError::HostCharacter(c)),
        None => Ok(()),
    }
}

fn check_escapes(text: &str) -> Result<(), SyntaxError> {
    for (at, _) in text.match_indices('%') {
        let escape: String = text[at..].chars().take(3).collect();
        if escape.len() != 3 || !escape[1..].bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(SyntaxError::Escape(escape));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_that_only_go_rejects_are_not_portable() {
        let is_portable = |text| Url::parse(text).unwrap().is_portable();
        for text in [
            "http://h:9",
            "http://[fe80::1%25eth0]:9",
            "http://a:b%40@h:9#x",
            "unix://%ff:9",
            "unix:///a/[b]",
        ] {
            assert!(is_portable(text), "{text}");
        }
        for text in [
            "http://[127.0.0.1]:9",
            "http://u v@h:9",
            "http://é@h:9",
            "http://u%zz@h:9",
            "http://h:9#%zz",
            "unix://[s]:9",
            "unix://%41:9",
        ] {
            assert!(!is_portable(text), "{text}");
        }
    }

    #[test]
    fn texts_are_kept() {
        for text in [
            "http://h:80",
            "https://[::1]:2379",
            "unix:/run/x",
            "unix:///run/x",
        ] {
            assert_eq!(Url::parse(text).unwrap().to_string(), text);
        }
        assert_eq!(
            Url::parse(" HTTP://H:1 ").unwrap().to_string(),
            "http://H:1"
        );
        for (text, path) in [
            ("unix:///run/x", "/run/x"),
            ("unix://localhost:1", "localhost:1"),
        ] {
            let address = Url::parse(text).unwrap().address();
            assert_eq!(address, Ok(Address::Unix(path.into())));
        }
        assert_eq!(
            Url::parse("https://[::1]:2379").unwrap().host_port(),
            Some(("::1", "2379"))
        );
    }

    /// The texts are etcd 3.7.1's output for the same input.
    #[test]
    fn errors_match_upstream() {
        for (text, error) in [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            (
                "localhost:2379",
                "URL scheme must be http, https, unix, or unixs: localhost:2379",
            ),
            (
                "127.0.0.1:2379",
                "parse \"127.0.0.1:2379\": first path segment in URL cannot contain colon",
            ),
            (
                "http://a b:1",
                "parse \"http://a b:1\": invalid character \" \" in host name",
            ),
            ("://x", "parse \"://x\": missing protocol scheme"),
            ("http://h:1/", "URL must not contain a path: http://h:1/"),
            (
                "http://h",
                "URL address does not have the form \"host:port\": http://h",
            ),
            (
                "http://%zz:1",
                "parse \"http://%zz:1\": invalid URL escape \"%zz\"",
            ),
            (
                "http://h:abc",
                "parse \"http://h:abc\": invalid port \":abc\" after host",
            ),
            (
                "http://[::1:2379",
                "parse \"http://[::1:2379\": missing ']' in host",
            ),
            (
                "http://::1:2379",
                "parse \"http://::1:2379\": invalid port \"::1:2379\" after host",
            ),
        ] {
            assert_eq!(Url::parse(text).unwrap_err().to_string(), error);
        }
    }

    #[test]
    fn no_error_quotes_a_part_of_a_password() {
        for text in [
            "http://me:se/cr@h:1",
            "http://me:se#cr@h:1",
            "http://a:1,http://me:se,cr@h:1",
        ] {
            let error = parse_list(text).unwrap_err().to_string();
            assert!(error.contains("%2F") && !error.contains("se,"), "{error}");
            assert!(!error.contains("cr@"), "{error}");
        }
        assert_eq!(
            parse_list("http://me:se%2Fcr@h:1,http://a:1")
                .unwrap()
                .len(),
            2
        );
    }

    #[test]
    fn lists_are_sorted_sets() {
        let urls = parse_unique_list("http://b:1, http://a:1,http://b:1").unwrap();
        assert_eq!(join(&urls), "http://a:1,http://b:1");
        assert_eq!(parse_list("http://b:1,http://b:1").unwrap().len(), 2);
    }
}
