//! Public keys and signature algorithms of certificates.
//!
//! The cryptographic library knows one encoding of each, whereas CAs write several and Go accepts
//! them. This module converts them to the library's.

use std::borrow::Cow;

use rustls::SignatureScheme;
use rustls::pki_types::{AlgorithmIdentifier, SignatureVerificationAlgorithm, alg_id};
use x509_parser::asn1_rs::Oid;
use x509_parser::objects::{oid_registry, oid2sn};

use super::certificate_der::{Der, INTEGER, NULL, SEQUENCE};
use super::ecdsa;

const RSA_KEY: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";
const MGF1: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x08";
const RSA_PSS: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a";
const EC_KEY: &[u8] = b"\x2a\x86\x48\xce\x3d\x02\x01";
const DSA_KEY: &[u8] = b"\x2a\x86\x48\xce\x38\x04\x01";
const ED25519: &[u8] = b"\x2b\x65\x70";
/// Without the last number, which selects the size.
const SHA2: &[u8] = b"\x60\x86\x48\x01\x65\x03\x04\x02";

/// The parameter sets of ML-DSA, each with the length of its public keys. One identifier serves for
/// keys and signatures.
const ML_DSA: [(AlgorithmIdentifier, usize); 3] = [
    (alg_id::ML_DSA_44, 1312),
    (alg_id::ML_DSA_65, 1952),
    (alg_id::ML_DSA_87, 2592),
];

/// TLS 1.2 does not have them.
pub(super) const ML_DSA_SCHEMES: [SignatureScheme; 3] = [
    SignatureScheme::ML_DSA_44,
    SignatureScheme::ML_DSA_65,
    SignatureScheme::ML_DSA_87,
];

fn ml_dsa(oid: &[u8]) -> Option<(AlgorithmIdentifier, usize)> {
    (ML_DSA.into_iter()).find(|(id, _)| Der(id).oid() == Some(oid))
}

/// An `AlgorithmIdentifier`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Algorithm<'a> {
    oid: &'a [u8],
    /// A whole element, or nothing.
    parameters: &'a [u8],
}

impl<'a> Algorithm<'a> {
    pub(super) fn read(contents: &'a [u8]) -> Option<Self> {
        let mut der = Der(contents);
        let oid = der.oid()?;
        let parameters = if der.is_empty() { &[] } else { der.whole()? };
        Some(Self { oid, parameters })
    }

    /// The library's identifier, if this is a signature algorithm that is accepted.
    pub(super) fn for_signatures(self) -> Option<AlgorithmIdentifier> {
        // Their parameters mean nothing. Java 11 writes NULL for ECDSA, and others omit it for RSA.
        const WITH_ANY_PARAMETERS: [AlgorithmIdentifier; 6] = [
            alg_id::ECDSA_SHA256,
            alg_id::ECDSA_SHA384,
            alg_id::ECDSA_SHA512,
            alg_id::RSA_PKCS1_SHA256,
            alg_id::RSA_PKCS1_SHA384,
            alg_id::RSA_PKCS1_SHA512,
        ];
        match self.oid {
            ED25519 => self.parameters.is_empty().then_some(alg_id::ED25519),
            RSA_PSS => pss(self.parameters),
            oid if ml_dsa(oid).is_some() && self.parameters.is_empty() => Some(ml_dsa(oid)?.0),
            oid => (WITH_ANY_PARAMETERS.into_iter()).find(|id| Der(id).oid() == Some(oid)),
        }
    }

    pub(super) fn name(self) -> String {
        let oid = Oid::new(self.oid.into());
        oid2sn(&oid, oid_registry()).map_or_else(|_| oid.to_id_string(), str::to_owned)
    }
}

/// PSS must use one hash function throughout, and a salt of its length.
fn pss(parameters: &[u8]) -> Option<AlgorithmIdentifier> {
    fn hash(mut der: Der<'_>) -> Option<&[u8]> {
        let mut algorithm = der.enter(SEQUENCE)?;
        let oid = algorithm.oid()?;
        (der.is_empty() && matches!(algorithm.0, [] | NULL)).then_some(oid)
    }
    let mut fields = Der(parameters).enter(SEQUENCE)?;
    let digest = hash(fields.enter(0xa0)?)?;
    let mut wrapper = fields.enter(0xa1)?;
    let mut mask = wrapper.enter(SEQUENCE)?;
    let is_mask_alike = wrapper.is_empty() && mask.oid()? == MGF1 && hash(mask)? == digest;
    let salt = fields.take(0xa2)?;
    let has_default_trailer = matches!(fields.0, [] | [0xa3, 3, INTEGER, 1, 1]);
    match (digest.strip_prefix(SHA2)?, salt) {
        _ if !is_mask_alike || !has_default_trailer => None,
        ([1], [INTEGER, 1, 32]) => Some(alg_id::RSA_PSS_SHA256),
        ([2], [INTEGER, 1, 48]) => Some(alg_id::RSA_PSS_SHA384),
        ([3], [INTEGER, 1, 64]) => Some(alg_id::RSA_PSS_SHA512),
        _ => None,
    }
}

/// A public key, in the library's encoding.
#[derive(Debug)]
pub(super) struct PublicKey<'a> {
    /// `None`: the key cannot verify anything.
    pub(super) algorithm: Option<AlgorithmIdentifier>,
    pub(super) bytes: Cow<'a, [u8]>,
    pub(super) rsa_bits: Option<usize>,
}

impl<'a> PublicKey<'a> {
    /// Parses a `SubjectPublicKeyInfo`. A key of an unknown type is no error, but an invalid one of
    /// a known type is.
    pub(super) fn read(info: &'a [u8]) -> Option<Self> {
        let mut info = Der(info).enter(SEQUENCE)?;
        let Algorithm { oid, parameters } = Algorithm::read(info.take(SEQUENCE)?)?;
        let mut bytes = info.aligned_bits()?;
        let algorithm = match oid {
            RSA_KEY if parameters == NULL => {
                let mut numbers = Der(&bytes).enter(SEQUENCE)?;
                let all = numbers.0;
                numbers.positive()?;
                let exponent = numbers.number(INTEGER).filter(|it| *it > 0)?;
                bytes = sequence(&all[..all.len() - numbers.0.len()]).into();
                i32::try_from(exponent).ok().map(|_| alg_id::RSA_ENCRYPTION)
            }
            EC_KEY => Some(ecdsa::key_algorithm(parameters, &bytes)?),
            ED25519 if parameters.is_empty() && bytes.len() == 32 => Some(alg_id::ED25519),
            RSA_KEY | ED25519 => return None,
            DSA_KEY => {
                let mut group = Der(parameters).enter(SEQUENCE)?;
                (0..3).try_for_each(|_| group.positive().map(drop))?;
                Der(&bytes).positive()?;
                None
            }
            // Go 1.26 accepts a certificate with an invalid key of this type, as long as it is
            // unused.
            _ => ml_dsa(oid)
                .filter(|(_, length)| parameters.is_empty() && bytes.len() == *length)
                .map(|(id, _)| id),
        };
        let rsa_bits = rsa_key_bits(&bytes).filter(|_| oid == RSA_KEY);
        Some(Self {
            algorithm,
            bytes,
            rsa_bits,
        })
    }

    /// Whether it has made a signature with this algorithm.
    pub(super) fn has_signed(
        &self,
        algorithm: &dyn SignatureVerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        self.algorithm == Some(algorithm.public_key_alg_id())
            && (algorithm.verify_signature(&self.bytes, message, signature)).is_ok()
    }
}

fn sequence(contents: &[u8]) -> Vec<u8> {
    let length = contents.len().to_be_bytes();
    let length = &length[contents.len().leading_zeros() as usize / 8..];
    match *length {
        [short @ 0..0x80] => [&[SEQUENCE, short], contents].concat(),
        _ => [&[SEQUENCE, 0x80 | length.len() as u8], length, contents].concat(),
    }
}

/// The size of a bare RSA public key; `None` if it is something else.
pub fn rsa_key_bits(key: &[u8]) -> Option<usize> {
    let modulus = Der(key).enter(SEQUENCE)?.positive()?;
    Some(modulus.len() * 8 - modulus[0].leading_zeros() as usize)
}
