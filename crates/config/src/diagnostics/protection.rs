//! Detects authentication or encryption that is configured, but silently disabled by a URL scheme
//! or another option.
//!
//! A TLS listener that would admit strangers although it is told to verify certificates is an
//! error. The rest are warnings, because a URL shows that it has no TLS, and because members can
//! only change to verified peer certificates together.

use crate::model::{Config, Tls};
use crate::settings::Settings;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};
use etcd_platform::logging::Line;
use etcd_platform::net::Url;

/// The options for the connections of clients, or of other members.
struct Side {
    /// The field of etcd's log lines that names the URL.
    field: &'static str,
    /// The URL schemes in use.
    schemes: &'static str,
    client_cert_auth: &'static str,
    /// Options that only matter if certificates are verified.
    restrictions: [&'static str; 4],
    auto_tls: &'static str,
    trusted_ca_file: &'static str,
    fix: &'static str,
}

const CLIENT: Side = Side {
    field: "client-url",
    schemes: "http or unix",
    client_cert_auth: "client-cert-auth",
    restrictions: [
        "client-cert-allowed-cn",
        "client-cert-allowed-hostname",
        "client-crl-file",
        "trusted-ca-file",
    ],
    auto_tls: "auto-tls",
    trusted_ca_file: "trusted-ca-file",
    fix: "write https:// in listen-client-urls and advertise-client-urls",
};

const PEER: Side = Side {
    field: "peer-url",
    schemes: "HTTP",
    client_cert_auth: "peer-client-cert-auth",
    restrictions: [
        "peer-cert-allowed-cn",
        "peer-cert-allowed-hostname",
        "peer-crl-file",
        "peer-trusted-ca-file",
    ],
    auto_tls: "peer-auto-tls",
    trusted_ca_file: "peer-trusted-ca-file",
    fix: "write https:// in listen-peer-urls; if the registered peer URLs have http://, change them with etcdctl member update",
};

/// A URL that lacks what the options ask for.
struct Open<'a> {
    side: &'static Side,
    url: &'a Url,
    /// Everyone may connect, although clients should need a certificate. Otherwise only encryption
    /// is missing.
    lacks_authentication: bool,
}

impl Config {
    /// Whether a client listener requires certificates.
    pub fn clients_need_certificates(&self) -> bool {
        let mut urls = self
            .listen
            .client_urls
            .iter()
            .chain(&self.listen.client_http_urls);
        verifies_certificates(&self.client_tls) && urls.any(Url::is_tls)
    }

    /// The first peer URL at which anyone on the network, or on this host, can connect.
    pub(crate) fn unauthenticated_peer_url(&self) -> Option<&Url> {
        let is_protected =
            |url: &Url| url.is_unix() || (url.is_tls() && verifies_certificates(&self.peer_tls));
        self.listen.peer_urls.iter().find(|url| !is_protected(url))
    }

    /// What is open although options ask for certificates, for the status line:
    /// `NO CLIENT AUTH at http://0.0.0.0:2379: write https:// in …`.
    pub fn unprotected(&self) -> Option<Diagnostic> {
        let open = open_urls(self);
        let named = |what: &str, lacks_authentication: bool| {
            let these = open.iter();
            let these = these.filter(|open| open.lacks_authentication == lacks_authentication);
            let urls: Vec<_> = these.map(|open| open.url.to_string()).collect();
            (!urls.is_empty()).then(|| format!("{what} at {}", urls.join(" ")))
        };
        let texts = [named("NO CLIENT AUTH", true), named("NO TLS", false)];
        let texts: Vec<_> = texts.into_iter().flatten().collect();
        let fix = open.first()?.fix();
        let text = format!("{}: {fix}", texts.join(", "));
        Some(Diagnostic::warning(Code::Unprotected, text))
    }
}

fn verifies_certificates(tls: &Tls) -> bool {
    tls.cert_file.is_some() && (tls.client_cert_auth || tls.trusted_ca_file.is_some())
}

/// The settings with which a member does not start.
pub fn errors(config: &Config) -> Vec<Diagnostic> {
    let has_peer_tls = config.listen.peer_urls.iter().any(Url::is_tls);
    let errors = [
        public_cas(&CLIENT, &config.client_tls, config).filter(|_| has_client_tls(config)),
        public_cas(&PEER, &config.peer_tls, config).filter(|_| has_peer_tls),
        unverified_clients(config),
    ];
    errors.into_iter().flatten().collect()
}

/// The metrics port has the TLS settings of the client port.
fn has_client_tls(config: &Config) -> bool {
    let listen = &config.listen;
    let urls = listen.client_urls.iter().chain(&listen.client_http_urls);
    urls.chain(&listen.metrics_urls).any(Url::is_tls)
}

/// Without a CA file, certificates are verified with the system's CAs.
fn public_cas(side: &Side, tls: &Tls, config: &Config) -> Option<Diagnostic> {
    let names = [&tls.allowed_cns[..], &tls.allowed_hostnames[..]].concat();
    // The empty name is that of every certificate without a common name.
    let is_restricted = !names.is_empty() && !names.contains(&String::new());
    if !tls.client_cert_auth || tls.trusted_ca_file.is_some() || is_restricted {
        return None;
    }
    let (settings, option) = (&config.settings, side.client_cert_auth);
    let text =
        format!("--{option} without a CA file would admit the certificates of every public CA");
    let ca = settings.spelling(side.trusted_ca_file);
    let fix = Fix::from(format!("set {ca} to your own CA")).remarking(
        "to trust the system's CAs on purpose, set it to their bundle, such as /etc/ssl/certs/ca-certificates.crt or \
         /etc/pki/tls/certs/ca-bundle.crt",
    );
    Some(
        Diagnostic::critical(Code::Unprotected, text)
            .with_fix(fix)
            .about(settings.subject(&[option])),
    )
}

/// An option restricts the certificates of clients, but nobody would be asked for one.
fn unverified_clients(config: &Config) -> Option<Diagnostic> {
    let (settings, tls) = (&config.settings, &config.client_tls);
    if !has_client_tls(config) || tls.client_cert_auth || tls.trusted_ca_file.is_some() {
        return None;
    }
    let has_names = |option: &&'static str| settings.texts(option).iter().any(|it| !it.is_empty());
    let mut lists = ["client-cert-allowed-cn", "client-cert-allowed-hostname"].into_iter();
    let option = Some(CLIENT.client_cert_auth).filter(|option| settings.bool(option));
    let option = option.or_else(|| lists.find(has_names))?;
    let [given, certificate, key, ca] =
        [option, "cert-file", "key-file", "trusted-ca-file"].map(|it| settings.spelling(it));
    let (reason, fix) = if tls.auto_tls && tls.cert_file.is_none() {
        (
            "with --auto-tls",
            format!("set {certificate}, {key} and {ca}"),
        )
    } else {
        ("without a CA file", format!("set {ca} to your own CA"))
    };
    let text = format!(
        "--{option} has no effect {reason}, so clients without a certificate would be admitted"
    );
    let fix = Fix::from(fix).remarking(format!("to admit them on purpose, remove {given}"));
    Some(
        Diagnostic::critical(Code::Unprotected, text)
            .with_fix(fix)
            .about(settings.subject(&[option])),
    )
}

/// A warning about everything that is open.
pub(crate) fn warnings(config: &Config) -> Vec<Line> {
    let mut lines: Vec<_> = open_urls(config).iter().map(Open::line).collect();
    lines.extend(without_effect(&PEER, &config.peer_tls, &config.settings));
    if unverified_clients(config).is_none() {
        lines.extend(without_effect(
            &CLIENT,
            &config.client_tls,
            &config.settings,
        ));
    }
    let peer = &config.peer_tls;
    if peer.client_cert_file.is_some() != peer.client_key_file.is_some() {
        let text =
            "--peer-client-cert-file and --peer-client-key-file are ignored unless both are set";
        lines.push(Line::warn(text).with("fix", "set both or none"));
    }
    lines
}

fn open_urls(config: &Config) -> Vec<Open<'_>> {
    let listen = &config.listen;
    let clients = listen.client_urls.iter().chain(&listen.client_http_urls);
    // For the others, see `unverified_clients`.
    let clients = clients.filter(|url| !url.is_tls());
    let clients = clients.map(|url| (&CLIENT, &config.client_tls, url));
    let peers = listen.peer_urls.iter();
    let peers = peers.map(|url| (&PEER, &config.peer_tls, url));
    let open = |(side, tls, url): (&'static Side, &Tls, _)| {
        let lacks_authentication = config.settings.bool(side.client_cert_auth);
        let is_open = if Url::is_tls(url) {
            // With a self-signed certificate, a member verifies no other certificate.
            lacks_authentication && tls.auto_tls && tls.cert_file.is_none()
        } else {
            lacks_authentication || tls.auto_tls || tls.cert_file.is_some()
        };
        is_open.then_some(Open {
            side,
            url,
            lacks_authentication,
        })
    };
    peers.chain(clients).filter_map(open).collect()
}

impl Open<'_> {
    fn fix(&self) -> &'static str {
        if self.url.is_tls() {
            "use CA-signed certificates"
        } else {
            self.side.fix
        }
    }

    /// etcd's line, where it has one, with a remedy.
    fn line(&self) -> Line {
        let (side, url) = (self.side, self.url);
        let (schemes, option) = (side.schemes, side.client_cert_auth);
        let text = if url.is_tls() {
            format!(
                "--{option} is ignored: with --{} certificates are not verified",
                side.auto_tls
            )
        } else if self.lacks_authentication {
            format!(
                "scheme is {schemes} while --{option} is enabled; ignoring client cert auth for this URL"
            )
        } else {
            format!(
                "scheme is {schemes} while key and cert files are present; ignoring key and cert files"
            )
        };
        let line = Line::warn(text).display(side.field, url);
        line.with("fix", self.fix())
    }
}

/// Restrictions on certificates that are not required.
fn without_effect(side: &Side, tls: &Tls, settings: &Settings) -> Option<Line> {
    if tls.client_cert_auth || tls.trusted_ca_file.is_some() {
        return None;
    }
    let mut restrictions = side.restrictions.into_iter();
    let given = restrictions.find(|name| !settings.is_default(name))?;
    let text = format!("--{given} is ignored: client certificates are not required");
    let fix = if tls.auto_tls && tls.cert_file.is_none() {
        format!("use CA-signed certificates instead of {}", side.auto_tls)
    } else {
        format!("set {} and a CA", side.client_cert_auth)
    };
    Some(Line::warn(text).with("fix", fix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config_of as config;

    #[test]
    fn no_tls_listener_admits_strangers_although_it_is_told_to_verify_them() {
        let client =
            "--listen-client-urls=https://localhost:1 --advertise-client-urls=https://localhost:1";
        let (peer, metrics) = (
            "--listen-peer-urls=https://localhost:2",
            "--listen-metrics-urls=https://localhost:3",
        );
        let http = "--listen-client-http-urls=https://localhost:4";
        let public = "--client-cert-auth without a CA file";
        for (urls, flags, expected) in [
            (client, "--client-cert-auth", public),
            (metrics, "--client-cert-auth", public),
            (
                http,
                "--client-cert-auth --advertise-client-urls=http://localhost:1",
                public,
            ),
            (
                client,
                "--client-cert-auth --peer-cert-allowed-cn=a",
                public,
            ),
            (
                client,
                "--client-cert-auth --client-cert-allowed-hostname=a,",
                public,
            ),
            (
                client,
                "--client-cert-auth --client-cert-allowed-hostname=a",
                "",
            ),
            (client, "--client-cert-auth --trusted-ca-file=ca", ""),
            (client, "--peer-client-cert-auth", ""),
            (
                peer,
                "--peer-client-cert-auth",
                "--peer-client-cert-auth without",
            ),
            (peer, "--peer-client-cert-auth --peer-cert-allowed-cn=a", ""),
            (peer, "--peer-client-cert-auth --peer-auto-tls", ""),
            (peer, "--client-cert-auth", ""),
            (
                client,
                "--client-cert-auth --auto-tls --trusted-ca-file=ca",
                "no effect with --auto-tls",
            ),
            (
                client,
                "--client-cert-allowed-hostname=a",
                "no effect without a CA file",
            ),
            (client, "--auto-tls", ""),
        ] {
            let words = Vec::from_iter(urls.split(' ').chain(flags.split(' ')).map(str::to_owned));
            let text = String::from_iter(errors(&config(&words)).iter().map(ToString::to_string));
            assert!(
                text.contains(expected) && text.is_empty() == expected.is_empty(),
                "{words:?}: {text}"
            );
        }
    }
}
