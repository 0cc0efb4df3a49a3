//! Splits DER into its elements, leniently, to tell what a file holds. Certificates are read by
//! `certificate_der`.

use x509_parser::asn1_rs::{Any, FromDer as _};

use super::Malformed;

/// Splits the first DER element off: its tag, its contents, and the remaining bytes.
pub(super) fn element(bytes: &[u8]) -> Result<(u8, &[u8], &[u8]), Malformed> {
    let (behind, element) = Any::from_der(bytes).map_err(|_| Malformed("malformed certificate"))?;
    Ok((bytes[0], element.data, behind))
}

/// The contents of all DER elements.
pub(super) fn elements(mut bytes: &[u8]) -> Result<Vec<&[u8]>, Malformed> {
    let mut found = Vec::new();
    while !bytes.is_empty() {
        let (_, contents, behind) = element(bytes)?;
        found.push(contents);
        bytes = behind;
    }
    Ok(found)
}

/// The contents of the first DER element.
pub(super) fn contents(bytes: &[u8]) -> Result<&[u8], Malformed> {
    element(bytes).map(|(_, contents, _)| contents)
}
