//! A certificate authority (CA), and the certificates that it signs. Keys are ECDSA P-256, unless
//! the operator brings a CA.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PublicKeyData, RevokedCertParams, SerialNumber,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::asn1_rs::Tag;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{DAY, Error, random_hex, sha256_hex, time_text};
use etcd_platform::tls::{self, is_issued_by, is_signed_by};

/// The validity of a generated CA. Its expiry would need an operator, so it outlasts the cluster.
const AUTHORITY_VALIDITY: i64 = 25 * 365 * DAY;
/// Validity starts this much earlier, for hosts whose clock is behind.
pub(crate) const BACKDATING: i64 = DAY;
/// The same for a CA, which cannot be reissued once a clock that was ahead has been corrected.
const AUTHORITY_BACKDATING: i64 = 365 * DAY;
/// The common name of an agent's certificate. Member names have no spaces, so no peer certificate
/// has it.
pub(crate) const AGENT_NAME: &str = "etcd PKI agent";

/// What a certificate is for.
#[derive(Clone, Copy, Debug)]
pub enum Role<'a> {
    /// A member's client port, with the member's name and its host names.
    Server(&'a str, &'a BTreeSet<String>),
    /// Both ends of connections between members.
    Peer(&'a str, &'a BTreeSet<String>),
    /// A client, which the common name identifies as this user.
    User(&'a str),
    /// A client that logs in with a password: the JSON API rejects certificates with a common name.
    PasswordUser(&'a str),
    Agent,
}

/// A certificate chain and its private key, in PEM.
#[derive(Clone)]
pub struct Pair {
    pub chain: String,
    pub key: String,
}

/// The properties of a certificate that decide about its renewal.
#[derive(Debug)]
pub struct Leaf {
    /// The serial number in hexadecimal.
    pub serial: String,
    pub not_before: i64,
    pub not_after: i64,
    pub(crate) names: BTreeSet<String>,
}

pub struct Authority {
    /// Its own certificate, then those above it.
    chain: Vec<CertificateDer<'static>>,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates a root CA; `purpose` is part of its name.
    pub fn generate(purpose: &str, now: i64) -> Result<Self, Error> {
        let mut params = params(now - AUTHORITY_BACKDATING, now + AUTHORITY_VALIDITY);
        let name = format!("etcd {purpose} CA {}", &random_hex()[..8]);
        params.distinguished_name.push(DnType::CommonName, name);
        as_authority(&mut params);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        Self::new(vec![params.self_signed(&key)?.into()], key)
    }

    /// Reads the operator's CA: its certificate, optionally followed by those above it, and its
    /// key.
    pub fn import(cert_file: &Path, key_file: &Path, now: i64) -> Result<Self, Error> {
        let (chain, key) = tls::read_pair(cert_file, key_file).map_err(Error::invalid)?;
        let unfit = |reason: &dyn std::fmt::Display| {
            let file = cert_file.display();
            Error::Invalid(format!("{file} cannot be used as a CA: {reason}"))
        };
        let key = KeyPair::try_from(&key).map_err(|_| {
            unfit(&format_args!("{} must be an ECDSA key on P-256, P-384 or P-521, an Ed25519 key, or an RSA key of 2048 bits or more", key_file.display()))
        })?;
        let authority = Self::new(chain, key).map_err(|error| unfit(&error))?;
        let own = authority.certificate()?;
        let usage = own.key_usage().ok().flatten();
        if !own.is_ca() {
            return Err(unfit(
                &"its first certificate lacks basicConstraints=CA:TRUE",
            ));
        }
        if usage.is_some_and(|it| !it.value.key_cert_sign() || !it.value.crl_sign()) {
            return Err(unfit(&"its keyUsage must include keyCertSign and cRLSign"));
        }
        if own.name_constraints().is_ok_and(|it| it.is_some()) {
            return Err(unfit(&"name constraints are not supported"));
        }
        let sample = authority.issue(Role::Agent, now, DAY);
        let sample = first_of(&sample.map_err(|error| unfit(&error))?.chain)?;
        if parse(&sample)?.issuer().as_raw() != own.subject().as_raw() {
            return Err(unfit(
                &"its subject repeats an attribute, which is not supported",
            ));
        }
        Ok(authority)
    }

    pub(crate) fn from_pem(chain: &str, key: &str) -> Result<Self, Error> {
        Self::new(certificates(chain)?, KeyPair::from_pem(key)?)
    }

    fn new(chain: Vec<CertificateDer<'static>>, key: KeyPair) -> Result<Self, Error> {
        let own = chain
            .first()
            .ok_or(rcgen::Error::CouldNotParseCertificate)?;
        if parse(own)?.public_key().raw != key.subject_public_key_info() {
            return Err(Error::invalid(
                "the key does not match the first certificate, or is not for a named curve",
            ));
        }
        let issuer = Issuer::from_ca_cert_der(own, key)?;
        Ok(Self { chain, issuer })
    }

    fn certificate(&self) -> Result<X509Certificate<'_>, Error> {
        parse(&self.chain[0])
    }

    /// The SHA-256 of its certificate, in hexadecimal.
    pub fn fingerprint(&self) -> String {
        sha256_hex(&self.chain[0])
    }

    pub(crate) fn der(&self) -> &CertificateDer<'static> {
        &self.chain[0]
    }

    pub(crate) fn to_pair(&self) -> Pair {
        Pair {
            chain: self.chain.iter().map(|der| pem(der)).collect(),
            key: self.issuer.key().serialize_pem(),
        }
    }

    pub(crate) fn not_after(&self) -> Result<i64, Error> {
        Ok(self.certificate()?.validity().not_after.timestamp())
    }

    pub(crate) fn not_before(&self) -> Result<i64, Error> {
        Ok(self.certificate()?.validity().not_before.timestamp())
    }

    /// Its certificate and those above it, each followed by its issuer, whatever their order in the
    /// operator's file.
    fn path(&self) -> Vec<&CertificateDer<'static>> {
        linear_path(&self.chain)
    }

    /// The certificates that follow a leaf in a handshake, in PEM: all but a root.
    pub(crate) fn intermediates(&self) -> String {
        intermediates(&self.chain)
    }

    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// Whether a member that trusts this CA would accept certificates of the CA with this chain.
    pub(crate) fn certifies(&self, chain: &[CertificateDer<'static>]) -> bool {
        let key = self.issuer.key().subject_public_key_info();
        let has_key = |der| parse(der).is_ok_and(|it| it.public_key().raw == key);
        chain
            .iter()
            .any(|der| has_key(der) || is_signed_by(der, self.der()))
    }

    /// Whether this CA may have signed a certificate that is missing from the other one's chain.
    pub fn may_certify(&self, other: &Self) -> bool {
        let Some(top) = other.path().pop().filter(|top| !is_issued_by(top, top)) else {
            return false;
        };
        // The issuer of that certificate is also above this CA.
        let issuer = |der| parse(der).map(|it| it.issuer().as_raw().to_vec()).ok();
        let is_sibling = self
            .path()
            .into_iter()
            .any(|der| issuer(der) == issuer(top));
        !is_sibling && self.allows_intermediates()
    }

    fn allows_intermediates(&self) -> bool {
        self.certificate().is_ok_and(|own| {
            let constraints = own.basic_constraints().ok().flatten();
            constraints.is_none_or(|it| it.value.path_len_constraint != Some(0))
        })
    }

    /// Creates a key and a certificate that is valid for `validity` seconds, or until this CA
    /// expires.
    pub fn issue(&self, role: Role<'_>, now: i64, validity: i64) -> Result<Pair, Error> {
        let own = self.certificate()?;
        let (from, until) = (own.validity().not_before, own.validity().not_after);
        if !(from.timestamp()..until.timestamp()).contains(&now) {
            return Err(Error::Invalid(format!(
                "the CA is valid from {} until {}, and the time is {}: correct the clock, or run etcd cert rotate-ca",
                time_text(from.timestamp()),
                time_text(until.timestamp()),
                time_text(now)
            )));
        }
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let not_after = now.saturating_add(validity).min(until.timestamp());
        Ok(Pair {
            chain: pem(&self.sign(role, &key, now, not_after)?) + &self.intermediates(),
            key: key.serialize_pem(),
        })
    }

    pub(crate) fn sign(
        &self,
        role: Role<'_>,
        key: &KeyPair,
        now: i64,
        not_after: i64,
    ) -> Result<CertificateDer<'static>, Error> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let none = &BTreeSet::new();
        let (attribute, name, hosts, usages) = match role {
            Role::Server(name, hosts) => (DnType::CommonName, name, hosts, vec![ServerAuth]),
            Role::Peer(name, hosts) => (
                DnType::CommonName,
                name,
                hosts,
                vec![ServerAuth, ClientAuth],
            ),
            Role::User(name) => (DnType::CommonName, name, none, vec![ClientAuth]),
            Role::PasswordUser(name) => (DnType::OrganizationName, name, none, vec![ClientAuth]),
            Role::Agent => (DnType::CommonName, AGENT_NAME, none, vec![ServerAuth]),
        };
        if name == AGENT_NAME && !matches!(role, Role::Agent) {
            return Err(Error::Invalid(format!("the name {name:?} is reserved")));
        }
        let hosts: Vec<_> = hosts.iter().cloned().collect();
        let mut params = params(now, not_after);
        params.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
        params.distinguished_name.push(attribute, name);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer)?.into())
    }

    /// Certifies a successor's name and key. `None`: this CA may not have intermediates below it.
    pub(crate) fn cross_sign(&self, successor: &Self, now: i64) -> Result<Option<String>, Error> {
        if !self.allows_intermediates() {
            return Ok(None);
        }
        let params = params(
            now - AUTHORITY_BACKDATING,
            self.not_after()?.min(successor.not_after()?),
        );
        Ok(Some(self.certify(successor, params)?.pem()))
    }

    /// Signs another CA certificate with the name and the key of `subject`.
    pub(crate) fn certify(
        &self,
        subject: &Self,
        mut params: CertificateParams,
    ) -> Result<rcgen::Certificate, Error> {
        let original = subject.certificate()?;
        for attribute in original.subject().iter_attributes() {
            let oid: Vec<u64> = attribute.attr_type().iter().into_iter().flatten().collect();
            let text = attribute.as_str().map_err(Error::invalid)?;
            let value = match attribute.attr_value().tag() {
                Tag::PrintableString => DnValue::PrintableString(text.try_into()?),
                Tag::Ia5String => DnValue::Ia5String(text.try_into()?),
                _ => DnValue::Utf8String(text.to_owned()),
            };
            params
                .distinguished_name
                .push(DnType::from_oid(&oid), value);
        }
        as_authority(&mut params);
        params.key_identifier_method = key_identifier(&original);
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(subject.issuer.key(), &self.issuer)?)
    }

    /// A certificate revocation list (CRL) in DER, which upstream etcd reads too.
    pub(crate) fn revocation_list(
        &self,
        serials: &BTreeSet<Vec<u8>>,
        now: i64,
    ) -> Result<Vec<u8>, Error> {
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: system_time(now).into(),
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: system_time(now).into(),
            next_update: system_time(now + AUTHORITY_VALIDITY).into(),
            crl_number: SerialNumber::from(now.unsigned_abs()),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: key_identifier(&self.certificate()?),
        };
        Ok(params.signed_by(&self.issuer)?.der().to_vec())
    }

    /// Describes a certificate, if this CA has signed it and the key matches.
    pub fn recognize(&self, pair: &Pair) -> Option<Leaf> {
        let (der, key) = (
            first_of(&pair.chain).ok()?,
            KeyPair::from_pem(&pair.key).ok()?,
        );
        let matches = parse(&der).ok()?.public_key().raw == key.subject_public_key_info();
        Leaf::of(&pair.chain)
            .ok()
            .filter(|_| matches && is_signed_by(&der, self.der()))
    }

    pub fn is_intermediate(&self) -> bool {
        !is_issued_by(self.der(), self.der())
    }

    /// Whether a chain in PEM starts with this CA's certificate.
    pub fn is_first_in(&self, chain: &str) -> bool {
        first_of(chain).is_ok_and(|der| der == *self.der())
    }
}

impl Leaf {
    /// Describes the first certificate of a chain in PEM.
    pub fn of(chain: &str) -> Result<Self, Error> {
        let der = first_of(chain)?;
        let (leaf, names) = (
            parse(&der)?,
            tls::Certificate::parse(&der)
                .map_err(Error::invalid)?
                .hosts(),
        );
        Ok(Self {
            serial: hex::encode(leaf.raw_serial()),
            not_before: leaf.validity().not_before.timestamp(),
            not_after: leaf.validity().not_after.timestamp(),
            names: names.into_iter().collect(),
        })
    }

    pub fn created(&self) -> i64 {
        self.not_before + BACKDATING
    }

    /// Whether half of its validity has passed, or the clock was ahead when it was issued.
    pub fn is_due(&self, now: i64) -> bool {
        now < self.not_before || now > self.created().midpoint(self.not_after)
    }
}

pub(crate) fn params(now: i64, not_after: i64) -> CertificateParams {
    let mut serial = rand::random::<[u8; 16]>();
    // Positive and without a leading zero, so that its encoding is exactly these bytes.
    serial[0] = serial[0] & 0x3f | 0x40;
    let mut params = CertificateParams::default();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.distinguished_name = DistinguishedName::new();
    params.not_before = system_time(now - BACKDATING).into();
    params.not_after = system_time(not_after).into();
    params
}

/// Whether a chain in PEM is that of a client CA from [`Authority::generate`].
pub(crate) fn is_generated(chain: &str) -> bool {
    let is_ours = |name: String| {
        name.strip_prefix("etcd client CA ")
            .is_some_and(|id| id.len() == 8 && hex::decode(id).is_ok())
    };
    first_of(chain)
        .is_ok_and(|der| tls::common_name(&der).is_some_and(is_ours) && is_issued_by(&der, &der))
}

pub(crate) fn as_authority(params: &mut CertificateParams) {
    // Unconstrained, so that it can cross-sign its successor.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
}

fn key_identifier(certificate: &X509Certificate<'_>) -> KeyIdMethod {
    let mut extensions = certificate.iter_extensions();
    let found = extensions.find_map(|it| match it.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
        _ => None,
    });
    found.map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified)
}

fn system_time(seconds: i64) -> SystemTime {
    /// The end of the year 9999, the latest time in X.509.
    const LATEST: i64 = 253_402_300_799;
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.clamp(0, LATEST).unsigned_abs())
}

pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    let parsed = X509Certificate::from_der(der).map(|(_, certificate)| certificate);
    parsed.map_err(|_| rcgen::Error::CouldNotParseCertificate.into())
}

pub(crate) fn certificates(chain: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let all: Result<_, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    all.map_err(Error::invalid)
}

fn linear_path<'a>(chain: &'a [CertificateDer<'static>]) -> Vec<&'a CertificateDer<'static>> {
    let mut path = Vec::from_iter(chain.first());
    while let Some(last) = path.last().filter(|last| !is_issued_by(last, last))
        && let Some(issuer) = chain
            .iter()
            .find(|it| !path.contains(it) && is_issued_by(last, it))
    {
        path.push(issuer);
    }
    path
}

/// A CA's certificate and those above it, except for a root, in PEM.
pub(crate) fn intermediates(chain: &[CertificateDer<'static>]) -> String {
    let sent = linear_path(chain).into_iter();
    sent.filter(|der| !is_issued_by(der, der))
        .map(|der| pem(der))
        .collect()
}

pub(crate) fn first_of(chain: &str) -> Result<CertificateDer<'static>, Error> {
    CertificateDer::from_pem_slice(chain.as_bytes()).map_err(Error::invalid)
}

pub(crate) fn pem(der: &[u8]) -> String {
    const BYTES_PER_LINE: usize = 48;
    let lines = der.chunks(BYTES_PER_LINE);
    let lines: String = lines
        .map(|line| BASE64_STANDARD.encode(line) + "\n")
        .collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}
