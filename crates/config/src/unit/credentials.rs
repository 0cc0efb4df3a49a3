//! The files that systemd passes to a service as credentials. They only exist while it runs.

use std::path::{Path, PathBuf};

use super::Unit;
use crate::sources::lookup;

/// Where systemd looks for a source that is no absolute path, and for `ImportCredential=`.
const STORES: [&str; 4] = [
    "/run/credentials/@system",
    "/etc/credstore",
    "/run/credstore",
    "/usr/lib/credstore",
];

impl Unit {
    pub(super) fn add_credential(&mut self, key: &str, value: String) {
        if value.is_empty() {
            self.credentials.retain(|it| it.0 != key);
        } else {
            self.credentials.push((key.to_owned(), value));
        }
    }

    /// For the path of a credential: the files that may have its contents, in systemd's order. The
    /// list is empty if the unit does not declare it. It ends with `path` if only systemd may be
    /// able to make the file, as by decrypting it.
    pub fn credential_sources(&self, path: &Path) -> Option<Vec<PathBuf>> {
        let directory = lookup(&self.directory_variables, "CREDENTIALS_DIRECTORY");
        let name = path.strip_prefix(directory).ok()?.to_str()?;
        // An absolute source replaces the store.
        let in_stores = |source: &Path| STORES.map(|store| Path::new(store).join(source));
        let mut sources = Vec::new();
        for (key, value) in self.credentials.iter().rev() {
            let (id, source) = value.split_once(':').unwrap_or((value, value));
            let is_named = id
                .strip_suffix('*')
                .map_or(id == name, |it| name.starts_with(it));
            // The files of a directory are passed as ID_FILE.
            let file = name.strip_prefix(id).and_then(|it| it.strip_prefix('_'));
            match (&**key, file) {
                ("LoadCredential", _) if is_named => sources.extend(in_stores(source.as_ref())),
                ("LoadCredential", Some(file)) => sources.push(Path::new(source).join(file)),
                ("ImportCredential", _) if is_named => {
                    sources.extend(in_stores(name.as_ref()));
                    sources.push(path.to_owned());
                }
                _ if is_named => sources.push(path.to_owned()),
                _ => {}
            }
        }
        (!directory.is_empty()).then_some(sources)
    }
}
