//! How this member connects to other members.

use std::net::IpAddr;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};

use crate::model::Config;
use etcd_platform::net::HttpOptions;
use etcd_platform::tls;

/// Time to connect, in addition to an election timeout.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Bounds of the idle connections kept per member. The upper one is etcd's.
const IDLE_CONNECTIONS_MIN: u64 = 8;
const IDLE_CONNECTIONS_MAX: u64 = 1024;
/// A member accepts one peer connection per 16 file descriptors, so idle ones must leave room for
/// those of all others.
const DESCRIPTORS_PER_IDLE_CONNECTION: u64 = 256;

/// Options for all connections to other members. With `--peer-auto-tls`, the listeners must already
/// have generated the certificate.
pub fn peer_http_options(config: &Config) -> Result<HttpOptions, tls::TlsError> {
    http_options(config, None)
}

/// The options for the run in which a member bootstraps or joins. As in etcd, only then must
/// members that are found in DNS, and have no CA of their own, have certificates for the domain.
pub fn bootstrap_http_options(config: &Config) -> Result<HttpOptions, tls::TlsError> {
    http_options(config, certified_domain(config))
}

fn certified_domain(config: &Config) -> Option<String> {
    let domain = &config.cluster.discovery_domain;
    (!domain.is_empty() && config.peer_tls.trusted_ca_file.is_none()).then(|| domain.clone())
}

fn http_options(
    config: &Config,
    server_name: Option<String>,
) -> Result<HttpOptions, tls::TlsError> {
    let options = &config.peer_tls;
    let is_self_signed = options.auto_tls && options.cert_file.is_none();
    let certificate = if is_self_signed {
        let directory = config.member.data_dir.join("fixtures/peer");
        let files = (directory.join("cert.pem"), directory.join("key.pem"));
        Some(files).filter(|(certificate, _)| certificate.exists())
    } else {
        let own = options.cert_file.clone().zip(options.key_file.clone());
        let other = options.client_cert_file.clone();
        other.zip(options.client_key_file.clone()).or(own)
    };
    // A name in an unverified certificate proves nothing: with both settings, etcd rejects every
    // peer.
    let skips_verification = config.settings.skips_peer_verification
        && options.allowed_cns.is_empty()
        && options.allowed_hostnames.is_empty();
    let tls = tls::Client::load(tls::ClientOptions {
        trusted_ca_file: options.trusted_ca_file.clone(),
        certificate,
        server_name: server_name.or_else(|| config.settings.peer_server_name.clone()),
        // 0.7.0 accepts this name in every run, so certificates may have no other.
        alternative_name: certified_domain(config),
        insecure_skip_verify: is_self_signed || skips_verification,
        allowed_common_names: options.allowed_cns.clone(),
        allowed_host_names: options.allowed_hostnames.clone(),
        protocol: options.protocol(),
    });
    Ok(HttpOptions {
        tls: Some(tls?),
        dial_timeout: DIAL_TIMEOUT + config.raft.election_timeout,
        pause_max: config.raft.peer_timeout,
        idle_connections_max: idle_connections_max(),
        local_address: local_address(config),
    })
}

/// Assumes that the other members have the same limit of file descriptors.
fn idle_connections_max() -> usize {
    let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(_, hard)| hard);
    let share = descriptors / DESCRIPTORS_PER_IDLE_CONNECTION;
    share.clamp(IDLE_CONNECTIONS_MIN, IDLE_CONNECTIONS_MAX) as usize
}

/// The advertised address, if feature gate `SetMemberLocalAddr` demands that connections come from
/// it.
fn local_address(config: &Config) -> Option<IpAddr> {
    if !config.feature_gates.enabled("SetMemberLocalAddr") {
        return None;
    }
    let urls = &config.cluster.advertise_peer_urls;
    let addresses = urls.iter().flat_map(|url| url.host().parse::<IpAddr>());
    let mut suitable = addresses.filter(|ip| !ip.is_loopback() && !ip.is_unspecified());
    let address = suitable.next();
    match address {
        Some(address) => tracing::info!("LocalAddr" = %address, "setting member local address"),
        None => tracing::warn!(
            "unable to set a member local address due to lack of suitable local addresses"
        ),
    }
    address
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config_of;

    fn options_of(flags: &[&str]) -> Result<HttpOptions, String> {
        peer_http_options(&config_of(flags)).map_err(|error| error.to_string())
    }

    #[test]
    fn connections_come_from_the_advertised_address_on_request() {
        let urls = "--initial-advertise-peer-urls=http://127.0.0.1:1,http://192.0.2.7:1";
        let initial = "--initial-cluster=default=http://127.0.0.1:1,default=http://192.0.2.7:1";
        let local_address = |gate| {
            let options = options_of(&[urls, initial, gate]);
            options.unwrap().local_address
        };
        let advertised = Some([192, 0, 2, 7].into());
        assert_eq!(
            local_address("--feature-gates=SetMemberLocalAddr=true"),
            advertised
        );
        assert_eq!(
            local_address("--feature-gates=SetMemberLocalAddr=false"),
            None
        );
    }

    #[test]
    fn the_discovery_domain_is_only_required_by_the_bootstrap() {
        let config = config_of(&["--discovery-srv=etcd.test"]);
        let is_accepted = |name: &str, options: HttpOptions| {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            let checked = options
                .tls
                .unwrap()
                .check("a.etcd.test", std::slice::from_ref(made.cert.der()));
            !matches!(checked, Err(tls::VerificationError::NotForHost(_)))
        };
        for (name, expected) in [
            ("a.etcd.test", [false, true]),
            ("etcd.test", [true, true]),
            ("b.etcd.test", [false, false]),
        ] {
            let runs = [bootstrap_http_options(&config), peer_http_options(&config)];
            assert_eq!(
                runs.map(|it| is_accepted(name, it.unwrap())),
                expected,
                "{name}"
            );
        }
    }

    fn config_of_file(text: &str) -> Config {
        let sources = crate::sources::Sources {
            words: vec!["etcd".to_owned(), "--config-file=c".to_owned()],
            variables: Vec::new(),
            read_file: &|_| Ok(text.as_bytes().to_vec()),
            ..crate::process::sources()
        };
        crate::inspect::examine(&sources).1.unwrap()
    }

    #[test]
    fn a_server_name_in_the_file_replaces_the_host() {
        let config = config_of_file("PeerTLSInfo: {ServerName: peers.test}");
        let client = peer_http_options(&config).unwrap().tls.unwrap();
        for (name, is_rejected) in [("peers.test", false), ("a.test", true)] {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            let checked = client.check("a.test", std::slice::from_ref(made.cert.der()));
            assert_eq!(
                matches!(checked, Err(tls::VerificationError::NotForHost(_))),
                is_rejected,
                "{name}"
            );
        }
    }

    #[test]
    fn the_file_can_skip_verification_unless_names_are_restricted() {
        let made = rcgen::generate_simple_self_signed(["b.test".to_owned()]).unwrap();
        for (text, is_accepted) in [
            ("PeerTLSInfo: {InsecureSkipVerify: true}", true),
            ("PeerTLSInfo: {InsecureSkipVerify: yes}", true),
            ("PeerTLSInfo: {InsecureSkipVerify: false}", false),
            (
                "PeerTLSInfo: {InsecureSkipVerify: true, AllowedCN: a}",
                false,
            ),
            (
                "PeerTLSInfo: {InsecureSkipVerify: true}\nPeerTLSInfo: {}",
                false,
            ),
            ("ClientTLSInfo: {InsecureSkipVerify: true}", false),
            ("PeerTLSInfo.InsecureSkipVerify: true", false),
        ] {
            let client = peer_http_options(&config_of_file(text))
                .unwrap()
                .tls
                .unwrap();
            let checked = client.check("a.test", std::slice::from_ref(made.cert.der()));
            assert_eq!(checked.is_ok(), is_accepted, "{text}");
        }
    }

    #[test]
    fn cipher_suites_in_go_fields_restrict_their_own_port() {
        let fields =
            "ClientTLSInfo: {CipherSuites: [0xc02f, 5]}\nPeerTLSInfo: {CipherSuites: [4865]}\n";
        let config = config_of_file(fields);
        assert_eq!(
            config.client_tls.cipher_suites,
            ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]
        );
        assert!(config.client_tls.tls12 && !config.peer_tls.tls12);
        let config = config_of_file(&format!("{fields}tls-max-version: TLS1.2"));
        assert_eq!(config.client_tls.cipher_suites.len(), 1);
        assert!(config.peer_tls.tls12 && peer_http_options(&config).is_ok());
        let usual = "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384";
        let config = config_of_file(&format!("{fields}cipher-suites: [{usual}]"));
        assert_eq!(config.client_tls.cipher_suites, [usual]);
        assert_eq!(config.peer_tls.cipher_suites, [usual]);
    }

    #[test]
    fn automatic_tls_ignores_other_certificates() {
        let missing = "--peer-trusted-ca-file=/nowhere/ca.pem";
        let error = options_of(&[missing]).err().unwrap_or_default();
        assert!(error.contains("/nowhere/ca.pem"), "{error}");
        assert!(options_of(&[missing, "--peer-auto-tls"]).is_ok());
    }

    #[test]
    fn stalls_end_after_the_longer_timeout() {
        let options = options_of(&["--raft-read-timeout=1s", "--raft-write-timeout=9s"]);
        assert_eq!(options.unwrap().pause_max, Duration::from_secs(9));
    }
}
