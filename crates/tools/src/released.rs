//! Items that only the callers of earlier releases use.

use std::path::Path;

use crate::archive_keys::ReaderKeys;

impl ReaderKeys {
    pub fn needs_decryption(&self, snapshot: &Path) -> Result<bool, String> {
        Ok(self.needs_decoding(snapshot)? && etcd_archive::is_encrypted(snapshot))
    }
}
