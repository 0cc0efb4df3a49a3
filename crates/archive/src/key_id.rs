//! How file names refer to the keys of encrypted files.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};

/// With more, the longest names would exceed 255 bytes.
pub(crate) const RECOVERY_KEYS_MAX: usize = 3;

/// The first four bytes of the SHA-256 of a public key's text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId(u32);

impl KeyId {
    pub(crate) fn of(public_key: &str) -> Self {
        let hash = digest(&SHA256, public_key.as_bytes()).as_ref().to_vec();
        Self(u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]))
    }

    fn parse(text: &str) -> Option<Self> {
        let id = Self(u32::from_str_radix(text, 16).ok()?);
        (id.to_string() == text).then_some(id)
    }

    /// The file whose existence records a successful verification with this key.
    pub fn verification_record(self) -> String {
        format!("verified-{self}.txt")
    }

    pub(crate) fn of_verification_record(path: &str) -> Option<Self> {
        Self::parse(path.strip_prefix("verified-")?.strip_suffix(".txt")?)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// The keys that a file is encrypted to: an archive key, then the recovery keys. Any one of them
/// decrypts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySet {
    ids: [KeyId; 1 + RECOVERY_KEYS_MAX],
    count: u8,
}

impl KeySet {
    /// `None`: there is no recovery key, or there are too many.
    pub(crate) fn new(ids: &[KeyId]) -> Option<Self> {
        let mut set = Self {
            ids: Default::default(),
            count: u8::try_from(ids.len()).ok().filter(|count| *count > 1)?,
        };
        set.ids.get_mut(..ids.len())?.copy_from_slice(ids);
        Some(set)
    }

    /// Parses a field of a file name, such as `k0a1b2c3d.4e5f6a7b`.
    pub fn parse(field: &str) -> Option<Self> {
        let ids = field.strip_prefix('k')?.split('.').map(KeyId::parse);
        Self::new(&ids.collect::<Option<Vec<_>>>()?)
    }

    pub fn all(&self) -> &[KeyId] {
        &self.ids[..self.count.into()]
    }

    pub fn archive_key(&self) -> KeyId {
        self.ids[0]
    }

    pub fn recovery_keys(&self) -> &[KeyId] {
        &self.all()[1..]
    }

    /// For messages.
    pub fn describe(&self) -> String {
        let recovery: Vec<_> = self.recovery_keys().iter().map(KeyId::to_string).collect();
        let (archive, recovery) = (self.archive_key(), recovery.join(" or "));
        format!("archive key {archive} or recovery key {recovery}")
    }
}

impl fmt::Display for KeySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "k{}", self.archive_key())?;
        let mut recovery = self.recovery_keys().iter();
        recovery.try_for_each(|id| write!(f, ".{id}"))
    }
}
