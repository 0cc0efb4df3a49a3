//! A certificate, parsed as far as is needed to decide whether to trust it.
//!
//! Strictness follows Go's library: a certificate that works with etcd must work here, whatever RFC
//! 5280 says, and one that etcd rejects must not.

use std::borrow::Cow;

use rustls::crypto::WebPkiSupportedAlgorithms;
use x509_parser::prelude::{FromDer, X509Name};

use super::certificate_der::{Der, INTEGER, SEQUENCE, SET, text};
use super::error::SignatureError;
use super::extensions::Extensions;
use super::signature::{Algorithm, PublicKey};
use super::{Malformed, VerificationError};

/// The purpose for which a certificate is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Presented by a client to a server.
    Client,
    /// Presented by a server to a client.
    Server,
}

impl Purpose {
    /// Whether a list of extended key usages includes it.
    pub(super) fn is_among(self, usages: &[&[u8]]) -> bool {
        const ANY: &[u8] = &[0x55, 0x1d, 0x25, 0x00];
        let own: &[u8] = match self {
            Self::Server => &[0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03, 0x01],
            Self::Client => &[0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03, 0x02],
        };
        usages.contains(&own) || usages.contains(&ANY)
    }
}

/// The parts of a certificate that matter for trust.
#[derive(Debug)]
pub struct Certificate<'a> {
    /// The whole certificate, encoded.
    pub(super) der: &'a [u8],
    /// The encoded subject; names are equal if their bytes are.
    pub(super) subject: &'a [u8],
    /// The encoded issuer.
    pub(super) issuer: &'a [u8],
    /// The serial number; see [`without_zeros`].
    pub(super) serial: &'a [u8],
    /// Start of validity as Unix time.
    pub not_before: i64,
    /// End of validity as Unix time.
    pub not_after: i64,
    /// The public key as a `SubjectPublicKeyInfo`.
    pub(super) public_key: &'a [u8],
    /// The same key, parsed.
    pub(super) key: PublicKey<'a>,
    pub(super) extensions: Extensions<'a>,
    /// Only version 3 has extensions, which say whether it is a CA certificate.
    is_version_3: bool,
    common_name: Option<Cow<'a, str>>,
    signed: &'a [u8],
    signature_algorithm: Algorithm<'a>,
    signature: Cow<'a, [u8]>,
}

/// A serial number without leading zero bytes, which only keep it positive.
pub(super) fn without_zeros(serial: &[u8]) -> &[u8] {
    let zeros = serial.iter().take_while(|byte| **byte == 0).count();
    &serial[zeros..]
}

fn unfit(text: &str) -> VerificationError {
    VerificationError::Unfit(text.to_owned())
}

/// Validates a distinguished name, and returns its last common name.
fn read_name(name: &[u8]) -> Option<Option<Cow<'_, str>>> {
    const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
    let sets = Der(name).enter(SEQUENCE)?.all(|sets| {
        sets.enter(SET)?.all(|attributes| {
            let mut attribute = attributes.enter(SEQUENCE)?;
            let (kind, (tag, value)) = (attribute.oid()?, attribute.any()?);
            Some((kind, text(tag, value)?))
        })
    })?;
    let last = sets.into_iter().flatten().rfind(|it| it.0 == COMMON_NAME);
    Some(last.map(|(_, value)| value))
}

/// The version, which is encoded as one less.
fn read_version(fields: &mut Der<'_>) -> Option<i64> {
    if !fields.is_at(0xa0) {
        return Some(1);
    }
    let mut field = fields.enter(0xa0)?;
    let encoded = field.number(INTEGER).filter(|_| field.is_empty())?;
    (0..3).contains(&encoded).then(|| encoded + 1)
}

/// The list of extensions, which follows the unique identifiers of version 2.
fn extension_list(mut fields: Der<'_>, version: i64) -> Option<Der<'_>> {
    if version >= 2 {
        fields.enter_optional(0x81)?;
        fields.enter_optional(0x82)?;
    }
    if version == 3 && fields.is_at(0xa3) {
        fields.enter(0xa3)?.enter(SEQUENCE)
    } else {
        Some(Der(&[]))
    }
}

impl<'a> Certificate<'a> {
    /// Parses a certificate.
    pub fn parse(der: &'a [u8]) -> Result<Self, Malformed> {
        let malformed = Malformed("malformed certificate");
        let mut outer = Der(der);
        let parts = outer.enter(SEQUENCE).filter(|_| outer.is_empty());
        let mut parts = parts.ok_or(malformed)?;
        let signed = parts.whole().ok_or(malformed)?;
        let mut fields = Der(signed).enter(SEQUENCE).ok_or(malformed)?;
        let version = read_version(&mut fields).ok_or(Malformed("invalid version"))?;
        let serial = fields.integer(INTEGER);
        let serial = serial.ok_or(Malformed("malformed serial number"))?;
        if serial[0] >= 0x80 {
            return Err(Malformed("negative serial number"));
        }
        let algorithm = fields.take(SEQUENCE).ok_or(malformed)?;
        if parts.take(SEQUENCE).ok_or(malformed)? != algorithm {
            return Err(Malformed(
                "inner and outer signature algorithm identifiers don't match",
            ));
        }
        let issuer = fields.whole().filter(|name| read_name(name).is_some());
        let issuer = issuer.ok_or(Malformed("invalid RDNSequence in issuer"))?;
        let validity = fields.enter(SEQUENCE);
        let validity = validity.and_then(|mut times| times.time().zip(times.time()));
        let (not_before, not_after) = validity.ok_or(Malformed("malformed validity"))?;
        let subject = fields.whole().ok_or(malformed)?;
        let public_key = fields.whole().ok_or(malformed)?;
        let extensions =
            extension_list(fields, version).ok_or(Malformed("malformed extensions"))?;
        Ok(Self {
            der,
            subject,
            issuer,
            serial: without_zeros(serial),
            not_before,
            not_after,
            public_key,
            key: PublicKey::read(public_key).ok_or(Malformed(
                "invalid public key, or unsupported elliptic curve",
            ))?,
            extensions: Extensions::read(extensions)?,
            is_version_3: version == 3,
            common_name: read_name(subject).ok_or(Malformed("invalid RDNSequence in subject"))?,
            signed,
            signature_algorithm: Algorithm::read(algorithm).ok_or(malformed)?,
            signature: parts
                .aligned_bits()
                .ok_or(Malformed("malformed signature"))?,
        })
    }

    /// The last common name in the subject.
    pub fn common_name(&self) -> Option<String> {
        self.common_name.as_deref().map(str::to_owned)
    }

    /// The subject as text.
    pub fn subject(&self) -> String {
        X509Name::from_der(self.subject)
            .map_or_else(|_| String::new(), |(_, name)| name.to_string())
    }

    /// Whether its extensions permit this purpose.
    pub(super) fn is_for(&self, purpose: Purpose) -> bool {
        self.extensions.purposes.is_empty() || purpose.is_among(&self.extensions.purposes)
    }

    /// Checks the certificate by itself, independently of its issuer.
    pub(super) fn check(&self, now: i64) -> Result<(), VerificationError> {
        if self.extensions.has_unknown_critical {
            return Err(VerificationError::UnhandledCriticalExtension);
        }
        if now < self.not_before {
            let not_before = self.not_before;
            return Err(VerificationError::NotValidYet { now, not_before });
        }
        if now > self.not_after {
            let not_after = self.not_after;
            return Err(VerificationError::Expired { now, not_after });
        }
        Ok(())
    }

    /// Checks that it can be a CA with this number of intermediates below it. Version 1
    /// certificates do not state their purpose and are accepted as CAs if they are explicitly
    /// trusted.
    pub(super) fn check_as_authority(
        &self,
        intermediates: usize,
        is_trusted: bool,
        now: i64,
    ) -> Result<(), VerificationError> {
        self.check(now)?;
        if !is_trusted && self.extensions.is_authority != Some(true) {
            return Err(unfit(
                "certificate is not authorized to sign other certificates",
            ));
        }
        let max = self.extensions.intermediates_max;
        if max.is_some_and(|max| intermediates as u64 > max) {
            return Err(unfit("too many intermediates for path length constraint"));
        }
        Ok(())
    }

    /// Checks that it was signed with the CA's key, and that the CA may sign certificates.
    pub(super) fn check_signature(
        &self,
        authority: &Certificate<'_>,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), SignatureError> {
        let is_authority = authority.extensions.is_authority;
        if !is_authority.unwrap_or(!authority.is_version_3) || authority.extensions.must_not_sign {
            return Err(SignatureError::NotAuthority);
        }
        let Some(id) = self.signature_algorithm.for_signatures() else {
            let name = self.signature_algorithm.name();
            return Err(SignatureError::Algorithm(name));
        };
        let is_signed = algorithms.all.iter().any(|one| {
            one.signature_alg_id() == id
                && authority.key.has_signed(*one, self.signed, &self.signature)
        });
        if is_signed {
            Ok(())
        } else {
            Err(SignatureError::WrongKey)
        }
    }

    /// Ranks how well a CA's key identifier matches the issuer's in this certificate; lower is
    /// better.
    pub(super) fn distance(&self, authority: &Certificate<'_>) -> u8 {
        match (self.extensions.issuer_key_id, authority.extensions.key_id) {
            (wanted, found) if wanted == found => 0,
            ([], _) | (_, []) => 1,
            _ => 2,
        }
    }
}
