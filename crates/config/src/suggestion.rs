//! Values that an error suggests in place of a rejected one. They are printed, never applied.

use crate::options::Opt;
use crate::settings::Settings;
use crate::table::{OPTIONS, position};
use crate::value::Kind;
use etcd_base::go::parse_duration;
use etcd_platform::net::url;

/// What was probably meant by a value that cannot be parsed, such as `100` by `100ms`.
pub(crate) fn for_invalid_value(option: &Opt, value: &str, settings: &Settings) -> Option<String> {
    let value = value
        .split('#')
        .next()?
        .trim()
        .trim_matches(['"', '\'', '“', '”', ';']);
    let lower = value.to_lowercase();
    let converted = match (option.kind, option.name, &*lower) {
        (Kind::Bool, _, "yes" | "on") => Some("true".to_owned()),
        (Kind::Bool, _, "no" | "off") => Some("false".to_owned()),
        (Kind::Duration, ..) => Some(format!("{value}s")),
        (Kind::UrlSet, ..) => Some(complete_urls(option, value, settings)),
        (_, "heartbeat-interval" | "election-timeout", _) => parse_duration(value)
            .ok()
            .map(|nanos| (nanos / 1_000_000).to_string()),
        (_, name, _) if name.ends_with("-bytes") => {
            let bytes = parse_size::Config::new().with_binary().parse_size(value);
            bytes.ok().map(|bytes| bytes.to_string())
        }
        _ => None,
    };
    let mut candidates = [value.to_owned(), lower].into_iter().chain(converted);
    candidates
        .find(|text| !text.is_empty() && option.kind.parse(text, &option.default_value()).is_ok())
}

/// Adds a missing scheme or port, and removes blanks and trailing slashes.
fn complete_urls(option: &Opt, value: &str, settings: &Settings) -> String {
    let tls_options = if option.name.contains("peer") {
        ["peer-cert-file", "peer-auto-tls", "peer-client-cert-auth"]
    } else {
        ["cert-file", "auto-tls", "client-cert-auth"]
    };
    let is_plain = tls_options.iter().all(|name| settings.is_default(name));
    let scheme = if is_plain { "http" } else { "https" };
    let port = option.default.rsplit_once(':').map(|(_, port)| port);
    let urls = value
        .split([',', ';', ' '])
        .filter(|url| !url.is_empty())
        .map(|url| {
            let (scheme, rest) = url.split_once("://").unwrap_or((scheme, url));
            let address = rest.trim_end_matches('/');
            match port.filter(|_| !address.contains(':')) {
                Some(port) => format!("{scheme}://{address}:{port}"),
                None => format!("{scheme}://{address}"),
            }
        });
    Vec::from_iter(urls).join(",")
}

/// A value for an option that the validation has rejected.
pub(crate) fn for_rejected_option(option: &'static str, settings: &Settings) -> Option<String> {
    match option {
        "advertise-client-urls" => {
            let peer = settings.urls("initial-advertise-peer-urls").first()?;
            let (host, _) = peer.authority().rsplit_once(':')?;
            let mut urls = settings.urls("listen-client-urls").to_vec();
            for url in &mut urls {
                if let Some(("0.0.0.0" | "::", port)) = url.host_port() {
                    *url = url.with_host(host, port);
                }
            }
            if !urls.iter().all(url::Url::is_loopback) {
                urls.retain(|url| !url.is_loopback());
            }
            Some(url::join(&urls))
        }
        "election-timeout" => {
            let timeout = settings.uint("heartbeat-interval").checked_mul(10)?;
            (timeout <= crate::validate::ELECTION_MS_MAX).then(|| timeout.to_string())
        }
        // For other options, the default could weaken security or select another cluster.
        "logger" | "log-level" | "log-format" | "heartbeat-interval" => {
            Some(OPTIONS[position(option)?].default.to_owned())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_are_corrected() {
        for (option, value, expected) in [
            ("heartbeat-interval", "250ms", Some("250")),
            ("election-timeout", "5s", Some("5000")),
            ("quota-backend-bytes", "8GB", Some("8589934592")),
            ("snapshot-count", "5000 # fewer", Some("5000")),
            ("client-cert-auth", "Yes", Some("true")),
            ("client-cert-auth", "maybe", None),
            ("grpc-keepalive-timeout", "20", Some("20s")),
            ("initial-cluster-state", "New", Some("new")),
            (
                "listen-peer-urls",
                "10.0.0.1, https://a:1/",
                Some("http://10.0.0.1:2380,https://a:1"),
            ),
        ] {
            let option = &OPTIONS[position(option).unwrap()];
            assert_eq!(
                for_invalid_value(option, value, &Settings::defaults()).as_deref(),
                expected
            );
        }
    }
}
