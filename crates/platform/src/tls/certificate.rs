//! A certificate, parsed as far as is needed to decide whether to trust it.
//!
//! Strictness follows Go's library: a certificate that works with etcd must work here, whatever RFC 5280 says, and one
//! that etcd rejects must not.

use rustls::crypto::WebPkiSupportedAlgorithms;
use x509_parser::asn1_rs::{Oid, Tag, oid};
use x509_parser::extensions::ParsedExtension;
use x509_parser::objects::{oid_registry, oid2sn};
use x509_parser::oid_registry::{
    OID_X509_EXT_BASIC_CONSTRAINTS, OID_X509_EXT_EXTENDED_KEY_USAGE, OID_X509_EXT_KEY_USAGE,
    OID_X509_EXT_NAME_CONSTRAINTS, OID_X509_EXT_POLICY_CONSTRAINTS, OID_X509_EXT_POLICY_MAPPINGS,
    OID_X509_EXT_SUBJECT_ALT_NAME,
};
use x509_parser::prelude::{FromDer, X509Certificate, X509Name, X509Version};

use super::der::{contents, element, elements};
use super::names::{Constraints, Name};
use super::{Malformed, VerificationError};

/// The purpose for which a certificate is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Presented by a client to a server.
    Client,
    /// Presented by a server to a client.
    Server,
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
    /// Subject alternative names; `None` if the extension is missing.
    pub(super) names: Option<Vec<Name<'a>>>,
    /// Constraints on names in the certificates below this one.
    pub(super) constraints: Option<Constraints<'a>>,
    /// Distinguishes certificates with the same name.
    key_id: &'a [u8],
    issuer_key_id: &'a [u8],
    /// Only version 3 has extensions, which say whether it is a CA certificate.
    has_extensions: bool,
    is_authority: Option<bool>,
    intermediates_max: Option<u32>,
    may_sign: bool,
    for_clients: bool,
    for_servers: bool,
    has_unknown_critical: bool,
    needs_policies: bool,
    signed: &'a [u8],
    signature_algorithm: &'a [u8],
    signature: &'a [u8],
}

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;

/// The bytes of a bit string whose length must be a multiple of eight.
fn whole_bytes(bits: &[u8]) -> Result<&[u8], Malformed> {
    match bits {
        [0, bytes @ ..] => Ok(bytes),
        _ => Err(malformed(())),
    }
}

/// A serial number without leading zero bytes, which only keep it positive.
pub(super) fn without_zeros(serial: &[u8]) -> &[u8] {
    let zeros = serial.iter().take_while(|byte| **byte == 0).count();
    &serial[zeros..]
}

fn malformed<E>(_: E) -> Malformed {
    Malformed("malformed certificate")
}

fn unfit(text: &str) -> VerificationError {
    VerificationError::Unfit(text.to_owned())
}

/// Extensions that affect trust, and the error if one of them cannot be parsed: the certificate is then rejected.
const DECISIVE: [(Oid<'static>, Malformed); 7] = [
    (
        OID_X509_EXT_BASIC_CONSTRAINTS,
        Malformed("invalid basicConstraints"),
    ),
    (
        OID_X509_EXT_EXTENDED_KEY_USAGE,
        Malformed("invalid extendedKeyUsage"),
    ),
    (OID_X509_EXT_KEY_USAGE, Malformed("invalid keyUsage")),
    (
        OID_X509_EXT_NAME_CONSTRAINTS,
        Malformed("invalid nameConstraints"),
    ),
    (
        OID_X509_EXT_POLICY_CONSTRAINTS,
        Malformed("invalid policyConstraints"),
    ),
    (
        OID_X509_EXT_POLICY_MAPPINGS,
        Malformed("invalid policyMappings"),
    ),
    (
        OID_X509_EXT_SUBJECT_ALT_NAME,
        Malformed("invalid subjectAltName"),
    ),
];

const ANY_POLICY: Oid<'static> = oid!(2.5.29.32.0);

impl<'a> Certificate<'a> {
    /// Parses a certificate.
    pub fn parse(der: &'a [u8]) -> Result<Self, Malformed> {
        let (_, parsed) = X509Certificate::from_der(der).map_err(malformed)?;
        // The library ignores tag classes and anything after the parts it looks for.
        let (SEQUENCE, parts, []) = element(der)? else {
            return Err(malformed(()));
        };
        let (SEQUENCE, _, behind_signed) = element(parts)? else {
            return Err(malformed(()));
        };
        let (SEQUENCE, signature_algorithm, behind) = element(behind_signed)? else {
            return Err(malformed(()));
        };
        let (BIT_STRING, signature, []) = element(behind)? else {
            return Err(malformed(()));
        };
        let tbs = &parsed.tbs_certificate;
        let serial = parsed.raw_serial();
        if tbs.signature != parsed.signature_algorithm {
            return Err(Malformed(
                "inner and outer signature algorithm identifiers don't match",
            ));
        }
        if tbs.version.0 > X509Version::V3.0 {
            return Err(Malformed("invalid version"));
        }
        if serial.first().is_some_and(|first| first & 0x80 != 0) {
            return Err(Malformed("negative serial number"));
        }
        let mut certificate = Self {
            der,
            subject: tbs.subject.as_raw(),
            issuer: tbs.issuer.as_raw(),
            serial: without_zeros(serial),
            not_before: tbs.validity.not_before.timestamp(),
            not_after: tbs.validity.not_after.timestamp(),
            public_key: tbs.subject_pki.raw,
            names: None,
            constraints: None,
            key_id: &[],
            issuer_key_id: &[],
            has_extensions: tbs.version == X509Version::V3,
            is_authority: None,
            intermediates_max: None,
            may_sign: true,
            for_clients: true,
            for_servers: true,
            has_unknown_critical: false,
            needs_policies: false,
            signed: &parts[..parts.len() - behind_signed.len()],
            signature_algorithm,
            signature: whole_bytes(signature)?,
        };
        if certificate.has_extensions {
            certificate.read_extensions(&parsed)?;
        }
        Ok(certificate)
    }

    fn read_extensions(&mut self, parsed: &X509Certificate<'a>) -> Result<(), Malformed> {
        let known = parsed.extensions_map();
        known.map_err(|_| Malformed("certificate contains duplicate extension"))?;
        for extension in parsed.extensions() {
            let is_critical = extension.critical;
            match extension.parsed_extension() {
                ParsedExtension::BasicConstraints(constraints) => {
                    self.is_authority = Some(constraints.ca);
                    self.intermediates_max = constraints.path_len_constraint;
                }
                ParsedExtension::KeyUsage(usage) => {
                    self.may_sign = usage.flags == 0 || usage.key_cert_sign();
                }
                ParsedExtension::ExtendedKeyUsage(usage) => {
                    let any = usage.any || contents(extension.value)?.is_empty();
                    self.for_clients = any || usage.client_auth;
                    self.for_servers = any || usage.server_auth;
                }
                ParsedExtension::SubjectAlternativeName(names) => {
                    let names = names.general_names.iter();
                    let names = names.filter_map(|name| Name::read(name).transpose());
                    let names: Vec<_> = names.collect::<Result<_, _>>()?;
                    if names.iter().any(Name::is_malformed_address) {
                        return Err(Malformed("cannot parse IP address"));
                    }
                    self.has_unknown_critical |= is_critical && names.is_empty();
                    self.names = Some(names);
                }
                ParsedExtension::NameConstraints(_) => {
                    let (constraints, are_all_known) = Constraints::read(extension.value)?;
                    self.has_unknown_critical |= is_critical && !are_all_known;
                    self.constraints = Some(constraints);
                }
                ParsedExtension::PolicyConstraints(constraints) => {
                    self.needs_policies |= constraints.require_explicit_policy.is_some();
                }
                ParsedExtension::PolicyMappings(mappings) => {
                    self.needs_policies |= mappings.mappings.iter().any(|mapping| {
                        mapping.issuer_domain_policy == ANY_POLICY
                            || mapping.subject_domain_policy == ANY_POLICY
                    });
                }
                ParsedExtension::SubjectKeyIdentifier(_)
                | ParsedExtension::AuthorityKeyIdentifier(_)
                    if is_critical =>
                {
                    return Err(Malformed("key identifier incorrectly marked critical"));
                }
                ParsedExtension::SubjectKeyIdentifier(id) => self.key_id = id.0,
                ParsedExtension::AuthorityKeyIdentifier(id) => {
                    self.issuer_key_id = id.key_identifier.as_ref().map_or(&[], |id| id.0);
                }
                // These do not affect trust.
                ParsedExtension::CertificatePolicies(_)
                | ParsedExtension::InhibitAnyPolicy(_)
                | ParsedExtension::CRLDistributionPoints(_) => {}
                ParsedExtension::ParseError { .. } => {
                    let mut decisive = DECISIVE.into_iter();
                    if let Some((_, error)) = decisive.find(|(oid, _)| *oid == extension.oid) {
                        return Err(error);
                    }
                    self.has_unknown_critical |= is_critical;
                }
                _ => self.has_unknown_critical |= is_critical,
            }
        }
        Ok(())
    }

    /// The last common name in the subject.
    pub fn common_name(&self) -> Option<String> {
        let (_, subject) = X509Name::from_der(self.subject).ok()?;
        let last = subject.iter_common_name().last()?;
        let value = last.attr_value();
        match value.tag() {
            Tag::BmpString => Some(value.clone().bmpstring().ok()?.string()),
            // In practice this is Latin-1.
            Tag::T61String => Some(value.data.iter().copied().map(char::from).collect()),
            _ => Some(last.as_str().ok()?.to_owned()),
        }
    }

    /// The subject as text.
    pub fn subject(&self) -> String {
        X509Name::from_der(self.subject)
            .map_or_else(|_| String::new(), |(_, name)| name.to_string())
    }

    /// Whether its extensions permit this purpose.
    pub(super) fn is_for(&self, purpose: Purpose) -> bool {
        match purpose {
            Purpose::Client => self.for_clients,
            Purpose::Server => self.for_servers,
        }
    }

    /// Whether it requires policy checks, which are not supported.
    pub(super) fn needs_policies(&self) -> bool {
        self.needs_policies
    }

    /// Checks the certificate by itself, independently of its issuer.
    pub(super) fn check(&self, now: i64) -> Result<(), VerificationError> {
        if self.has_unknown_critical {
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

    /// Checks that it can be a CA with this number of intermediates below it. Version 1 certificates do not state their
    /// purpose and are accepted as CAs if they are explicitly trusted.
    pub(super) fn check_as_authority(
        &self,
        intermediates: usize,
        is_trusted: bool,
        now: i64,
    ) -> Result<(), VerificationError> {
        self.check(now)?;
        if !is_trusted && self.is_authority != Some(true) {
            return Err(unfit(
                "certificate is not authorized to sign other certificates",
            ));
        }
        let max = self.intermediates_max.map(|max| max as usize);
        if max.is_some_and(|max| intermediates > max) {
            return Err(unfit("too many intermediates for path length constraint"));
        }
        Ok(())
    }

    /// Checks that it was signed with the CA's key, and that the CA may sign certificates.
    pub(super) fn check_signature(
        &self,
        authority: &Certificate<'_>,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), String> {
        let is_authority = authority.is_authority.unwrap_or(!authority.has_extensions);
        if !is_authority || !authority.may_sign {
            return Err("parent certificate cannot sign this kind of certificate".to_owned());
        }
        let fitting = algorithms.all.iter();
        let fitting = fitting.filter(|one| *one.signature_alg_id() == *self.signature_algorithm);
        let fitting: Vec<_> = fitting.collect();
        if fitting.is_empty() {
            let name = algorithm_name(self.signature_algorithm);
            return Err(format!(
                "cannot verify signature: insecure or unknown algorithm {name}"
            ));
        }
        let (key_algorithm, key) = authority.key().map_err(|error| error.to_string())?;
        let is_signed = fitting.iter().any(|one| {
            *one.public_key_alg_id() == *key_algorithm
                && one
                    .verify_signature(key, self.signed, self.signature)
                    .is_ok()
        });
        if is_signed {
            Ok(())
        } else {
            Err("the signature was not made with its key".to_owned())
        }
    }

    /// The algorithm and bytes of the public key.
    pub(super) fn key(&self) -> Result<(&'a [u8], &'a [u8]), Malformed> {
        match elements(contents(self.public_key)?)?[..] {
            [algorithm, key] => Ok((algorithm, whole_bytes(key)?)),
            _ => Err(malformed(())),
        }
    }

    /// Ranks how well a CA's key identifier matches the issuer's in this certificate; lower is better.
    pub(super) fn distance(&self, authority: &Certificate<'_>) -> u8 {
        match (self.issuer_key_id, authority.key_id) {
            (wanted, found) if wanted == found => 0,
            ([], _) | (_, []) => 1,
            _ => 2,
        }
    }
}

fn algorithm_name(identifier: &[u8]) -> String {
    let Ok((_, oid)) = Oid::from_der(identifier) else {
        return String::new();
    };
    oid2sn(&oid, oid_registry()).map_or_else(|_| oid.to_id_string(), str::to_owned)
}
