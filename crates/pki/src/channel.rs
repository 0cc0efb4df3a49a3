//! Connections between hosts: TLS 1.3 between host keys, relayed by the member's peer port, with
//! length-prefixed JSON.
//!
//! The handshake only proves that each side has its key. Callers decide whom they trust before they
//! send anything, by the registry or by a token. Neither depends on a clock, so a host with expired
//! certificates or a wrong time can connect.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::authority::{AGENT_NAME, BACKDATING, Role, parse};
use crate::host_key::HostKey;
use crate::state::PkiState;
use crate::{DAY, Error, sha256_hex};
use etcd_platform::net::{Address, PKI_PREAMBLE, Stream, dial};
use etcd_platform::tls;

/// Timeout for connecting, and again for the handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for sending or receiving a message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(25);
/// The largest message of a trusted host: a registry with about 300,000 application certificates.
pub(crate) const MESSAGE_BYTES_MAX: u32 = 64 << 20;

pub struct Channel {
    stream: TlsStream<Stream>,
    /// The remote address, for messages.
    remote: String,
    /// The other side's certificates.
    chain: Vec<CertificateDer<'static>>,
    host: String,
    /// Timeout for receiving a message.
    pub(crate) patience: Duration,
}

impl Channel {
    /// Connects to the agent behind a peer port.
    pub async fn connect(address: &str, key: &HostKey) -> Result<Self, Error> {
        let certificate = rcgen::CertificateParams::default().self_signed(key.pair())?;
        let verifier = Arc::new(ProofOfPossession::new());
        let config = ClientConfig::builder_with_provider(verifier.0.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(Error::invalid)?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_auth_cert(vec![certificate.into()], private_key(key))
            .map_err(Error::invalid)?;
        let target = Address::from_authority(address).map_err(Error::invalid)?;
        let stream = dial(&target, None, CONNECT_TIMEOUT).await;
        let mut stream = stream.map_err(|error| Error::Unreachable(error.to_string()))?;
        let handshake = async {
            stream.write_all(PKI_PREAMBLE).await?;
            let name = ServerName::from(std::net::Ipv4Addr::UNSPECIFIED);
            TlsConnector::from(Arc::new(config))
                .connect(name, stream)
                .await
        };
        let stream = within(CONNECT_TIMEOUT, handshake).await.map_err(|error| {
            Error::Unreachable(format!(
                "{address} accepts connections, but no PKI agent responds ({error}): check systemctl status etcd-pki on that host"
            ))
        })?;
        Self::new(stream.into(), address)
    }

    /// Accepts a connection that the member has relayed.
    pub(crate) async fn accept(
        mut stream: Stream,
        state: &PkiState,
        now: i64,
    ) -> Result<Self, Error> {
        let authority = state.peer_authority()?;
        let own = authority.sign(Role::Agent, state.host_key.pair(), now, now + DAY)?;
        let verifier = Arc::new(ProofOfPossession::new());
        let mut config = ServerConfig::builder_with_provider(verifier.0.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(Error::invalid)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(
                vec![own, authority.der().clone()],
                private_key(&state.host_key),
            )
            .map_err(Error::invalid)?;
        config.send_tls13_tickets = 0;
        let handshake = async {
            // The member has already matched it.
            stream.read_exact(&mut [0; PKI_PREAMBLE.len()]).await?;
            TlsAcceptor::from(Arc::new(config)).accept(stream).await
        };
        let stream = within(CONNECT_TIMEOUT, handshake).await;
        let stream = stream.map_err(|error| Error::Unreachable(error.to_string()))?;
        Self::new(stream.into(), "the client")
    }

    fn new(stream: TlsStream<Stream>, remote: &str) -> Result<Self, Error> {
        let chain = stream
            .get_ref()
            .1
            .peer_certificates()
            .unwrap_or_default()
            .to_vec();
        let own = chain
            .first()
            .ok_or(rcgen::Error::CouldNotParseCertificate)?;
        Ok(Self {
            host: sha256_hex(parse(own)?.public_key().raw),
            stream,
            remote: remote.to_owned(),
            chain,
            patience: MESSAGE_TIMEOUT,
        })
    }

    /// The ID of the other side's host key.
    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    /// The time of the agent that has accepted this connection, for which it issued its
    /// certificate.
    pub(crate) fn agent_time(&self) -> Result<i64, Error> {
        Ok(parse(&self.chain[0])?.validity().not_before.timestamp() + BACKDATING)
    }

    /// Whether the other side is an agent that the CA with this fingerprint has certified. A
    /// member's peer certificate is not enough, because the unprivileged server can read its key.
    pub(crate) fn is_agent_of(&self, fingerprint: &str) -> bool {
        let [own, authority] = &self.chain[..] else {
            return false;
        };
        sha256_hex(authority) == fingerprint
            && tls::is_signed_by(own, authority)
            && tls::common_name(own).as_deref() == Some(AGENT_NAME)
    }

    pub(crate) async fn send(&mut self, message: &impl Serialize) -> Result<(), Error> {
        let bytes = serde_json::to_vec(message).map_err(Error::invalid)?;
        let length = u32::try_from(bytes.len()).map_err(Error::invalid)?;
        let write = async {
            self.stream.write_all(&length.to_be_bytes()).await?;
            self.stream.write_all(&bytes).await?;
            self.stream.flush().await
        };
        let written = within(MESSAGE_TIMEOUT, write).await;
        written.map_err(|error| self.broken(&error))
    }

    pub(crate) async fn receive<T: DeserializeOwned>(
        &mut self,
        bytes_max: u32,
    ) -> Result<T, Error> {
        let read = async {
            let length = self.stream.read_u32().await?;
            if length > bytes_max {
                return Err(io::Error::other(format!(
                    "a message exceeds {bytes_max} bytes"
                )));
            }
            let mut bytes = vec![0; length as usize];
            self.stream.read_exact(&mut bytes).await?;
            Ok(bytes)
        };
        let bytes = within(self.patience, read).await;
        let bytes = bytes.map_err(|error| self.broken(&error))?;
        // The library's message may quote a key.
        serde_json::from_slice(&bytes).map_err(|_| {
            let remote = &self.remote;
            Error::Invalid(format!(
                "{remote} sent an unknown message: install the same release on all hosts"
            ))
        })
    }

    fn broken(&self, error: &io::Error) -> Error {
        Error::Unreachable(format!("the connection to {} failed: {error}", self.remote))
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = timeout(limit, Box::pin(work)).await;
    result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn private_key(key: &HostKey) -> PrivateKeyDer<'static> {
    PrivateKeyDer::Pkcs8(key.pair().serialize_der().into())
}

/// Accepts any certificate whose key has signed the handshake.
#[derive(Debug)]
struct ProofOfPossession(Arc<CryptoProvider>);

impl ProofOfPossession {
    fn new() -> Self {
        Self(Arc::new(aws_lc_rs::default_provider()))
    }
}

macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = &self.0.signature_verification_algorithms;
            verify_tls12_signature(message, certificate, signed, algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = &self.0.signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for ProofOfPossession {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for ProofOfPossession {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}
