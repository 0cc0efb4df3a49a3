//! Protocol versions and cipher suites under the names used in etcd's flags.

use std::sync::{Arc, LazyLock};

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{CipherSuiteCommon, SupportedCipherSuite, SupportedProtocolVersion, Tls12CipherSuite};

use super::{TlsError, rsa};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    #[default]
    Tls12,
    Tls13,
}

/// Permitted versions and cipher suites.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Protocol {
    /// Names of TLS 1.2 suites in order of preference; empty: the library's defaults. Does not
    /// affect TLS 1.3.
    pub cipher_suites: Vec<String>,
    pub version_min: Version,
    /// `None`: no limit.
    pub version_max: Option<Version>,
}

impl Protocol {
    /// The permitted versions in ascending order.
    pub(super) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let all = [
            (Version::Tls12, &rustls::version::TLS12),
            (Version::Tls13, &rustls::version::TLS13),
        ];
        let max = self.version_max.unwrap_or(Version::Tls13);
        all.into_iter()
            .filter(|(v, _)| (self.version_min..=max).contains(v))
            .map(|(_, v)| v)
            .collect()
    }

    /// The crypto provider with the selected suites.
    pub(super) fn provider(&self) -> Result<Arc<CryptoProvider>, TlsError> {
        let mut provider = aws_lc_rs::default_provider();
        provider.cipher_suites.clone_from(&SUITES);
        // As in etcd, the post-quantum key exchange comes first.
        // In this order, a client sends keys only for the first two, which share theirs.
        provider.kx_groups = vec![
            aws_lc_rs::kx_group::X25519MLKEM768,
            aws_lc_rs::kx_group::X25519,
            aws_lc_rs::kx_group::SECP256R1,
            aws_lc_rs::kx_group::SECP384R1,
            aws_lc_rs::kx_group::SECP256R1MLKEM768,
        ];
        rsa::allow_short_keys(&mut provider);
        if self.cipher_suites.is_empty() {
            return Ok(Arc::new(provider));
        }
        let mut suites: Vec<SupportedCipherSuite> = provider.cipher_suites.clone();
        suites.retain(|suite| suite.tls13().is_some());
        let mut chosen: Vec<SupportedCipherSuite> = Vec::new();
        for name in &self.cipher_suites {
            check_cipher_suite(name)?;
            chosen.extend(
                provider
                    .cipher_suites
                    .iter()
                    .filter(|suite| is_named(suite, name)),
            );
        }
        if chosen.is_empty() {
            return Err(TlsError::NoUsableCipherSuite(self.cipher_suites.join(",")));
        }
        suites.extend(chosen.into_iter().filter(|suite| suite.tls13().is_none()));
        provider.cipher_suites = suites;
        Ok(Arc::new(provider))
    }
}

/// Number of records that may be encrypted with one key in TLS 1.2. The connection then ends, since
/// that version cannot change keys.
///
/// The library's limit for AES-GCM is 2^24, based on full records: a watch with a thousand events
/// per second would break every five hours. With the limit here, even full records give an attacker
/// only a chance of 2^-28. Go's library has no limit.
const RECORDS_PER_KEY_MAX: u64 = 1 << 40;

/// The library's suites, with [`RECORDS_PER_KEY_MAX`] as their limit.
static SUITES: LazyLock<Vec<SupportedCipherSuite>> = LazyLock::new(|| {
    let enduring = |suite: &SupportedCipherSuite| match suite {
        SupportedCipherSuite::Tls12(suite) => {
            let suite: &'static Tls12CipherSuite = Box::leak(Box::new(Tls12CipherSuite {
                common: CipherSuiteCommon {
                    suite: suite.common.suite,
                    hash_provider: suite.common.hash_provider,
                    confidentiality_limit: RECORDS_PER_KEY_MAX,
                },
                prf_provider: suite.prf_provider,
                kx: suite.kx,
                sign: suite.sign,
                aead_alg: suite.aead_alg,
            }));
            suite.into()
        }
        other => *other,
    };
    let suites = aws_lc_rs::DEFAULT_CIPHER_SUITES.iter();
    suites.map(enduring).collect()
});

/// Whether etcd uses this name for a suite.
fn is_named(suite: &SupportedCipherSuite, name: &str) -> bool {
    let Some(ours) = suite.suite().as_str() else {
        return false;
    };
    let ours = ours.replacen("TLS13_", "TLS_", 1);
    ours == name || ours.strip_suffix("_SHA256") == Some(name) && name.ends_with("_POLY1305")
}

/// Names accepted by etcd for insecure suites, without forward secrecy or authenticated encryption.
/// They are allowed in a list but never negotiated.
const OBSOLETE: &[&str] = &[
    "TLS_ECDHE_ECDSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// Checks that etcd knows a cipher suite with this name (case-sensitive).
pub fn check_cipher_suite(name: &str) -> Result<(), TlsError> {
    let known = aws_lc_rs::DEFAULT_CIPHER_SUITES
        .iter()
        .any(|suite| is_named(suite, name));
    if known || OBSOLETE.contains(&name) {
        return Ok(());
    }
    Err(TlsError::UnknownCipherSuite(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suites(names: &[&str]) -> Vec<String> {
        let cipher_suites = names.iter().map(|name| (*name).to_owned()).collect();
        let protocol = Protocol {
            cipher_suites,
            ..Protocol::default()
        };
        let provider = protocol.provider().unwrap();
        let names = provider
            .cipher_suites
            .iter()
            .map(|suite| suite.suite().as_str().unwrap());
        names
            .filter(|name| !name.starts_with("TLS13"))
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn suites_are_chosen_by_etcds_names_in_their_order() {
        let chosen = suites(&[
            "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
            "TLS_RSA_WITH_AES_128_CBC_SHA",
            "TLS_AES_128_GCM_SHA256",
            "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
            "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        ]);
        assert_eq!(
            chosen,
            [
                "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
                "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
                "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
            ]
        );
    }

    #[test]
    fn unknown_and_unusable_lists_are_rejected() {
        let error = check_cipher_suite("tls_aes_128_gcm_sha256").unwrap_err();
        assert_eq!(
            error.to_string(),
            "unexpected TLS cipher suite \"tls_aes_128_gcm_sha256\""
        );
        let cipher_suites = vec!["TLS_RSA_WITH_RC4_128_SHA".to_owned()];
        let error = Protocol {
            cipher_suites,
            ..Protocol::default()
        }
        .provider()
        .unwrap_err();
        assert!(
            error.to_string().contains("TLS_RSA_WITH_RC4_128_SHA"),
            "{error}"
        );
    }

    /// A TLS 1.2 connection lasts as long as its client wants.
    #[test]
    fn the_record_limit_per_key_is_out_of_reach() {
        let cipher_suites = vec!["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".to_owned()];
        let chosen = Protocol {
            cipher_suites,
            ..Protocol::default()
        };
        for protocol in [Protocol::default(), chosen] {
            let suites = protocol.provider().unwrap().cipher_suites.clone();
            let mut tls12 = suites.iter().filter_map(|suite| match suite {
                SupportedCipherSuite::Tls12(suite) => Some(suite.common.confidentiality_limit),
                _ => None,
            });
            // A million records per second for ten days.
            assert!(tls12.all(|limit| limit > 1_000_000 * 10 * 24 * 3600));
        }
    }

    #[test]
    fn versions_are_a_range() {
        let count = |version_min, version_max| {
            Protocol {
                version_min,
                version_max,
                ..Protocol::default()
            }
            .versions()
            .len()
        };
        assert_eq!(count(Version::Tls12, None), 2);
        assert_eq!(count(Version::Tls13, None), 1);
        assert_eq!(count(Version::Tls12, Some(Version::Tls12)), 1);
    }
}
