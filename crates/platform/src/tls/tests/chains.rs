//! Certificates made by openssl, and hostile ones. `go_library` tests the rules of verification.

use std::fs;
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::super::certificate::{Certificate, Purpose};
use super::super::chain::Trust;
use super::*;

/// In the year 2030, when all certificates are valid.
const NOW: Duration = Duration::from_secs(1_900_000_000);

/// The PEM data that openssl generated under this name.
fn pem(name: &str) -> &'static str {
    let all = include_str!("../testdata/certificates.pem").split("# ");
    let mut named = all.filter_map(|one| one.strip_prefix(name)?.strip_prefix('\n'));
    named.next().expect(name)
}

fn der(name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem(name).as_bytes()).unwrap()
}

fn trust(name: &str) -> Trust {
    let provider = Protocol::default().provider().unwrap();
    let mut trust = Trust::new(provider.signature_verification_algorithms);
    trust.add(der(name)).unwrap();
    trust
}

fn judge_client(
    trust: &Trust,
    certificates: &[CertificateDer<'_>],
) -> Result<(), VerificationError> {
    let certificates = certificates.iter().map(|der| Certificate::parse(der));
    let certificates: Vec<_> = certificates.collect::<Result<_, _>>()?;
    trust.check(
        &certificates,
        Purpose::Client,
        UnixTime::since_unix_epoch(NOW),
    )
}

/// A certificate with any bit flipped is rejected without a panic.
#[test]
fn a_certificate_with_any_bit_flipped_is_rejected() {
    let trust = trust("ca");
    let (leaf, middle) = (der("by_middle"), der("middle"));
    judge_client(&trust, &[leaf.clone(), middle.clone()]).unwrap();
    for changed in [&leaf, &middle] {
        let with_bit = |bit: usize| {
            let mut bytes = changed.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            if std::ptr::eq(changed, &leaf) {
                [bytes.into(), middle.clone()]
            } else {
                [leaf.clone(), bytes.into()]
            }
        };
        let bits = 0..changed.len() * 8;
        let accepted: Vec<_> = bits
            .filter(|bit| judge_client(&trust, &with_bit(*bit)).is_ok())
            .collect();
        assert_eq!(accepted, Vec::<usize>::new());
    }
}

/// A malicious set of certificates from a client or server is rejected after a limited number of
/// signature checks.
#[test]
fn chain_building_stops_at_the_signature_check_limit() {
    let key = KeyPair::generate().unwrap();
    let authority = |serial: u8| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "knot");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.subject_alt_names = vec![rcgen::SanType::DnsName(
            format!("n{serial}").try_into().unwrap(),
        )];
        params
    };
    let issuer = Issuer::new(authority(0), &key);
    let knot: Vec<_> = (0..=255)
        .map(|serial| {
            authority(serial)
                .signed_by(&key, &issuer)
                .unwrap()
                .der()
                .clone()
        })
        .collect();
    let error = judge_client(&trust("ca"), &knot).unwrap_err();
    assert!(
        error.to_string().contains("signature check attempts limit"),
        "{error}"
    );
}

/// Certificates rejected by webpki and keys rejected by aws-lc-rs work on both sides of a
/// handshake.
#[tokio::test]
async fn legacy_certificates_complete_a_handshake() {
    let files = Files::new();
    fs::write(files.path("ca.crt"), pem("ca")).unwrap();
    for name in ["version1", "rsa1024"] {
        let (certificate, key) = pem(name).split_once("-----BEGIN PRIVATE").unwrap();
        fs::write(files.path("old.crt"), certificate).unwrap();
        fs::write(files.path("old.key"), format!("-----BEGIN PRIVATE{key}")).unwrap();
        for version in [Version::Tls12, Version::Tls13] {
            let server = Server::load(ServerOptions {
                cert_file: files.path("old.crt"),
                key_file: files.path("old.key"),
                ..files.mutual()
            })
            .unwrap();
            let client = Client::load(ClientOptions {
                certificate: Some((files.path("old.crt"), files.path("old.key"))),
                insecure_skip_verify: true,
                protocol: Protocol {
                    version_max: Some(version),
                    ..Protocol::default()
                },
                ..ClientOptions::default()
            });
            connect(&server, client.unwrap().config()).await.unwrap();
        }
    }
}
