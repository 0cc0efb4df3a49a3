//! Converts the configuration to the node's settings, and checks the data directory.

use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};

use super::{bootstrap, memory_budget};
use crate::diagnosis::second_directory;
use crate::server::Stop;
use etcd_api::rpc::Audit;
use etcd_base::disk::{RealDisk, create_dir_all};
use etcd_config::{Config, Unit};
use etcd_member::node;
use etcd_platform::logging::AuditSink;
use etcd_storage::store::{Mark, Store, Unfinished, database_path};
use etcd_storage::wal;

/// Initial size of the record cache, not counting records that are not durable yet.
const VALUE_CACHE_BYTES: usize = 4 << 20;
/// Minimum size of the database's page cache; the kernel caches the rest of the file.
const PAGE_CACHE_BYTES: u64 = 6 << 20;
/// The branches of a database take about this fraction of its file.
const PAGE_CACHE_PART: u64 = 256;
/// Only the owner may access the data.
const DIRECTORY_MODE: u32 = 0o700;

/// Whether this member has started before.
pub(crate) fn has_begun(config: &Config) -> Result<bool, Stop> {
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    node::has_begun(&RealDisk, &member_dir, &wal_dir).map_err(Stop::from)
}

/// The settings of the node, except for the cluster it bootstraps or joins.
pub(crate) fn node(config: &Config) -> Result<node::Settings, Stop> {
    bootstrap::check_cipher_suites(config).map_err(Stop::Configuration)?;
    let auto_compaction = config.auto_compaction.clone();
    let auto_compaction = auto_compaction.map_err(Stop::Configuration)?;
    let quota = config.storage.quota_bytes;
    let memory_budget_bytes =
        (config.storage.memory_budget_bytes).unwrap_or_else(memory_budget::derive);
    Ok(node::Settings {
        member_dir: config.member.member_dir(),
        wal_dir: config.member.wal_dir(),
        name: config.member.name.clone(),
        client_urls: texts(&config.cluster.advertise_client_urls),
        peer_urls: texts(&config.cluster.advertise_peer_urls),
        http: etcd_config::peer_http_options(config)?,
        server_version: config.cluster.reported_version,
        hurries_first_election: config.raft.hurries_first_election,
        bootstrap: None,
        force_new_cluster: config.cluster.force_new,
        strict_reconfiguration: config.cluster.strict_reconfiguration,
        heartbeat_interval: config.raft.heartbeat_interval,
        election_timeout: config.raft.election_timeout,
        pre_vote: config.raft.pre_vote,
        leader_priority: config.raft.leader_priority,
        witness: super::witness::settings(config),
        snapshot_entries: config.raft.snapshot_count,
        snapshot_files_max: match usize::try_from(config.raft.snapshot_files_max) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(count) => count,
        },
        catch_up_entries: config.raft.snapshot_catchup_entries,
        wal_segment_bytes: wal::SEGMENT_BYTES,
        wal_segments_max: usize::try_from(config.raft.wal_files_max).unwrap_or(usize::MAX),
        request_bytes_max: usize::try_from(config.rpc.request_bytes_max).unwrap_or(usize::MAX),
        warning_apply_duration: config.rpc.warning_apply_duration,
        quota_bytes: quota.map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
        memory_budget_bytes,
        learners_max: config.learners_max(),
        corruption_checks: corruption_checks(config),
        auto_repair: config.storage.auto_repair,
        scrub_interval: Some(config.storage.scrub_interval).filter(|it| !it.is_zero()),
        auto_compaction,
        compacts_early: config.storage.compacts_early,
        is_read_replica: config.cluster.is_read_replica,
        drops_v2_keys: config.storage.drops_v2_keys,
        compaction_pause: config.storage.compaction_pause,
        compaction_batch_revisions: config.storage.compaction_batch_revisions,
        lease_checkpoint_interval: config
            .feature_gates
            .enabled("LeaseCheckpoint")
            .then_some(Duration::from_secs(300)),
        value_cache_bytes_max: VALUE_CACHE_BYTES,
        page_cache_bytes_max: page_cache_bytes(config, memory_budget_bytes),
        bootstrap_defrag_threshold_bytes: config
            .storage
            .bootstrap_defrag_threshold_mib
            .saturating_mul(1 << 20),
        unsafe_no_fsync: config.raft.unsafe_no_fsync,
        logins: logins(config),
    })
}

/// redb's cache cannot be resized, so it follows the size of the file at startup.
fn page_cache_bytes(config: &Config, memory_budget_bytes: u64) -> usize {
    let path = etcd_storage::store::locate(&RealDisk, &config.member.member_dir());
    let file_bytes = path.metadata().map_or(0, |it| it.blocks() * 512);
    let bytes = (file_bytes / PAGE_CACHE_PART).min(memory_budget_bytes / 8);
    bytes.max(PAGE_CACHE_BYTES) as usize
}

/// Opens the audit log if there is one.
pub(crate) fn audit(config: &Config) -> Result<Option<Arc<Audit>>, Stop> {
    let Some(audit) = &config.audit else {
        return Ok(None);
    };
    let sink = AuditSink::open(&audit.output).map_err(Stop::Failure)?;
    Ok(Some(Audit::new(audit.filter.clone(), sink)))
}

fn corruption_checks(config: &Config) -> node::CorruptionChecks {
    let gate = |name| config.feature_gates.enabled(name);
    let interval = |interval: Duration| Some(interval).filter(|interval| !interval.is_zero());
    node::CorruptionChecks {
        initial: gate("InitialCorruptCheck"),
        periodic: interval(config.corrupt_check_interval),
        compactions: interval(config.compact_hash_check_interval)
            .filter(|_| gate("CompactHashCheck")),
    }
}

/// Valid bcrypt costs.
const BCRYPT_COSTS: std::ops::RangeInclusive<u64> = 4..=31;

fn logins(config: &Config) -> node::Logins {
    let mut logins = node::Logins::default();
    if BCRYPT_COSTS.contains(&config.bcrypt_cost) {
        logins.bcrypt_cost = config.bcrypt_cost as u32;
    } else {
        tracing::warn!(
            "min-cost" = BCRYPT_COSTS.start(),
            "max-cost" = BCRYPT_COSTS.end(),
            "default-cost" = logins.bcrypt_cost,
            "given-cost" = config.bcrypt_cost,
            "use default bcrypt cost instead of the invalid given cost"
        );
    }
    if !config.auth_token_ttl.is_zero() {
        logins.token_ttl = config.auth_token_ttl;
    }
    logins
}

/// URLs as they are written to the log and sent to other members.
fn texts(urls: &[etcd_platform::net::Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

/// Creates the data directory if necessary. Rejects one that is not writable or has data that is
/// not from this server.
pub(crate) fn check_data_dir(config: &Config) -> Result<(), Stop> {
    let directory = &config.member.data_dir;
    touch(directory).map_err(|error| unusable(directory, &error))?;
    if has_empty_database(config) {
        return Ok(());
    }
    node::reject_foreign_data(&RealDisk, &config.member.member_dir())?;
    second_directory::reject_bootstrap(config)
}

/// Whether the files that a start writes are writable, without opening those of a running member.
pub(crate) fn check_access(config: &Config) -> Result<(), Stop> {
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    let segments = wal_dir.read_dir().into_iter().flatten().flatten();
    let segments = segments.map(|entry| entry.path());
    let last = segments
        .filter(|path| path.extension().is_some_and(|it| it == "wal"))
        .max();
    let files = last
        .into_iter()
        .chain([etcd_storage::store::locate(&RealDisk, &member_dir)]);
    let directories = [member_dir.join("snap"), member_dir, wal_dir];
    let mut paths = directories.into_iter().chain(files);
    let is_denied = |path: &PathBuf| {
        let enter = if path.is_dir() {
            AccessFlags::X_OK
        } else {
            AccessFlags::empty()
        };
        access(path, AccessFlags::R_OK | AccessFlags::W_OK | enter) == Err(Errno::EACCES)
    };
    match paths.find(is_denied) {
        Some(path) => Err(Stop::Failure(format!(
            "open {}: permission denied",
            path.display()
        ))),
        None => Ok(()),
    }
}

/// Rejects directories that systemd deletes when the unit stops, because the next start would serve
/// an empty store.
pub(crate) fn check_persistence(unit: &Unit, config: &Config) -> Result<(), Stop> {
    for path in config.member.canonical_dirs() {
        if let Some((setting, remedy)) = unit.discards(&path) {
            return Err(Stop::Configuration(format!(
                "systemd deletes {} when the unit stops, because of {setting}: use another directory, or add {remedy} with \
                 systemctl edit {}",
                path.display(),
                unit.stem
            )));
        }
    }
    Ok(())
}

/// Whether `snap/db` is an empty file that counts as missing, as in etcd. Without a WAL, it may be
/// what a failed restore has left, and no new cluster may start.
fn has_empty_database(config: &Config) -> bool {
    let member_dir = config.member.member_dir();
    let file = database_path(&member_dir).symlink_metadata();
    file.is_ok_and(|it| it.is_file() && it.len() == 0)
        && !Store::exists(&RealDisk, &member_dir)
        && matches!(
            Unfinished::find(&RealDisk, &member_dir),
            Ok(Mark::Interrupted)
        )
        && matches!(wal::exists(&RealDisk, &config.member.wal_dir()), Ok(true))
}

/// Lets the startup rebuild such a database from the WAL or the other members.
pub(crate) fn remove_empty_database(config: &Config) -> Result<(), Stop> {
    if has_empty_database(config) {
        let path = database_path(&config.member.member_dir());
        tracing::warn!(path = %path.display(), "removing an empty database file");
        std::fs::remove_file(&path)
            .map_err(|error| Stop::Failure(format!("remove {}: {error}", path.display())))?;
    }
    Ok(())
}

/// Explains why a data directory is not writable, with a fix if there is one.
pub(crate) fn unusable(directory: &Path, error: &io::Error) -> Stop {
    let hint = match error.kind() {
        ErrorKind::ReadOnlyFilesystem => format!(
            "; if the kernel has remounted it after an error (see dmesg), check the disk and mount it read-write; if the unit has \
             ProtectSystem=, add ReadWritePaths={} in a drop-in",
            directory.display()
        ),
        _ => String::new(),
    };
    let text = format!(
        "cannot access data directory: mkdir {}: {}{hint}",
        directory.display(),
        etcd_base::go::os_error_text(error)
    );
    // Even a denied permission may pass: an empty mount point belongs to root.
    Stop::Failure(text)
}

/// Creates a directory accessible only to its owner, or warns if an existing one is accessible to
/// others, and checks that it is writable.
fn touch(directory: &Path) -> io::Result<()> {
    match std::fs::metadata(directory) {
        Ok(found) => warn_of_mode(directory, &found),
        Err(_) => create_dir_all(&RealDisk, directory)?,
    }
    let probe = directory.join(".touch");
    let written = std::fs::write(&probe, b"");
    let removed = std::fs::remove_file(&probe);
    written.and(removed)
}

fn warn_of_mode(directory: &Path, found: &Metadata) {
    let mode = found.permissions().mode() & 0o777;
    if mode == DIRECTORY_MODE || !found.is_dir() {
        return;
    }
    let letters = |mode: u32| -> String {
        let bits = (0..9).rev().zip("rwxrwxrwx".chars());
        bits.map(|(bit, letter)| if mode >> bit & 1 == 1 { letter } else { '-' })
            .collect()
    };
    tracing::warn!(
        error = format!(
            "directory {directory:?} exist, but the permission is \"d{}\". The recommended permission is \"-{}\" to \
             prevent possible unprivileged access to the data",
            letters(mode),
            letters(DIRECTORY_MODE),
        ),
        "check file permission"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transient_disk_error_is_not_a_configuration_error() {
        let stop = |errno| unusable(Path::new("/data"), &io::Error::from_raw_os_error(errno));
        for errno in [
            libc::ENOSPC,
            libc::EDQUOT,
            libc::EROFS,
            libc::EIO,
            libc::EMFILE,
            libc::ENFILE,
            libc::ESTALE,
            libc::ENOMEM,
            libc::ETIMEDOUT,
            libc::EEXIST,
            libc::EACCES,
            libc::ENOENT,
        ] {
            assert!(matches!(stop(errno), Stop::Failure(_)), "{errno}");
        }
    }

    #[test]
    fn an_empty_database_counts_as_missing_unless_the_log_is_lost() {
        for (others, is_removed) in [
            (&[][..], false),
            (&["snap/1.snap"][..], false),
            (
                &["snap/1.snap", "wal/0000000000000000-0000000000000000.wal"][..],
                true,
            ),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let config =
                bootstrap::tests::config(&[format!("--data-dir={}", directory.path().display())]);
            let member_dir = config.member.member_dir();
            for name in others.iter().copied().chain(["snap/db"]) {
                let path = member_dir.join(name);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, b"").unwrap();
            }
            assert_eq!(check_data_dir(&config).is_ok(), is_removed, "{others:?}");
            assert!(database_path(&member_dir).exists());
            assert!(remove_empty_database(&config).is_ok());
            assert_eq!(
                database_path(&member_dir).exists(),
                !is_removed,
                "{others:?}"
            );
        }
    }

    #[test]
    fn only_the_owner_can_access_a_data_directory() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("a/b");
        touch(&directory).unwrap();
        for made in [&directory, &parent.path().join("a")] {
            let mode = std::fs::metadata(made).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o700);
        }
        assert_eq!(directory.read_dir().unwrap().count(), 0);

        // Only root can change a file's owner.
        if nix::unistd::geteuid().is_root() {
            std::os::unix::fs::chown(parent.path(), Some(4711), Some(4712)).unwrap();
            let directory = parent.path().join("c/d");
            touch(&directory).unwrap();
            let found = directory.metadata().unwrap().uid();
            assert_eq!(found, 4711, "a service with this user has to start with it");
        }
    }
}
