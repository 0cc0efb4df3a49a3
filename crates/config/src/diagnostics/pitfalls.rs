//! Settings with which a member starts, but which fail or endanger the cluster afterwards.

use std::path::{Path, PathBuf};

use crate::advice::member_command;
use crate::model::{Config, Tls};
use crate::process::host_root;
use crate::settings::Settings;
use crate::sources::SETTINGS_FILE;
use etcd_base::types::MemberId;
use etcd_core::membership::{Member, Membership};
use etcd_pki::PkiStore;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};
use etcd_platform::net::Url;
use etcd_platform::tls::{self, Rejection, Roots, ServerOptions};

pub(crate) const LOST_SETTINGS: &str = "this host was set up with etcd cluster, but the member's settings no longer have its certificates";

fn pitfall(code: Code, text: String, fix: impl Into<Fix>) -> Diagnostic {
    Diagnostic::warning(code, text).with_fix(fix)
}

fn repair() -> Fix {
    Fix::run(&["etcd", "cluster", "repair"])
}

/// The error of a member that [`is_locked_out`].
pub fn lost_settings(settings: &Settings) -> Diagnostic {
    if let Some(problem) = yaml_on_enrolled_host(settings) {
        return problem;
    }
    let fix = repair().remarking("keep configuration management from overwriting the settings");
    Diagnostic::critical(Code::SettingsLost, LOST_SETTINGS).with_fix(fix)
}

/// Why the member of an enrolled host lacks its settings, if it reads a YAML file.
pub fn yaml_on_enrolled_host(settings: &Settings) -> Option<Diagnostic> {
    let file = settings.yaml_file()?.display();
    let text = format!(
        "the member reads the YAML file {file}, and so ignores the variables that etcd cluster sets"
    );
    let fix = format!(
        "remove ETCD_CONFIG_FILE or --config-file, and move the YAML file's settings to {SETTINGS_FILE}"
    );
    Some(Diagnostic::critical(Code::SettingsLost, text).with_fix(fix))
}

/// `stored`: this member's ID and the membership, if it has data. `unread`: files with settings
/// that its unit does not read.
pub fn diagnose(
    config: &Config,
    stored: Option<(MemberId, &Membership)>,
    unread: &[PathBuf],
) -> Vec<Diagnostic> {
    let own = stored.and_then(|(id, membership)| membership.member(id));
    if own.is_some_and(|own| has_lost_tls_settings(config, own)) {
        return vec![Diagnostic {
            code: Code::PeerScheme,
            ..lost_settings(&config.settings).critical_if(false)
        }];
    }
    let members = stored
        .into_iter()
        .flat_map(|(_, membership)| membership.members());
    let others: Vec<_> = members
        .filter(|it| Some(it.id) != own.map(|own| own.id))
        .collect();
    let registered = own.map(|own| urls(&own.peer_urls));
    let peer_urls = registered
        .as_ref()
        .unwrap_or(&config.cluster.advertise_peer_urls);
    let mut found = client_certificate(config);
    found.extend(peer_certificates(config, peer_urls));
    found.extend(open_peer_port(config));
    found.extend(client_url_on_peer_port(config));
    found.extend(own.and_then(|own| peer_scheme(config, own)));
    found.extend(tls_peers(config, &others));
    found.extend(shared_client_urls(config, &others));
    found.extend(unread.iter().map(|path| unread_file(path)));
    found
}

/// Whether the settings of an enrolled host were overwritten, for example by configuration
/// management.
pub(crate) fn has_lost_tls_settings(config: &Config, own: &Member) -> bool {
    let has_tls = config.peer_tls.auto_tls || config.peer_tls.cert_file.is_some();
    !has_tls
        && urls(&own.peer_urls).iter().all(Url::is_tls)
        && PkiStore::below(&host_root()).directory().exists()
}

/// Whether such a member could not reach any other.
pub fn is_locked_out(config: &Config, id: MemberId, membership: &Membership) -> bool {
    let needs_tls = |member: &Member| urls(&member.peer_urls).iter().all(Url::is_tls);
    membership.members().count() > 1
        && membership.members().all(needs_tls)
        && membership
            .member(id)
            .is_some_and(|own| has_lost_tls_settings(config, own))
}

fn urls(texts: &[String]) -> Vec<Url> {
    texts.iter().flat_map(|text| Url::parse(text)).collect()
}

fn tls_hosts(urls: &[Url]) -> Vec<&str> {
    let secure = urls.iter().filter(|url| url.is_tls() && !url.is_unix());
    secure.map(Url::host).collect()
}

/// The options of a listener, if it uses TLS with the operator's certificate.
fn listener(usage: &'static str, tls: &Tls, urls: &[Url]) -> Option<ServerOptions> {
    let files = tls.cert_file.clone().zip(tls.key_file.clone());
    let files = files.filter(|_| urls.iter().any(Url::is_tls))?;
    Some(tls.server_options(usage, files))
}

fn rejected(
    settings: &Settings,
    by: &str,
    option: &'static str,
    file: &Path,
    reasons: &[Rejection],
) -> Option<Diagnostic> {
    let mut options = vec![option];
    let alternative =
        if reasons.iter().any(Rejection::is_unknown_authority) && option.starts_with("peer-") {
            options.push("peer-trusted-ca-file");
            format!(
                ", unless {} names the wrong CA",
                settings.spelling(options[1])
            )
        } else if reasons.iter().any(Rejection::is_about_host) {
            ", or correct the advertised URLs".to_owned()
        } else {
            String::new()
        };
    let text = format!(
        "{by} will reject {}: {}",
        file.display(),
        Vec::from_iter(reasons.iter().map(Rejection::to_string)).join("; ")
    );
    let mut fix = format!(
        "replace the certificate of {}{alternative}",
        settings.spelling(option)
    );
    // The list is this member's own, and is more often wrong than the certificate.
    if reasons.contains(&Rejection::NotAllowed) {
        let lists = ["peer-cert-allowed-cn", "peer-cert-allowed-hostname"];
        let [names, hosts] = lists.map(|it| settings.spelling(it));
        fix = format!(
            "list the names that the members' certificates have in {names} or {hosts}, or {fix}"
        );
        options.extend(lists);
    }
    let problem = pitfall(Code::CertificateRejected, text, fix);
    (!reasons.is_empty()).then(|| problem.about(settings.subject(&options)))
}

/// Replaces the fix for a certificate that the host's agent issues, and would overwrite.
fn reissue(
    config: &Config,
    options: &ServerOptions,
    hosts: &[&str],
    problem: Diagnostic,
) -> Diagnostic {
    let directory = config.peer_tls.cert_file.as_deref().and_then(Path::parent);
    let is_restricted =
        !options.allowed_common_names.is_empty() || !options.allowed_host_names.is_empty();
    if !config.is_enrolled() || options.cert_file.parent() != directory || is_restricted {
        return problem;
    }
    let missing = hosts.iter().filter(|host| {
        let reasons = tls::server_rejections(options, &[host], Roots::Unknown);
        reasons.iter().any(Rejection::is_about_host)
    });
    let names = Vec::from_iter(missing.flat_map(|host| ["--san", host]));
    problem.with_fix(match names[..] {
        [] => repair(),
        _ => Fix::run(&[&["etcd", "cluster", "init"], &names[..]].concat())
            .only("if the advertised URLs are right")
            .remarking("otherwise correct them"),
    })
}

fn client_certificate(config: &Config) -> Vec<Diagnostic> {
    let Some(options) = listener("client", &config.client_tls, &config.listen.client_urls) else {
        return Vec::new();
    };
    let hosts = tls_hosts(&config.cluster.advertise_client_urls);
    let reasons = tls::server_rejections(&options, &hosts, Roots::Unknown);
    let problem = rejected(
        &config.settings,
        "clients",
        "cert-file",
        &options.cert_file,
        &reasons,
    );
    Vec::from_iter(problem.map(|it| reissue(config, &options, &hosts, it)))
}

/// Assumes that the other members have the same CA file and restrictions.
fn peer_certificates(config: &Config, peer_urls: &[Url]) -> Vec<Diagnostic> {
    let Some(options) = listener("peer", &config.peer_tls, &config.listen.peer_urls) else {
        return Vec::new();
    };
    let roots = options
        .trusted_ca_file
        .as_deref()
        .map_or(Roots::System, Roots::File);
    let hosts = tls_hosts(peer_urls);
    let mut as_server = tls::server_rejections(&options, &hosts, roots);
    let separate = config.peer_tls.client_cert_file.as_ref();
    let as_client =
        tls::client_rejections(separate.unwrap_or(&options.cert_file), &options, &hosts);
    let by = "the other members";
    let of_client = match separate {
        Some(file) => rejected(
            &config.settings,
            by,
            "peer-client-cert-file",
            file,
            &as_client,
        ),
        None => {
            let more: Vec<_> = as_client
                .into_iter()
                .filter(|it| !as_server.contains(it))
                .collect();
            as_server.extend(more);
            None
        }
    };
    let of_server = rejected(
        &config.settings,
        by,
        "peer-cert-file",
        &options.cert_file,
        &as_server,
    );
    let of_server = of_server.map(|it| reissue(config, &options, &hosts, it));
    of_server.into_iter().chain(of_client).collect()
}

/// For a member whose clients need credentials. [`diagnose`] cannot know whether authentication is
/// enabled.
pub fn peer_port_without_authentication(config: &Config) -> Option<Diagnostic> {
    let url = config.unauthenticated_peer_url()?;
    let text = format!(
        "clients need credentials, but {url} accepts anyone; the peer port bypasses all permissions"
    );
    let fix = format!(
        "run etcd cluster secure, or {} and use only https:// peer URLs",
        set_peer_files(&config.settings)
    );
    Some(pitfall(Code::PeerPortUnauthenticated, text, fix))
}

fn set_peer_files(settings: &Settings) -> String {
    let options = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"];
    let [certificate, key, ca] = options.map(|option| settings.spelling(option));
    format!("set {certificate}, {key} and {ca}")
}

fn open_peer_port(config: &Config) -> Option<Diagnostic> {
    if config.clients_need_certificates()
        && let Some(problem) = peer_port_without_authentication(config)
    {
        return Some(problem);
    }
    let options = listener("peer", &config.peer_tls, &config.listen.peer_urls)?;
    let client_ca = config.client_tls.trusted_ca_file.as_ref()?;
    if !options.allowed_common_names.is_empty() || !options.allowed_host_names.is_empty() {
        return None;
    }
    let text = format!(
        "the peer port accepts the certificates of applications, because it trusts their CA ({}); the peer port bypasses all \
         permissions",
        tls::shared_authority(&options, client_ca)?
    );
    let options = ["peer-trusted-ca-file", "peer-cert-allowed-cn"];
    let [ca, names] = options.map(|option| config.settings.spelling(option));
    let fix = format!("use a separate CA for {ca}, or list the members in {names}");
    Some(pitfall(Code::PeerPortOpen, text, fix).about(config.settings.subject(&options)))
}

fn client_url_on_peer_port(config: &Config) -> Option<Diagnostic> {
    let port = |url: &Url| Some(url.host_port().filter(|_| !url.is_unix())?.1.to_owned());
    let has_port = |urls: &[Url], url: &Url| {
        port(url).is_some() && urls.iter().any(|it| port(it) == port(url))
    };
    let (listen, cluster) = (&config.listen, &config.cluster);
    let url = cluster.advertise_client_urls.iter().find(|url| {
        let is_advertised_for_peers = cluster
            .advertise_peer_urls
            .iter()
            .any(|it| it.authority() == url.authority());
        !has_port(&listen.client_urls, url)
            && (is_advertised_for_peers || has_port(&listen.peer_urls, url))
    })?;
    let corrected = listen.client_urls.iter().find_map(|listener| {
        let served = listener.with_host(url.authority().rsplit_once(':')?.0, &port(listener)?);
        let urls = cluster.advertise_client_urls.iter();
        let urls = Vec::from_iter(
            urls.map(|other| if other == url { &served } else { other })
                .cloned(),
        );
        Some(config.settings.assign(
            "advertise-client-urls",
            &etcd_platform::net::url::join(&urls),
        ))
    });
    let settings = &config.settings;
    let text = format!(
        "--advertise-client-urls contains {url}, which is the peer port and serves no clients"
    );
    let fix = corrected.unwrap_or_else(|| {
        format!(
            "advertise a URL of {}",
            settings.spelling("listen-client-urls")
        )
        .into()
    });
    let problem = pitfall(
        Code::ClientUrlOnPeerPort,
        text,
        fix.then(settings.restart()),
    );
    Some(problem.about(settings.subject(&["advertise-client-urls"])))
}

fn peer_scheme(config: &Config, own: &Member) -> Option<Diagnostic> {
    let listening = &config.listen.peer_urls;
    let is_served = |url: &Url| listening.iter().any(|it| it.is_tls() == url.is_tls());
    if urls(&own.peer_urls).iter().any(is_served) {
        return None;
    }
    let join = etcd_platform::net::url::join;
    let text = format!(
        "the other members connect to {}, but this member listens on {}",
        own.peer_urls.join(","),
        join(listening)
    );
    let (settings, advertised) = (&config.settings, join(&config.cluster.advertise_peer_urls));
    let has_tls = listening.iter().any(Url::is_tls);
    let fix = if config.is_enrolled() {
        repair().remarking("if etcd cluster secure was interrupted, repeat it")
    } else if !has_tls && own.peer_urls.join(",") == advertised {
        let secure = join(listening).replace("http:", "https:");
        settings
            .assign("listen-peer-urls", &secure)
            .then(settings.restart())
    } else {
        let urls = if has_tls {
            advertised.replace("http:", "https:")
        } else {
            advertised
        };
        // The running member may not serve the scheme of the new settings yet.
        let endpoint = own.client_urls.first().cloned();
        let endpoint = endpoint.unwrap_or_else(|| config.own_endpoint());
        member_command(&endpoint, &["update", &format!("{:x}", own.id)], &urls)
            .only("if the change is intended, and before the restart")
            .remarking("to enable TLS without losing quorum, use etcd cluster secure")
    };
    Some(pitfall(Code::PeerScheme, text, fix).about(settings.subject(&["listen-peer-urls"])))
}

fn tls_peers(config: &Config, others: &[&Member]) -> Option<Diagnostic> {
    let tls = &config.peer_tls;
    let is_prepared = tls.auto_tls || tls.cert_file.is_some() || tls.trusted_ca_file.is_some();
    let needs_tls = |member: &&&Member| urls(&member.peer_urls).iter().all(Url::is_tls);
    let member = others.iter().find(needs_tls).filter(|_| !is_prepared)?;
    Some(pitfall(
        Code::PeerScheme,
        format!(
            "{} requires TLS, but this member has no peer certificate or CA",
            member.peer_urls.join(",")
        ),
        set_peer_files(&config.settings),
    ))
}

fn shared_client_urls(config: &Config, others: &[&Member]) -> Option<Diagnostic> {
    let mut own = config
        .cluster
        .advertise_client_urls
        .iter()
        .map(Url::to_string);
    let (url, other) = own.find_map(|url| {
        let other = others.iter().find(|it| it.client_urls.contains(&url))?;
        Some((url, other))
    })?;
    let option = "advertise-client-urls";
    let problem = pitfall(
        Code::SharedClientUrl,
        format!(
            "member {} also advertises {url}, so clients and health checks cannot tell the two apart",
            other.name
        ),
        format!(
            "set {} to each member's own address",
            config.settings.spelling(option)
        ),
    );
    Some(problem.about(config.settings.subject(&[option])))
}

fn unread_file(path: &Path) -> Diagnostic {
    let path = path.display();
    pitfall(
        Code::SettingsNotRead,
        format!("{path} sets ETCD_* variables, but it is not an EnvironmentFile of the unit"),
        format!(
            "if you want them, add EnvironmentFile={path} with systemctl edit, and repeat etcd config check --unit before a restart"
        ),
    )
}

#[cfg(test)]
mod tests {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
    };

    use super::*;
    use crate::tests::config_of as config;

    /// `ca` and `peer-ca`, and certificates for 10.0.0.1 that are named after their flaw.
    fn certificates() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let write =
            |name: &str, pem: String| std::fs::write(directory.path().join(name), pem).unwrap();
        let [ca, peer_ca] = ["ca", "peer-ca"].map(|name| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let authority =
                CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
            write(name, authority.pem());
            authority
        });
        type PemDefect = fn(&mut CertificateParams);
        let defects: [(&str, PemDefect); 7] = [
            ("good", |_| {}),
            ("of-ca", |_| {}),
            ("expired", |it| it.not_after = date_time_ymd(2001, 1, 1)),
            ("early", |it| it.not_before = date_time_ymd(3001, 1, 1)),
            ("server-only", |it| {
                it.extended_key_usages = vec![ServerAuth]
            }),
            ("client-only", |it| {
                it.extended_key_usages = vec![ClientAuth]
            }),
            ("elsewhere", |it| {
                *it = CertificateParams::new(["10.0.0.9".to_owned()]).unwrap()
            }),
        ];
        for (name, defect) in defects {
            let mut params = CertificateParams::new(["10.0.0.1".to_owned()]).unwrap();
            defect(&mut params);
            let issuer = if name == "of-ca" { &ca } else { &peer_ca };
            write(
                name,
                params
                    .signed_by(&KeyPair::generate().unwrap(), issuer)
                    .unwrap()
                    .pem(),
            );
        }
        directory
    }

    #[test]
    fn each_mistake_is_named_and_a_correct_setup_is_not() {
        let directory = certificates();
        let correct = "--name=a --listen-client-urls=https://10.0.0.1:1 --advertise-client-urls=https://10.0.0.1:1 \
            --listen-peer-urls=https://10.0.0.1:2 --initial-advertise-peer-urls=https://10.0.0.1:2 --cert-file=@of-ca --key-file=@key \
            --trusted-ca-file=@ca --peer-cert-file=@good --peer-key-file=@key --peer-trusted-ca-file=@peer-ca";
        let member = |id, peer_url: &str, client_url: &str| Member {
            id,
            peer_urls: vec![peer_url.to_owned()],
            client_urls: vec![client_url.to_owned()],
            ..Member::default()
        };
        let membership: Membership = [
            member(1, "https://10.0.0.1:2", ""),
            member(2, "https://10.0.0.2:2", "http://x:1"),
        ]
        .into_iter()
        .collect();
        let found = |flags: &str| {
            let flags = format!("{correct} {flags}")
                .replace('@', &format!("{}/", directory.path().display()));
            let config = config(
                &flags
                    .split_whitespace()
                    .map(str::to_owned)
                    .collect::<Vec<_>>(),
            );
            let found = diagnose(&config, Some((MemberId(1), &membership)), &[]);
            found
                .iter()
                .map(|it| format!("{}: {}", it.code, it.text))
                .collect::<Vec<_>>()
        };
        let one_ca = "--peer-cert-file=@of-ca --peer-trusted-ca-file=@ca";
        assert_eq!(found(""), [""; 0]);
        assert_eq!(
            found(
                "--peer-cert-file=@server-only --peer-client-cert-file=@client-only --peer-client-key-file=@key"
            ),
            [""; 0]
        );
        assert_eq!(
            found(&format!("{one_ca} --peer-cert-allowed-hostname=10.0.0.1")),
            [""; 0]
        );
        // The system does not trust this test's CA.
        let of_system = found("--peer-trusted-ca-file= --peer-client-cert-auth");
        assert!(
            matches!(&of_system[..], [only] if only.contains("unknown authority")),
            "{of_system:?}"
        );
        for (flags, expected) in [
            ("--cert-file=@expired", "is after 2001"),
            ("--cert-file=@client-only", "lacks serverAuth"),
            ("--cert-file=@elsewhere", "valid for 10.0.0.9, not 10.0.0.1"),
            ("--peer-cert-file=@early", "is before 3001"),
            ("--peer-cert-file=@server-only", "lacks clientAuth"),
            ("--peer-cert-file=@of-ca", "unknown authority"),
            ("--peer-cert-allowed-cn=other", "none of the allowed"),
            (
                "--peer-client-cert-file=@elsewhere --peer-client-key-file=@key",
                "connects from 10.0.0.1",
            ),
            (one_ca, "peer-port-open"),
            (
                "--advertise-client-urls=https://10.0.0.1:2",
                "client-url-on-peer-port",
            ),
            ("--advertise-client-urls=http://x:1", "shared-client-url"),
            (
                "--listen-peer-urls=https://10.0.0.1:2,http://127.0.0.1:3",
                "peer-port-unauthenticated",
            ),
            (
                "--listen-peer-urls=http://10.0.0.1:2 --trusted-ca-file=",
                "peer-scheme: the other members connect to https",
            ),
        ] {
            let found = found(flags);
            assert!(
                matches!(&found[..], [only] if only.contains(expected)),
                "{flags}: {found:?}"
            );
        }
    }
}
