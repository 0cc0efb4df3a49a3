//! The syntax of domains, e-mail addresses and URIs in certificates, as Go's library understands
//! it. All text is ASCII.

use std::net::{IpAddr, Ipv6Addr};

use percent_encoding::percent_decode_str;

pub(super) fn is_domain(name: &str) -> bool {
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}

/// Splits an e-mail address (RFC 2821) into its local part, without quotes and escapes, and its
/// domain.
pub(super) fn split_mailbox(mailbox: &str) -> Option<(String, &str)> {
    let quoted = mailbox.strip_prefix('"');
    let mut rest = quoted.unwrap_or(mailbox).chars();
    let mut local = String::new();
    let domain = if quoted.is_some() {
        loop {
            match rest.next()? {
                '"' => break rest.as_str().strip_prefix('@')?,
                '\\' => local.push(rest.next().filter(|it| !"\0\n\r".contains(*it))?),
                '\0' | '\t' | '\n' | '\r' => return None,
                other => local.push(other),
            }
        }
    } else {
        loop {
            match rest.next()? {
                '@' if !local.split('.').any(str::is_empty) => break rest.as_str(),
                '\\' => local.push(rest.next()?),
                other if is_alphanumeric_or(other, "!#$%&'*+-/=?^_`{|}~.") => local.push(other),
                _ => return None,
            }
        }
    };
    is_domain(domain).then_some((local, domain))
}

fn is_alphanumeric_or(character: char, others: &str) -> bool {
    character.is_ascii_alphanumeric() || others.contains(character)
}

/// The host of a URI with its port, which is empty if there is none. `None`: the URI is malformed.
pub(super) fn uri_host(uri: &str) -> Option<String> {
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.contains(|it: char| it.is_ascii_control()) || !has_valid_escapes(fragment) {
        return None;
    }
    let uri = uri.split_once('?').map_or(uri, |(before, _)| before);
    let is_scheme = |text: &str| {
        text.starts_with(|it: char| it.is_ascii_alphabetic())
            && text.chars().all(|it| is_alphanumeric_or(it, "+-."))
    };
    let (scheme, rest) = match uri.split_once(':') {
        Some((scheme, rest)) if is_scheme(scheme) && rest.starts_with('/') => (scheme, rest),
        // Such as urn:…, which is not interpreted.
        Some((scheme, _)) if is_scheme(scheme) => return Some(String::new()),
        Some((segment, _)) if !segment.contains('/') => return None,
        _ => ("", uri),
    };
    // Without a scheme, three slashes start a path. That has no host either.
    let (authority, path) = match rest.strip_prefix("//") {
        Some(rest) => rest.split_once('/').unwrap_or((rest, "")),
        None => ("", rest),
    };
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let is_user = (user.chars()).all(|it| is_alphanumeric_or(it, "-._:~!$&'()*+,;=%@"));
    let is_valid = is_user && [user, host, path].into_iter().all(has_valid_escapes);
    decode_host(scheme, host).filter(|host| is_valid && is_domain(host))
}

fn has_valid_escapes(text: &str) -> bool {
    let is_hex = |digits: &str| digits.bytes().all(|it| it.is_ascii_hexdigit());
    let mut escapes = text.split('%').skip(1);
    escapes.all(|rest| rest.get(..2).is_some_and(is_hex))
}

fn decode_host(scheme: &str, host: &str) -> Option<String> {
    let is_port = |text: &str| {
        let digits = text.strip_prefix(':');
        text.is_empty() || digits.is_some_and(|it| it.bytes().all(|it| it.is_ascii_digit()))
    };
    let is_valid = match host.rfind('[') {
        Some(0) => {
            let (literal, port) = host[1..].rsplit_once(']')?;
            let (address, zone) = literal.split_once("%25").unwrap_or((literal, "none"));
            address.parse::<Ipv6Addr>().is_ok() && !zone.is_empty() && is_port(port)
        }
        Some(_) => false,
        None => {
            // Other schemes may list several hosts with their ports.
            let is_web = ["http", "https"]
                .iter()
                .any(|it| scheme.eq_ignore_ascii_case(it));
            let colon = if is_web {
                host.find(':')
            } else {
                host.rfind(':')
            };
            is_port(&host[colon.unwrap_or(host.len())..])
                && host.split('%').skip(1).all(|rest| rest.starts_with("25"))
        }
    };
    let decoded = percent_decode_str(host).decode_utf8().ok()?;
    let is_allowed = |it| is_alphanumeric_or(it, "!$&'()*+,;=:[]<>\"-_.~%");
    (is_valid && decoded.chars().all(is_allowed)).then(|| decoded.into_owned())
}

/// The domain of a URI, if it has one.
pub(super) fn uri_domain(uri: &str) -> Option<String> {
    let host = uri_host(uri).filter(|host| !host.is_empty() && !host.starts_with('['))?;
    let domain = match host.rsplit_once(':') {
        Some((domain, _)) if domain.contains([':', ']']) => return None,
        Some((domain, _)) => domain,
        None => &host,
    };
    domain.parse::<IpAddr>().is_err().then(|| domain.to_owned())
}
