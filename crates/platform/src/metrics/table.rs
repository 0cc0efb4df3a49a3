//! The table of metric families. Add new metrics here.
//!
//! `field: Kind = constructor, "name", "help text";` The help text is also the field's
//! documentation. Families with a fixed set of series are in `grpc.rs` (per method) and
//! `process.rs`.

use parking_lot::{Mutex, RwLock};

use super::family::{Family, Series};
use super::grpc::GrpcMethods;
use super::process::{self, Runtime};
use super::value::{Collect, Counter, FloatGauge, Gauge, Histogram, Labelled};

/// Bounds `start × 2^k`. Doubling is exact, so they equal the bounds etcd computes.
const fn doubling<const N: usize>(start: f64) -> [f64; N] {
    let mut bounds = [start; N];
    let mut i = 1;
    while i < N {
        bounds[i] = bounds[i - 1] * 2.0;
        i += 1;
    }
    bounds
}

/// 1 ms to 8 s, for disks and requests.
const MILLISECONDS: &[f64] = &doubling::<14>(0.001);
/// 0.1 ms to 52 s, for the state machine.
const TENTHS: &[f64] = &doubling::<20>(0.0001);
/// 10 ms to 164 s, for hashes.
const HASH: &[f64] = &doubling::<15>(0.01);
/// 0.1 s to 51 s, for snapshots between members.
const SNAPSHOT_TRANSFER: &[f64] = &doubling::<10>(0.1);

type Refresh = Box<dyn Fn(&Metrics) + Send + Sync>;

macro_rules! families {
    ($($field:ident : $kind:ty = $make:expr, $name:literal, $help:literal;)+) => {
        /// All metric families. The documentation of each field is its `# HELP` text.
        pub struct Metrics {
            $(#[doc = concat!("`", $name, "`: ", $help)] pub $field: $kind,)+
            /// `grpc_server_*`, per method.
            pub grpc: GrpcMethods,
            runtime: RwLock<Option<Runtime>>,
            refreshes: Mutex<Vec<Refresh>>,
        }

        impl Metrics {
            pub(super) const fn new() -> Self {
                Self {
                    $($field: $make,)+
                    grpc: GrpcMethods::new(),
                    runtime: RwLock::new(None),
                    refreshes: Mutex::new(Vec::new()),
                }
            }

            fn collect(&self, out: &mut Vec<Family>) {
                $(self.$field.collect($name, $help, out);)+
            }
        }
    };
}

families! {
    cluster_version: Labelled<Gauge> = Labelled::new(&["cluster_version"], Gauge::new), "etcd_cluster_version", "Which version is running. 1 for the current cluster version, which is in the label.";
    auth_revision: Gauge = Gauge::new(), "etcd_debugging_auth_revision", "Revision of users and roles.";
    backend_commit_rebalance: Histogram = Histogram::new(MILLISECONDS), "etcd_debugging_disk_backend_commit_rebalance_duration_seconds", "Always empty: the database has no such step.";
    backend_commit_spill: Histogram = Histogram::new(MILLISECONDS), "etcd_debugging_disk_backend_commit_spill_duration_seconds", "Checkpoint time spent preparing the transaction.";
    backend_commit_write: Histogram = Histogram::new(MILLISECONDS), "etcd_debugging_disk_backend_commit_write_duration_seconds", "Checkpoint time spent writing and syncing.";
    lease_granted: Counter = Counter::new(), "etcd_debugging_lease_granted_total", "Number of granted leases.";
    lease_renewed: Counter = Counter::new(), "etcd_debugging_lease_renewed_total", "Number of lease renewals while this member was the leader.";
    lease_revoked: Counter = Counter::new(), "etcd_debugging_lease_revoked_total", "Number of revoked leases.";
    lease_ttl: Histogram = Histogram::new(const { &doubling::<24>(1.0) }), "etcd_debugging_lease_ttl_total", "TTLs of granted leases in seconds.";
    compact_revision: Gauge = Gauge::new(), "etcd_debugging_mvcc_compact_revision", "Revision of the last compaction; -1 if there was none.";
    current_revision: Gauge = Gauge::new(), "etcd_debugging_mvcc_current_revision", "Current revision of the store.";
    compaction_keys: Counter = Counter::new(), "etcd_debugging_mvcc_db_compaction_keys_total", "Number of revisions removed by compactions.";
    compaction_last: Gauge = Gauge::new(), "etcd_debugging_mvcc_db_compaction_last", "Unix time of the last compaction; 0 if there was none since startup.";
    compaction_pause: Histogram = Histogram::new(const { &doubling::<13>(1.0) }), "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", "Duration of pauses in the database caused by compactions.";
    compaction_total: Histogram = Histogram::new(const { &doubling::<14>(100.0) }), "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", "Total duration of compactions.";
    watch_events: Counter = Counter::new(), "etcd_debugging_mvcc_events_total", "Number of events sent to watchers.";
    index_compaction_pause: Histogram = Histogram::new(const { &doubling::<14>(0.5) }), "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", "Duration of pauses in the key index caused by compactions.";
    keys: Gauge = Gauge::new(), "etcd_debugging_mvcc_keys_total", "Number of keys.";
    pending_events: Gauge = Gauge::new(), "etcd_debugging_mvcc_pending_events_total", "Number of events waiting to be sent to watchers.";
    slow_watchers: Gauge = Gauge::new(), "etcd_debugging_mvcc_slow_watcher_total", "Number of watchers that are catching up.";
    put_bytes: Gauge = Gauge::new(), "etcd_debugging_mvcc_total_put_size_in_bytes", "Total size of keys and values put.";
    watch_streams: Gauge = Gauge::new(), "etcd_debugging_mvcc_watch_stream_total", "Number of open watch streams.";
    watchers: Gauge = Gauge::new(), "etcd_debugging_mvcc_watcher_total", "Watchers.";
    alarms: Labelled<Gauge> = Labelled::new(&["alarm_type", "server_id"], Gauge::new), "etcd_debugging_server_alarms", "1 while the alarm is raised, 0 once it is disarmed.";
    lease_expired: Counter = Counter::new(), "etcd_debugging_server_lease_expired_total", "Number of expired leases.";
    watch_loop_control: Histogram = Histogram::new(MILLISECONDS), "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds", "Time to send a control response on a watch stream.";
    watch_loop_progress: Histogram = Histogram::new(MILLISECONDS), "etcd_debugging_server_watch_send_loop_progress_duration_seconds", "Time to send progress notifications on a watch stream.";
    watch_loop_event: Histogram = Histogram::new(MILLISECONDS), "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", "Time to send events on a watch stream, per event.";
    watch_loop: Histogram = Histogram::new(MILLISECONDS), "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds", "Time to send events on a watch stream, per response.";
    snap_marshalling: Histogram = Histogram::new(MILLISECONDS), "etcd_debugging_snap_save_marshalling_duration_seconds", "Always empty: a snapshot record is encoded as part of its write.";
    snap_save: Histogram = Histogram::new(MILLISECONDS), "etcd_debugging_snap_save_total_duration_seconds", "Time to save a snapshot record.";
    store_expires: Counter = Counter::new(), "etcd_debugging_store_expires_total", "Always 0: there is no v2 store.";
    store_watch_requests: Counter = Counter::new(), "etcd_debugging_store_watch_requests_total", "Always 0: there is no v2 store.";
    store_watchers: Gauge = Gauge::new(), "etcd_debugging_store_watchers", "Always 0: there is no v2 store.";
    backend_commit: Histogram = Histogram::new(MILLISECONDS), "etcd_disk_backend_commit_duration_seconds", "Time to write and sync a commit of the database.";
    defrag: Histogram = Histogram::new(const { &doubling::<13>(0.1) }), "etcd_disk_backend_defrag_duration_seconds", "Duration of defragmentations.";
    backend_snapshot: Histogram = Histogram::new(const { &doubling::<17>(0.01) }), "etcd_disk_backend_snapshot_duration_seconds", "Time to send a snapshot.";
    defrag_inflight: Gauge = Gauge::new(), "etcd_disk_defrag_inflight", "1 while the database is being defragmented.";
    wal_fsync: Histogram = Histogram::new(MILLISECONDS), "etcd_disk_wal_fsync_duration_seconds", "Duration of fsyncs of the write-ahead log.";
    wal_write_bytes: Gauge = Gauge::new(), "etcd_disk_wal_write_bytes_total", "Bytes written to the write-ahead log.";
    wal_write: Histogram = Histogram::new(MILLISECONDS), "etcd_disk_wal_write_duration_seconds", "Duration of writes to the write-ahead log.";
    proxy_cache_hits: Gauge = Gauge::new(), "etcd_grpc_proxy_cache_hits_total", "gRPC proxy: number of cache hits.";
    proxy_cache_keys: Gauge = Gauge::new(), "etcd_grpc_proxy_cache_keys_total", "gRPC proxy: number of cached responses.";
    proxy_cache_misses: Gauge = Gauge::new(), "etcd_grpc_proxy_cache_misses_total", "gRPC proxy: number of cache misses.";
    proxy_events_coalescing: Counter = Counter::new(), "etcd_grpc_proxy_events_coalescing_total", "gRPC proxy: number of events of coalesced watchers.";
    proxy_watchers_coalescing: Gauge = Gauge::new(), "etcd_grpc_proxy_watchers_coalescing_total", "gRPC proxy: number of watchers that are coalesced onto a shared stream.";
    open_read_transactions: Gauge = Gauge::new(), "etcd_mvcc_db_open_read_transactions", "Number of open read transactions.";
    db_size: Gauge = Gauge::new(), "etcd_mvcc_db_total_size_in_bytes", "Size of the database as counted for the quota.";
    db_size_in_use: Gauge = Gauge::new(), "etcd_mvcc_db_total_size_in_use_in_bytes", "Size of the database without the space that a defragmentation would free.";
    deletes: Counter = Counter::new(), "etcd_mvcc_delete_total", "Deletions.";
    hash: Histogram = Histogram::new(HASH), "etcd_mvcc_hash_duration_seconds", "Time to hash the whole store.";
    hash_revision: Histogram = Histogram::new(HASH), "etcd_mvcc_hash_rev_duration_seconds", "Time to hash the store up to a revision.";
    puts: Counter = Counter::new(), "etcd_mvcc_put_total", "Puts.";
    ranges: Counter = Counter::new(), "etcd_mvcc_range_total", "Number of range reads.";
    txns: Counter = Counter::new(), "etcd_mvcc_txn_total", "Transactions.";
    peer_links: Labelled<Gauge> = Labelled::new(&["Remote", "direction"], Gauge::new), "etcd_network_peer_links", "1 if this member can open connections to a peer (out), or the peer to this member (in).";
    active_peers: Labelled<Gauge> = Labelled::new(&["Local", "Remote"], Gauge::new), "etcd_network_active_peers", "Number of peers with an open stream.";
    disconnected_peers: Labelled<Counter> = Labelled::new(&["Local", "Remote"], Counter::new), "etcd_network_disconnected_peers_total", "Number of lost connections to peers.";
    known_peers: Labelled<Gauge> = Labelled::new(&["Local", "Remote"], Gauge::new), "etcd_network_known_peers", "1 for each known member, including this one.";
    peer_received_bytes: Labelled<Counter> = Labelled::new(&["From"], Counter::new), "etcd_network_peer_received_bytes_total", "Number of bytes received from peers.";
    peer_received_failures: Labelled<Counter> = Labelled::new(&["From"], Counter::new), "etcd_network_peer_received_failures_total", "Number of failures to receive from peers.";
    peer_round_trip: Labelled<Histogram> = Labelled::new(&["To"], || Histogram::new(const { &doubling::<16>(0.0001) })), "etcd_network_peer_round_trip_time_seconds", "Round-trip time to a peer.";
    peer_sent_bytes: Labelled<Counter> = Labelled::new(&["To"], Counter::new), "etcd_network_peer_sent_bytes_total", "Number of bytes sent to peers.";
    peer_sent_failures: Labelled<Counter> = Labelled::new(&["To"], Counter::new), "etcd_network_peer_sent_failures_total", "Number of failures to send to peers.";
    stream_failures: Labelled<Counter> = Labelled::new(&["API", "Type"], Counter::new), "etcd_network_server_stream_failures_total", "Number of client streams that failed while sending or receiving.";
    snapshot_receive_failures: Labelled<Counter> = Labelled::new(&["From"], Counter::new), "etcd_network_snapshot_receive_failures", "Number of snapshots from peers that failed.";
    snapshot_receive_inflights: Labelled<Gauge> = Labelled::new(&["From"], Gauge::new), "etcd_network_snapshot_receive_inflights_total", "Number of snapshots being received from peers.";
    snapshot_receive_success: Labelled<Counter> = Labelled::new(&["From"], Counter::new), "etcd_network_snapshot_receive_success", "Number of snapshots received from peers.";
    snapshot_receive: Labelled<Histogram> = Labelled::new(&["From"], || Histogram::new(SNAPSHOT_TRANSFER)), "etcd_network_snapshot_receive_total_duration_seconds", "Time to receive a snapshot from a peer.";
    snapshot_send_failures: Labelled<Counter> = Labelled::new(&["To"], Counter::new), "etcd_network_snapshot_send_failures", "Number of snapshots to peers that failed.";
    snapshot_send_inflights: Labelled<Gauge> = Labelled::new(&["To"], Gauge::new), "etcd_network_snapshot_send_inflights_total", "Number of snapshots being sent to peers.";
    snapshot_send_success: Labelled<Counter> = Labelled::new(&["To"], Counter::new), "etcd_network_snapshot_send_success", "Number of snapshots sent to peers.";
    snapshot_send: Labelled<Histogram> = Labelled::new(&["To"], || Histogram::new(SNAPSHOT_TRANSFER)), "etcd_network_snapshot_send_total_duration_seconds", "Time to send a snapshot to a peer.";
    apply: Labelled<Histogram> = Labelled::new(&["op", "success", "version"], || Histogram::new(TENTHS)), "etcd_server_apply_duration_seconds", "Time to apply a request to the state machine.";
    client_requests: Labelled<Counter> = Labelled::new(&["client_api_version", "type"], Counter::new), "etcd_server_client_requests_total", "Number of client requests by client API version.";
    feature_enabled: Labelled<Gauge> = Labelled::new(&["name", "stage"], Gauge::new), "etcd_server_feature_enabled", "1 for each enabled feature.";
    go_version: Labelled<Gauge> = Labelled::new(&["server_go_version"], Gauge::new), "etcd_server_go_version", "1 for the compiler version, which is in the label.";
    has_leader: Gauge = Gauge::new(), "etcd_server_has_leader", "1 while there is a leader.";
    health_failures: Counter = Counter::new(), "etcd_server_health_failures", "Number of failed /health checks.";
    health_success: Counter = Counter::new(), "etcd_server_health_success", "Number of successful /health checks.";
    healthcheck: Labelled<Gauge> = Labelled::new(&["name", "type"], Gauge::new), "etcd_server_healthcheck", "Last result of each health check; 1 for success.";
    healthchecks: Labelled<Counter> = Labelled::new(&["name", "status", "type"], Counter::new), "etcd_server_healthchecks_total", "Number of health checks.";
    heartbeat_send_failures: Counter = Counter::new(), "etcd_server_heartbeat_send_failures_total", "Number of heartbeats that this leader sent too late.";
    server_id: Labelled<Gauge> = Labelled::new(&["server_id"], Gauge::new), "etcd_server_id", "1 for this member's ID, which is in the label.";
    is_leader: Gauge = Gauge::new(), "etcd_server_is_leader", "1 while this member is the leader.";
    leader_priority: Gauge = Gauge::new(), "etcd_server_leader_priority", "The configured leader priority of this member.";
    is_learner: Gauge = Gauge::new(), "etcd_server_is_learner", "1 while this member is a learner.";
    leader_changes: Counter = Counter::new(), "etcd_server_leader_changes_seen_total", "Number of leader changes seen.";
    learner_promote_failures: Labelled<Counter> = Labelled::new(&["Reason"], Counter::new), "etcd_server_learner_promote_failures", "Number of failed learner promotions while this member was the leader.";
    learner_promote_successes: Counter = Counter::new(), "etcd_server_learner_promote_successes", "Number of learner promotions while this member was the leader.";
    proposals_applied: Gauge = Gauge::new(), "etcd_server_proposals_applied_total", "Index of the last applied entry.";
    proposals_committed: Gauge = Gauge::new(), "etcd_server_proposals_committed_total", "Index of the last committed entry.";
    proposals_failed: Counter = Counter::new(), "etcd_server_proposals_failed_total", "Number of failed proposals.";
    proposals_pending: Gauge = Gauge::new(), "etcd_server_proposals_pending", "Number of pending proposals.";
    quota: Gauge = Gauge::new(), "etcd_server_quota_backend_bytes", "Database size at which writes are refused.";
    range_duration: Labelled<Histogram> = Labelled::new(&["success"], || Histogram::new(TENTHS)), "etcd_server_range_duration_seconds", "Duration of range reads.";
    read_indexes_failed: Counter = Counter::new(), "etcd_server_read_indexes_failed_total", "Number of failed read index requests.";
    request: Labelled<Histogram> = Labelled::new(&["success", "type"], || Histogram::new(MILLISECONDS)), "etcd_server_request_duration_seconds", "Duration of requests from acceptance to result.";
    slow_apply: Counter = Counter::new(), "etcd_server_slow_apply_total", "Number of requests that took too long to apply.";
    slow_read_indexes: Counter = Counter::new(), "etcd_server_slow_read_indexes_total", "Number of read index requests that were slow or timed out.";
    snapshot_apply_in_progress: Gauge = Gauge::new(), "etcd_server_snapshot_apply_in_progress_total", "1 while a snapshot from the leader is being applied.";
    server_version: Labelled<Gauge> = Labelled::new(&["server_version"], Gauge::new), "etcd_server_version", "1 for the compatible etcd version, which is in the label.";
    snap_db_fsync: Histogram = Histogram::new(MILLISECONDS), "etcd_snap_db_fsync_duration_seconds", "Time to sync a received database.";
    snap_db_save: Histogram = Histogram::new(SNAPSHOT_TRANSFER), "etcd_snap_db_save_total_duration_seconds", "Time to receive and save a database.";
    snap_fsync: Histogram = Histogram::new(MILLISECONDS), "etcd_snap_fsync_duration_seconds", "Time to write and sync a snapshot record.";
    scrapes: Labelled<Counter> = Labelled::new(&["code"], Counter::new), "promhttp_metric_handler_requests_total", "Number of scrapes by status.";
    scrapes_in_flight: Gauge = Gauge::new(), "promhttp_metric_handler_requests_in_flight", "Number of scrapes being served.";

    // Metrics that etcd does not have.
    audit_dropped: Counter = Counter::new(), "etcd_server_audit_records_dropped_total", "Number of audit records lost because the sink was too slow or failed.";
    requests_delayed: Labelled<Counter> = Labelled::new(&["limit"], Counter::new), "etcd_server_admission_delayed_total", "Number of times that a request waited because its client had reached a limit.";
    requests_rejected: Labelled<Counter> = Labelled::new(&["limit"], Counter::new), "etcd_server_admission_rejected_total", "Number of requests rejected because their client had reached a limit.";
    memory_budget: Gauge = Gauge::new(), "etcd_server_admission_memory_budget_bytes", "Memory budget for requests, responses and watch buffers.";
    memory_budget_used: Gauge = Gauge::new(), "etcd_server_admission_memory_used_bytes", "Reserved part of the memory budget.";
    memory_backlog: Gauge = Gauge::new(), "etcd_server_admission_memory_backlog_bytes", "Memory of watchers, and of requests that have arrived and wait for admission or for the memory budget.";
    memory_overflow: Gauge = Gauge::new(), "etcd_server_admission_memory_overflow_bytes", "Memory of large reads, and that of slow calls that has been moved out of the budget to make room for others.";
    memory_exhausted: Gauge = Gauge::new(), "etcd_server_admission_memory_exhausted_timestamp_seconds", "Unix time at which memory was last short: a call waited a second for the budget, or the member made room with the overflow or by reclaiming from a stalled client. 0 if never.";
    memory_reclaimed: Labelled<Counter> = Labelled::new(&["action"], Counter::new), "etcd_server_admission_memory_reclaimed_total", "Number of times that memory was taken back from a stalled client.";
    auto_compaction: Gauge = Gauge::new(), "etcd_server_auto_compaction_enabled", "Whether this member compacts the history automatically while it leads.";
    prefix_quotas_size: Gauge = Gauge::new(), "etcd_prefix_quota_allotted_bytes", "Sum of the size limits of prefixes including history; nested ones count once.";
    prefix_quota_usage: Labelled<FloatGauge> = Labelled::new(&["limit", "prefix"], FloatGauge::new), "etcd_prefix_quota_usage_ratio", "Used share of a prefix quota; writes that would exceed 1 are rejected.";
    backup_archivers: Labelled<Gauge> = Labelled::new(&["kind"], Gauge::new), "etcd_backup_archivers", "Number of archivers that have reported to the cluster and have not been forgotten.";
    backup_failing: Labelled<Gauge> = Labelled::new(&["kind"], Gauge::new), "etcd_backup_failing_archivers", "Number of archivers whose last report has an error; etcdctl doctor shows it.";
    backup_recovery_point_age: Labelled<FloatGauge> = Labelled::new(&["kind"], FloatGauge::new), "etcd_backup_recovery_point_age_seconds", "Age of the latest recovery point in a backup; +Inf if there is none.";
    backup_snapshot_age: Labelled<FloatGauge> = Labelled::new(&["kind"], FloatGauge::new), "etcd_backup_snapshot_age_seconds", "Age of the newest snapshot in a backup; +Inf if there is none.";
    backup_verification_age: Labelled<FloatGauge> = Labelled::new(&["kind"], FloatGauge::new), "etcd_backup_verification_age_seconds", "Age of the newest verification of a backup, whatever its result; absent if there was none.";
    backup_verification_failing: Labelled<Gauge> = Labelled::new(&["kind"], Gauge::new), "etcd_backup_failed_verifications", "Number of archivers whose last verification failed; etcdctl doctor shows why.";
    build_info: Labelled<Gauge> = Labelled::new(&["release"], Gauge::new), "etcd_server_build_info", "1 for this implementation's release, which is in the label.";
    db_physical_size: Gauge = Gauge::new(), "etcd_disk_db_physical_size_bytes", "Size of the database file.";
    contradicted_settings: Labelled<Gauge> = Labelled::new(&["option"], Gauge::new), "etcd_server_contradicted_settings", "1 if the setting conflicts with the member's stored data; see the log for the fix.";
    corrupt_files: Labelled<Gauge> = Labelled::new(&["file"], Gauge::new), "etcd_disk_damaged_files", "1 if the database (apart from its values) or the WAL has unrepaired corruption.";
    corrupt_values: Gauge = Gauge::new(), "etcd_disk_damaged_values", "Number of values that are corrupt on disk and not yet repaired; the log names each key.";
    disk_free: Gauge = Gauge::new(), "etcd_disk_free_bytes", "Free space on the file system of the database or of the WAL, whichever is fuller. The disk reserve is a file, and counts as used.";
    disk_full: Gauge = Gauge::new(), "etcd_disk_full", "1 if further growth would draw on the disk reserve.";
    disk_low: Gauge = Gauge::new(), "etcd_disk_space_low", "1 if a file system of the database or the WAL is low on space.";
    last_repair: Labelled<Gauge> = Labelled::new(&["kind"], Gauge::new), "etcd_disk_last_repair_timestamp_seconds", "Time of the last repair of disk corruption, across restarts; 0 if there was none.";
    last_scrub: Gauge = Gauge::new(), "etcd_disk_last_scrub_timestamp_seconds", "Time at which the last scrub finished, across restarts; 0 if there was none.";
    repairs: Labelled<Counter> = Labelled::new(&["kind"], Counter::new), "etcd_disk_repairs_total", "Number of repairs of disk corruption.";
    checkpoint_lag_entries: Gauge = Gauge::new(), "etcd_disk_wal_lag_entries", "Number of applied entries not yet checkpointed to the database; a restart replays them.";
    checkpoint_lag_bytes: Gauge = Gauge::new(), "etcd_disk_wal_lag_bytes", "Size of the part of the write-ahead log that a restart replays.";
    connections_closed: Counter = Counter::new(), "etcd_http_connections_closed_total", "Number of connections closed because their client violated HTTP/2 or sent a flood of frames. The log names the client and the cause.";
    connections_waited: Labelled<Counter> = Labelled::new(&["listener"], Counter::new), "etcd_http_connections_waited_total", "Number of connections delayed by the connection limit of their listener type.";
    handshakes_failed: Labelled<Counter> = Labelled::new(&["listener"], Counter::new), "etcd_tls_handshakes_failed_total", "Number of failed TLS handshakes; each kind of failure is logged at most once in ten seconds.";
    witness_state: Labelled<Gauge> = Labelled::new(&["state"], Gauge::new), "etcd_witness_state", "1 for each state that applies to a member with a witness: available or unavailable, single_copy, and vote_rejected.";
    log_dropped: Counter = Counter::new(), "etcd_log_dropped_lines_total", "Number of log lines dropped because an output was too slow.";
    certificate_expiry: Labelled<Gauge> = Labelled::new(&["file", "subject", "usage"], Gauge::new), "etcd_tls_certificate_expiry_timestamp_seconds", "Unix time at which a certificate expires.";
    tls_reloads: Labelled<Counter> = Labelled::new(&["result", "usage"], Counter::new), "etcd_tls_reloads_total", "Number of TLS file reloads by result; after a failure the previous files remain in use.";
    tls_files_rejected: Labelled<Gauge> = Labelled::new(&["usage"], Gauge::new), "etcd_tls_files_rejected", "1 while the TLS files on disk cannot be loaded and the previous ones remain in use.";
    registry_version: Labelled<Gauge> = Labelled::new(&[], Gauge::new), "etcd_tls_registry_version", "Number of changes in this host's PKI registry; equal on hosts that are in sync.";
    agent_running: Labelled<Gauge> = Labelled::new(&[], Gauge::new), "etcd_tls_agent_running", "1 if etcd-pki.service runs on this host, and 0 if it does not. Only on a host that etcd cluster has set up.";
    client_authorities: Labelled<Gauge> = Labelled::new(&[], Gauge::new), "etcd_tls_client_cas", "Number of client CAs that this host's PKI registry trusts; more than 1 until a rotation is finished.";
    cluster_crl_ignored: Labelled<Gauge> = Labelled::new(&[], Gauge::new), "etcd_tls_cluster_crl_ignored", "1 if etcd cert revoke has no effect on this member, because ETCD_CLIENT_CRL_FILE does not name the revoked.crl of etcd cluster.";
    replaced_archive_keys: Labelled<Gauge> = Labelled::new(&["key"], Gauge::new), "etcd_backup_key_replaced", "1 for each archive key of the PKI registry that a rotation has replaced.";
    application_certificate_expiry: Labelled<Gauge> = Labelled::new(&["kind", "name"], Gauge::new), "etcd_tls_application_certificate_expiry_timestamp_seconds", "Unix time at which the newest certificate of an application expires, or an older one that is in use.";
    superseded_certificates: Labelled<Gauge> = Labelled::new(&["certain", "name", "serial"], Gauge::new), "etcd_tls_superseded_certificate_in_use", "1 for each old certificate that has a replacement, but that a client is connected with or has presented within 25 hours. The label certain is false if the client may have switched since.";
    configuration_problems: Labelled<Gauge> = Labelled::new(&["code"], Gauge::new), "etcd_server_configuration_problems", "1 for each kind of problem that etcd config check would report.";
    second_data_directory: Labelled<Gauge> = Labelled::new(&["contents", "path"], Gauge::new), "etcd_server_second_data_directory", "1 if the host has another member directory, which may hold the real data.";
    drill: Labelled<Gauge> = Labelled::new(&["member"], Gauge::new), "etcd_server_drill", "1 if this member, or a standby of its cluster, is in a drill.";
    learner_connected: Labelled<Gauge> = Labelled::new(&["member"], Gauge::new), "etcd_server_learner_connected", "Whether this voter is connected to a learner that is not awaiting promotion.";
    learner_lag_revisions: Labelled<Gauge> = Labelled::new(&["member"], Gauge::new), "etcd_server_learner_lag_revisions", "Number of this voter's revisions that a learner is not known to have; absent until the learner has responded.";
    learner_lag_seconds: Labelled<Gauge> = Labelled::new(&["member"], Gauge::new), "etcd_server_learner_lag_seconds", "Age of the oldest revision of this voter that a learner is not known to have.";
    learner_hash_mismatch: Labelled<Gauge> = Labelled::new(&["member"], Gauge::new), "etcd_server_learner_hash_mismatch", "1 if a learner had other data in the last corruption check that this member made as the leader.";
    watcher_lag: Gauge = Gauge::new(), "etcd_watch_lag_revisions", "Lag of the slowest watcher in revisions.";
}

static GLOBAL: Metrics = Metrics::new();

/// The metrics of this process.
pub fn global() -> &'static Metrics {
    &GLOBAL
}

impl Metrics {
    /// Sets the values that only the caller knows, as well as `go_info` and
    /// `etcd_server_go_version`.
    pub fn set_runtime(&self, runtime: Runtime) {
        self.go_version.set_only(&[&runtime.version]);
        *self.runtime.write() = Some(runtime);
    }

    /// Registers a function that updates values kept by other modules. It runs for every scrape and
    /// must not block.
    pub fn on_gather(&self, refresh: impl Fn(&Metrics) + Send + Sync + 'static) {
        self.refreshes.lock().push(Box::new(refresh));
    }

    /// Drops the functions registered with [`Metrics::on_gather`], and with them their references
    /// to the member.
    pub fn end_gathering(&self) {
        self.refreshes.lock().clear();
    }

    /// Counts a scrape with this status.
    pub fn scraped(&self, status: &str) {
        self.scrapes.with(&[status]).inc();
    }

    /// All families with their current values, sorted by name.
    pub fn gather(&self) -> Vec<Family> {
        for refresh in self.refreshes.lock().iter() {
            refresh(self);
        }
        // Present from the start.
        for status in ["200", "500", "503"] {
            self.scrapes.with(&[status]);
        }
        let mut families = Vec::with_capacity(200);
        self.collect(&mut families);
        self.grpc.collect(&mut families);
        let runtime = self.runtime.read().clone().unwrap_or_default();
        process::collect(&runtime, &mut families);
        families.sort_by(|a, b| a.name().cmp(b.name()));
        for family in &mut families {
            family.series.sort_by(|a, b| values(a).cmp(values(b)));
        }
        families
    }
}

/// The label values of a series in the order of the label names.
fn values(series: &Series) -> impl Iterator<Item = &str> {
    series.label.iter().map(|label| label.value())
}
