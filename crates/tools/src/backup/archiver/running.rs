//! Starts an archiver, and runs it until a signal stops it or its single snapshot is saved.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::error::ArchiverError;
use super::host::ArchiverHost;
use super::metrics;
use super::upstream::WalDirectory;
use crate::backup::details::ArchiveDescription;
use crate::backup::known_location::{archive_records, migrate_records};
use crate::backup::log;
use crate::backup::member_disk::shared_disk;
use crate::backup::reader::FileReader;
use crate::global::Spec;
use crate::{archive_keys, signals};
use etcd_archive::storage::{self, Storage};
use etcd_archive::{Archiver, Encryption, RetentionSettings, Spool, headroom_bytes};
use etcd_base::disk::capacity;

/// Timeout for the location at the start. A network file system that is unreachable may never
/// respond.
const SET_UP_MAX: Duration = Duration::from_secs(10);
/// Interval between checks of the identity file's source.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Errors at the start that waiting does not fix.
const MISTAKES: [ErrorKind; 3] = [
    ErrorKind::NotADirectory,
    ErrorKind::PermissionDenied,
    ErrorKind::ReadOnlyFilesystem,
];

pub(crate) struct ArchiverOptions {
    pub(crate) location: String,
    /// Replace the object store's variables in the environment.
    pub(crate) store_variables: BTreeMap<String, String>,
    pub(crate) members: Spec,
    /// The directory for the upload queue and the record of the location. `None`: a temporary one.
    pub(crate) state: Option<PathBuf>,
    /// The directory for downloads. `None`: the same.
    pub(crate) scratch: Option<PathBuf>,
    /// The hours, days, weeks and window that are set. `None`: save one snapshot that is exempt
    /// from retention, delete nothing, and end.
    pub(crate) retention: Option<[Option<usize>; 4]>,
    pub(crate) compresses: bool,
    /// Whether an archive in an object store may be started without encryption.
    pub(crate) allows_unencrypted: bool,
    pub(crate) identity: Option<String>,
    /// The file that `identity` is a copy of. The archiver ends when it changes.
    pub(crate) identity_source: Option<String>,
    pub(crate) recipients: Option<String>,
    pub(crate) wal_dir: Option<String>,
    /// Opens the private files of an upstream member. `None`: the archiver does.
    pub(crate) reader: Option<FileReader>,
    pub(crate) metrics: Option<String>,
}

/// SIGINT and SIGTERM stop an archiver, and SIGHUP asks it for a kept snapshot.
pub(crate) struct ArchiverSignals {
    pub(crate) stop: CancellationToken,
    hang_up: Signal,
}

impl ArchiverSignals {
    /// From now on, none of these signals kills the process.
    pub(crate) fn listen() -> Result<Self, ArchiverError> {
        let hang_up = signal(SignalKind::hangup());
        Ok(Self {
            stop: signals::ended_by_user().map_err(ArchiverError::Start)?,
            hang_up: hang_up.map_err(|error| ArchiverError::Start(error.into()))?,
        })
    }
}

pub(crate) async fn archive(
    options: ArchiverOptions,
    mut signals: ArchiverSignals,
) -> Result<(), ArchiverError> {
    let is_once = options.retention.is_none();
    let stop = signals.stop.child_token();
    let encryption = check(&options)?;
    let listener = match &options.metrics {
        Some(address) => Some(metrics::listen(address).await?),
        None => None,
    };
    // What it writes is as secret as the database.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
    let (retried, retries) = watch::channel(String::new());
    let store = open_store(&options, retried)?;
    let mut setting_up = pin!(set_up(store.clone(), options.state.clone()).fuse());
    if let Ok(result) = tokio::time::timeout(SET_UP_MAX, &mut setting_up).await {
        result?;
    }
    let allows_plaintext = options.allows_unencrypted || !storage::is_bucket(&options.location);

    let scratch = options.scratch.or(options.state.clone());
    let scratch = scratch.unwrap_or_else(std::env::temp_dir);
    let temporary;
    let (spool, directory) = match options.state.as_deref().filter(|_| !is_once) {
        Some(state) => (spool(&state.join("queue"), true).await?, state),
        None => {
            temporary = storage::scratch_in(&scratch).map_err(unusable(&scratch))?;
            (spool(temporary.path(), false).await?, temporary.path())
        }
    };
    let wal = options.wal_dir.map(|path| WalDirectory {
        path: path.into(),
        reader: options.reader.clone(),
        role_marker: encryption
            .is_none()
            .then(|| directory.join("encryption-required")),
    });
    let description = ArchiveDescription {
        location: options.location,
        keys: encryption.as_ref().map(Encryption::keys),
        state: options.state.clone(),
    };
    let host = ArchiverHost::new(options.members, description, wal, is_once, stop.clone());
    let host = Rc::new(host);
    let retention = |[hours, days, weeks, window_hours]: [Option<usize>; 4]| RetentionSettings {
        owner: owner(options.state.as_deref()),
        hours,
        days,
        weeks,
        window_hours,
    };
    let archiver = Archiver {
        environment: host.clone(),
        store,
        retries,
        spool,
        scratch,
        retention: options.retention.map(retention),
        encryption,
        allows_plaintext,
        compresses_snapshots: options.compresses,
    };

    let keep = Notify::new();
    if is_once {
        keep.notify_one();
    }
    let reloads = async {
        while signals.hang_up.recv().await.is_some() {
            keep.notify_one();
        }
    };
    let must_restart = Cell::new(false);
    let key_changes = async {
        if let Some((copy, source)) = options.identity.zip(options.identity_source) {
            changed(copy.as_ref(), source.as_ref(), options.reader.as_ref()).await;
            log::info(format_args!("{source} has changed; restarting"));
            must_restart.set(!stop.is_cancelled());
            stop.cancel();
        }
        std::future::pending().await
    };
    let serving = async {
        match listener {
            Some(listener) => metrics::serve(listener, || host.current_report()).await,
            None => std::future::pending().await,
        }
    };
    let is_complete = tokio::select! {
        Err(error) = setting_up => return Err(error),
        () = serving => true,
        () = key_changes => true,
        archived = Box::pin(archiver.run(stop.clone(), &keep)) => archived?,
        () = reloads => true,
    };
    if let Some(outcome) = host.outcome() {
        outcome
    } else if is_once {
        Err(ArchiverError::Interrupted)
    } else if must_restart.get() {
        Err(ArchiverError::KeyChanged)
    } else if is_complete {
        Ok(())
    } else {
        Err(ArchiverError::Incomplete)
    }
}

/// Finds the mistakes in the settings, which no retry would fix. Returns the keys.
fn check(options: &ArchiverOptions) -> Result<Option<Encryption>, ArchiverError> {
    let encryption =
        archive_keys::encryption(options.identity.clone(), options.recipients.clone())?;
    if let Some(encryption) = &encryption {
        let keys = encryption.keys().describe();
        log::info(format_args!("new files are encrypted, and need {keys}"));
    }
    options.members.config().map_err(ArchiverError::Start)?;
    if options.wal_dir.is_some() && options.members.client.endpoints.len() != 1 {
        return Err(ArchiverError::SeveralEndpoints);
    }
    Ok(encryption)
}

/// `retried` gets the causes of the requests that the store repeats.
fn open_store(
    options: &ArchiverOptions,
    retried: watch::Sender<String>,
) -> Result<Arc<dyn Storage>, ArchiverError> {
    let notice = Arc::new(move |cause: &str| drop(retried.send_replace(cause.to_owned())));
    let replaced = options.store_variables.iter();
    let replaced = replaced.map(|(name, value)| (name.into(), value.into()));
    let variables = std::env::vars_os().chain(replaced).collect();
    let records = options.state.as_deref().map(archive_records);
    Ok(storage::open_with(
        &options.location,
        variables,
        records.as_deref(),
        notice,
    )?)
}

/// Creates the location, unless this archiver has used it before. Only fails for a mistake.
async fn set_up(store: Arc<dyn Storage>, state: Option<PathBuf>) -> Result<(), ArchiverError> {
    if let Some(state) = state {
        let migrated = tokio::task::spawn_blocking(move || migrate_records(&state)).await;
        if let Ok(Err(error)) = migrated {
            log::warn(format_args!("cannot record the location: {error}"));
        }
    }
    while let Err(error) = store.create().await {
        if MISTAKES.contains(&error.kind()) {
            return Err(error.into());
        }
        // On a full disk, an existing archive gets no marker until retention has made room.
        if store.require_location().await.is_ok() {
            break;
        }
        log::warn(format_args!("cannot create {error}; trying again"));
        tokio::time::sleep(SET_UP_MAX).await;
    }
    Ok(())
}

fn unusable(path: &Path) -> impl Fn(io::Error) -> ArchiverError {
    move |source| ArchiverError::Directory {
        path: path.to_owned(),
        source,
    }
}

/// The name of this archiver's retention record, which is the same after a restart.
fn owner(state: Option<&Path>) -> String {
    let host_name = nix::unistd::gethostname().unwrap_or_default();
    let machine = std::fs::read("/etc/machine-id").unwrap_or_default();
    let instance = state
        .unwrap_or(Path::new(""))
        .as_os_str()
        .as_encoded_bytes();
    RetentionSettings::owner(&host_name.to_string_lossy(), &machine, instance)
}

/// Returns once a copy is outdated. Only root can read the source, so a new copy takes a restart of
/// the service.
async fn changed(copy: &Path, source: &Path, reader: Option<&FileReader>) {
    let of_source = || match reader {
        Some(reader) => reader.file(source)?.metadata(),
        None => source.metadata(),
    };
    if let Err(error) = of_source() {
        log::warn(format_args!(
            "cannot watch {} ({error}): after changing it, restart this service",
            source.display()
        ));
    }
    let times = || {
        Some((
            copy.metadata().ok()?.modified().ok()?,
            of_source().ok()?.modified().ok()?,
        ))
    };
    while times().is_none_or(|(a, b)| a == b) {
        tokio::time::sleep(KEY_CHECK_INTERVAL).await;
    }
}

async fn spool(path: &Path, is_durable: bool) -> Result<Spool, ArchiverError> {
    let storage = storage::open(&path.to_string_lossy(), &[], Arc::new(|_| {}))?;
    storage.create().await?;
    let path = path.to_owned();
    let free_bytes = move || {
        let disk = capacity(&path).map_err(unusable(&path))?;
        Ok(shared_disk(&path).map_or(disk.free_bytes, |shared| {
            shared.free_bytes.saturating_sub(headroom_bytes(shared))
        }))
    };
    Ok(Spool {
        storage,
        free_bytes: Box::new(free_bytes),
        is_durable,
    })
}
