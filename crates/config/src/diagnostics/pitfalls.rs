//! Settings with which a member starts, but which fail or endanger the cluster afterwards.

use std::path::{Path, PathBuf};

use crate::model::{Config, Tls};
use crate::problem::{Pitfall, Problem, ProblemKind};
use crate::process::host_root;
use etcd_base::types::MemberId;
use etcd_core::membership::{Member, Membership};
use etcd_pki::PkiStore;
use etcd_platform::net::Url;
use etcd_platform::tls::{self, Roots, ServerOptions};

pub const LOST_SETTINGS: &str = "this host was set up with etcd cluster, but the member's settings no longer have its certificates";
pub const REPAIR: &str =
    "run etcd cluster repair, and keep configuration management from overwriting the settings";

fn pitfall(kind: Pitfall, text: String, fix: String) -> Problem {
    Problem::of_kind(ProblemKind::Pitfall(kind), text, fix)
}

/// `stored`: this member's ID and the membership, if it has data. `unread`: files with settings
/// that its unit does not read.
pub fn find(
    config: &Config,
    stored: Option<(MemberId, &Membership)>,
    unread: &[PathBuf],
) -> Vec<Problem> {
    let own = stored.and_then(|(id, membership)| membership.member(id));
    if own.is_some_and(|own| has_lost_tls_settings(config, own)) {
        return vec![pitfall(
            Pitfall::PeerScheme,
            LOST_SETTINGS.to_owned(),
            REPAIR.to_owned(),
        )];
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
    found.extend(system_cas(config));
    found.extend(client_url_on_peer_port(config));
    found.extend(own.and_then(|own| peer_scheme(config, own)));
    found.extend(tls_peers(config, &others));
    found.extend(shared_client_urls(config, &others));
    found.extend(unread.iter().map(|path| unread_file(path)));
    found
}

/// Whether the settings of an enrolled host were overwritten, for example by configuration
/// management.
pub fn has_lost_tls_settings(config: &Config, own: &Member) -> bool {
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

fn rejected(by: &str, option: &str, file: &Path, reasons: &[String]) -> Option<Problem> {
    let has = |part| reasons.iter().any(|reason| reason.contains(part));
    let alternative = if has("unknown authority") && option.starts_with("peer-") {
        ", unless --peer-trusted-ca-file names the wrong CA"
    } else if has("is valid for") || has("SANs") {
        ", or correct the advertised URLs"
    } else {
        ""
    };
    let text = format!(
        "{by} will reject {}: {}",
        file.display(),
        reasons.join("; ")
    );
    let fix = format!("replace the certificate of --{option}{alternative}");
    (!reasons.is_empty()).then(|| pitfall(Pitfall::CertificateRejected, text, fix))
}

fn client_certificate(config: &Config) -> Vec<Problem> {
    let Some(options) = listener("client", &config.client_tls, &config.listen.client_urls) else {
        return Vec::new();
    };
    let hosts = tls_hosts(&config.cluster.advertise_client_urls);
    let reasons = tls::server_rejections(&options, &hosts, Roots::Unknown);
    Vec::from_iter(rejected(
        "clients",
        "cert-file",
        &options.cert_file,
        &reasons,
    ))
}

/// Assumes that the other members have the same CA file and restrictions.
fn peer_certificates(config: &Config, peer_urls: &[Url]) -> Vec<Problem> {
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
        Some(file) => rejected(by, "peer-client-cert-file", file, &as_client),
        None => {
            let more: Vec<_> = as_client
                .into_iter()
                .filter(|it| !as_server.contains(it))
                .collect();
            as_server.extend(more);
            None
        }
    };
    let of_server = rejected(by, "peer-cert-file", &options.cert_file, &as_server);
    of_server.into_iter().chain(of_client).collect()
}

/// For a member whose clients need credentials. [`find`] cannot know whether authentication is
/// enabled.
pub fn unauthenticated_peer_port(config: &Config) -> Option<Problem> {
    let (url, kind) = (
        config.unauthenticated_peer_url()?,
        Pitfall::PeerPortUnauthenticated,
    );
    let text = format!(
        "clients need credentials, but {url} accepts anyone; the peer port bypasses all permissions"
    );
    Some(pitfall(kind, text, kind.advice().to_owned()))
}

fn open_peer_port(config: &Config) -> Option<Problem> {
    if config.clients_need_certificates()
        && let Some(problem) = unauthenticated_peer_port(config)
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
    let fix = "use a separate CA for --peer-trusted-ca-file, or list the members in --peer-cert-allowed-cn";
    Some(pitfall(Pitfall::PeerPortOpen, text, fix.to_owned()))
}

/// Listeners that require certificates but have no CA file.
fn system_cas(config: &Config) -> Vec<Problem> {
    let listen = &config.listen;
    let client_urls = [&listen.client_urls[..], &listen.client_http_urls[..]].concat();
    let sides = [
        ("", listener("client", &config.client_tls, &client_urls)),
        (
            "peer-",
            listener("peer", &config.peer_tls, &listen.peer_urls),
        ),
    ];
    let problem = |(prefix, options): (&str, Option<ServerOptions>)| {
        options.filter(|it| it.client_cert_auth && it.trusted_ca_file.is_none())?;
        let text = format!(
            "--{prefix}client-cert-auth without a CA file accepts the certificates of every CA that this host trusts, including public ones"
        );
        let fix = format!("set --{prefix}trusted-ca-file to your own CA");
        Some(pitfall(Pitfall::SystemCasTrusted, text, fix))
    };
    sides.into_iter().filter_map(problem).collect()
}

fn client_url_on_peer_port(config: &Config) -> Option<Problem> {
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
        Some(config.settings.instruction(
            "advertise-client-urls",
            &etcd_platform::net::url::join(&urls),
        ))
    });
    Some(pitfall(
        Pitfall::ClientUrlOnPeerPort,
        format!(
            "--advertise-client-urls contains {url}, which is the peer port and serves no clients"
        ),
        corrected.unwrap_or_else(|| "advertise a URL of --listen-client-urls".to_owned())
            + ", and restart etcd",
    ))
}

fn peer_scheme(config: &Config, own: &Member) -> Option<Problem> {
    let listening = &config.listen.peer_urls;
    let is_served = |url: &Url| listening.iter().any(|it| it.is_tls() == url.is_tls());
    if urls(&own.peer_urls).iter().any(is_served) {
        return None;
    }
    let join = etcd_platform::net::url::join;
    Some(pitfall(
        Pitfall::PeerScheme,
        format!(
            "the other members connect to {}, but this member listens on {}",
            own.peer_urls.join(","),
            join(listening)
        ),
        if config.is_enrolled() {
            "run etcd cluster repair; if etcd cluster secure was interrupted, repeat it".to_owned()
        } else if !listening.iter().any(Url::is_tls)
            && own.peer_urls.join(",") == join(&config.cluster.advertise_peer_urls)
        {
            "write https:// in --listen-peer-urls, and restart etcd".to_owned()
        } else {
            format!(
                "before the restart, run etcdctl member update {:x} --peer-urls={}; to enable TLS without losing quorum, use etcd \
                 cluster secure",
                own.id,
                if listening.iter().any(Url::is_tls) {
                    join(&config.cluster.advertise_peer_urls).replace("http:", "https:")
                } else {
                    join(&config.cluster.advertise_peer_urls)
                }
            )
        },
    ))
}

fn tls_peers(config: &Config, others: &[&Member]) -> Option<Problem> {
    let tls = &config.peer_tls;
    let is_prepared = tls.auto_tls || tls.cert_file.is_some() || tls.trusted_ca_file.is_some();
    let needs_tls = |member: &&&Member| urls(&member.peer_urls).iter().all(Url::is_tls);
    let member = others.iter().find(needs_tls).filter(|_| !is_prepared)?;
    Some(pitfall(
        Pitfall::PeerScheme,
        format!(
            "{} requires TLS, but this member has no peer certificate or CA",
            member.peer_urls.join(",")
        ),
        "set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file".to_owned(),
    ))
}

fn shared_client_urls(config: &Config, others: &[&Member]) -> Option<Problem> {
    let mut own = config
        .cluster
        .advertise_client_urls
        .iter()
        .map(Url::to_string);
    let (url, other) = own.find_map(|url| {
        let other = others.iter().find(|it| it.client_urls.contains(&url))?;
        Some((url, other))
    })?;
    Some(pitfall(
        Pitfall::SharedClientUrl,
        format!(
            "member {} also advertises {url}, so clients and health checks cannot tell the two apart",
            other.name
        ),
        "set --advertise-client-urls to each member's own address".to_owned(),
    ))
}

fn unread_file(path: &Path) -> Problem {
    let path = path.display();
    pitfall(
        Pitfall::SettingsNotRead,
        format!("{path} sets ETCD_* variables, but it is not an EnvironmentFile of the unit"),
        format!(
            "if you want them, add EnvironmentFile={path} with systemctl edit. Then repeat etcd config check --unit before any restart, \
             because a member starts empty if that file names another data directory"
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
            let found = find(&config, Some((MemberId(1), &membership)), &[]);
            found
                .iter()
                .map(|it| format!("{}: {}", it.kind.label(), it.text))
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
            matches!(&of_system[..], [first, second] if first.contains("unknown authority")
                && second.starts_with("system-cas-trusted: --peer-client-cert-auth")),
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
                "--trusted-ca-file= --client-cert-auth",
                "system-cas-trusted: --client-cert-auth",
            ),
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
