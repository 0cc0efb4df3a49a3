//! age's keys, and the files that contain them. No message quotes its input, which may be a private
//! key.

#![allow(deprecated, reason = "X25519 is the only kind of key before age 1.3")]

use std::fmt;
use std::io::Read;
use std::path::Path;
use std::str::FromStr;

use age::secrecy::ExposeSecret;
use age::{pq, x25519};
use aws_lc_rs::agreement::{self, UnparsedPublicKey, X25519};

use super::error::{IdentityDefect, InvalidRecoveryKey, KeyError};
use crate::key_id::KeyId;
use crate::local_file::PathError;

const FILE_BYTES_MAX: u64 = 1 << 20;
/// Names a recovery key in an identity file. age ignores the line as a comment.
const RECOVERY_KEY: &str = "# recovery key:";

/// What age calls a recipient.
#[derive(Clone)]
pub enum PublicKey {
    Classic(x25519::Recipient),
    PostQuantum(Box<pq::Recipient>),
}

impl PublicKey {
    /// Parses keys that are separated by commas or white space.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, InvalidRecoveryKey> {
        let words = text.split(|c: char| c == ',' || c.is_whitespace());
        words.filter(|it| !it.is_empty()).map(str::parse).collect()
    }

    pub fn id(&self) -> KeyId {
        KeyId::of(&self.to_string())
    }

    pub(super) fn is_post_quantum(&self) -> bool {
        matches!(self, Self::PostQuantum(_))
    }

    pub(super) fn as_recipient(&self) -> &dyn age::Recipient {
        match self {
            Self::Classic(key) => key,
            Self::PostQuantum(key) => &**key,
        }
    }
}

impl FromStr for PublicKey {
    type Err = InvalidRecoveryKey;

    fn from_str(text: &str) -> Result<Self, InvalidRecoveryKey> {
        let classic = text
            .parse()
            .map(Self::Classic)
            .ok()
            .filter(|_| is_curve_point(text));
        let key = classic.or_else(|| Some(Self::PostQuantum(Box::new(text.parse().ok()?))));
        key.ok_or_else(|| {
            if has_private_key(text) {
                InvalidRecoveryKey::Private
            } else if text.starts_with("ssh-") {
                InvalidRecoveryKey::Ssh
            } else {
                InvalidRecoveryKey::Mistyped
            }
        })
    }
}

fn has_private_key(text: &str) -> bool {
    text.to_ascii_uppercase().contains("AGE-SECRET-KEY-")
}

/// age panics when it encrypts to a point of low order.
fn is_curve_point(public_key: &str) -> bool {
    let own = agreement::PrivateKey::generate(&X25519).ok();
    let both = own.zip(bech32::decode(public_key).ok());
    both.is_some_and(|(own, (_, bytes))| {
        agreement::agree(&own, UnparsedPublicKey::new(&X25519, bytes), (), |_| Ok(())).is_ok()
    })
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Classic(key) => key.fmt(f),
            Self::PostQuantum(key) => key.fmt(f),
        }
    }
}

#[derive(Clone)]
enum Secret {
    Classic(x25519::Identity),
    PostQuantum(Box<pq::Identity>),
}

/// What age calls an identity. Deliberately not `Debug`.
#[derive(Clone)]
pub struct PrivateKey {
    secret: Secret,
    id: KeyId,
}

impl PrivateKey {
    fn new(secret: Secret) -> Self {
        let mut key = Self {
            secret,
            id: KeyId::default(),
        };
        key.id = key.public().id();
        key
    }

    /// Generates a key that can be used together with these: age does not mix post-quantum keys
    /// with others.
    pub fn generate(recovery_keys: &[PublicKey]) -> Self {
        Self::new(if recovery_keys.iter().any(PublicKey::is_post_quantum) {
            Secret::PostQuantum(Box::new(pq::Identity::generate()))
        } else {
            Secret::Classic(x25519::Identity::generate())
        })
    }

    fn parse(text: &str) -> Option<Self> {
        let classic = text.parse().map(Secret::Classic).ok();
        let secret = classic.or_else(|| Some(Secret::PostQuantum(Box::new(text.parse().ok()?))));
        secret.map(Self::new)
    }

    pub fn id(&self) -> KeyId {
        self.id
    }

    pub fn public(&self) -> PublicKey {
        match &self.secret {
            Secret::Classic(key) => PublicKey::Classic(key.to_public()),
            Secret::PostQuantum(key) => PublicKey::PostQuantum(Box::new(key.to_public())),
        }
    }

    /// Its line in an identity file.
    pub fn expose(&self) -> String {
        let text = match &self.secret {
            Secret::Classic(key) => key.to_string(),
            Secret::PostQuantum(key) => key.to_string(),
        };
        text.expose_secret().to_owned()
    }

    pub(super) fn as_identity(&self) -> &dyn age::Identity {
        match &self.secret {
            Secret::Classic(key) => key,
            Secret::PostQuantum(key) => &**key,
        }
    }
}

/// A file with private keys, as `age-keygen` writes it.
pub struct IdentityFile {
    /// In the order of the file; never empty.
    pub(super) keys: Vec<PrivateKey>,
    pub(super) recovery_keys: Vec<PublicKey>,
}

impl IdentityFile {
    /// Reads the file once, so it may be a pipe.
    pub fn read(path: &Path) -> Result<Self, KeyError> {
        if has_private_key(&path.to_string_lossy()) && !path.exists() {
            return Err(KeyError::KeyInsteadOfPath);
        }
        let mut bytes = Vec::new();
        let file = std::fs::File::open(path);
        let read = file.and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
        read.map_err(|error| KeyError::UnreadableFile(PathError::new("read", path, error)))?;
        Self::parse(&bytes).map_err(|defect| KeyError::InvalidFile {
            path: path.to_owned(),
            defect,
        })
    }

    pub fn into_keys(self) -> Vec<PrivateKey> {
        self.keys
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, IdentityDefect> {
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(IdentityDefect::TooLarge);
        }
        // A byte order mark selects UTF-16, which PowerShell's redirection writes. Invalid bytes
        // are harmless in a comment, and make a key invalid.
        let (content, ..) = encoding_rs::UTF_8.decode(bytes);
        let mut keys = Vec::new();
        let mut recovery_keys = Vec::new();
        for (line, text) in (1..).zip(content.lines().flat_map(|it| it.split('\r'))) {
            let text = text.trim();
            if let Some(key) = text.strip_prefix(RECOVERY_KEY) {
                let invalid = |source| IdentityDefect::RecoveryKey { line, source };
                recovery_keys.push(key.trim().parse().map_err(invalid)?);
            } else if !text.is_empty() && !text.starts_with('#') {
                keys.push(PrivateKey::parse(text).ok_or_else(|| not_a_key(line, text))?);
            }
        }
        if keys.is_empty() {
            return Err(IdentityDefect::NoKey);
        }
        Ok(Self {
            keys,
            recovery_keys,
        })
    }
}

fn not_a_key(line: usize, text: &str) -> IdentityDefect {
    if text.starts_with("age-encryption.org/") || text.starts_with("-----BEGIN AGE ENCRYPTED") {
        IdentityDefect::Encrypted
    } else if text.starts_with("age1") {
        IdentityDefect::PublicKey { line }
    } else if let Some(character) = text.chars().find(|it| *it == '\0' || !it.is_ascii()) {
        IdentityDefect::ForeignCharacter { line, character }
    } else {
        IdentityDefect::NotAKey { line }
    }
}
