//! Errors in certificate and key files.
//!
//! Invariant: none of these types can hold file contents. It may be a private key, while errors end
//! up in the journal and in the unit's status, which every user may read.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::diagnostic::shell_path;

/// What is wrong with a file, and the line in which it is.
///
/// As it is `Copy`, it can only refer to texts of this program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PemDefect {
    /// `None`: the file as a whole.
    pub(super) line: Option<usize>,
    pub(super) cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Empty,
    NoPem,
    /// Base64 of a PEM file, such as a value of a Kubernetes secret.
    EncodedTwice,
    /// A certificate or key without PEM around it.
    Der(PemContent),
    /// UTF-16 that no byte order mark at the start of the file announces.
    UnmarkedUtf16,
    /// Other text is in the line that begins a block.
    SharedLine,
    NoEnd,
    NotBase64,
    CutOff,
    /// The block holds something other than what is expected.
    Holds(PemContent),
    Certificate(Malformed),
    UnsupportedKey,
    /// The trust data behind a certificate exclude the purpose.
    Distrusted,
}

/// What a block or a DER file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PemContent {
    Certificate,
    Key,
    EncryptedKey,
    OpenSshKey,
    PublicKey,
    Request,
    RevocationList,
    Pkcs7,
    Pkcs12,
    Unknown,
}

impl PemDefect {
    pub(super) const fn of_file(cause: Cause) -> Self {
        Self { line: None, cause }
    }

    /// Whether a block cannot be read, and is not merely something else.
    pub(super) fn is_corruption(&self) -> bool {
        !matches!(self.cause, Cause::Holds(_) | Cause::Distrusted)
    }

    /// Names file, line and cause, and says what to do.
    pub fn at(self, file: &Path) -> String {
        let name = file_name(file);
        let line = self.line.map(|line| format!(", line {line}"));
        let line = line.unwrap_or_default();
        let command = |text: &str, tool: &str| format!("{text}: {tool} {}", shell_path(&name));
        let cause = match self.cause {
            Cause::Empty => "the file is empty".to_owned(),
            // With its dashes, the log would conceal the word as the start of a key.
            Cause::NoPem => "it has no BEGIN line".to_owned(),
            Cause::EncodedTwice => command("this is base64 of a PEM file; decode it", "base64 -d"),
            Cause::Der(content) => {
                let tool = match content {
                    PemContent::Key => "openssl pkey -inform DER -in",
                    PemContent::PublicKey => "openssl pkey -pubin -inform DER -in",
                    _ => "openssl x509 -inform DER -in",
                };
                command("this is DER; convert it to PEM", tool) + " -out NEW_FILE"
            }
            Cause::UnmarkedUtf16 => "this is UTF-16; save the file as UTF-8".to_owned(),
            Cause::SharedLine => {
                "BEGIN needs a line of its own; restore the file's line breaks".to_owned()
            }
            Cause::NoEnd => {
                "the block that begins here has no -----END; copy the file again".to_owned()
            }
            Cause::NotBase64 => "this is not base64; copy the file again".to_owned(),
            Cause::CutOff => "the data are damaged or incomplete; copy the file again".to_owned(),
            Cause::Holds(content) => match content {
                PemContent::EncryptedKey => {
                    command(
                        "the private key is encrypted; decrypt it",
                        "openssl pkey -in",
                    ) + " -out NEW_FILE"
                }
                PemContent::OpenSshKey => command(
                    "the private key is in OpenSSH's format; convert it",
                    "ssh-keygen -p -m PEM -f",
                ),
                PemContent::Pkcs7 => {
                    command(
                        "this is a PKCS #7 file; convert it",
                        "openssl pkcs7 -print_certs -in",
                    ) + " -out NEW_FILE"
                }
                PemContent::Pkcs12 => {
                    command(
                        "this is a PKCS #12 file; convert it",
                        "openssl pkcs12 -nodes -in",
                    ) + " -out NEW_FILE"
                }
                other => format!("this is {other}"),
            },
            Cause::Certificate(malformed) => format!("x509: {malformed}"),
            Cause::UnsupportedKey => {
                "the key is damaged, or its type is not one of ECDSA (P-256, P-384, P-521), RSA (1024 to 8192 bits), \
                 Ed25519 and ML-DSA"
                    .to_owned()
            }
            Cause::Distrusted => "the certificate's trust settings reject it for this purpose".to_owned(),
        };
        format!("{name}{line}: {cause}")
    }
}

impl fmt::Display for PemContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Certificate => "a certificate",
            Self::Key | Self::EncryptedKey | Self::OpenSshKey => "a private key",
            Self::PublicKey => "a public key",
            Self::Request => "a certificate signing request (CSR), not a certificate",
            Self::RevocationList => "a certificate revocation list",
            Self::Pkcs7 => "a PKCS #7 file",
            Self::Pkcs12 => "a PKCS #12 file",
            Self::Unknown => "neither a certificate nor a key",
        })
    }
}

/// What a file is read for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFile {
    Certificate,
    Key,
    Authorities,
    RevocationList,
}

impl TlsFile {
    /// The option that names such a file, without the prefix `peer-` or `client-`.
    pub fn option(self) -> &'static str {
        match self {
            Self::Certificate => "cert-file",
            Self::Key => "key-file",
            Self::Authorities => "trusted-ca-file",
            Self::RevocationList => "crl-file",
        }
    }
}

/// A file that cannot be used, or only in part. Like [`PemDefect`], it has no room for contents of
/// the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileError {
    pub path: PathBuf,
    pub file: TlsFile,
    pub defect: PemDefect,
}

impl FileError {
    pub(super) fn new(path: &Path, file: TlsFile, defect: PemDefect) -> Self {
        let path = path.to_owned();
        Self { path, file, defect }
    }
}

impl std::error::Error for FileError {}

impl fmt::Display for FileError {
    /// Starts with the error text of Go's library.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const NO_CERTIFICATE: &str = "tls: failed to find any PEM data in certificate input";
        const IS_KEY: &str = "tls: failed to find certificate PEM data in certificate input, but did find \
                              a private key; PEM inputs may have been switched";
        const IS_CERTIFICATE: &str =
            "tls: found a certificate rather than a key in the PEM for the private key";
        let text = match (self.file, self.defect.cause) {
            (TlsFile::Certificate, Cause::Holds(PemContent::Key)) => IS_KEY,
            (TlsFile::Key, Cause::Holds(PemContent::Certificate)) => IS_CERTIFICATE,
            (TlsFile::Key, Cause::Holds(_) | Cause::UnsupportedKey) => {
                "tls: failed to parse private key"
            }
            (TlsFile::Key, _) => "tls: failed to find any PEM data in key input",
            (TlsFile::RevocationList, _) => "x509: malformed crl",
            (_, Cause::Certificate(_) | Cause::CutOff) => "x509: malformed certificate",
            (TlsFile::Certificate | TlsFile::Authorities, _) => NO_CERTIFICATE,
        };
        write!(f, "{text}: {}", self.defect.at(&self.path))
    }
}

/// A path as it may be printed. An option that holds the text of a key instead of a file name must
/// not leak it to the log.
pub(super) fn file_name(path: &Path) -> String {
    /// What Linux accepts as a name.
    const NAME_BYTES_MAX: usize = 255;
    let text = path.to_string_lossy();
    let is_name = |part: &str| part.len() <= NAME_BYTES_MAX;
    if text.contains("-----BEGIN") || !text.split('/').all(is_name) {
        "(file contents instead of a file name)".to_owned()
    } else {
        text.into_owned()
    }
}

/// Why a certificate cannot be parsed. Like [`PemDefect`], it has no room for contents of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub(super) &'static str);
