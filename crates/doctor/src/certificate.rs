//! Reads the properties of a certificate.

use etcd_platform::tls;
use std::time::{SystemTime, UNIX_EPOCH};

/// The properties of a certificate that can cause problems.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    pub subject: String,
    /// Seconds until it expires; negative: since it expired.
    pub seconds_left: i64,
    /// Seconds until it becomes valid; 0 or negative: already valid.
    pub seconds_until_valid: i64,
    /// Its subject alternative names.
    pub names: Vec<String>,
}

impl Certificate {
    /// Parses a certificate in DER.
    pub fn parse(encoded: &[u8]) -> Option<Self> {
        let certificate = tls::Certificate::parse(encoded).ok()?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs() as i64;
        Some(Self {
            subject: certificate.subject(),
            seconds_left: certificate.not_after - now,
            seconds_until_valid: certificate.not_before - now,
            names: certificate.hosts(),
        })
    }

    /// Reads the first certificate of a file, in every form that a connection can be made with.
    pub fn read(file: &str) -> Option<Self> {
        let first =
            tls::certificate(&etcd_base::disk::read_named_file(file.as_ref()).ok()?).ok()?;
        Self::parse(&first.item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_expiry_are_read_from_a_certificate() {
        let names = ["db.example".to_owned(), "10.0.0.1".to_owned()];
        let made = rcgen::generate_simple_self_signed(names.clone()).unwrap();
        let certificate = Certificate::parse(made.cert.der()).unwrap();
        assert_eq!(certificate.names, names);
        assert!(certificate.seconds_left > 0 && certificate.seconds_until_valid <= 0);
        assert_eq!(Certificate::parse(b"junk"), None);

        // As a file, and as Windows saves it.
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in [made.cert.pem(), made.cert.pem().replace('\n', "\r\n")] {
            std::fs::write(file.path(), text).unwrap();
            let read = Certificate::read(file.path().to_str().unwrap());
            assert_eq!(read.unwrap().names, names);
        }
    }
}
