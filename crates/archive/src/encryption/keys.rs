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

use crate::key_id::KeyId;
use etcd_base::go::path_error;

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
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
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
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let classic = text
            .parse()
            .map(Self::Classic)
            .ok()
            .filter(|_| is_curve_point(text));
        let key = classic.or_else(|| Some(Self::PostQuantum(Box::new(text.parse().ok()?))));
        key.ok_or_else(|| {
            let cause = if has_private_key(text) {
                "is a private key, which must not be on this host"
            } else if text.starts_with("ssh-") {
                "is an SSH key, which is not supported"
            } else {
                "is mistyped, or is not a native age key"
            };
            format!("a recovery key {cause}: use the public key that `age-keygen -y FILE` prints")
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
    pub fn read(path: &Path) -> Result<Self, String> {
        if has_private_key(&path.to_string_lossy()) && !path.exists() {
            return Err(
                "the identity is a private key: specify the name of its file instead".to_owned(),
            );
        }
        let mut bytes = Vec::new();
        let file = std::fs::File::open(path);
        let read = file.and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
        read.map_err(|error| format!("identity file: {}", path_error("read", path, &error)))?;
        Self::parse(&bytes).map_err(|cause| format!("identity file {} {cause}", path.display()))
    }

    pub fn into_keys(self) -> Vec<PrivateKey> {
        self.keys
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err("is larger than 1 MiB: specify the file that age-keygen wrote".to_owned());
        }
        // Keys are ASCII, so this is enough for the UTF-16 that PowerShell's redirection writes.
        let is_utf16 = bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff");
        let bytes = bytes.iter().copied().skip(if is_utf16 { 2 } else { 0 });
        let bytes: Vec<_> = bytes.filter(|byte| !is_utf16 || *byte != 0).collect();
        let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n");
        let (mut keys, mut recovery_keys) = (Vec::new(), Vec::new());
        for (number, line) in (1..).zip(text.split(['\n', '\r'])) {
            let line = line.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
            if let Some(key) = line.strip_prefix(RECOVERY_KEY) {
                let invalid = |cause| format!("is invalid in line {number}: {cause}");
                recovery_keys.push(key.trim().parse().map_err(invalid)?);
            } else if !line.is_empty() && !line.starts_with('#') {
                keys.push(PrivateKey::parse(line).ok_or_else(|| not_a_key(number, line))?);
            }
        }
        if keys.is_empty() {
            return Err("contains no key: specify the file that age-keygen wrote".to_owned());
        }
        Ok(Self {
            keys,
            recovery_keys,
        })
    }
}

fn not_a_key(number: usize, line: &str) -> String {
    if line.starts_with("age-encryption.org/") || line.starts_with("-----BEGIN AGE ENCRYPTED") {
        "is encrypted: decrypt it on the way, as in --identity <(age -d FILE)".to_owned()
    } else if line.starts_with("age1") {
        format!("has a public key in line {number}: specify the file with AGE-SECRET-KEY-1…")
    } else {
        format!(
            "has no valid key in line {number}: expected AGE-SECRET-KEY-1…, as age-keygen writes it. SSH keys and plugins are not \
             supported"
        )
    }
}
