//! Where commands find the keys of an encrypted archive.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcd_archive::{Catalog, Encryption, IdentityFile, KeySet, Keyring, PublicKey};
use etcd_archive::{DecompressionError, DecryptionError, KeyError};
use etcd_archive::{decompress_file, is_compressed, is_encrypted};
use etcd_cli::exit::Failure;
use etcd_cli::{Flag, Invocation};
use etcd_config::host_root;
use etcd_pki::{PkiStore, names};

pub const IDENTITY_VARIABLE: &str = "ETCD_BACKUP_IDENTITY_FILE";
pub const RECIPIENTS_VARIABLE: &str = "ETCD_BACKUP_RECIPIENTS";

pub(crate) const IDENTITY: Flag = Flag::list(
    "identity",
    "age identity file with the key of an encrypted backup; can be repeated (default: $ETCD_BACKUP_IDENTITY_FILE, or this host's archive key)",
)
.beyond();
pub(crate) const ALLOW_UNENCRYPTED: Flag = Flag::bool(
    "allow-unencrypted",
    "read unencrypted files although a key is configured",
)
.beyond();

/// Why a backup cannot be written or read with the keys that were found.
#[derive(Debug, thiserror::Error)]
pub enum BackupKeyError {
    #[error(transparent)]
    Invalid(#[from] KeyError),
    #[error("{0}. To use another key, pass --identity")]
    InvalidDefault(Arc<KeyError>),
    #[error(
        "recovery keys are configured, but no archive key: create one with age-keygen, and set {IDENTITY_VARIABLE}"
    )]
    NoArchiveKey,
    #[error(
        "{name} is not encrypted, although a key is configured: if it dates from before encryption was enabled, pass \
         --allow-unencrypted; otherwise move it away"
    )]
    Unencrypted { name: String },
    #[error("{} {source}", path.display())]
    Decryption {
        path: PathBuf,
        source: DecryptionError,
    },
    #[error("{} {source}", path.display())]
    Decompression {
        path: PathBuf,
        source: DecompressionError,
    },
}

/// A variable of the process or, if that lacks it, of `defaults`. An empty one is not set.
pub fn variable(name: &str, defaults: &[(String, String)]) -> Option<String> {
    let own = std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
    let default = || Some(defaults.iter().rfind(|(it, _)| it == name)?.1.clone());
    let own = own.filter(|value| !value.is_empty());
    own.or_else(default).filter(|value| !value.is_empty())
}

/// The keys of a writer; `None`: it is not configured to encrypt.
pub fn encryption(
    identity: Option<String>,
    recipients: Option<String>,
) -> Result<Option<Encryption>, BackupKeyError> {
    match (identity, recipients) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(BackupKeyError::NoArchiveKey),
        (Some(path), recipients) => {
            let recipients = PublicKey::parse_list(&recipients.unwrap_or_default());
            let recipients = recipients.map_err(KeyError::from)?;
            let file = IdentityFile::read(Path::new(&path))?;
            Ok(Some(Encryption::of_file(file, recipients)?))
        }
    }
}

/// The value of a flag that must not be empty, as it is when a shell variable is not set.
pub fn given(invocation: &Invocation, name: &str) -> Result<Option<String>, Failure> {
    let flags = &invocation.flags;
    match flags.is_given(name).then(|| flags.text(name)) {
        Some(value) if value.trim().is_empty() => Err(Failure::args(format!("--{name} is empty"))),
        value => Ok(value),
    }
}

pub(crate) fn given_list(invocation: &Invocation, name: &str) -> Result<Vec<String>, Failure> {
    let values = invocation.flags.list(name);
    if invocation.flags.is_given(name) && values.iter().all(|it| it.trim().is_empty()) {
        return Err(Failure::args(format!("--{name} is empty")));
    }
    Ok(values)
}

/// `--identity` in a command for another host, where a pipe of this one does not exist.
pub fn identity_argument(path: &str) -> String {
    let is_pipe = path.starts_with("/dev/") || path.starts_with("/proc/");
    format!("--identity={}", if is_pipe { "FILE" } else { path })
}

/// The keys of a reader.
#[derive(Clone)]
pub struct ReaderKeys {
    /// A default file that cannot be read only matters once it is needed.
    keyring: Result<Keyring, Arc<KeyError>>,
    is_explicit: bool,
    allows_unencrypted: bool,
}

impl Default for ReaderKeys {
    /// No keys: enough for listing.
    fn default() -> Self {
        Self {
            keyring: Ok(Keyring::default()),
            is_explicit: false,
            allows_unencrypted: true,
        }
    }
}

impl ReaderKeys {
    pub fn of(invocation: &Invocation) -> Result<Self, Failure> {
        Self::with_defaults(invocation, &[])
    }

    /// `variables` apply unless the process has its own.
    pub(crate) fn with_defaults(
        invocation: &Invocation,
        variables: &[(String, String)],
    ) -> Result<Self, Failure> {
        let identities = given_list(invocation, IDENTITY.name)?;
        let allows_unencrypted = invocation.flags.bool(ALLOW_UNENCRYPTED.name);
        Self::new(&identities, allows_unencrypted, variables).map_err(Failure::error)
    }

    /// Explicit files replace the default, so that a verification proves something about them.
    pub fn new(
        identities: &[String],
        allows_unencrypted: bool,
        variables: &[(String, String)],
    ) -> Result<Self, BackupKeyError> {
        let read = |path: &Path| IdentityFile::read(path).map(Keyring::from);
        let of_host = PkiStore::below(&host_root()).path(names::ARCHIVE_KEY);
        let of_host = std::fs::File::open(&of_host).is_ok().then_some(of_host);
        let default = variable(IDENTITY_VARIABLE, variables).map(PathBuf::from);
        // A host keeps its key after encryption was turned off, or its introduction rolled back.
        let has_location = variables
            .iter()
            .any(|(name, it)| name == "ETCD_BACKUP_TO" && !it.is_empty());
        let archives_plaintext = has_location && default.is_none() && identities.is_empty();
        let keyring = match (identities, default.or(of_host)) {
            ([_, ..], _) => {
                let files = identities
                    .iter()
                    .map(|path| IdentityFile::read(path.as_ref()));
                let files: Vec<_> = files.collect::<Result<_, _>>()?;
                Ok(files
                    .into_iter()
                    .flat_map(IdentityFile::into_keys)
                    .collect())
            }
            ([], Some(path)) => read(&path).map_err(Arc::new),
            ([], None) => Ok(Keyring::default()),
        };
        Ok(Self {
            keyring,
            is_explicit: !identities.is_empty(),
            allows_unencrypted: allows_unencrypted || archives_plaintext,
        })
    }

    /// This host's default keys, if they can be read. With them, a listing also compares the files
    /// of several archivers.
    pub fn for_listing(variables: &[(String, String)]) -> Self {
        let keys = Self::new(&[], true, variables).ok();
        keys.filter(|it| it.keyring.is_ok()).unwrap_or_default()
    }

    pub(crate) fn keyring(&self) -> Keyring {
        self.keyring.clone().unwrap_or_default()
    }

    fn required_keyring(&self) -> Result<Keyring, BackupKeyError> {
        self.keyring.clone().map_err(BackupKeyError::InvalidDefault)
    }

    /// Fails if an archive needs a key that could not be read, or has files that anybody with
    /// access to it could have written.
    pub fn check(&self, catalog: &Catalog) -> Result<(), BackupKeyError> {
        if catalog.find_data(true).is_some() {
            self.required_keyring()?;
        }
        let is_configured = !self.keyring.as_ref().is_ok_and(Keyring::is_empty);
        match catalog.find_data(false) {
            Some(name) if is_configured => self.check_unencrypted(&name),
            _ => Ok(()),
        }
    }

    fn check_unencrypted(&self, name: &impl std::fmt::Display) -> Result<(), BackupKeyError> {
        if self.allows_unencrypted {
            return Ok(());
        }
        Err(BackupKeyError::Unencrypted {
            name: name.to_string(),
        })
    }

    /// Whether a snapshot file has to be decrypted or decompressed. An unencrypted one is only
    /// rejected together with `--identity`.
    pub fn needs_decoding(&self, snapshot: &Path) -> Result<bool, BackupKeyError> {
        let is_encrypted = is_encrypted(snapshot);
        if !is_encrypted && self.is_explicit && snapshot.is_file() {
            self.check_unencrypted(&snapshot.display())?;
        }
        Ok(is_encrypted || is_compressed(snapshot))
    }

    /// Returns where a snapshot file can be read in etcd's format: where it is, or in `scratch`.
    pub fn plaintext(&self, snapshot: &Path, scratch: &Path) -> Result<PathBuf, BackupKeyError> {
        if !self.needs_decoding(snapshot)? {
            return Ok(snapshot.to_owned());
        }
        let copy = scratch.join("decoded.db");
        let mut encoded = snapshot;
        if is_encrypted(encoded) {
            let keyring = self.required_keyring()?;
            let decrypted = keyring.decrypt_file(keys_in_name(snapshot), snapshot, &copy);
            decrypted.map_err(|source| BackupKeyError::Decryption {
                path: snapshot.to_owned(),
                source,
            })?;
            encoded = &copy;
        }
        if is_compressed(encoded) {
            let decompressed = decompress_file(encoded, &copy);
            decompressed.map_err(|source| BackupKeyError::Decompression {
                path: snapshot.to_owned(),
                source,
            })?;
        }
        Ok(copy)
    }

    /// The files that record that a backup with these keys has been verified with a recovery key.
    pub(crate) fn verification_records(&self, keys: Option<KeySet>) -> Vec<String> {
        let (keyring, recovery) = (self.keyring(), keys.iter().flat_map(KeySet::recovery_keys));
        let held = recovery.filter(|id| keyring.has(**id));
        held.map(|id| id.verification_record()).collect()
    }
}

/// The keys of an encrypted snapshot file, unless it was renamed.
pub(crate) fn keys_in_name(snapshot: &Path) -> Option<KeySet> {
    let stem = snapshot.file_name()?.to_str()?.strip_suffix(".db.age")?;
    stem.split('-').find_map(KeySet::parse)
}
