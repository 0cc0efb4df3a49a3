//! Builds and verifies certificate chains up to explicitly trusted certificates.
//!
//! The rules are those of Go's `crypto/x509`, which etcd and most of its clients use. webpki's differ: it rejects
//! version 1 certificates, CA certificates used by servers, and more that exists in practice, and does not check
//! validity and constraints of trusted certificates. Servers and clients share this module.
//!
//! Whatever the order of the certificates and however many share a name, a valid chain is found if there is one within
//! [`SIGNATURE_CHECKS_MAX`]. Policies are not checked, so chains that require it are rejected.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::certificate::{Certificate, Purpose};
use super::{Malformed, VerificationError};

/// Maximum number of signatures checked per certificate, so that a maliciously complex set of certificates is rejected.
const SIGNATURE_CHECKS_MAX: usize = 100;

/// Trusted certificates.
#[derive(Debug)]
pub(super) struct Trust {
    roots: Vec<Root>,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct Root {
    subject: Vec<u8>,
    der: CertificateDer<'static>,
}

impl Trust {
    /// Trusts nothing yet.
    pub(super) fn new(algorithms: WebPkiSupportedAlgorithms) -> Self {
        let roots = Vec::new();
        Self { roots, algorithms }
    }

    /// Trusts a certificate, if it can be parsed.
    pub(super) fn add(&mut self, der: CertificateDer<'static>) -> Result<(), Malformed> {
        let subject = Certificate::parse(&der)?.subject.to_vec();
        self.roots.push(Root { subject, der });
        Ok(())
    }

    pub(super) fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.roots.iter().map(|root| &root.der)
    }

    /// The encoded subjects of the trusted certificates.
    pub(super) fn subjects(&self) -> impl Iterator<Item = &[u8]> {
        self.roots.iter().map(|root| root.subject.as_slice())
    }

    /// Verifies the first certificate for a purpose, using the others as intermediates.
    pub(super) fn check(
        &self,
        certificates: &[Certificate<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), VerificationError> {
        let (end_entity, others) = certificates
            .split_first()
            .ok_or(VerificationError::UnknownAuthority(None))?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        end_entity.check(now)?;
        if self.roots.iter().any(|root| *root.der == *end_entity.der) {
            return check_chain(&[end_entity], purpose);
        }
        let mut search = Search {
            trust: self,
            others,
            purpose,
            now,
            checks: 0,
            reason: None,
        };
        if search.is_trusted(&mut vec![end_entity]) {
            Ok(())
        } else {
            Err(search
                .reason
                .unwrap_or(VerificationError::UnknownAuthority(None)))
        }
    }
}

/// A depth-first search for a valid chain.
struct Search<'a> {
    trust: &'a Trust,
    others: &'a [Certificate<'a>],
    purpose: Purpose,
    now: i64,
    checks: usize,
    /// Why the first CA with a matching name was rejected.
    reason: Option<VerificationError>,
}

impl<'a> Search<'a> {
    /// Whether the last certificate of a chain leads to a trusted one.
    fn is_trusted(&mut self, chain: &mut Vec<&'a Certificate<'a>>) -> bool {
        let Some(last) = chain.last().copied() else {
            return false;
        };
        let roots = self
            .trust
            .roots
            .iter()
            .filter(|root| root.subject == last.issuer);
        let mut roots: Vec<_> = roots
            .filter_map(|root| Certificate::parse(&root.der).ok())
            .collect();
        roots.sort_by_key(|root| last.distance(root));
        for root in &roots {
            if let Err(reason) = self.check_authority(chain, root, true) {
                self.note(reason);
                continue;
            }
            let mut whole: Vec<&Certificate<'_>> = chain.clone();
            whole.push(root);
            match check_chain(&whole, self.purpose) {
                Ok(()) => return true,
                // This is more informative than why another CA did not match.
                Err(reason) => self.reason = Some(reason),
            }
        }
        let others = self
            .others
            .iter()
            .filter(|other| other.subject == last.issuer);
        let mut others: Vec<_> = others.collect();
        others.sort_by_key(|other| last.distance(other));
        for other in others {
            match self.check_authority(chain, other, false) {
                Ok(()) => {
                    chain.push(other);
                    if self.is_trusted(chain) {
                        return true;
                    }
                    chain.pop();
                }
                Err(reason) => self.note(reason),
            }
        }
        false
    }

    fn note(&mut self, reason: VerificationError) {
        if matches!(
            self.reason,
            None | Some(VerificationError::UnknownAuthority(None))
        ) {
            self.reason = Some(reason);
        }
    }

    /// Checks whether a CA with a matching name can extend a chain.
    fn check_authority(
        &mut self,
        chain: &[&Certificate<'_>],
        authority: &Certificate<'_>,
        is_trusted: bool,
    ) -> Result<(), VerificationError> {
        self.checks += 1;
        if self.checks > SIGNATURE_CHECKS_MAX {
            let text = "signature check attempts limit reached while verifying certificate chain";
            return Err(VerificationError::Unfit(text.to_owned()));
        }
        let is_same = |one: &&Certificate<'_>| {
            one.subject == authority.subject
                && one.public_key == authority.public_key
                && one.names == authority.names
        };
        let Some(last) = chain.last().filter(|_| !chain.iter().any(is_same)) else {
            return Err(VerificationError::UnknownAuthority(None));
        };
        last.check_signature(authority, &self.trust.algorithms)
            .map_err(|reason| {
                let name = authority
                    .common_name()
                    .unwrap_or_else(|| authority.subject());
                VerificationError::UnknownAuthority(Some((reason, name)))
            })?;
        authority.check_as_authority(chain.len() - 1, is_trusted, self.now)
    }
}

/// Checks a complete chain, from the end entity to the trusted certificate.
fn check_chain(chain: &[&Certificate<'_>], purpose: Purpose) -> Result<(), VerificationError> {
    let unfit = |text: &str| Err(VerificationError::Unfit(text.to_owned()));
    let below_root = &chain[..chain.len() - 1];
    if below_root.iter().any(|one| one.needs_policies()) {
        return unfit("no valid chains built: checking of certificate policies is not supported");
    }
    if !chain.iter().all(|one| one.is_for(purpose)) {
        return unfit("certificate specifies an incompatible key usage");
    }
    for (level, one) in chain.iter().enumerate() {
        let constraints = chain[level + 1..]
            .iter()
            .filter_map(|above| above.constraints.as_ref());
        for constraints in constraints {
            one.names
                .iter()
                .flatten()
                .try_for_each(|name| constraints.check(name))?;
        }
    }
    Ok(())
}
