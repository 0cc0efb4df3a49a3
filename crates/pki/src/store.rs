//! A host's PKI directory. Commands and the agent change it one at a time, under a file lock.
//!
//! The host key and the state file in `private` are the source of all other files. A change
//! replaces the state file atomically, and then derives the others. If that fails or is
//! interrupted, the change holds, and the next refresh completes it.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::Error;
use crate::authority::Authority;
use crate::credentials::{self, names};
use crate::files::{self, FileAccess};
use crate::host_key::HostKey;
use crate::registry::{Host, HostDetails, Registry, Stage};
use crate::state::{Bundle, PkiState};

/// Only root can enter it.
const PRIVATE: &str = "private";
const HOST_KEY: &str = "host.key";
/// The CA keys and the registry are in one file, so that they change atomically. The host is
/// enrolled once it exists.
const STATE: &str = "state.json";

#[derive(Clone, Debug)]
pub struct PkiStore {
    directory: PathBuf,
}

impl PkiStore {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// The store of the host whose file system starts at `root`.
    pub fn below(root: &Path) -> Self {
        Self::new(root.join("etc/etcd/pki/cluster"))
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The path of one of the files in [`names`].
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Whether a configured file is this store's CRL, or a link to it.
    pub fn is_crl(&self, file: Option<&Path>) -> bool {
        let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        file.map(resolved) == Some(resolved(&self.path(names::REVOKED)))
    }

    fn private(&self, name: &str) -> PathBuf {
        self.path(PRIVATE).join(name)
    }

    /// The registry, which the group of the directory can read too. `None`: this host is not
    /// enrolled.
    pub fn registry(&self) -> Result<Option<Registry>, Error> {
        self.read_json(&self.path(names::REGISTRY))
    }

    /// The state; `None`: this host is not enrolled.
    pub fn load(&self) -> Result<Option<PkiState>, Error> {
        let Some(bundle) = self.read_json::<Bundle>(&self.private(STATE))? else {
            return Ok(None);
        };
        let missing = || corrupt(&self.private(HOST_KEY), "it is missing");
        let host_key = self.host_key()?.ok_or_else(missing)?;
        bundle.into_state(host_key).map(Some)
    }

    /// The state of a host that must be enrolled.
    pub fn state(&self) -> Result<PkiState, Error> {
        self.load()?.ok_or_else(|| {
            Error::invalid(
                "this host has no cluster CA: run this command on a member that was set up with etcd cluster init, join or secure",
            )
        })
    }

    fn read_json<T: for<'a> Deserialize<'a>>(&self, path: &Path) -> Result<Option<T>, Error> {
        let parsed = files::read(path)?.map(|bytes| serde_json::from_slice(&bytes));
        // The library's message may quote the file, which contains keys.
        let position = |error: serde_json::Error| format!("invalid JSON in line {}", error.line());
        parsed
            .transpose()
            .map_err(|error| corrupt(path, position(error)))
    }

    pub fn host_key(&self) -> Result<Option<HostKey>, Error> {
        let path = self.private(HOST_KEY);
        let key = files::read_text(&path)?.map(|pem| HostKey::from_pem(&pem));
        key.transpose()
            .map_err(|_| corrupt(&path, "it is not a key"))
    }

    /// Creates the directory with the owner and group of its parent, and saves the host key.
    pub fn prepare(&self, host_key: &HostKey) -> Result<(), Error> {
        let access = FileAccess::of(self.directory.parent().unwrap_or(&self.directory))?;
        files::create_directory(&self.directory, access.with_mode(0o750))?;
        files::create_directory(&self.path(PRIVATE), access.with_mode(0o700))?;
        files::write(
            &self.private(HOST_KEY),
            host_key.pem(),
            access.with_mode(0o600),
        )
        .map(drop)
    }

    /// Adds a suffix to the name of the directory with the keys, if any. The member's files stay
    /// until new ones are derived.
    pub fn set_keys_aside(&self, suffix: &str) -> Result<(), Error> {
        let private = self.path(PRIVATE);
        if private.exists() {
            files::rename(&private, &files::with_suffix(&private, suffix))?;
        }
        Ok(())
    }

    /// Creates the PKI of a new cluster.
    pub fn create(
        &self,
        details: HostDetails,
        authorities: &(Authority, Authority),
        now: i64,
    ) -> Result<(), Error> {
        let mut state = Bundle::default().into_state(HostKey::generate()?)?;
        let host = Host {
            version: 0,
            details,
            removed: false,
        };
        state
            .registry
            .hosts
            .insert(state.host_key.id().to_owned(), host);
        let id = state.add_generation(authorities, false, now)?;
        state.advance(&id, Stage::Active);
        self.prepare(&state.host_key)?;
        self.install(state.bundle(), now)
    }

    /// Enrolls a prepared host.
    pub(crate) fn install(&self, bundle: Bundle, now: i64) -> Result<(), Error> {
        bundle.registry.check_format()?;
        self.save(&bundle)?;
        self.refresh(now).map(drop)
    }

    fn save(&self, bundle: &Bundle) -> Result<(), Error> {
        let text = serde_json::to_vec_pretty(bundle).map_err(Error::invalid)?;
        let access = FileAccess::of(&self.directory)?.with_mode(0o600);
        files::write(&self.private(STATE), text, access).map(drop)
    }

    /// Changes the state, unless `change` fails, and updates the files that are derived from it.
    pub fn update<T>(
        &self,
        now: i64,
        change: impl FnOnce(&mut PkiState) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.transact(now, change).map(|(result, _)| result)
    }

    /// Renews the certificates that are due, and repairs the other derived files. Returns the names
    /// of those that changed.
    pub fn refresh(&self, now: i64) -> Result<Vec<&'static str>, Error> {
        self.transact(now, |_| Ok(())).map(|((), changed)| changed)
    }

    fn transact<T>(
        &self,
        now: i64,
        change: impl FnOnce(&mut PkiState) -> Result<T, Error>,
    ) -> Result<(T, Vec<&'static str>), Error> {
        let private = self.path(PRIVATE);
        let lock = File::open(&private).and_then(|file| file.lock().map(|()| file));
        // A host that is not enrolled has no directory to lock, and a better message.
        let mut state = self.state()?;
        let _lock = lock.map_err(Error::file("lock", &private))?;
        let result = change(&mut state)?;
        self.save(&state.bundle())?;
        let changed = credentials::derive(&self.directory, &state, now)?;
        Ok((result, changed))
    }
}

fn corrupt(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error::Invalid(format!(
        "{} is damaged ({reason}): run etcd cluster repair, or restore it from a backup of this host",
        path.display()
    ))
}
