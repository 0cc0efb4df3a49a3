//! Session tickets, with which a client resumes a session without the signatures of a full
//! handshake.
//!
//! rustls trusts the client of a valid ticket. Here, a ticket also holds the client's certificates,
//! and counts only if they pass the same verification as in a full handshake. Otherwise that
//! handshake follows, in which the client can present a newer certificate.
//!
//! A ticket is valid for rustls's 6 to 12 hours, or until the TLS files are reloaded. It holds the
//! client's certificates twice, because rustls stores them too.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ProducesTickets;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::verify::ClientVerifier;

/// A longer ticket is not issued, because clients and proxies limit the size of a ClientHello.
const TICKET_BYTES_MAX: usize = 12 << 10;

/// Verifies the client of one handshake, and issues and opens its tickets.
#[derive(Debug)]
pub(super) struct VerifiedTickets {
    keys: Arc<dyn ProducesTickets>,
    verifier: Arc<ClientVerifier>,
    /// The chain that has last passed verification.
    chain: Mutex<Vec<CertificateDer<'static>>>,
}

impl VerifiedTickets {
    pub(super) fn new(keys: Arc<dyn ProducesTickets>, verifier: Arc<ClientVerifier>) -> Self {
        Self {
            keys,
            verifier,
            chain: Mutex::default(),
        }
    }
}

impl ProducesTickets for VerifiedTickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        self.keys.lifetime()
    }

    /// The ticket has each certificate after its length, a length of zero, and the session.
    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        let mut plain = Vec::new();
        for certificate in self.chain.lock().iter() {
            plain.extend(u16::try_from(certificate.len()).ok()?.to_be_bytes());
            plain.extend_from_slice(certificate);
        }
        plain.extend(0_u16.to_be_bytes());
        plain.extend_from_slice(session);
        (plain.len() <= TICKET_BYTES_MAX).then(|| self.keys.encrypt(&plain))?
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let plain = self.keys.decrypt(ticket)?;
        let (mut rest, mut chain) = (&plain[..], Vec::new());
        loop {
            let (length, behind) = rest.split_first_chunk()?;
            let (certificate, behind) =
                behind.split_at_checked(u16::from_be_bytes(*length).into())?;
            rest = behind;
            if certificate.is_empty() {
                break;
            }
            chain.push(CertificateDer::from(certificate));
        }
        let (own, others) = chain.split_first()?;
        self.verify_client_cert(own, others, UnixTime::now()).ok()?;
        Some(rest.to_vec())
    }
}

impl ClientCertVerifier for VerifiedTickets {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = (self.verifier).verify_client_cert(end_entity, intermediates, now)?;
        let chain = std::iter::once(end_entity).chain(intermediates);
        *self.chain.lock() = chain.map(|it| it.clone().into_owned()).collect();
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        (self.verifier).verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        (self.verifier).verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
