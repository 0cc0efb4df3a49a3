//! Reads certificates, keys and revocation lists from PEM files.
//!
//! The syntax is that of Go's library, in any encoding with a byte order mark, with any line ends
//! and indentation. What a block holds is decided by its contents, not by its label. Only a
//! revocation list may be in DER. Nothing is repaired: a block that cannot be read is a defect with
//! a line and a cause.
//!
//! Invariant: no error contains anything from a file; see `defect`.

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{GeneralPurpose, general_purpose::PAD};
use encoding_rs::UTF_8;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::prelude::{
    CertificateRevocationList, FromDer, SubjectPublicKeyInfo, X509CertificationRequest,
};

use super::certificate::{Certificate, Purpose};
use super::defect::{Cause, PemContent, PemDefect};
use super::der::{contents, element, elements};

/// Something read from a file, and the line in which its block begins.
#[derive(Debug)]
pub struct Found<T> {
    line: Option<usize>,
    pub item: T,
}

impl<T> Found<T> {
    /// What turned out to be wrong with it.
    pub(super) fn defect(&self, cause: Cause) -> PemDefect {
        let line = self.line;
        PemDefect { line, cause }
    }

    /// No library accepts this key.
    pub fn unsupported(&self) -> PemDefect {
        self.defect(Cause::UnsupportedKey)
    }
}

/// The certificates of a file, at least one, and what is wrong with other blocks. With a purpose,
/// leaves out those that the file itself excludes from it.
pub(super) fn certificates(
    file: &[u8],
    purpose: Option<Purpose>,
) -> Result<(Vec<Found<CertificateDer<'static>>>, Vec<PemDefect>), PemDefect> {
    let (found, mut defects) = pick(file, |content, der| take_certificate(content, der, purpose));
    for defect in &mut defects {
        if let Cause::Holds(PemContent::EncryptedKey | PemContent::OpenSshKey) = defect.cause {
            defect.cause = Cause::Holds(PemContent::Key);
        }
    }
    if found.is_empty() {
        return Err(decisive(&defects));
    }
    // A key, for example, is merely no certificate.
    defects.retain(|defect| defect.is_corruption());
    Ok((found, defects))
}

fn take_certificate(
    content: PemContent,
    mut der: Vec<u8>,
    purpose: Option<Purpose>,
) -> Result<CertificateDer<'static>, Cause> {
    if content != PemContent::Certificate {
        return Err(Cause::Holds(content));
    }
    // openssl's "trusted certificates" have more data behind the certificate.
    let (_, _, behind) = element(&der).map_err(|_| Cause::CutOff)?;
    if purpose.is_some_and(|purpose| excludes(behind, purpose)) {
        return Err(Cause::Distrusted);
    }
    der.truncate(der.len() - behind.len());
    Ok(CertificateDer::from(der))
}

/// The certificates, readable or not, of a file that may well be something else.
pub(super) fn any_certificates(
    file: &[u8],
    purpose: Purpose,
) -> Vec<Result<CertificateDer<'static>, PemDefect>> {
    let (found, defects) = pick(file, |content, der| {
        take_certificate(content, der, Some(purpose))
    });
    let is_lost = |defect: &PemDefect| match defect.cause {
        Cause::Der(_) | Cause::UnmarkedUtf16 => true,
        _ => defect.line.is_some() && defect.is_corruption(),
    };
    let lost = defects.into_iter().filter(is_lost).map(Err);
    found
        .into_iter()
        .map(|it| Ok(it.item))
        .chain(lost)
        .collect()
}

/// Only the blocks that Go takes for certificates: those that start a line with the label
/// `CERTIFICATE`.
pub(super) fn plain_certificates(file: &[u8]) -> Vec<Result<CertificateDer<'static>, PemDefect>> {
    let text = String::from_utf8_lossy(file);
    let plain = sections(&text)
        .filter(|it| it.before.is_empty() && it.rest.starts_with("CERTIFICATE-----"));
    plain.map(|it| Ok(it.decode()?.item.into())).collect()
}

/// The first certificate of a file.
pub fn certificate(file: &[u8]) -> Result<Found<CertificateDer<'static>>, PemDefect> {
    let (found, _) = certificates(file, None)?;
    let first = found.into_iter().next();
    first.ok_or(PemDefect::of_file(Cause::Empty))
}

/// The first private key of a file.
pub fn private_key(file: &[u8]) -> Result<Found<PrivateKeyDer<'static>>, PemDefect> {
    let (found, defects) = pick(file, |content, der| match content {
        PemContent::Key => PrivateKeyDer::try_from(der).map_err(|_| Cause::CutOff),
        other => Err(Cause::Holds(other)),
    });
    found.into_iter().next().ok_or_else(|| decisive(&defects))
}

/// The first public key of a file, or that of its first certificate: the bare key, without its
/// algorithm.
pub fn public_key(file: &[u8]) -> Result<Vec<u8>, PemDefect> {
    let (found, defects) = pick(file, |content, der| match content {
        PemContent::Certificate => {
            let certificate = Certificate::parse(&der).map_err(Cause::Certificate)?;
            Ok(certificate.key.bytes.to_vec())
        }
        PemContent::PublicKey => match SubjectPublicKeyInfo::from_der(&der) {
            Ok((_, info)) => Ok(info.subject_public_key.data.to_vec()),
            // An RSA key without the algorithm.
            Err(_) => Ok(der),
        },
        other => Err(Cause::Holds(other)),
    });
    let first = found.into_iter().next().map(|found| found.item);
    first.ok_or_else(|| decisive(&defects))
}

/// The certificate revocation lists of a file. A certificate on an unreadable list would be
/// accepted, so all must be readable.
pub(super) fn revocation_lists(file: &[u8]) -> Result<Vec<Vec<u8>>, PemDefect> {
    let (found, defects) = pick(file, |content, der| match content {
        PemContent::RevocationList => Ok(der),
        other => Err(Cause::Holds(other)),
    });
    if found.is_empty() || defects.iter().any(|defect| defect.is_corruption()) {
        Err(decisive(&defects))
    } else {
        Ok(found.into_iter().map(|found| found.item).collect())
    }
}

/// Everything in a file that can be taken, and what is wrong with the rest.
fn pick<T>(
    file: &[u8],
    take: impl Fn(PemContent, Vec<u8>) -> Result<T, Cause>,
) -> (Vec<Found<T>>, Vec<PemDefect>) {
    let (mut found, mut defects) = (Vec::new(), Vec::new());
    for block in blocks(file) {
        let taken = block.and_then(|Found { line, item: der }| {
            let item = content(&der).and_then(|content| match take(content, der)? {
                _ if line.is_none() && content != PemContent::RevocationList => {
                    Err(Cause::Der(content))
                }
                item => Ok(item),
            });
            let item = item.map_err(|cause| PemDefect { line, cause })?;
            Ok(Found { line, item })
        });
        match taken {
            Ok(one) => found.push(one),
            Err(defect) => defects.push(defect),
        }
    }
    (found, defects)
}

/// The defect that keeps a file from being used: rather a broken block or an encrypted key than
/// something that belongs to another use.
fn decisive(defects: &[PemDefect]) -> PemDefect {
    let is_key = |defect: &PemDefect| {
        use PemContent::{EncryptedKey, OpenSshKey};
        matches!(defect.cause, Cause::Holds(EncryptedKey | OpenSshKey))
    };
    let mut all = defects.iter();
    let decisive = all.find(|defect| defect.is_corruption() || is_key(defect));
    let decisive = decisive.or(defects.first()).copied();
    decisive.unwrap_or(PemDefect::of_file(Cause::Empty))
}

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END";
/// Like Go's, it ignores the unused bits of the last character.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// The contents of all blocks of a file, or the file itself if it is in DER.
fn blocks(file: &[u8]) -> Vec<Result<Found<Vec<u8>>, PemDefect>> {
    // Large lists are often in DER, which is no text.
    if let [SEQUENCE, 0x80..=0xff, ..] = file {
        return vec![whole(file, "-")];
    }
    let (text, ..) = UTF_8.decode(file);
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let active = sections(&text).filter(|it| !it.is_commented_out());
    let mut found: Vec<_> = active.map(|it| it.decode()).collect();
    if text.contains("B\0E\0G\0I\0N") {
        found.push(Err(PemDefect::of_file(Cause::UnmarkedUtf16)));
    }
    if found.is_empty() {
        found.push(whole(file, &text));
    }
    found
}

/// The text around one `-----BEGIN `.
struct Section<'a> {
    line: usize,
    /// What precedes it in its line.
    before: &'a str,
    /// What follows it, up to the next one.
    rest: &'a str,
}

fn sections(text: &str) -> impl Iterator<Item = Section<'_>> {
    let mut line = 1;
    let parts = text.split(BEGIN);
    parts
        .clone()
        .zip(parts.skip(1))
        .map(move |(previous, rest)| {
            line += previous.matches('\n').count();
            let before = previous
                .rsplit_once('\n')
                .map_or(previous, |(_, last)| last);
            Section { line, before, rest }
        })
}

impl Section<'_> {
    /// Go ignores such a block, so a CA that is commented out must not be trusted.
    fn is_commented_out(&self) -> bool {
        self.before.contains(['#', ';', '/']) && !self.before.contains(char::is_alphanumeric)
    }

    fn decode(&self) -> Result<Found<Vec<u8>>, PemDefect> {
        let defect = |line, cause| PemDefect {
            line: Some(line),
            cause,
        };
        // Concatenated files keep their byte order marks.
        let is_blank = |text: &str| text.chars().all(|c| c.is_whitespace() || c == '\u{feff}');
        let (first, body) = self.rest.split_once('\n').unwrap_or((self.rest, ""));
        let (_label, behind) = first.split_once("-----").unwrap_or_default();
        // The first of two concatenated files may have no line end at its end.
        let is_end = |text: &str| text.starts_with(END) && text.ends_with("-----");
        let before = self.before.trim_end_matches('\u{feff}').trim();
        if !(is_blank(before) || is_end(before)) || !is_blank(behind) {
            return Err(defect(self.line, Cause::SharedLine));
        }
        let (body, _) = body
            .split_once(END)
            .ok_or(defect(self.line, Cause::NoEnd))?;
        if body.contains("Proc-Type: 4,ENCRYPTED") {
            return Err(defect(self.line, Cause::Holds(PemContent::EncryptedKey)));
        }
        let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=".contains(c);
        let mut encoded = String::with_capacity(body.len());
        for (row, line) in body.lines().zip(self.line + 1..) {
            // Lines such as `name: value` may come first.
            if encoded.is_empty() && row.contains(':') {
                continue;
            }
            for word in row.split_whitespace() {
                if !word.chars().all(is_base64) {
                    return Err(defect(line, Cause::NotBase64));
                }
                encoded.push_str(word);
            }
        }
        Ok(Found {
            line: Some(self.line),
            item: BASE64
                .decode(encoded)
                .map_err(|_| defect(self.line, Cause::CutOff))?,
        })
    }
}

/// A file without any PEM block.
fn whole(file: &[u8], text: &str) -> Result<Found<Vec<u8>>, PemDefect> {
    let text = text.trim();
    let cause = match file {
        _ if text.is_empty() => Cause::Empty,
        // "-----BEGIN" in base64.
        _ if text.starts_with("LS0tLS1CRUdJTi") => Cause::EncodedTwice,
        [SEQUENCE, ..] => {
            return Ok(Found {
                line: None,
                item: file.to_vec(),
            });
        }
        _ => Cause::NoPem,
    };
    Err(PemDefect::of_file(cause))
}

const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;

/// Object identifiers of PKCS #7, without the last number: 1 is the outer one of PKCS #12, 2 of a
/// list of certificates.
const PKCS7: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x07];
/// How far from the start of a file it is.
const PKCS7_OFFSET_MAX: usize = 32;

fn content(der: &[u8]) -> Result<PemContent, Cause> {
    if der.starts_with(b"openssh-key-v1") {
        return Ok(PemContent::OpenSshKey);
    }
    let start = &der[..der.len().min(PKCS7_OFFSET_MAX)];
    let pkcs7 = start.windows(PKCS7.len()).position(|part| part == PKCS7);
    match pkcs7.and_then(|at| der.get(at + PKCS7.len())) {
        Some(1) => return Ok(PemContent::Pkcs12),
        Some(_) => return Ok(PemContent::Pkcs7),
        None => {}
    }
    let (_, parts, _) = element(der).map_err(|_| Cause::CutOff)?;
    let mut tags = Vec::new();
    let mut rest = parts;
    while let Ok((tag, _, behind)) = element(rest) {
        tags.push(tag);
        rest = behind;
    }
    Ok(match tags[..] {
        [SEQUENCE, OCTET_STRING] => PemContent::EncryptedKey,
        [SEQUENCE, BIT_STRING] | [INTEGER, INTEGER] => PemContent::PublicKey,
        [SEQUENCE, SEQUENCE, BIT_STRING, ..] => {
            if CertificateRevocationList::from_der(der).is_ok() {
                PemContent::RevocationList
            } else if X509CertificationRequest::from_der(der).is_ok() {
                PemContent::Request
            } else {
                PemContent::Certificate
            }
        }
        [INTEGER, _, _, ..] => PemContent::Key,
        _ => PemContent::Unknown,
    })
}

/// Whether the trust data behind a certificate exclude a purpose: two lists, of purposes for which
/// to trust it and for which not to.
fn excludes(trust_data: &[u8], purpose: Purpose) -> bool {
    const REJECTED: u8 = 0xa0;
    let (mut is_listed, mut is_trusted, mut is_rejected) = (false, false, false);
    let mut rest = contents(trust_data).unwrap_or_default();
    while let Ok((tag, list, behind)) = element(rest) {
        rest = behind;
        let purposes = elements(list).unwrap_or_default();
        let has_own = purpose.is_among(&purposes);
        match tag {
            SEQUENCE => (is_listed, is_trusted) = (!purposes.is_empty(), has_own),
            REJECTED => is_rejected = has_own,
            _ => {}
        }
    }
    is_rejected || is_listed && !is_trusted
}
