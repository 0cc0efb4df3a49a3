//! The host that a command runs on: its paths, the lock that serializes commands, and the journal
//! of unfinished ones.

mod access;
pub(crate) mod network;
pub(crate) mod restore_journal;
pub(crate) mod service;
pub(crate) mod settings;

use std::cell::RefCell;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{AccessFlags, access};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::arguments::Format;
use super::report::Report;
use etcd_base::types::BoxError;
use etcd_config::{SETTINGS_FILE, host_root};
use etcd_pki::files::{self, FileAccess};
use etcd_pki::{Error, PkiState, PkiStore, now};

/// Records what the state of the host does not show, such as a pending restart. Only root can
/// change it.
const JOURNAL: &str = "/var/lib/etcd-cluster";

pub(super) type Outcome<T = ()> = Result<T, BoxError>;

pub(super) struct Host {
    pub(super) root: PathBuf,
    pub(super) store: PkiStore,
    pub(super) report: Report,
    /// Whether `--restart-now` was given.
    pub(super) restarts_now: bool,
    timeout: Option<Duration>,
    lock: RefCell<Option<File>>,
}

impl Host {
    pub(super) fn new(report: Report, timeout: Option<Duration>) -> Self {
        let root = host_root();
        Self {
            store: PkiStore::below(&root),
            root,
            report,
            timeout,
            restarts_now: false,
            lock: RefCell::default(),
        }
    }

    /// This host with other options, a report of its own and no lock.
    pub(super) fn with_options(&self, timeout: Option<Duration>, restarts_now: bool) -> Self {
        Self {
            restarts_now,
            ..Self::new(Report::new(Format::Simple, self.is_dry_run()), timeout)
        }
    }

    /// This host, for steps that are only the details of one in the command's result.
    pub(super) fn for_details(&self) -> Self {
        let mut host = self.with_options(self.timeout, self.restarts_now);
        host.report.hides_steps = true;
        host
    }

    pub(super) fn path(&self, absolute: &str) -> PathBuf {
        self.root.join(absolute.trim_start_matches('/'))
    }

    pub(super) fn is_dry_run(&self) -> bool {
        self.report.is_dry_run
    }

    /// Chooses between the words for a real run and those for a dry run.
    pub(super) fn tense<'a>(&self, real: &'a str, dry: &'a str) -> &'a str {
        if self.is_dry_run() { dry } else { real }
    }

    /// The timeout for requests to the cluster.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(60))
    }

    /// The timeout for waits that depend on the size of the data.
    pub(super) fn long_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(600))
    }

    pub(super) fn explicit_timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// Checks the caller's privileges, and excludes other commands until this one ends.
    pub(super) fn begin(&self) -> Outcome {
        let settings = self.path(SETTINGS_FILE);
        let directory = settings.parent().unwrap_or(&self.root);
        let missing = |error| {
            format!(
                "open {}: {error}: install the package etcd-server",
                directory.display()
            )
        };
        directory.metadata().map_err(missing)?;
        if let Err(error) = access(directory, AccessFlags::W_OK) {
            return Err(format!(
                "cannot write to {} ({error}): run this command as root",
                directory.display()
            )
            .into());
        }
        self.lock(directory)
    }

    /// Excludes the other commands that lock this directory until this one ends.
    pub(super) fn lock(&self, directory: &Path) -> Outcome {
        if self.lock.borrow().is_some() {
            return Ok(());
        }
        let file = File::open(directory).map_err(Error::file("open", directory))?;
        let began = std::time::Instant::now();
        while let Err(error) = file.try_lock() {
            match error {
                TryLockError::WouldBlock if began.elapsed() < self.timeout() => {
                    self.report.waiting(
                        "for another etcd cluster or etcd cert command on this host".to_owned(),
                    );
                    std::thread::sleep(Duration::from_millis(200));
                }
                TryLockError::WouldBlock => {
                    return Err(
                        "another etcd cluster or etcd cert command is running on this host".into(),
                    );
                }
                TryLockError::Error(error) => {
                    return Err(Error::file("lock", directory)(error).into());
                }
            }
        }
        self.lock.replace(Some(file));
        Ok(())
    }

    pub(super) fn unlock(&self) {
        self.lock.take();
    }

    /// Makes a change, except in a dry run. `what` is in the imperative.
    pub(super) async fn step(
        &self,
        what: impl Into<String>,
        change: impl Future<Output = Outcome>,
    ) -> Outcome {
        let what = what.into();
        if !self.is_dry_run() {
            Box::pin(change)
                .await
                .map_err(|error| format!("cannot {what}: {error}"))?;
        }
        self.report.step(what);
        Ok(())
    }

    /// A step that changes the PKI, if `change` has any effect.
    pub(super) async fn change_pki(
        &self,
        what: impl Into<String>,
        change: impl Fn(&mut PkiState),
    ) -> Outcome {
        let mut state = self.store.state()?;
        let before = state.registry.clone();
        change(&mut state);
        if state.registry == before {
            return Ok(());
        }
        self.step(what, async {
            Ok(self.store.update(now(), |state| Ok(change(state)))?)
        })
        .await
    }

    /// The state of an enrolled host that has not been removed, with its files up to date.
    pub(super) fn enrolled(&self) -> Outcome<PkiState> {
        let state = self.store.state()?;
        if state.own()?.removed {
            return Err(Error::Removed.into());
        }
        if !self.is_dry_run() {
            self.store.refresh(now())?;
        }
        Ok(state)
    }

    pub(super) fn read_journal<T: DeserializeOwned>(&self, name: &str) -> Outcome<Option<T>> {
        let path = self.path(JOURNAL).join(name);
        let parsed = files::read(&path)?.map(|bytes| serde_json::from_slice(&bytes));
        Ok(parsed
            .transpose()
            .map_err(|error| format!("{} is damaged ({error}): remove it", path.display()))?)
    }

    pub(super) fn write_journal(&self, name: &str, entry: &impl Serialize) -> Outcome {
        debug_assert!(!self.is_dry_run(), "only steps write the journal");
        let (directory, access) = (self.path(JOURNAL), FileAccess::of(&self.path("/var/lib"))?);
        // An existing directory is left alone, because systemd assigns it to the agent's group.
        if !directory.exists() {
            files::create_directory(&directory, access.with_mode(0o700))?;
        }
        let entry = serde_json::to_vec(entry)?;
        files::write(&directory.join(name), entry, access.with_mode(0o600))?;
        Ok(())
    }

    /// Removes an entry of the journal, or all of them if `name` is empty.
    pub(super) fn clear_journal(&self, name: &str) -> Outcome {
        debug_assert!(!self.is_dry_run(), "only steps write the journal");
        Ok(files::remove(&self.path(JOURNAL).join(name))?)
    }
}
