//! The server's verifier for certificates that are not in use yet: real handshakes in memory, and
//! the checks that a CA needs.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, InvalidDnsNameError, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};

use super::certificate::{Certificate, Purpose};
use super::chain::Trust;
use super::verify::{Allowed, ClientVerifier, ServerVerifier};
use super::{Malformed, Protocol, Rejection, TlsError};

/// Why a connection with some certificates would fail.
#[derive(Debug, thiserror::Error)]
pub enum RehearsalError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("the chain does not lead to a trusted certificate")]
    Untrusted,
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Host(#[from] InvalidDnsNameError),
    #[error(transparent)]
    Provider(#[from] TlsError),
    /// The library cannot use a party's key or chain.
    #[error(transparent)]
    Party(#[from] rustls::Error),
    #[error(transparent)]
    Buffer(#[from] io::Error),
    #[error("the handshake has stalled")]
    Stalled,
}

/// One end of a connection.
pub struct Party<'a> {
    /// Its own certificate comes first.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    /// What it verifies the other end with.
    pub trusted: &'a [CertificateDer<'static>],
}

fn trust(
    trusted: &[CertificateDer<'static>],
    provider: &CryptoProvider,
) -> Result<Trust, Malformed> {
    let mut trust = Trust::new(provider.signature_verification_algorithms);
    for der in trusted {
        trust.add(der.clone())?;
    }
    Ok(trust)
}

/// Completes a handshake with mutual authentication, or returns why one end rejects it.
pub fn handshake(client: Party<'_>, server: Party<'_>, host: &str) -> Result<(), RehearsalError> {
    let provider = Protocol::default().provider()?;
    let algorithms = provider.signature_verification_algorithms;
    let of_clients = trust(server.trusted, &provider)?;
    let of_clients = ClientVerifier::new(of_clients, HashSet::new(), Allowed::Any, algorithms);
    let of_servers = ServerVerifier {
        alternative_name: None,
        trust: Some(trust(client.trusted, &provider)?.into_lazy()),
        allowed: Allowed::Any,
        algorithms,
    };
    let connect = |name| -> Result<[Connection; 2], rustls::Error> {
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::new(of_clients))
            .with_single_cert(server.chain, server.key)?;
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(of_servers))
            .with_client_auth_cert(client.chain, client.key)?;
        let client = ClientConnection::new(Arc::new(client), name)?;
        Ok([
            client.into(),
            ServerConnection::new(Arc::new(server))?.into(),
        ])
    };
    let mut ends = connect(ServerName::try_from(host.to_owned())?)?;
    while ends.iter().any(|end| end.is_handshaking()) {
        let [sender, receiver] = &mut ends;
        let mut flight = Vec::new();
        while sender.wants_write() {
            sender.write_tls(&mut flight)?;
        }
        if flight.is_empty() {
            return Err(RehearsalError::Stalled);
        }
        let mut rest = &flight[..];
        while !rest.is_empty() {
            receiver.read_tls(&mut rest)?;
            let processed = receiver.process_new_packets();
            processed.map_err(Rejection::Handshake)?;
        }
        ends.reverse();
    }
    Ok(())
}

/// Whether a CA's key has signed a certificate, with an algorithm that the server accepts.
pub fn is_signed_by(certificate: &[u8], authority: &[u8]) -> bool {
    let [Ok(certificate), Ok(authority)] = [certificate, authority].map(Certificate::parse) else {
        return false;
    };
    let Ok(provider) = Protocol::default().provider() else {
        return false;
    };
    let algorithms = &provider.signature_verification_algorithms;
    certificate.check_signature(&authority, algorithms).is_ok()
}

/// Whether a certificate names another one as its issuer. Signatures are not checked.
pub fn is_issued_by(certificate: &[u8], authority: &[u8]) -> bool {
    let [Ok(certificate), Ok(authority)] = [certificate, authority].map(Certificate::parse) else {
        return false;
    };
    certificate.issuer == authority.subject && certificate.distance(&authority) < 2
}

/// Verifies a server's chain at a Unix time as OpenSSL does. It takes the first issuer that
/// matches, prefers trusted ones, tries no other path, and applies the constraints of all trusted
/// certificates up to the root.
pub fn verify_without_backtracking(
    sent: &[CertificateDer<'static>],
    trusted: &[CertificateDer<'static>],
    now: i64,
) -> Result<(), RehearsalError> {
    let mut path = Vec::from_iter(sent.first());
    let mut is_trusted = false;
    while let Some(last) = path.last().filter(|last| !is_issued_by(last, last)) {
        let issues = |it: &&CertificateDer<'static>| !path.contains(it) && is_issued_by(last, it);
        let anchor = trusted.iter().find(issues);
        let other = sent.iter().find(issues).filter(|_| !is_trusted);
        is_trusted |= anchor.is_some();
        match anchor.or(other) {
            Some(issuer) => path.push(issuer),
            None => break,
        }
    }
    let top = path.pop().filter(|_| is_trusted).cloned();
    let top = top.ok_or(RehearsalError::Untrusted)?;
    let below: Result<Vec<_>, _> = path.iter().map(|der| Certificate::parse(der)).collect();
    let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(now.max(0).unsigned_abs()));
    let trust = trust(&[top], &*Protocol::default().provider()?)?;
    let checked = trust.check(&below?, Purpose::Server, now);
    Ok(checked.map_err(Rejection::from)?)
}
