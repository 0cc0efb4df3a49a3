//! Builds and verifies certificate chains up to explicitly trusted certificates.
//!
//! The rules are those of Go's `crypto/x509`, which etcd and most of its clients use. webpki's
//! differ: it rejects version 1 certificates, CA certificates used by servers, and more that exists
//! in practice, and does not check validity and constraints of trusted certificates. Servers and
//! clients share this module.
//!
//! Whatever the order of the certificates and however many share a name, a valid chain is found if
//! there is one within [`SIGNATURE_CHECKS_MAX`]. `tests/x509` compares the verdicts with Go's.

use std::collections::HashSet;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::certificate::{Certificate, Purpose};
use super::{Malformed, VerificationError, policy};

/// Maximum number of signatures checked per certificate, so that a maliciously complex set of
/// certificates is rejected.
const SIGNATURE_CHECKS_MAX: usize = 100;
pub(super) const TOO_MANY_CHECKS: &str =
    "signature check attempts limit reached while verifying certificate chain";

/// Trusted certificates.
#[derive(Clone, Debug)]
pub(super) struct Trust {
    roots: Vec<Root>,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Clone, Debug)]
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
        if !self.certificates().any(|known| *known == der) {
            let subject = Certificate::parse(&der)?.subject.to_vec();
            self.roots.push(Root { subject, der });
        }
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
        // Copies must not use up signature checks.
        let mut seen = HashSet::new();
        let mut search = Search {
            trust: self,
            others: others.iter().filter(|it| seen.insert(it.der)).collect(),
            purpose,
            now,
            checks: 0,
            reason: None,
        };
        if search.is_trusted(&mut vec![end_entity]) {
            Ok(())
        } else if search.checks > SIGNATURE_CHECKS_MAX {
            Err(VerificationError::Unfit(TOO_MANY_CHECKS.to_owned()))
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
    others: Vec<&'a Certificate<'a>>,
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
            .copied()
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
                // A peer's copy of its root says nothing about the one that should be trusted.
                Err(_) if other.subject == other.issuer => {}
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
        let may_extend = self.checks <= SIGNATURE_CHECKS_MAX && !is_in_chain(authority, chain);
        let Some(last) = chain.last().filter(|_| may_extend) else {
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

/// Whether a chain has a certificate with the same subject, key and alternative names. As in Go,
/// the search ends at one that differs in whether it has alternative names at all.
fn is_in_chain(candidate: &Certificate<'_>, chain: &[&Certificate<'_>]) -> bool {
    let names = candidate.extensions.encoded_names;
    (chain.iter())
        .filter(|it| it.subject == candidate.subject && it.public_key == candidate.public_key)
        .map(|it| it.extensions.encoded_names)
        .take_while(|other| other.is_some() == names.is_some())
        .any(|other| other == names)
}

/// Checks a complete chain, from the end entity to the trusted certificate.
fn check_chain(chain: &[&Certificate<'_>], purpose: Purpose) -> Result<(), VerificationError> {
    let unfit = |text: &str| Err(VerificationError::Unfit(text.to_owned()));
    if let [end_entity, intermediates @ .., _] = chain {
        let downwards = intermediates.iter().rev();
        let downwards = downwards.map(|it| (&it.extensions.policies, it.issuer == it.subject));
        if !policy::are_met(downwards, &end_entity.extensions.policies) {
            return unfit("no valid chains built: 1 candidate chains with invalid policies");
        }
    }
    if !chain.iter().all(|one| one.is_for(purpose)) {
        return unfit("certificate specifies an incompatible key usage");
    }
    for (level, one) in chain.iter().enumerate() {
        let constraints = chain[level + 1..]
            .iter()
            .filter_map(|above| above.extensions.constraints.as_ref());
        for constraints in constraints {
            let mut names = one.extensions.names.iter();
            names.try_for_each(|name| constraints.check(name))?;
        }
    }
    Ok(())
}
