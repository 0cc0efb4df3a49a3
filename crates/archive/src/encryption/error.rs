//! Why keys cannot be used. No case holds its input, which may be a private key.

use std::path::PathBuf;

use crate::key_id::{KeyId, RECOVERY_KEYS_MAX};
use crate::local_file::PathError;

/// Why the configured keys cannot be read, or do not fit together.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error(transparent)]
    InvalidRecoveryKey(#[from] InvalidRecoveryKey),
    #[error("the identity is a private key: specify the name of its file instead")]
    KeyInsteadOfPath,
    #[error("identity file: {0}")]
    UnreadableFile(PathError),
    #[error("identity file {} {defect}", path.display())]
    InvalidFile {
        path: PathBuf,
        defect: IdentityDefect,
    },
    #[error(
        "the identity file names the recovery keys: unset ETCD_BACKUP_RECIPIENTS, and change them with etcd cluster \
         rotate-backup-key"
    )]
    RecoveryKeysGivenTwice,
    #[error("there is no archive key")]
    NoArchiveKey,
    #[error(
        "the identity file contains the recovery key {0}, which would be lost with this host: create a separate one with \
         age-keygen, and keep it elsewhere"
    )]
    RecoveryKeyOnHost(KeyId),
    #[error(
        "the archive key and the recovery keys must either all be post-quantum keys, or none of them"
    )]
    MixedKinds,
    #[error(
        "encryption requires 1 to {RECOVERY_KEYS_MAX} recovery keys, not {0}: list their public keys in \
         ETCD_BACKUP_RECIPIENTS, or with --backup-recipient"
    )]
    RecoveryKeyCount(usize),
}

const USE_PUBLIC_KEY: &str = "use the public key that `age-keygen -y FILE` prints";

/// Why a text is not a public key of age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRecoveryKey {
    #[error("a recovery key is a private key, which must not be on this host: {USE_PUBLIC_KEY}")]
    Private,
    #[error("a recovery key is an SSH key, which is not supported: {USE_PUBLIC_KEY}")]
    Ssh,
    #[error("a recovery key is mistyped, or is not a native age key: {USE_PUBLIC_KEY}")]
    Mistyped,
}

/// What is wrong with an identity file. The texts continue its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityDefect {
    #[error("is larger than 1 MiB: specify the file that age-keygen wrote")]
    TooLarge,
    #[error("contains no key: specify the file that age-keygen wrote")]
    NoKey,
    #[error("is encrypted: decrypt it on the way, as in --identity <(age -d FILE)")]
    Encrypted,
    #[error("is invalid in line {line}: {source}")]
    RecoveryKey {
        line: usize,
        source: InvalidRecoveryKey,
    },
    #[error("has a public key in line {line}: specify the file with AGE-SECRET-KEY-1…")]
    PublicKey { line: usize },
    #[error(
        "has no valid key in line {line}: expected AGE-SECRET-KEY-1…, as age-keygen writes it. SSH keys and plugins are not \
         supported"
    )]
    NotAKey { line: usize },
    #[error(
        "has no valid key in line {line}, because of the character U+{:04X}: save the file as UTF-8 without a byte order mark",
        u32::from(*character)
    )]
    ForeignCharacter { line: usize, character: char },
}
