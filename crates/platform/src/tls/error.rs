//! TLS errors, with the texts that etcd's users search for.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::{
    AlertDescription, CertificateError, InvalidMessage, PeerIncompatible, PeerMisbehaved,
};

use super::defect::{FileError, Malformed, TlsFile, file_name};
use etcd_base::go::os_error_text;

/// Why a TLS configuration cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("open {}: {}", file_name(path), os_error_text(source))]
    Open {
        file: TlsFile,
        path: PathBuf,
        source: io::Error,
    },
    #[error(transparent)]
    File(#[from] FileError),
    /// The key does not match the certificate.
    #[error("tls: private key does not match public key: cert-file {}, key-file {}", cert.display(), key.display())]
    KeyMismatch { cert: PathBuf, key: PathBuf },
    #[error("tls: {} is an ML-DSA key, which needs TLS 1.3: remove --tls-max-version", key.display())]
    KeyNeedsTls13 { key: PathBuf },
    /// Only certificate or key is set.
    #[error(
        "KeyFile and CertFile must both be present[key: {}, cert: {}]",
        file_name(key),
        file_name(cert)
    )]
    HalfPair { cert: PathBuf, key: PathBuf },
    /// Clients cannot be restricted by both common name and host name.
    #[error(
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns:?}, hostnames={hostnames:?})"
    )]
    TwoAllowLists {
        cns: Vec<String>,
        hostnames: Vec<String>,
    },
    #[error("unexpected TLS cipher suite {0:?}")]
    UnknownCipherSuite(String),
    /// All listed suites exist, but none is supported by the library.
    #[error(
        "none of the cipher suites {0} is supported: add one with ECDHE and GCM or CHACHA20_POLY1305"
    )]
    NoUsableCipherSuite(String),
    /// The library rejects the combination of versions and cipher suites.
    #[error("tls: {0}")]
    Protocol(rustls::Error),
    #[error(transparent)]
    SelfSigned(#[from] SelfSignedError),
}

impl TlsError {
    /// The configured files that are at fault.
    pub fn files(&self) -> Vec<(TlsFile, &Path)> {
        match self {
            Self::Open { file, path, .. } | Self::File(FileError { file, path, .. }) => {
                vec![(*file, path)]
            }
            Self::KeyMismatch { cert, key } | Self::HalfPair { cert, key } => {
                vec![(TlsFile::Certificate, cert), (TlsFile::Key, key)]
            }
            Self::KeyNeedsTls13 { key } => vec![(TlsFile::Key, key)],
            _ => Vec::new(),
        }
    }

    /// The file that cannot be read or written, and the system's reason.
    pub fn io_error(&self) -> Option<(&Path, &io::Error)> {
        match self {
            Self::Open { path, source, .. }
            | Self::SelfSigned(SelfSignedError::Write { path, source }) => Some((path, source)),
            _ => None,
        }
    }
}

/// Why a self-signed certificate cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum SelfSignedError {
    #[error("selfSignedCertValidity is invalid,it should be greater than 0")]
    Validity,
    #[error("cannot generate x509 certificate: {0}")]
    Generate(rcgen::Error),
    #[error("open {}: {}", file_name(path), os_error_text(source))]
    Write { path: PathBuf, source: io::Error },
}

/// Why one end of a connection would reject the other's certificate.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Rejection {
    #[error(transparent)]
    Verification(#[from] VerificationError),
    /// Contains the usage that is needed.
    #[error("its extendedKeyUsage lacks {0}")]
    Usage(&'static str),
    #[error("it is on the revocation list")]
    Revoked,
    #[error("it matches none of the allowed common names or host names")]
    NotAllowed,
    #[error("it is valid for {}, but the member connects from {}", listed.join(", "), sources.join(", "))]
    SourceAddress {
        listed: Vec<String>,
        sources: Vec<String>,
    },
    /// The verdict of a listener's or a client's own verifier.
    #[error("{}", protocol_error_text(.0))]
    Handshake(rustls::Error),
}

impl Rejection {
    /// Whether trusting another CA could make the certificate acceptable.
    pub fn is_unknown_authority(&self) -> bool {
        match self {
            Self::Verification(reason) => matches!(reason, VerificationError::UnknownAuthority(_)),
            Self::Handshake(error) => is_unknown_authority(error),
            _ => false,
        }
    }

    /// Whether the certificate could be acceptable at another address.
    pub fn is_about_host(&self) -> bool {
        matches!(
            self,
            Self::Verification(VerificationError::NotForHost(_)) | Self::SourceAddress { .. }
        )
    }
}

impl From<Malformed> for VerificationError {
    fn from(reason: Malformed) -> Self {
        Self::Unfit(reason.to_string())
    }
}

impl From<Malformed> for rustls::Error {
    fn from(reason: Malformed) -> Self {
        VerificationError::from(reason).into()
    }
}

/// Why a certificate is not trusted, with the error text of Go's library.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerificationError {
    /// Not valid yet. Unix times.
    #[error("{EXPIRED}: current time {} is before {}", time(*now), time(*not_before))]
    NotValidYet { now: i64, not_before: i64 },
    /// No longer valid. Unix times.
    #[error("{EXPIRED}: current time {} is after {}", time(*now), time(*not_after))]
    Expired { now: i64, not_after: i64 },
    #[error("unhandled critical extension")]
    UnhandledCriticalExtension,
    /// Not signed by a trusted CA. If a CA has the right name, contains the reason why it was
    /// rejected, and its name.
    #[error("certificate signed by unknown authority{}", hint(.0))]
    UnknownAuthority(Option<(SignatureError, String)>),
    /// A server certificate for another host.
    #[error("{0}")]
    NotForHost(String),
    /// The certificate, or one above it in the chain, violates a rule that has no variant of its
    /// own.
    #[error("{0}")]
    Unfit(String),
}

/// Why a CA with the right name is not the issuer of a certificate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    #[error("parent certificate cannot sign this kind of certificate")]
    NotAuthority,
    #[error("cannot verify signature: insecure or unknown algorithm {0}")]
    Algorithm(String),
    #[error("the signature was not made with its key")]
    WrongKey,
}

const EXPIRED: &str = "certificate has expired or is not yet valid";

fn time(unix: i64) -> String {
    jiff::Timestamp::from_second(unix).map_or_else(|_| unix.to_string(), |time| time.to_string())
}

fn hint(authority: &Option<(SignatureError, String)>) -> String {
    let hint = authority.as_ref().map(|(reason, name)| {
        format!(
            " (possibly because of \"x509: {reason}\" while trying to verify candidate authority \
             certificate {name:?})"
        )
    });
    hint.unwrap_or_default()
}

/// The error determines the alert sent to the peer, so the library's errors are used where they
/// have the right one.
impl From<VerificationError> for rustls::Error {
    fn from(reason: VerificationError) -> Self {
        let error = match reason {
            VerificationError::NotValidYet { now, not_before } => {
                CertificateError::NotValidYetContext {
                    time: unix_time(now),
                    not_before: unix_time(not_before),
                }
            }
            VerificationError::Expired { now, not_after } => CertificateError::ExpiredContext {
                time: unix_time(now),
                not_after: unix_time(not_after),
            },
            VerificationError::UnhandledCriticalExtension => {
                CertificateError::UnhandledCriticalExtension
            }
            VerificationError::UnknownAuthority(None) => CertificateError::UnknownIssuer,
            other => CertificateError::Other(rustls::OtherError(Arc::new(other))),
        };
        Self::InvalidCertificate(error)
    }
}

fn unix_time(seconds: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(seconds.try_into().unwrap_or(0)))
}

/// How TLS has ended an outgoing connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFailure {
    /// The server requires a client certificate, or another one.
    CertificateRejected {
        is_revoked: bool,
    },
    /// The server has sent another alert.
    Alert {
        is_transient: bool,
    },
    /// No trusted CA has signed the server's certificate.
    UnknownAuthority,
    CorruptRecord,
    Other,
}

impl TlsFailure {
    /// Whether the server has ended the connection, and not this side.
    pub fn is_remote(self) -> bool {
        matches!(self, Self::CertificateRejected { .. } | Self::Alert { .. })
    }

    /// Whether the cause is corruption in transit or an overloaded server, and no mistake in the
    /// settings.
    pub fn is_transient(self) -> bool {
        matches!(
            self,
            Self::CorruptRecord | Self::Alert { is_transient: true }
        )
    }

    /// For a failed handshake, or an alert after it: with TLS 1.3, that is when a server rejects a
    /// certificate.
    pub fn of(error: &io::Error) -> Option<Self> {
        if let Some(handshake) = error.get_ref()?.downcast_ref::<HandshakeError>() {
            return handshake.failure;
        }
        match tls_error(error)? {
            rustls::Error::AlertReceived(
                alert @ (AlertDescription::BadCertificate
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::CertificateRevoked
                | AlertDescription::CertificateExpired
                | AlertDescription::CertificateUnknown
                | AlertDescription::UnknownCA
                | AlertDescription::AccessDenied
                | AlertDescription::CertificateRequired),
            ) => Some(Self::CertificateRejected {
                is_revoked: *alert == AlertDescription::CertificateRevoked,
            }),
            rustls::Error::AlertReceived(alert) => Some(Self::Alert {
                is_transient: matches!(
                    alert,
                    AlertDescription::BadRecordMac | AlertDescription::InternalError
                ),
            }),
            rustls::Error::DecryptError => Some(Self::CorruptRecord),
            _ => None,
        }
    }

    /// `None` if the transport has failed, or if this side's allow list or revocation list excludes
    /// the server.
    pub(super) fn of_handshake(error: &io::Error) -> Option<Self> {
        match tls_error(error)? {
            rustls::Error::InvalidCertificate(
                CertificateError::NotValidForNameContext { .. }
                | CertificateError::NotValidForName
                | CertificateError::Revoked,
            ) => None,
            cause if is_unknown_authority(cause) => Some(Self::UnknownAuthority),
            _ => Self::of(error).or(Some(Self::Other)),
        }
    }
}

fn is_unknown_authority(error: &rustls::Error) -> bool {
    match error {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => true,
        rustls::Error::InvalidCertificate(CertificateError::Other(other)) => {
            matches!(
                other.0.downcast_ref(),
                Some(VerificationError::UnknownAuthority(_))
            )
        }
        _ => false,
    }
}

/// The error of a client's handshake.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct HandshakeError {
    pub(super) failure: Option<TlsFailure>,
    pub(super) text: String,
}

/// Whether the peer has merely disconnected, which is only logged at debug level.
pub fn is_end_of_stream(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    tls_error(error).is_none()
        && matches!(error.kind(), UnexpectedEof | BrokenPipe | ConnectionReset)
}

/// IP addresses and DNS names of a certificate that was rejected because of its names.
pub fn rejected_names(error: &io::Error) -> Option<(Vec<&str>, Vec<&str>)> {
    match tls_error(error)? {
        rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext {
            presented,
            ..
        }) => {
            let is_address = |name: &&str| name.parse::<std::net::IpAddr>().is_ok();
            Some(presented.iter().map(String::as_str).partition(is_address))
        }
        _ => None,
    }
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Why a handshake failed, with the error text of Go's library.
pub fn handshake_error_text(error: &io::Error) -> String {
    match (tls_error(error), error.kind()) {
        (Some(cause), _) => protocol_error_text(cause),
        (None, io::ErrorKind::UnexpectedEof) => "EOF".to_owned(),
        (None, io::ErrorKind::TimedOut) => "i/o timeout".to_owned(),
        (None, _) => os_error_text(error),
    }
}

fn protocol_error_text(cause: &rustls::Error) -> String {
    match cause {
        rustls::Error::NoCertificatesPresented => {
            "tls: client didn't provide a certificate".to_owned()
        }
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            NOT_A_HANDSHAKE.to_owned()
        }
        rustls::Error::AlertReceived(alert) => {
            format!("remote error: tls: {}", alert_text(*alert))
        }
        rustls::Error::InvalidCertificate(reason) => certificate_text(reason),
        rustls::Error::PeerIncompatible(reason) => incompatible_text(reason),
        // rustls has no option to ignore the name, and the handshake's transcript forbids removing
        // it.
        rustls::Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName) => {
            "tls: the client's server name (SNI) is not a host name: configure it without port, brackets or commas"
                .to_owned()
        }
        other => format!("tls: {other}"),
    }
}

/// Go's error if the first record is not TLS.
const NOT_A_HANDSHAKE: &str = "tls: first record does not look like a TLS handshake";

/// The error for a connection whose first bytes are not a TLS record.
pub fn not_a_handshake() -> io::Error {
    let error = rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType);
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn certificate_text(reason: &CertificateError) -> String {
    let seconds = |time: &UnixTime| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let reason = match reason {
        CertificateError::NotValidForNameContext { .. } | CertificateError::NotValidForName => {
            return "client certificate authentication failed".to_owned();
        }
        CertificateError::Revoked => return "transport: certificate revoked".to_owned(),
        CertificateError::UnknownIssuer => VerificationError::UnknownAuthority(None),
        CertificateError::UnhandledCriticalExtension => {
            VerificationError::UnhandledCriticalExtension
        }
        CertificateError::ExpiredContext { time, not_after } => VerificationError::Expired {
            now: seconds(time),
            not_after: seconds(not_after),
        },
        CertificateError::NotValidYetContext { time, not_before } => {
            VerificationError::NotValidYet {
                now: seconds(time),
                not_before: seconds(not_before),
            }
        }
        CertificateError::Other(reason) => VerificationError::Unfit(reason.to_string()),
        other => VerificationError::Unfit(other.to_string()),
    };
    format!("tls: failed to verify certificate: x509: {reason}")
}

fn incompatible_text(reason: &PeerIncompatible) -> String {
    match reason {
        PeerIncompatible::NoCipherSuitesInCommon => {
            "tls: no cipher suite supported by both client and server".to_owned()
        }
        PeerIncompatible::Tls12NotOffered
        | PeerIncompatible::Tls12NotOfferedOrEnabled
        | PeerIncompatible::Tls13RequiredForQuic
        | PeerIncompatible::SupportedVersionsExtensionRequired => {
            "tls: client offered only unsupported versions".to_owned()
        }
        other => format!("tls: {other:?}"),
    }
}

/// Go's names of the alerts that a peer may send during a handshake.
fn alert_text(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::DecodeError => "error decoding message",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InternalError => "internal error",
        AlertDescription::UserCanceled => "user canceled",
        AlertDescription::UnrecognisedName => "unrecognized name",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        other => return format!("alert({})", u8::from(other)),
    };
    text.to_owned()
}
