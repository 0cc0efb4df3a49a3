//! Encrypts and decrypts streams.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;

use super::error::KeyError;
use super::keys::{IdentityFile, PrivateKey, PublicKey};
use crate::key_id::{KeyId, KeySet};
use crate::local_file::{PathError, begins_with, create};

const MAGIC: &[u8] = b"age-encryption.org/";
/// As `age --armor` writes it.
const ARMOR: &[u8] = b"-----BEGIN AGE ENCRYPTED FILE-----";
/// The size of age's chunks.
const CHUNK_BYTES: usize = 64 << 10;

/// Whether a regular file begins like an age file.
pub fn is_encrypted(path: &Path) -> bool {
    begins_with(path, MAGIC) || begins_with(path, ARMOR)
}

/// Why a file was not decrypted. The texts continue its name.
#[derive(Debug, thiserror::Error)]
pub enum DecryptionError {
    #[error("is encrypted to {}, which is missing: pass its file with --identity", .0.describe())]
    MissingKey(KeySet),
    /// Without the name that it was written with, a wrong key cannot be told from a corrupt header.
    #[error(
        "is encrypted, and no available key matches its header: pass the file of its archive key or of a recovery key with --identity"
    )]
    NoMatchingKey,
    #[error("is truncated or damaged ({0})")]
    Corrupt(io::Error),
    /// This machine failed, which says nothing about the file.
    #[error("could not be decrypted: {0}")]
    Failed(io::Error),
}

impl DecryptionError {
    fn of_read(error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(_) => Self::Failed(error),
            None => Self::Corrupt(error),
        }
    }
}

/// The private keys of a reader; empty by default.
#[derive(Clone, Default)]
pub struct Keyring(Arc<[PrivateKey]>);

impl From<IdentityFile> for Keyring {
    fn from(file: IdentityFile) -> Self {
        Self(file.keys.into())
    }
}

impl FromIterator<PrivateKey> for Keyring {
    fn from_iter<I: IntoIterator<Item = PrivateKey>>(keys: I) -> Self {
        Self(keys.into_iter().collect())
    }
}

impl Keyring {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has(&self, id: KeyId) -> bool {
        self.0.iter().any(|key| key.id() == id)
    }

    /// Whether it can read a file with these keys; `None`: an unencrypted one.
    pub fn can_read(&self, keys: Option<KeySet>) -> bool {
        keys.is_none_or(|keys| keys.all().iter().any(|id| self.has(*id)))
    }

    /// `keys`: those in the file's name. On an error, the output must be discarded.
    pub(crate) fn decrypt(
        &self,
        keys: Option<KeySet>,
        input: impl BufRead,
        mut output: impl Write,
    ) -> Result<(), DecryptionError> {
        if let Some(keys) = keys.filter(|_| !self.can_read(keys)) {
            return Err(DecryptionError::MissingKey(keys));
        }
        let is_named = |key: &&PrivateKey| keys.is_none_or(|it| it.all().contains(&key.id()));
        let identities = self.0.iter().filter(is_named).map(PrivateKey::as_identity);
        let decryptor = age::Decryptor::new_buffered(input);
        let mut reader = match decryptor.and_then(|it| it.decrypt(identities)) {
            Ok(reader) => reader,
            Err(age::DecryptError::Io(error)) => return Err(DecryptionError::of_read(error)),
            Err(age::DecryptError::NoMatchingKeys) if keys.is_none() => {
                return Err(DecryptionError::NoMatchingKey);
            }
            Err(_) => {
                let error = io::Error::new(io::ErrorKind::InvalidData, "invalid age header");
                return Err(DecryptionError::Corrupt(error));
            }
        };
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let read = reader.read(&mut chunk);
            let length = read.map_err(DecryptionError::of_read)?;
            if length == 0 {
                return Ok(());
            }
            let written = output.write_all(&chunk[..length]);
            written.map_err(DecryptionError::Failed)?;
        }
    }

    /// The file `to` only remains if all of it was authenticated.
    pub fn decrypt_file(
        &self,
        keys: Option<KeySet>,
        from: &Path,
        to: &Path,
    ) -> Result<(), DecryptionError> {
        let failed =
            |path, error| DecryptionError::Failed(PathError::new("open", path, error).into());
        let input = File::open(from).map_err(|error| failed(from, error))?;
        let output = create(to).map_err(|error| failed(to, error))?;
        let decrypted = if begins_with(from, ARMOR) {
            self.decrypt(keys, age::armor::ArmoredReader::new(input), output)
        } else {
            self.decrypt(keys, BufReader::new(input), output)
        };
        decrypted.inspect_err(|_| drop(std::fs::remove_file(to)))
    }
}

/// The keys of a writer.
#[derive(Clone)]
pub struct Encryption {
    keyring: Keyring,
    recipients: Arc<[PublicKey]>,
    keys: KeySet,
}

impl Encryption {
    /// The last key of the file is the archive key. Without `recovery_keys`, those that the file
    /// names apply.
    pub fn of_file(file: IdentityFile, recovery_keys: Vec<PublicKey>) -> Result<Self, KeyError> {
        match (recovery_keys.is_empty(), file.recovery_keys.is_empty()) {
            (true, _) => Self::new(file.keys, file.recovery_keys),
            (false, true) => Self::new(file.keys, recovery_keys),
            (false, false) => Err(KeyError::RecoveryKeysGivenTwice),
        }
    }

    /// The last private key is the archive key; the others are for reading older files.
    pub fn new(private: Vec<PrivateKey>, mut recipients: Vec<PublicKey>) -> Result<Self, KeyError> {
        let archive_key = private.last().ok_or(KeyError::NoArchiveKey)?.public();
        let keyring = Keyring(private.into());
        recipients.sort_by_cached_key(PublicKey::id);
        recipients.dedup_by_key(|key| key.to_string());
        if let Some(key) = recipients.iter().find(|key| keyring.has(key.id())) {
            return Err(KeyError::RecoveryKeyOnHost(key.id()));
        }
        let is_other_kind = |it: &PublicKey| it.is_post_quantum() != archive_key.is_post_quantum();
        if recipients.iter().any(is_other_kind) {
            return Err(KeyError::MixedKinds);
        }
        recipients.insert(0, archive_key);
        let ids: Vec<_> = recipients.iter().map(PublicKey::id).collect();
        let keys = KeySet::new(&ids).ok_or(KeyError::RecoveryKeyCount(ids.len() - 1))?;
        Ok(Self {
            keyring,
            recipients: recipients.into(),
            keys,
        })
    }

    pub fn keys(&self) -> KeySet {
        self.keys
    }

    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    pub(crate) fn encrypt<W: Write>(&self, mut input: impl BufRead, output: W) -> io::Result<W> {
        let recipients = self.recipients.iter().map(PublicKey::as_recipient);
        let encryptor = age::Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
        let mut writer = encryptor.wrap_output(output)?;
        io::copy(&mut input, &mut writer)?;
        writer.finish()
    }

    /// Returns the new file, which is not synced.
    pub fn encrypt_file(&self, from: &Path, to: &Path) -> Result<File, PathError> {
        let input = File::open(from).map_err(|error| PathError::new("open", from, error))?;
        let input = BufReader::with_capacity(CHUNK_BYTES, input);
        let written = create(to).and_then(|output| self.encrypt(input, output));
        written.map_err(|error| PathError::new("write", to, error))
    }
}
