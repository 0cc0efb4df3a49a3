//! The option table, the single source for flags, `ETCD_*` variables, file keys, help, samples, man
//! page and docs.
//!
//! Help and samples use the same order.

use Group::{
    Auth, Clustering, Features, Hidden, Logging, Member, Monitoring, Security, Tracing, Unsafe,
};
use Kind::{
    Bool, Choice, Duration, Gates, Ignored, Int, Int64, Origins, Stages, Text, TextList, TextSet,
    Uint, Uint32, Uint64, UrlSet,
};

use Support::{Gate, Implies, Removed, Renamed};

use super::options::{Group, Opt, opt};
use super::support::Support;
use super::value::Kind;

const fn ignored(name: &'static str) -> Opt {
    opt(name, Ignored, "", Hidden, "Accepted and ignored.").not_in_file()
}

const fn legacy(name: &'static str, kind: Kind, support: Support) -> Opt {
    Opt {
        support,
        ..opt(name, kind, "", Hidden, "Option of an earlier etcd version.")
    }
}

const NO_V2: &str = "the v2 API is not served";
/// Why options of etcd's storage engine have no effect.
const NO_BBOLT: &str = "the storage engine is not bbolt and schedules its own commits";
/// Why options of etcd's connections to itself have no effect.
const NO_CLIENT: &str = "the member does not connect to itself";
/// The only stage left in etcd 3.7, whatever is set.
const V2_STAGES: &[&str] = &[
    "write-only",
    "write-only-skip-check",
    "write-only-drop-data",
    "gone",
];
/// The default rotation as etcd's help shows it.
pub(crate) const LOG_ROTATION: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

pub const OPTIONS: &[Opt] = &[
    opt("name", Text, "default", Member, "Name of this member, unique in the cluster."),
    opt("data-dir", Text, "", Member, "Data directory of this member.")
        .effectively("${name}.etcd"),
    opt("wal-dir", Text, "", Member, "Directory of the write-ahead log (empty: inside data-dir)."),
    opt("snapshot-count", Uint64, "10000", Member, "Number of applied entries between snapshots."),
    opt("heartbeat-interval", Uint, "100", Member, "Heartbeat interval in milliseconds."),
    opt("election-timeout", Uint, "1000", Member, "Election timeout in milliseconds; at least 5 heartbeat intervals."),
    opt("initial-election-tick-advance", Bool, "true", Member, "Shorten the first election timeout after startup."),
    opt("listen-peer-urls", UrlSet, "http://localhost:2380", Member, "URLs to listen on for peer traffic."),
    opt("listen-client-urls", UrlSet, "http://localhost:2379", Member, "URLs to listen on for clients: gRPC, and HTTP unless listen-client-http-urls is set."),
    opt("listen-client-http-urls", UrlSet, "", Member, "URLs to listen on for HTTP clients; listen-client-urls then serve gRPC only."),
    opt("max-snapshots", Uint, "5", Member, "Number of .snap files to keep (0: all).")
        .deprecated("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."),
    opt("max-wals", Uint, "5", Member, "Write-ahead log files to keep (0: all)."),
    opt("memory-mlock", Bool, "false", Member, "Lock the process in RAM so that it is never swapped out; needs LimitMEMLOCK=infinity."),
    opt("memory-budget-bytes", Uint64, "0", Member, "Memory in bytes for clients' requests, responses and watch buffers (0: an eighth of the cgroup's memory limit, or of physical memory if there is none).").beyond(),
    opt("quota-backend-bytes", Int64, "0", Member, "Database size in bytes above which writes are refused and an alarm is raised (0: 2 GiB, negative: no quota)."),
    opt("backend-bbolt-freelist-type", Text, "", Member, "Freelist type of the bbolt backend.")
        .effectively("map")
        .no_effect(NO_BBOLT),
    opt("backend-batch-interval", Duration, "", Member, "Maximum time between commits of the bbolt backend.")
        .no_effect(NO_BBOLT),
    opt("backend-batch-limit", Int, "0", Member, "Maximum number of changes between commits of the bbolt backend.")
        .no_effect(NO_BBOLT),
    opt("max-txn-ops", Uint, "128", Member, "Maximum number of operations in a transaction."),
    opt("max-request-bytes", Uint, "1572864", Member, "Maximum size of a client request in bytes."),
    opt("max-concurrent-streams", Uint32, "4294967295", Member, "Maximum number of concurrent streams per client connection (0: no limit).")
        .effectively("math.MaxUint32"),
    opt("grpc-keepalive-min-time", Duration, "5s", Member, "Minimum interval between client pings; clients that ping more often are disconnected.")
        .no_effect("the HTTP/2 library responds to pings itself, at negligible cost"),
    opt("grpc-keepalive-interval", Duration, "2h", Member, "Idle time before the server sends a keepalive ping to a client (0: never). Values below 1s count as 1s."),
    opt("grpc-keepalive-timeout", Duration, "20s", Member, "Timeout for the response to a keepalive ping, after which the client is disconnected (0: no pings)."),
    opt("socket-reuse-port", Bool, "false", Member, "Set SO_REUSEPORT on listeners, so that several processes can share a port.")
        .key("socket-options.reuse-port"),
    opt("socket-reuse-address", Bool, "false", Member, "Set SO_REUSEADDR on listeners, so that a port in TIME_WAIT can be reused.")
        .key("socket-options.reuse-address")
        .no_effect("it is always set"),
    opt("enable-grpc-gateway", Bool, "true", Member, "Serve the JSON API under /v3/."),
    opt("enable-console", Bool, "true", Member, "Serve the web console under /console/; requires the JSON API.").beyond(),
    opt("browser-cert-cn", TextList, "", Member, "Common names of the client certificates that log a user in to the console without a password. List only certificates that are issued to browsers (*: all).")
        .list()
        .beyond(),
    opt("raft-read-timeout", Duration, "5s", Member, "Read timeout on peer connections; at least 5s.")
        .not_in_file(),
    opt("raft-write-timeout", Duration, "5s", Member, "Write timeout on peer connections; at least 5s.")
        .not_in_file(),
    opt("feature-gates", Gates, "", Member, "Feature gates to set: Name=true,Name=false."),
    //
    opt("initial-advertise-peer-urls", UrlSet, "http://localhost:2380", Clustering, "Peer URLs to advertise to the other members."),
    opt("initial-cluster", Text, "default=http://localhost:2380", Clustering, "All members of a new cluster: name=url,name=url."),
    opt("initial-cluster-state", Choice(&["new", "existing"]), "new", Clustering, "Set new to bootstrap a cluster, or existing to join one. A member that has data ignores this."),
    opt("initial-cluster-token", Text, "etcd-cluster", Clustering, "Bootstrap token that distinguishes clusters with the same peer URLs."),
    opt("advertise-client-urls", UrlSet, "http://localhost:2379", Clustering, "Client URLs to advertise."),
    opt("discovery-token", Text, "", Clustering, "Discovery service: token of the cluster to bootstrap.")
        .key("discovery-config.token"),
    opt("discovery-endpoints", TextSet, "", Clustering, "Discovery service: endpoints.")
        .key("discovery-config.client.endpoints")
        .list(),
    opt("discovery-dial-timeout", Duration, "2s", Clustering, "Discovery service: dial timeout.")
        .key("discovery-config.client.dial-timeout"),
    opt("discovery-request-timeout", Duration, "5s", Clustering, "Discovery service: request timeout.")
        .key("discovery-config.client.request-timeout"),
    opt("discovery-keepalive-time", Duration, "2s", Clustering, "Discovery service: interval between keep-alive pings.")
        .key("discovery-config.client.keepalive-time"),
    opt("discovery-keepalive-timeout", Duration, "6s", Clustering, "Discovery service: timeout for the response to a keep-alive ping.")
        .key("discovery-config.client.keepalive-timeout"),
    opt("discovery-insecure-transport", Bool, "true", Clustering, "Discovery service: connect without TLS.")
        .key("discovery-config.client.secure.insecure-transport"),
    opt("discovery-insecure-skip-tls-verify", Bool, "false", Clustering, "Discovery service: skip server certificate verification.")
        .key("discovery-config.client.secure.insecure-skip-tls-verify"),
    opt("discovery-cert", Text, "", Clustering, "Discovery service: client certificate file.")
        .key("discovery-config.client.secure.cert"),
    opt("discovery-key", Text, "", Clustering, "Discovery service: client key file.")
        .key("discovery-config.client.secure.key"),
    opt("discovery-cacert", Text, "", Clustering, "Discovery service: trusted CA file.")
        .key("discovery-config.client.secure.cacert"),
    opt("discovery-server-name", Text, "", Clustering, "Discovery service: expected server name in its certificate.")
        .key("discovery-config.client.secure.server-name")
        .only_in_file(),
    opt("discovery-user", Text, "", Clustering, "Discovery service: user, or user:password.")
        .key("discovery-config.client.auth.username"),
    opt("discovery-password", Text, "", Clustering, "Discovery service: password.")
        .key("discovery-config.client.auth.password"),
    opt("discovery-auth-token", Text, "", Clustering, "Discovery service: authentication token.")
        .key("discovery-config.client.auth.token")
        .only_in_file(),
    opt("discovery", Text, "", Clustering, "Discovery URL of the cluster to bootstrap, as with etcd up to 3.6.").retained(),
    opt("discovery-proxy", Text, "", Clustering, "HTTP proxy for requests to the discovery URL.").retained(),
    opt("discovery-fallback", Choice(&["exit", "proxy"]), "exit", Clustering, "Behavior when discovery fails; only exit is supported.")
        .not_in_file(),
    opt("discovery-srv", Text, "", Clustering, "DNS domain whose SRV records list the members."),
    opt("discovery-srv-name", Text, "", Clustering, "Suffix of the SRV service name to query."),
    opt("strict-reconfig-check", Bool, "true", Clustering, "Reject membership changes that would cause quorum loss."),
    opt("cluster-version-max", Choice(&["3.7", "3.6", "3.5"]), "3.7", Clustering, "Highest version to which the cluster version may rise. Set it to your upstream etcd's version to keep a rollback possible.")
        .beyond(),
    opt("pre-vote", Bool, "true", Clustering, "Run a pre-vote round before an election, so that a member that rejoins after a network partition does not disrupt the cluster."),
    opt("leader-priority", Int64, "0", Clustering, "Priority of this member for leadership, which moves to the healthy voter with the highest value. It may be negative.")
        .beyond(),
    opt("read-replica", Bool, "false", Clustering, "While this member is a learner, also serve linearizable reads, watches and logins.")
        .beyond(),
    opt("witness", Text, "", Clustering, "URL (s3://, gs:// or az://) at which a cluster of two members creates its witness. The witness lets either member continue if the other fails.")
        .beyond(),
    opt("witness-credentials-file", Text, "", Clustering, "File with the AWS_*, GOOGLE_* or AZURE_* variables for the witness's bucket (empty: the file that etcd cluster witness add copies to each host).")
        .beyond(),
    opt("auto-compaction-retention", Text, "0", Clustering, "History to keep: hours or a duration in periodic mode, revisions in revision mode (0: all)."),
    opt("auto-compaction-mode", Text, "periodic", Clustering, "Set periodic to keep the history of a period, or revision to keep a number of revisions."),
    opt("auto-compaction-early", Bool, "true", Clustering, "Let automatic compaction remove history within the retention period when the database is about to exceed its quota.")
        .beyond(),
    opt("auto-repair", Choice(&["off", "data", "member"]), "data", Clustering, "Which disk corruption to repair automatically. With off, the member only reports it. With data, it makes all repairs that keep its member ID. With member, it also repairs a corrupt WAL by rejoining under a new ID.")
        .beyond(),
    opt("scrub-interval", Duration, "24h", Clustering, "Interval between background checks of the database and the WAL (0: only with etcdctl scrub).")
        .beyond(),
    opt("drop-v2-keys", Bool, "false", Clustering, "Discard upstream etcd's v2 keys when migrating its data or joining its cluster. Without this, such keys stop the member.")
        .beyond(),
    opt("v2-deprecation", Stages(V2_STAGES), "", Clustering, "Deprecation stage of the v2 store, which this server does not have. The values write-only-skip-check, write-only-drop-data and gone act like drop-v2-keys.")
        .effectively("write-only")
        .deprecated("--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input. Later stages only imply --drop-v2-keys."),
    //
    opt("cert-file", Text, "", Security, "TLS certificate presented to clients.").key("client-transport-security.cert-file"),
    opt("key-file", Text, "", Security, "Private key for cert-file.").key("client-transport-security.key-file"),
    opt("client-cert-auth", Bool, "false", Security, "Require client certificates (mTLS).")
        .key("client-transport-security.client-cert-auth"),
    opt("client-cert-file", Text, "", Security, "Certificate for the member's own client connections (empty: cert-file).")
        .key("client-transport-security.client-cert-file")
        .no_effect(NO_CLIENT),
    opt("client-key-file", Text, "", Security, "Private key for client-cert-file.")
        .key("client-transport-security.client-key-file")
        .no_effect(NO_CLIENT),
    opt("client-crl-file", Text, "", Security, "Certificate revocation list for client certificates.").not_in_file(),
    opt("client-cert-allowed-hostname", TextList, "", Security, "Host names accepted in client certificates.")
        .key("client-transport-security.allowed-hostname")
        .list(),
    opt("client-cert-allowed-cn", TextList, "", Security, "Common names accepted in client certificates.")
        .key("client-transport-security.allowed-cn")
        .list()
        .only_in_file(),
    opt("client-skip-client-san-verification", Bool, "false", Security, "Accepted for compatibility.")
        .key("client-transport-security.skip-client-san-verification")
        .only_in_file()
        .no_effect("it applies only to peer connections"),
    opt("trusted-ca-file", Text, "", Security, "CAs trusted to sign client certificates.")
        .key("client-transport-security.trusted-ca-file"),
    opt("auto-tls", Bool, "false", Security, "Generate a self-signed certificate for client connections.")
        .key("client-transport-security.auto-tls"),
    opt("peer-cert-file", Text, "", Security, "TLS certificate presented to peers.").key("peer-transport-security.cert-file"),
    opt("peer-key-file", Text, "", Security, "Private key for peer-cert-file.").key("peer-transport-security.key-file"),
    opt("peer-client-cert-auth", Bool, "false", Security, "Require client certificates from peers (mTLS).")
        .key("peer-transport-security.client-cert-auth"),
    opt("peer-client-cert-file", Text, "", Security, "Client certificate for outgoing peer connections (empty: peer-cert-file).")
        .key("peer-transport-security.client-cert-file"),
    opt("peer-client-key-file", Text, "", Security, "Private key for peer-client-cert-file.")
        .key("peer-transport-security.client-key-file"),
    opt("peer-trusted-ca-file", Text, "", Security, "CAs trusted to sign peer certificates.")
        .key("peer-transport-security.trusted-ca-file"),
    opt("peer-cert-allowed-cn", TextList, "", Security, "Common names accepted in peer certificates.")
        .key("peer-transport-security.allowed-cn")
        .list(),
    opt("peer-cert-allowed-hostname", TextList, "", Security, "Host names accepted in peer certificates.")
        .key("peer-transport-security.allowed-hostname")
        .list(),
    opt("peer-auto-tls", Bool, "false", Security, "Generate a self-signed certificate for peer connections.")
        .key("peer-transport-security.auto-tls"),
    opt("self-signed-cert-validity", Uint, "1", Security, "Validity of self-signed certificates in years. Values above 7000 count as 7000."),
    opt("peer-crl-file", Text, "", Security, "Certificate revocation list for peer certificates.").not_in_file(),
    opt("cipher-suites", TextList, "", Security, "TLS 1.2 cipher suites to offer, by IANA name (empty: all secure ones).").list(),
    opt("cors", Origins, "", Security, "Origins, as scheme://host:port, of other web pages that may use the server (*: all). Listing a page does not bypass authentication, and a page that sends a valid token need not be listed."),
    opt("host-whitelist", TextSet, "*", Security, "Host names accepted from HTTP clients without TLS (*: programs may use any name, and browsers only the server's own names)."),
    opt("tls-min-version", Text, "TLS1.2", Security, "Minimum TLS version: TLS1.2 or TLS1.3."),
    opt("tls-max-version", Text, "", Security, "Maximum TLS version: TLS1.2 or TLS1.3 (empty: no limit)."),
    //
    opt("auth-token", Text, "simple", Auth, "Type of authentication tokens: simple, or jwt with its options."),
    opt("bcrypt-cost", Uint, "10", Auth, "bcrypt cost of password hashes, 4 to 31."),
    opt("auth-token-ttl", Uint, "300", Auth, "Time in seconds after which an unused simple token expires."),
    //
    opt("enable-pprof", Bool, "false", Monitoring, "Serve a CPU profile at /debug/pprof/profile to any client that can connect."),
    opt("metrics", Text, "basic", Monitoring, "Level of detail: basic, or extensive to add latency histograms for every gRPC method."),
    opt("listen-metrics-urls", UrlSet, "", Monitoring, "Additional URLs for /metrics and health checks; https uses cert-file."),
    //
    opt("logger", Text, "zap", Logging, "Logger; only zap is supported."),
    opt("log-outputs", TextSet, "default", Logging, "Log destinations: default, stderr, stdout, systemd/journal or file names.").list(),
    opt("log-level", Text, "info", Logging, "Minimum log level: debug, info, warn, error, panic or fatal. The level debug also turns on --enable-pprof."),
    opt("log-format", Text, "json", Logging, "Log format: json or console. Messages that go directly to the journal are JSON only if you set json explicitly."),
    opt("enable-log-rotation", Bool, "false", Logging, "Rotate the log file when it reaches its maximum size."),
    opt("log-rotation-config-json", Text, LOG_ROTATION, Logging, "Log rotation, as JSON. maxsize is the megabytes per file. maxage and maxbackups are the days and the number of files to keep (0: all). localtime puts local time into file names, and compress uses gzip."),
    opt("audit-log", Text, "", Logging, "Destination of the audit log: journal, or the path of a JSON lines file (empty: off).").beyond(),
    opt("audit-log-events", TextSet, "admin,denied", Logging, "Requests to audit: admin, denied, logins, writes, reads.").list().beyond(),
    opt("audit-log-prefixes", TextSet, "", Logging, "Audit writes and reads only under these key prefixes (empty: all keys).").list().beyond(),
    opt("warning-unary-request-duration", Duration, "300ms", Logging, "Log unary requests that take longer than this."),
    //
    opt("enable-distributed-tracing", Bool, "false", Tracing, "Export OpenTelemetry traces with OTLP over gRPC."),
    opt("distributed-tracing-address", Text, "localhost:4317", Tracing, "The trace collector as a gRPC target: host:port, dns:///host:port or unix:///path."),
    opt("distributed-tracing-service-name", Text, "etcd", Tracing, "Service name in traces; the same on all members."),
    opt("distributed-tracing-instance-id", Text, "", Tracing, "Instance ID in traces; unique to each member."),
    opt("distributed-tracing-sampling-rate", Int, "0", Tracing, "Requests to sample per million; a request with a traceparent inherits the caller's sampling decision."),
    //
    opt("corrupt-check-time", Duration, "0s", Features, "Interval between corruption checks, which compare all members' data (0: never)."),
    opt("compact-hash-check-time", Duration, "1m", Features, "Interval between comparisons of all members' compaction hashes."),
    opt("compaction-batch-limit", Int, "0", Features, "Revisions that a compaction removes between two pauses of compaction-sleep-interval.")
        .effectively("1000"),
    opt("peer-skip-client-san-verification", Bool, "false", Features, "Skip verification of the subject alternative names (SAN) in peer client certificates.")
        .key("peer-transport-security.skip-client-san-verification"),
    opt("watch-progress-notify-interval", Duration, "", Features, "Interval between progress notifications to idle watchers. Values below 100ms count as 100ms.")
        .effectively("10m"),
    opt("warning-apply-duration", Duration, "100ms", Features, "Log a warning for entries that take longer than this to apply."),
    opt("bootstrap-defrag-threshold-megabytes", Uint, "0", Features, "Defragment at startup if that frees at least this many megabytes (0: never)."),
    opt("max-learners", Int, "1", Features, "Maximum number of learners in the cluster."),
    opt("compaction-sleep-interval", Duration, "", Features, "Pause between compaction batches (empty or 0: no pause)."),
    opt("downgrade-check-time", Duration, "5s", Features, "Interval between downgrade status checks (0: never).")
        .no_effect("the leader checks every 4 seconds"),
    opt("snapshot-catchup-entries", Uint64, "5000", Features, "Number of Raft entries kept after a snapshot so that slow followers can catch up. Setting it, even to 5000, limits the log to that number, except while a member catches up after a snapshot. If it is 0 or not set, the member also keeps the newest 256 MiB of entries, and a leader keeps more for a follower that needs them."),
    //
    opt("force-new-cluster", Bool, "false", Unsafe, "Remove all other members, and continue as a single-member cluster with this member's data. Later starts ignore the flag, until the member has been started once without it."),
    opt("unsafe-no-fsync", Bool, "false", Unsafe, "Disable fsync; a power failure loses data."),
    //
    opt("config-file", Text, "", Hidden, "Configuration file; all other flags and variables are then ignored.").not_in_file(),
    opt("version", Bool, "false", Hidden, "Print the version and exit.").not_in_file(),
    ignored("cluster-active-size"),
    ignored("cluster-remove-delay"),
    ignored("cluster-sync-interval"),
    ignored("config"),
    ignored("force"),
    ignored("max-result-buffer"),
    ignored("max-retry-attempts"),
    ignored("peer-heartbeat-interval"),
    ignored("peer-election-timeout"),
    ignored("retry-interval"),
    ignored("snapshot"),
    ignored("v"),
    ignored("vv"),
    ignored("test.coverprofile"),
    ignored("test.outputdir"),
    // Options of etcd 3.4 to 3.6.
    legacy("experimental-backend-bbolt-freelist-type", Text, Renamed("backend-bbolt-freelist-type")),
    legacy("experimental-bootstrap-defrag-threshold-megabytes", Uint, Renamed("bootstrap-defrag-threshold-megabytes")),
    legacy("experimental-compact-hash-check-time", Duration, Renamed("compact-hash-check-time")),
    legacy("experimental-compaction-batch-limit", Int, Renamed("compaction-batch-limit")),
    legacy("experimental-compaction-sleep-interval", Duration, Renamed("compaction-sleep-interval")),
    legacy("experimental-corrupt-check-time", Duration, Renamed("corrupt-check-time")),
    legacy("experimental-distributed-tracing-address", Text, Renamed("distributed-tracing-address")),
    legacy("experimental-distributed-tracing-instance-id", Text, Renamed("distributed-tracing-instance-id")),
    legacy("experimental-distributed-tracing-sampling-rate", Int, Renamed("distributed-tracing-sampling-rate")),
    legacy("experimental-distributed-tracing-service-name", Text, Renamed("distributed-tracing-service-name")),
    legacy("experimental-downgrade-check-time", Duration, Renamed("downgrade-check-time")),
    legacy("experimental-enable-distributed-tracing", Bool, Renamed("enable-distributed-tracing")),
    legacy("experimental-memory-mlock", Bool, Renamed("memory-mlock")),
    legacy("experimental-peer-skip-client-san-verification", Bool, Renamed("peer-skip-client-san-verification")),
    legacy("experimental-snapshot-catchup-entries", Uint64, Renamed("snapshot-catchup-entries")).key("experimental-snapshot-catch-up-entries"),
    legacy("experimental-warning-apply-duration", Duration, Renamed("warning-apply-duration")),
    legacy("experimental-warning-unary-request-duration", Duration, Renamed("warning-unary-request-duration")),
    legacy("experimental-watch-progress-notify-interval", Duration, Renamed("watch-progress-notify-interval")),
    legacy("experimental-compact-hash-check-enabled", Bool, Gate("CompactHashCheck")),
    legacy("experimental-enable-lease-checkpoint", Bool, Gate("LeaseCheckpoint")),
    legacy("experimental-enable-lease-checkpoint-persist", Bool, Gate("LeaseCheckpointPersist")),
    legacy("experimental-initial-corrupt-check", Bool, Gate("InitialCorruptCheck")),
    legacy("experimental-stop-grpc-service-on-defrag", Bool, Gate("StopGRPCServiceOnDefrag")),
    legacy("experimental-txn-mode-write-with-shared-buffer", Bool, Gate("TxnModeWriteWithSharedBuffer")),
    legacy("log-output", TextSet, Renamed("log-outputs")).list(),
    legacy("debug", Bool, Implies("log-level", "debug")),
    legacy("log-package-levels", Text, Removed("only log-level is supported")),
    legacy("enable-v2", Bool, Removed(NO_V2)),
    legacy("experimental-enable-v2v3", Text, Removed(NO_V2)),
    legacy("next-cluster-version-compatible", Bool, Removed("use cluster-version-max to limit the cluster version")),
    legacy("proxy", Text, Removed("the v2 proxy was removed; as a flag, only off is accepted")),
    legacy("proxy-dial-timeout", Uint, Removed("the v2 proxy was removed")),
    legacy("proxy-failure-wait", Uint, Removed("the v2 proxy was removed")),
    legacy("proxy-read-timeout", Uint, Removed("the v2 proxy was removed")),
    legacy("proxy-refresh-interval", Uint, Removed("the v2 proxy was removed")),
    legacy("proxy-write-timeout", Uint, Removed("the v2 proxy was removed")),
    legacy("ca-file", Text, Removed("with TLS, the member only starts if trusted-ca-file is also set")).key("client-transport-security.ca-file"),
    legacy("peer-ca-file", Text, Removed("with TLS, the member only starts if peer-trusted-ca-file is also set")).key("peer-transport-security.ca-file"),
];

/// The index of an option in [`OPTIONS`].
pub fn position(name: &str) -> Option<usize> {
    OPTIONS.iter().position(|option| option.name == name)
}

/// The index of the option set by a flag or variable; file-only options have neither.
pub(crate) fn position_of_flag(name: &str) -> Option<usize> {
    position(name).filter(|at| OPTIONS[*at].on_command_line)
}
