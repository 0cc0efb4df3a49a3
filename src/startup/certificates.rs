//! Loads the TLS files of the listeners, or makes self-signed ones.

use std::sync::Arc;

use super::{Refusal, StartupError};
use etcd_config::{Config, Tls};
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::net::Url;
use etcd_platform::tls;

/// The TLS configuration for other members; `None` if no URL needs one.
pub(crate) fn for_peers(config: &Config) -> Result<Option<Arc<tls::Server>>, StartupError> {
    load_tls("peer", &config.peer_tls, &config.listen.peer_urls, config)
}

/// The TLS configuration for clients.
pub(crate) fn for_clients(config: &Config) -> Result<Option<Arc<tls::Server>>, StartupError> {
    let listen = &config.listen;
    let urls = [
        &listen.client_urls,
        &listen.client_http_urls,
        &listen.metrics_urls,
    ];
    let urls: Vec<Url> = urls.into_iter().flatten().cloned().collect();
    load_tls("client", &config.client_tls, &urls, config)
}

fn load_tls(
    usage: &'static str,
    options: &Tls,
    urls: &[Url],
    config: &Config,
) -> Result<Option<Arc<tls::Server>>, StartupError> {
    let Some(secured) = urls.iter().find(|url| url.is_tls()) else {
        return Ok(None);
    };
    let (cert_file, key_file) = match (&options.cert_file, &options.key_file) {
        (Some(cert), Some(key)) => (cert.clone(), key.clone()),
        _ if options.auto_tls => {
            let hosts: Vec<String> = urls
                .iter()
                .map(|url| url.host().to_owned())
                .filter(|host| !host.is_empty())
                .collect();
            let directory = config.member.data_dir.join("fixtures").join(usage);
            let years = u32::try_from(options.self_signed_years).unwrap_or(u32::MAX);
            let made = tls::self_signed(&directory, &hosts, years, usage == "client")?;
            (made.cert_file, made.key_file)
        }
        _ => {
            let text = no_certificate(usage, secured, &config.listen.metrics_urls);
            let files = match usage {
                "peer" => ["peer-cert-file", "peer-key-file"],
                _ => ["cert-file", "key-file"],
            };
            let [certificate, key] = files.map(|option| config.settings.spelling(option));
            let problem = Diagnostic::critical(Code::InvalidSetting, text)
                .with_fix(format!("set both {certificate} and {key}"));
            return Err(Refusal::lasting(problem).into());
        }
    };
    let server = tls::Server::load(options.server_options(usage, (cert_file, key_file)));
    Ok(Some(server?))
}

/// What is missing to serve a URL with TLS, in etcd's words.
fn no_certificate(usage: &str, url: &Url, metrics: &[Url]) -> String {
    const CLIENT: &str = "TLS key/cert (--cert-file, --key-file) must be provided for";
    if usage == "peer" {
        let address = url.authority();
        return format!(
            "cannot listen on TLS for {address}: KeyFile and CertFile are not presented \
             (--peer-cert-file, --peer-key-file)"
        );
    }
    if metrics.contains(url) {
        format!("client {CLIENT} metrics secure url")
    } else {
        format!("{CLIENT} client url {url} with HTTPS scheme")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_certificate_errors_match_upstream() {
        let url = Url::parse("https://localhost:2").unwrap();
        assert_eq!(
            no_certificate("client", &url, &[]),
            "TLS key/cert (--cert-file, --key-file) must be provided for client url \
             https://localhost:2 with HTTPS scheme"
        );
        assert_eq!(
            no_certificate("client", &url, std::slice::from_ref(&url)),
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
        );
        let peer = no_certificate("peer", &url, &[]);
        let etcds = "cannot listen on TLS for localhost:2: KeyFile and CertFile are not presented";
        assert!(peer.starts_with(etcds), "{peer}");
    }
}
