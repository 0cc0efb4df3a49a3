//! The files that systemd passes to a service as credentials. They only exist while it runs.

use std::path::{Path, PathBuf};

use super::Unit;
use crate::sources::lookup;

/// Where systemd looks for a source that is no absolute path, and for `ImportCredential=`.
const STORES: [&str; 3] = ["/etc/credstore", "/run/credstore", "/usr/lib/credstore"];

impl Unit {
    pub(super) fn load_credential(&mut self, value: &str) {
        if value.is_empty() {
            return self.credentials.clear();
        }
        let (name, source) = value.split_once(':').unwrap_or((value, value));
        self.credentials.push((name.to_owned(), source.to_owned()));
    }

    /// For the path of a credential: the files from which systemd may copy it, in its order. The
    /// list does not cover encrypted credentials, or those in the unit itself.
    pub fn credential_sources(&self, path: &Path) -> Option<Vec<PathBuf>> {
        let directory = lookup(&self.directory_variables, "CREDENTIALS_DIRECTORY");
        let name = path.strip_prefix(directory).ok()?.to_str()?;
        let loaded = self.credentials.iter().rfind(|it| it.0 == name);
        let source = loaded.map_or(name, |it| &it.1);
        // An absolute source replaces the store.
        let sources = STORES.iter().map(|store| Path::new(store).join(source));
        (!directory.is_empty()).then(|| sources.collect())
    }
}
