//! `snapshot archive`: runs the archiver until it is stopped.

mod calls;
mod connection;
mod host;
mod metrics;
mod upstream;

use std::cell::Cell;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etcd_base::disk::capacity;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};

use self::host::ArchiverHost;
pub use self::metrics::metrics_address;
use self::upstream::WalDirectory;
pub use self::upstream::check_upstream;
use crate::GlobalFlags;
use crate::archive_keys::{
    self, IDENTITY_VARIABLE, RECIPIENTS_VARIABLE, given, given_list, variable,
};
use crate::backup_details::{ArchiveDescription, METRICS_VARIABLE, WAL_VARIABLE};
use crate::print::eprint;
use crate::signals;
use etcd_archive::{Archiver, Encryption, RetentionSettings, Spool, storage};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};

/// Timeout for the location at the start. A network file system that is unreachable may never
/// respond.
const PREPARE_MAX: Duration = Duration::from_secs(10);
/// Interval between checks of `--identity-source`.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The exit status on which etcd-backup.service restarts: `EX_TEMPFAIL`.
const RESTART: u8 = 75;
/// Errors at the start that waiting does not fix.
const MISTAKES: [ErrorKind; 3] = [
    ErrorKind::NotADirectory,
    ErrorKind::PermissionDenied,
    ErrorKind::ReadOnlyFilesystem,
];

const EXAMPLES: &str =
    "  # Archive the local member's cluster in a directory, or in an object store
  etcdctl snapshot archive /srv/backup
  etcdctl snapshot archive s3://bucket/etcd

  # List the recovery points, and restore one
  etcdutl backup list --from=/srv/backup
  etcdutl snapshot restore --from=/srv/backup --at='10 minutes ago' --bump-revision=auto --data-dir=restored.etcd";

pub(super) static COMMAND: Command = Command {
    name: "archive",
    usage: "<directory or URL>",
    short: "Runs continuous archiving for point-in-time recovery (PITR)",
    examples: EXAMPLES,
    flags: &[
        Flag::uint("keep-hourly", "point-in-time recovery window in hours").or("24"),
        Flag::uint("keep-daily", "number of daily snapshots to retain").or("7"),
        Flag::uint("keep-weekly", "number of weekly snapshots to retain").or("5"),
        Flag::bool(
            "once",
            "save one snapshot that is exempt from retention, delete nothing, and exit",
        )
        .excluding(&["keep-hourly", "keep-daily", "keep-weekly"]),
        Flag::bool(
            "compress",
            "compress snapshots with zstd; upstream etcd and releases without this flag cannot read them",
        ),
        Flag::text(
            "identity",
            "age identity file whose last key encrypts the archive (default: $ETCD_BACKUP_IDENTITY_FILE)",
        ),
        Flag::list(
            "recipients",
            "public recovery keys, separated by commas (default: $ETCD_BACKUP_RECIPIENTS)",
        ),
        Flag::text(
            "identity-source",
            "file that the identity file is a copy of: exit with status 75 once their modification times differ",
        ),
        Flag::text(
            "wal-dir",
            "if the member is upstream etcd on this host, read its WAL in this directory (default: $ETCD_BACKUP_WAL_DIR)",
        ),
        Flag::text(
            "metrics",
            "serve /metrics at this port or ADDRESS:PORT (default: $ETCD_BACKUP_METRICS)",
        )
        .excluding(&["once"]),
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let usage =
        "snapshot archive expects one argument: a directory, or a URL such as s3://bucket/etcd";
    invocation.takes(1..=1, usage)?;
    let (stop, mut hang_up) = (signals::ended_by_user()?, signal(SignalKind::hangup())?);
    let is_once = invocation.flags.bool("once");
    // What systemd gives a service to keep its files in.
    let state = std::env::var_os("STATE_DIRECTORY").map(PathBuf::from);
    let count = |flag| {
        let count = usize::try_from(invocation.flags.uint(flag)).unwrap_or(usize::MAX);
        invocation.flags.is_given(flag).then_some(count)
    };
    let retention = RetentionSettings {
        owner: owner(state.as_deref()),
        hours: count("keep-hourly"),
        days: count("keep-daily"),
        weeks: count("keep-weekly"),
    };
    let identity = given(&invocation, "identity")?.or_else(|| variable(IDENTITY_VARIABLE, &[]));
    let recipients =
        Some(given_list(&invocation, "recipients")?.join(",")).filter(|it| !it.is_empty());
    let recipients = recipients.or_else(|| variable(RECIPIENTS_VARIABLE, &[]));
    let encryption = archive_keys::encryption(identity.clone(), recipients);
    let encryption = encryption.map_err(Failure::error)?;
    let copied = match (identity, given(&invocation, "identity-source")?) {
        (None, Some(_)) => return Err(Failure::args("--identity-source requires --identity")),
        (copy, source) => copy.zip(source),
    };
    if let Some(encryption) = &encryption {
        let keys = encryption.keys().describe();
        eprint(format_args!(
            "etcd-backup: new files are encrypted, and need {keys}"
        ));
    }
    let (spec, _) = invocation.spec().await?;
    // Unreadable TLS files are a mistake in the settings.
    spec.config()?;
    let wal = given(&invocation, "wal-dir")?.or_else(|| variable(WAL_VARIABLE, &[]));
    if wal.is_some() && spec.client.endpoints.len() != 1 {
        return Err(Failure::args(format!(
            "a WAL directory belongs to one member: specify only the endpoint of that member, or unset {WAL_VARIABLE}"
        )));
    }
    let metrics = given(&invocation, "metrics")?.or_else(|| variable(METRICS_VARIABLE, &[]));
    let listener = match metrics.filter(|_| !is_once) {
        Some(address) => Some(metrics::listen(&address).await?),
        None => None,
    };
    // What it writes is as secret as the database.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
    let (retried, retries) = watch::channel(String::new());
    let notice = Arc::new(move |cause: &str| drop(retried.send_replace(cause.to_owned())));
    let store = storage::open(&invocation.text(0), &[], notice).map_err(Failure::error)?;
    if let Ok(Err(error)) = tokio::time::timeout(PREPARE_MAX, store.prepare()).await
        && MISTAKES.contains(&error.kind())
    {
        return Err(Failure::error(error));
    }

    let scratch = state.clone().unwrap_or_else(std::env::temp_dir);
    let archive = ArchiveDescription {
        location: invocation.text(0),
        keys: encryption.as_ref().map(Encryption::keys),
        state: state.clone(),
    };
    let temporary;
    let (spool, directory) = match state.filter(|_| !is_once) {
        Some(state) => (spool(&state.join("queue"), true).await?, state),
        None => {
            let created = storage::scratch_in(&scratch);
            temporary = created
                .map_err(|error| Failure::error(format!("{}: {error}", scratch.display())))?;
            (
                spool(temporary.path(), false).await?,
                temporary.path().into(),
            )
        }
    };
    let wal = wal.map(|path| WalDirectory {
        path: path.into(),
        role_marker: encryption
            .is_none()
            .then(|| directory.join("encryption-required")),
    });
    let host = Rc::new(ArchiverHost::new(
        spec,
        archive,
        wal,
        is_once.then(|| stop.clone()),
    ));
    let archiver = Archiver {
        environment: host.clone(),
        store,
        retries,
        spool,
        scratch,
        retention: (!is_once).then_some(retention),
        encryption,
        compresses_snapshots: invocation.flags.bool("compress"),
    };
    let keep = Notify::new();
    if is_once {
        keep.notify_one();
    }
    let reloads = async {
        while hang_up.recv().await.is_some() {
            keep.notify_one();
        }
    };
    let must_restart = Cell::new(false);
    let key_changes = async {
        if let Some((copy, source)) = &copied {
            changed(copy.as_ref(), source.as_ref()).await;
            eprint(format_args!(
                "etcd-backup: {source} has changed; restarting"
            ));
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
        () = serving => true,
        () = key_changes => true,
        archived = Box::pin(archiver.run(stop.clone(), &keep)) => archived.map_err(Failure::error)?,
        () = reloads => true,
    };
    if is_once {
        host.outcome().map_err(Failure::error)
    } else if must_restart.get() {
        Err(Failure::silent(RESTART))
    } else if is_complete {
        Ok(())
    } else {
        Err(Failure::error(
            "the archiver stopped before it had uploaded every change",
        ))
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
async fn changed(copy: &Path, source: &Path) {
    if let Err(error) = source.metadata() {
        eprint(format_args!(
            "etcd-backup: cannot watch {} ({error}): after changing it, run systemctl restart etcd-backup",
            source.display()
        ));
    }
    let time = |path: &Path| path.metadata().and_then(|it| it.modified()).ok();
    while time(copy).zip(time(source)).is_none_or(|(a, b)| a == b) {
        tokio::time::sleep(KEY_CHECK_INTERVAL).await;
    }
}

async fn spool(path: &Path, is_durable: bool) -> Result<Spool, Failure> {
    let storage = storage::open(&path.to_string_lossy(), &[], Arc::new(|_| {}));
    let storage = storage.map_err(Failure::error)?;
    storage.prepare().await?;
    let path = path.to_owned();
    let free_bytes = move || {
        let disk = capacity(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(
            crate::member_disk::shared_disk(&path).map_or(disk.free_bytes, |shared| {
                shared
                    .free_bytes
                    .saturating_sub(etcd_archive::headroom_bytes(shared))
            }),
        )
    };
    Ok(Spool {
        storage,
        free_bytes: Box::new(free_bytes),
        is_durable,
    })
}
