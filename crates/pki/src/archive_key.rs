//! The keys that encrypt the cluster's archive (ADR 45). They are opaque text here, and are
//! replicated like the CA keys.
//!
//! A key is added first, and activated once every host has it. None is ever deleted, because old
//! files may need it.

use std::path::Path;

use crate::Error;
use crate::files::{self, FileAccess};
use crate::registry::ArchiveKey;
use crate::state::PkiState;

const PRIVATE_KEY: &str = "AGE-SECRET-KEY-";

impl PkiState {
    /// Adds an inactive key.
    pub fn add_archive_key(&mut self, key: ArchiveKey, private_key: String) {
        let id = format!("{:06}-{}", self.registry.archive_keys.len() + 1, key.id);
        self.registry.archive_keys.insert(id.clone(), key);
        self.archive_keys.insert(id, private_key);
    }

    /// Every host must have the key by now.
    pub fn activate_archive_key(&mut self, id: &str) {
        let keys = self.registry.archive_keys.values_mut();
        keys.filter(|it| it.id == id)
            .for_each(|it| it.is_active = true);
    }

    /// Writes an age identity file that ends with the active key. Returns whether it changed.
    pub(crate) fn write_identity_file(
        &self,
        path: &Path,
        access: FileAccess,
    ) -> Result<bool, Error> {
        let Some((id, active)) = self.registry.active_archive_key() else {
            return Ok(false);
        };
        let missing = || Error::Invalid(format!("the archive key {id} is missing"));
        let last = self.archive_keys.get(id).ok_or_else(missing)?;
        let mut text =
            "# Written by etcd cluster. The last key encrypts; the others decrypt older files.\n"
                .to_owned();
        text.extend(
            active
                .recovery_keys
                .iter()
                .map(|it| format!("# recovery key: {it}\n")),
        );
        // The stored state may lack keys, and the file is then their only copy on this host. A
        // corrupt line would make all of the file unusable.
        let stored = files::read_text(path)?.unwrap_or_default();
        let is_unknown = |line: &&str| !self.archive_keys.values().any(|it| it == line);
        let stored = stored
            .lines()
            .map(str::trim)
            .filter(|it| it.starts_with(PRIVATE_KEY) && bech32::decode(it).is_ok());
        let others = self.archive_keys.values().filter(|it| *it != last);
        for key in stored
            .filter(is_unknown)
            .chain(others.chain([last]).map(String::as_str))
        {
            text.extend([key, "\n"]);
        }
        files::write(path, text, access.with_mode(0o600))
    }
}
