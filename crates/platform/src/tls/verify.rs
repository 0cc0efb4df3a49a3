//! Certificate verifiers for rustls: of clients, including revocation and restrictions, and of
//! servers.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::public_key_to_spki;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved,
    SignatureScheme,
};

use super::certificate::{Certificate, Purpose};
use super::chain::Trust;
use super::signature::ML_DSA_SCHEMES;
use super::{TlsError, VerificationError};

/// Which peers are accepted, beyond having a certificate from the CA.
#[derive(Clone, Debug)]
pub(super) enum Allowed {
    Any,
    /// The certificate's subject must have one of these common names.
    CommonNames(Vec<String>),
    /// The certificate must be valid for one of these names or addresses.
    HostNames(Vec<String>),
}

impl Allowed {
    /// Creates the restriction from an allow list, if there is one.
    pub(super) fn new(common_names: &[String], host_names: &[String]) -> Result<Self, TlsError> {
        Ok(match (common_names.is_empty(), host_names.is_empty()) {
            (true, true) => Self::Any,
            (false, true) => Self::CommonNames(common_names.to_vec()),
            (true, false) => Self::HostNames(host_names.to_vec()),
            (false, false) => {
                return Err(TlsError::TwoAllowLists {
                    cns: common_names.to_vec(),
                    hostnames: host_names.to_vec(),
                });
            }
        })
    }

    /// Rejects a certificate that is not on the list.
    fn check(&self, certificate: &Certificate<'_>) -> Result<(), Error> {
        if self.allows(certificate) {
            return Ok(());
        }
        // This error makes a Go client print "bad certificate", and carries the names to the log.
        Err(Error::InvalidCertificate(
            CertificateError::NotValidForNameContext {
                expected: ServerName::IpAddress(std::net::Ipv4Addr::UNSPECIFIED.into()),
                presented: certificate.hosts(),
            },
        ))
    }

    pub(super) fn allows(&self, certificate: &Certificate<'_>) -> bool {
        match self {
            Self::Any => true,
            Self::CommonNames(names) => {
                names.contains(&certificate.common_name().unwrap_or_default())
            }
            Self::HostNames(names) => names.iter().any(|name| certificate.has_allowed_name(name)),
        }
    }
}

/// A longer list of CAs does not fit into a handshake message, which rustls limits to 64 KiB. In
/// that case none is sent, and clients present what they have.
const HINT_BYTES_MAX: usize = 32 << 10;

/// Verifies clients: first the chain, then the revocation list, then the restrictions.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    trust: Trust,
    /// The CAs of which clients are asked to present a certificate.
    hints: Vec<DistinguishedName>,
    revoked: HashSet<Vec<u8>>,
    allowed: Allowed,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub(super) fn new(
        trust: Trust,
        revoked: HashSet<Vec<u8>>,
        allowed: Allowed,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        let subjects = || trust.subjects().map(<[u8]>::to_vec);
        let bytes: usize = subjects().map(|subject| subject.len() + 2).sum();
        let hints = if bytes <= HINT_BYTES_MAX {
            subjects().map(Into::into).collect()
        } else {
            Vec::new()
        };
        Self {
            hints,
            trust,
            revoked,
            allowed,
            algorithms,
        }
    }

    /// Names no CAs to clients, which then present what they have.
    pub(super) fn without_hints(mut self) -> Self {
        self.hints.clear();
        self
    }
}

/// The methods that verify signatures, which are the same for clients and servers.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signed, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signed, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let certificates = parse(end_entity, intermediates)?;
        self.trust.check(&certificates, Purpose::Client, now)?;
        // As in etcd, a match with any certificate that was sent counts, whoever issued it.
        if certificates
            .iter()
            .any(|one| self.revoked.contains(one.serial))
        {
            return Err(CertificateError::Revoked.into());
        }
        self.allowed.check(&certificates[0])?;
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}

/// CAs that are read when the first server is verified.
pub(super) type LazyTrust = LazyLock<Trust, Box<dyn FnOnce() -> Trust + Send>>;

impl Trust {
    /// A `From` implementation would conflict with that of newer Rust releases.
    pub(super) fn into_lazy(self) -> LazyTrust {
        LazyTrust::new(Box::new(|| self))
    }
}

/// Verifies servers. They always have to prove that they have the private key.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    /// `None`: accepts any certificate.
    pub(super) trust: Option<LazyTrust>,
    pub(super) alternative_name: Option<String>,
    pub(super) allowed: Allowed,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    /// Verifies a server's certificate chain.
    pub(super) fn check(
        &self,
        host: &str,
        end_entity: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), VerificationError> {
        let Some(trust) = &self.trust else {
            return Ok(());
        };
        let certificates = parse(end_entity, others)?;
        let alternative = self.alternative_name.as_deref();
        if alternative.is_none_or(|name| certificates[0].check_name(name).is_err()) {
            certificates[0].check_name(host)?;
        }
        trust.check(&certificates, Purpose::Server, now)
    }

    /// Also applies the allow list.
    fn verify(
        &self,
        host: &str,
        end_entity: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(host, end_entity, others, now)?;
        self.allowed.check(&Certificate::parse(end_entity)?)?;
        Ok(ServerCertVerified::assertion())
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(&server_name.to_str(), end_entity, intermediates, now)
    }

    signatures!();
}

/// Verifies a server for a name that rustls would change or reject.
#[derive(Debug)]
pub(super) struct NamedVerifier {
    verifier: Arc<ServerVerifier>,
    name: String,
    algorithms: WebPkiSupportedAlgorithms,
}

impl NamedVerifier {
    pub(super) fn new(verifier: Arc<ServerVerifier>, name: &str) -> Self {
        Self {
            algorithms: verifier.algorithms,
            verifier,
            name: name.to_owned(),
        }
    }
}

impl ServerCertVerifier for NamedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        (self.verifier).verify(&self.name, end_entity, intermediates, now)
    }

    signatures!();
}

/// Keeps a server's certificates without verifying them.
#[derive(Debug)]
pub(super) struct ChainRecorder {
    pub(super) chain: OnceLock<Vec<CertificateDer<'static>>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ChainRecorder {
    pub(super) fn new(verifier: &ServerVerifier) -> Self {
        Self {
            chain: OnceLock::new(),
            algorithms: verifier.algorithms,
        }
    }
}

impl ServerCertVerifier for ChainRecorder {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _ocsp_response: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = std::iter::once(end_entity).chain(intermediates);
        let _ = self
            .chain
            .set(chain.map(|it| it.clone().into_owned()).collect());
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

/// Larger keys would let a peer make verification slow.
const SENT_RSA_BITS_MAX: usize = 8192;

fn unsupported_key() -> VerificationError {
    let text =
        "certificate contains an unsupported type of public key: use ECDSA, RSA, Ed25519 or ML-DSA";
    VerificationError::Unfit(text.to_owned())
}

/// Parses all certificates of a peer, its own first.
fn parse<'a>(
    end_entity: &'a CertificateDer<'_>,
    others: &'a [CertificateDer<'_>],
) -> Result<Vec<Certificate<'a>>, VerificationError> {
    let all = std::iter::once(end_entity).chain(others);
    let all: Vec<_> = all
        .map(|der| Certificate::parse(der))
        .collect::<Result<_, _>>()?;
    if all
        .iter()
        .any(|it| it.key.rsa_bits > Some(SENT_RSA_BITS_MAX))
    {
        return Err(VerificationError::Unfit(format!(
            "certificate contains an RSA key larger than {SENT_RSA_BITS_MAX} bits"
        )));
    }
    all[0].key.algorithm.ok_or_else(unsupported_key)?;
    Ok(all)
}

/// Verifies that a peer has the private key of its certificate. The library's function requires a
/// certificate that webpki can parse.
fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = Certificate::parse(certificate)?;
    let mut schemes = algorithms.mapping.iter();
    let (_, fitting) = schemes
        .find(|(scheme, _)| *scheme == signed.scheme && !ML_DSA_SCHEMES.contains(scheme))
        .ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    let mut fitting = fitting.iter();
    let is_signed = fitting.any(|one| {
        certificate
            .key
            .has_signed(*one, message, signed.signature())
    });
    if is_signed {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let key = Certificate::parse(certificate)?.key;
    let key = public_key_to_spki(&key.algorithm.ok_or_else(unsupported_key)?, &key.bytes);
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}

/// The last common name in a certificate's subject.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    Certificate::parse(certificate).ok()?.common_name()
}

/// A certificate's serial number in hexadecimal.
pub fn serial_number(certificate: &CertificateDer<'_>) -> Option<String> {
    let serial = Certificate::parse(certificate).ok()?.serial;
    Some(serial.iter().map(|byte| format!("{byte:02x}")).collect())
}
