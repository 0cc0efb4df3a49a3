//! Converts the configuration to the node's settings.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use super::{StartupError, memory_budget};
use etcd_api::rpc::Audit;
use etcd_base::disk::RealDisk;
use etcd_config::Config;
use etcd_member::node;
use etcd_platform::logging::AuditSink;
use etcd_platform::tls;
use etcd_storage::wal;

/// Initial size of the record cache, not counting records that are not durable yet.
const VALUE_CACHE_BYTES: usize = 4 << 20;
/// Minimum size of the database's page cache; the kernel caches the rest of the file.
const PAGE_CACHE_BYTES: u64 = 6 << 20;
/// The branches of a database take about this fraction of its file.
const PAGE_CACHE_PART: u64 = 256;

/// The settings of the node, except for the cluster it bootstraps or joins.
pub(crate) fn node(config: &Config) -> Result<node::Settings, StartupError> {
    // As in etcd, even if no URL uses TLS.
    for suite in &config.client_tls.cipher_suites {
        tls::check_cipher_suite(suite).map_err(StartupError::setting)?;
    }
    let auto_compaction = config.auto_compaction.clone();
    let auto_compaction = auto_compaction.map_err(StartupError::setting)?;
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
        compared: config.compared_settings(),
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
pub(crate) fn audit(config: &Config) -> Result<Option<Arc<Audit>>, StartupError> {
    let Some(audit) = &config.audit else {
        return Ok(None);
    };
    let sink =
        AuditSink::open(&audit.output).map_err(|error| StartupError::AuditLog(error.into()))?;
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
