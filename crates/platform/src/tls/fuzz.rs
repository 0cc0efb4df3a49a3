//! Chain verification as a function of bytes, for `fuzz/`.
//!
//! A mutated certificate has a bad signature, which would hide every later check from the fuzzer.
//! Each input is therefore also verified with algorithms that accept or reject every signature.

use std::sync::LazyLock;
use std::time::Duration;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName,
    SignatureVerificationAlgorithm, UnixTime,
};

use super::Protocol;
use super::certificate::{Certificate, Purpose};
use super::chain::{TOO_MANY_CHECKS, Trust};

/// In 2030, when the certificates of the corpus are valid.
const NOW: Duration = Duration::from_secs(1_900_000_000);

#[derive(Debug)]
struct FixedVerdict {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    accepts: bool,
}

impl SignatureVerificationAlgorithm for FixedVerdict {
    fn verify_signature(&self, _: &[u8], _: &[u8], _: &[u8]) -> Result<(), InvalidSignature> {
        self.accepts.then_some(()).ok_or(InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// The real algorithms, those that accept every signature, and those that reject every signature.
static ALGORITHMS: LazyLock<[WebPkiSupportedAlgorithms; 3]> = LazyLock::new(|| {
    let provider = Protocol::default().provider().expect("default settings");
    let real = provider.signature_verification_algorithms;
    let fixed = |accepts| {
        let all = real.all.iter().map(|&algorithm| {
            let fixed = Box::new(FixedVerdict { algorithm, accepts });
            &*Box::leak(fixed) as &dyn SignatureVerificationAlgorithm
        });
        let all = all.collect::<Vec<_>>().leak();
        WebPkiSupportedAlgorithms { all, ..real }
    };
    [real, fixed(true), fixed(false)]
});

/// Verifies a chain for a client or a server, and returns whether it is trusted. Panics if the
/// verdicts are inconsistent.
pub fn verify_chain(roots: &[&[u8]], sent: &[&[u8]], is_server: bool) -> bool {
    // `None`: the search was cut short.
    let is_trusted = |algorithms, sent: &[&[u8]]| {
        let mut trust = Trust::new(algorithms);
        for root in roots {
            let _ = trust.add(CertificateDer::from(root.to_vec()));
        }
        let chain: Result<Vec<_>, _> = sent.iter().map(|der| Certificate::parse(der)).collect();
        let Ok(chain) = chain else { return Some(false) };
        if let Some(end_entity) = chain.first() {
            for host in ["a.example.com", "127.0.0.1", "::1"] {
                let name = ServerName::try_from(host).expect("a valid name");
                let _ = end_entity.check_host(&name).map_err(|it| it.to_string());
                end_entity.has_allowed_name(host);
            }
            let _ = (
                end_entity.hosts(),
                end_entity.common_name(),
                end_entity.subject(),
            );
        }
        let purpose = if is_server {
            Purpose::Server
        } else {
            Purpose::Client
        };
        let verdict = trust.check(&chain, purpose, UnixTime::since_unix_epoch(NOW));
        match verdict.map_err(|reason| reason.to_string()) {
            Err(reason) if reason == TOO_MANY_CHECKS => None,
            verdict => Some(verdict.is_ok()),
        }
    };
    let [real, accepting, rejecting] = ALGORITHMS.map(|algorithms| is_trusted(algorithms, sent));
    let real = real == Some(true);
    assert!(
        rejecting != Some(true) || roots.contains(&sent[0]),
        "trusted without a valid signature"
    );
    if let (Some(accepting), [_, ..]) = (accepting, sent) {
        assert!(accepting || !real, "more valid signatures broke the chain");
        let mut reordered = sent.to_vec();
        reordered[1..].reverse();
        let again = is_trusted(ALGORITHMS[1], &reordered);
        assert_ne!(
            again,
            Some(!accepting),
            "the order of intermediates matters"
        );
    }
    real
}
