//! Reads certificates and keys, tolerating common formatting errors.
//!
//! They come out of editors, mail, environment variables and other programs: with other line ends
//! or none, `\n` as two letters, indented, joined, in UTF-16, under a wrong label, or in DER.
//! Whatever is unambiguous is read, which includes everything that Go's library reads. What a block
//! holds is decided by its contents, not by its label.
//!
//! Invariant: no error contains anything from a file; see `defect`.

use std::borrow::Cow;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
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
    let (found, mut defects) = pick(file, |content, mut der| {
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
    });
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

/// Only the blocks that Go takes for certificates: those that start a line with the label
/// `CERTIFICATE`.
pub(super) fn plain_certificates(file: &[u8]) -> Vec<CertificateDer<'static>> {
    let text = format!("\n{}", String::from_utf8_lossy(file));
    let parts = text.split("\n-----BEGIN ").skip(1);
    let plain = parts.filter(|part| part.starts_with("CERTIFICATE-----"));
    let found = plain.filter_map(|part| block(part, 1).ok());
    found.map(|it| CertificateDer::from(it.item)).collect()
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
            let item = content(&der).and_then(|content| take(content, der));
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

/// The contents of all blocks of a file, or the file itself if it is in DER.
fn blocks(file: &[u8]) -> Vec<Result<Found<Vec<u8>>, PemDefect>> {
    // Large lists are often in DER, which is no text.
    if let [SEQUENCE, 0x80..=0xff, ..] = file {
        return vec![whole(file, "-")];
    }
    let text = text(file);
    let line_ends = |text: &str| text.matches('\n').count();
    let mut parts = text.split(BEGIN);
    let mut before = parts.next().unwrap_or_default();
    let (mut line, mut found) = (1, Vec::new());
    for part in parts {
        line += line_ends(before);
        if !ends_in_comment_mark(before) {
            found.push(block(part, line));
        }
        before = part;
    }
    if found.is_empty() {
        vec![whole(file, &text)]
    } else {
        found
    }
}

/// Whether the last line of a text has a comment mark and no words. Go ignores a block that begins
/// there, so a CA that is commented out must not be trusted.
fn ends_in_comment_mark(text: &str) -> bool {
    let last = text.rsplit_once('\n').map_or(text, |(_, last)| last);
    last.contains(['#', ';', '/']) && !last.contains(char::is_alphanumeric)
}

/// The text of a file, which may be in UTF-16, with LF as line ends.
fn text(file: &[u8]) -> Cow<'_, str> {
    let wide = |unit: fn([u8; 2]) -> u16| {
        let units = file.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
        Cow::Owned(String::from_utf16_lossy(&units.collect::<Vec<_>>()))
    };
    let text = match file {
        [0xff, 0xfe, ..] | [b'-', 0, ..] => wide(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, b'-', ..] => wide(u16::from_be_bytes),
        _ => String::from_utf8_lossy(file),
    };
    if text.contains('\r') {
        text.replace("\r\n", "\n").replace('\r', "\n").into()
    } else {
        text
    }
}

/// Decodes what is between `-----BEGIN ` and the next block.
fn block(part: &str, line: usize) -> Result<Found<Vec<u8>>, PemDefect> {
    let defect = |line, cause| PemDefect {
        line: Some(line),
        cause,
    };
    let body = part.split_once("-----").map(|(_, behind)| behind);
    let body = body.and_then(|behind| behind.split_once(END));
    let (body, _) = body.ok_or(defect(line, Cause::NoEnd))?;
    if body.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(defect(line, Cause::Holds(PemContent::EncryptedKey)));
    }
    let mut encoded = String::with_capacity(body.len());
    for (row, line) in body.split('\n').zip(line..) {
        // Lines such as `name: value` may come first.
        if encoded.is_empty() && row.contains(':') {
            continue;
        }
        // Line ends may have become two letters.
        let row = if row.contains('\\') {
            row.replace("\\n", "").replace("\\r", "").into()
        } else {
            Cow::Borrowed(row)
        };
        let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=".contains(c);
        for word in row.split_whitespace() {
            if !word.chars().all(is_base64) {
                return Err(defect(line, Cause::NotBase64));
            }
            encoded.push_str(word);
        }
    }
    let lenient = GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let der = GeneralPurpose::new(&STANDARD, lenient).decode(encoded);
    Ok(Found {
        line: Some(line),
        item: der.map_err(|_| defect(line, Cause::CutOff))?,
    })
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
