//! The configuration as its consumers need it: one validated, typed struct for each.
//!
//! The server passes each part to the module it is for; no module gets the whole [`Config`].
//!
//! A field that is never read is an option without effect. The compiler reports it, and the option
//! table has to say so. That is why these structs derive only traits that do not count as reads.

#![deny(dead_code)]

use std::path::PathBuf;
use std::time::Duration;

use super::audit::Audit;
use super::gates::FeatureGates;
use super::settings::Settings;
use etcd_base::settings::{AutoCompaction, AutoRepair};
use etcd_client::TlsOptions;
use etcd_platform::logging;
use etcd_platform::net::{Url, url};
use etcd_platform::tls;
use etcd_platform::traces::TraceOptions;

pub(crate) const ENROLLED_PEER_CERT: &str = "etc/etcd/pki/cluster/peer.crt";

/// The complete configuration of a member.
#[derive(Clone, Debug)]
pub struct Config {
    pub member: Member,
    pub raft: Raft,
    /// Where to create a witness if the cluster has none.
    pub witness: Option<String>,
    pub witness_credentials_file: Option<PathBuf>,
    pub storage: Storage,
    /// Addresses to listen on.
    pub listen: Listen,
    /// How members and clients find each other.
    pub cluster: Cluster,
    pub client_tls: Tls,
    /// TLS between members.
    pub peer_tls: Tls,
    /// Limits on gRPC calls.
    pub rpc: Rpc,
    pub http: Http,
    /// Automatic compaction, if it is on. etcd reports the error only when the member starts.
    pub auto_compaction: Result<Option<AutoCompaction>, String>,
    /// Interval at which the leader compares all members' data; zero: never.
    pub corrupt_check_interval: Duration,
    /// Interval at which the leader compares the members' compaction hashes.
    pub compact_hash_check_interval: Duration,
    /// Type of authentication tokens: `simple`, or `jwt` with options.
    pub auth_token: String,
    /// How long a simple token can be unused before it expires.
    pub auth_token_ttl: Duration,
    /// bcrypt cost of new password hashes, as given.
    pub bcrypt_cost: u64,
    pub log: logging::Options,
    /// The audit log; `None`: off.
    pub audit: Option<Audit>,
    /// `None`: no spans are exported.
    pub tracing: Option<TraceOptions>,
    pub feature_gates: FeatureGates,
    /// Warnings from validation. etcd logs them twice: while it reads its flags (see
    /// [`super::Run::notes`]) and again after `Initialize and start etcd server`.
    pub warnings: Vec<logging::Line>,
    /// Every value with its origin, for display.
    pub settings: Settings,
}

impl Config {
    /// Resolves the relative paths that commands open on behalf of a service, from its working
    /// directory.
    pub(crate) fn resolve_from(&mut self, directory: &std::path::Path) {
        let (member, tls) = (&mut self.member, &mut self.peer_tls);
        let optional = [
            &mut member.dedicated_wal_dir,
            &mut tls.cert_file,
            &mut tls.key_file,
            &mut tls.client_cert_file,
            &mut tls.client_key_file,
            &mut tls.trusted_ca_file,
            &mut tls.crl_file,
        ];
        for path in optional.into_iter().flatten().chain([&mut member.data_dir]) {
            *path = directory.join(&*path);
        }
    }

    /// Whether the member uses the certificates of `etcd cluster`.
    pub fn is_enrolled(&self) -> bool {
        let file = self.peer_tls.cert_file.as_ref();
        file.is_some_and(|it| it.ends_with(ENROLLED_PEER_CERT))
    }

    pub fn learners_max(&self) -> usize {
        usize::try_from(self.cluster.learners_max).unwrap_or(1)
    }
}

/// Name and directories.
#[derive(Clone, Debug)]
pub struct Member {
    pub name: String,
    /// Root of all data; the member's own is in its subdirectory `member`.
    pub data_dir: PathBuf,
    /// Directory of the write-ahead log if it is outside `data_dir`.
    pub dedicated_wal_dir: Option<PathBuf>,
}

impl Member {
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    /// The member directory and the WAL directory, with symbolic links resolved as far as they
    /// exist.
    pub fn canonical_dirs(&self) -> [PathBuf; 2] {
        [self.member_dir(), self.wal_dir()].map(|path| {
            let path = std::path::absolute(&path).unwrap_or(path);
            let resolved = path.ancestors().find_map(|parent| {
                let rest = path.strip_prefix(parent).ok()?;
                Some(parent.canonicalize().ok()?.iter().chain(rest).collect())
            });
            resolved.unwrap_or(path)
        })
    }

    pub fn wal_dir(&self) -> PathBuf {
        self.dedicated_wal_dir
            .clone()
            .unwrap_or_else(|| self.member_dir().join("wal"))
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Raft {
    /// Duration of a tick, and the interval between heartbeats. Positive.
    pub heartbeat_interval: Duration,
    /// Time without a leader before an election starts; at least five ticks.
    pub election_timeout: Duration,
    /// Whether to run a pre-vote round before an election.
    pub pre_vote: bool,
    /// A healthy voter with a higher priority than the leader's becomes the leader.
    pub leader_priority: i64,
    /// Whether the first election starts early once the other members are connected.
    pub hurries_first_election: bool,
    /// Applied entries between snapshots; never 0.
    pub snapshot_count: u64,
    /// Files about snapshots to keep; 0: all.
    pub snapshot_files_max: u64,
    /// Entries kept after a snapshot for slow followers; `None`: as many as are useful.
    pub snapshot_catchup_entries: Option<u64>,
    /// Write-ahead log files to keep; 0: all.
    pub wal_files_max: u64,
    pub unsafe_no_fsync: bool,
    /// Maximum pause in reading from or writing to another member.
    pub peer_timeout: Duration,
}

#[derive(Clone, Copy, Debug)]
pub struct Storage {
    /// Database size above which writes are rejected; `None`: no limit. The default of 2 GiB is
    /// already applied.
    pub quota_bytes: Option<u64>,
    pub quota_is_default: bool,
    /// Lock the process in RAM.
    pub memory_mlock: bool,
    /// Memory for clients' requests, responses and watch buffers; `None`: derived from the
    /// available memory.
    pub memory_budget_bytes: Option<u64>,
    /// Defragment at startup if that frees at least this many MiB; 0: never.
    pub bootstrap_defrag_threshold_mib: u64,
    /// Pause between the batches of a compaction.
    pub compaction_pause: Duration,
    /// Revisions removed between two such pauses.
    pub compaction_batch_revisions: usize,
    /// Whether automatic compaction may remove history early to avert the NOSPACE alarm.
    pub compacts_early: bool,
    /// Whether data of upstream etcd is migrated although it has keys of the v2 API.
    pub drops_v2_keys: bool,
    pub auto_repair: AutoRepair,
    /// Zero: no background scrubs.
    pub scrub_interval: Duration,
}

#[derive(Clone, Debug)]
pub struct Listen {
    /// Listen URLs for peers.
    pub peer_urls: Vec<Url>,
    /// Listen URLs for clients: gRPC, and HTTP if `client_http_urls` is empty.
    pub client_urls: Vec<Url>,
    /// Listen URLs for HTTP clients only.
    pub client_http_urls: Vec<Url>,
    /// Listen URLs for metrics and health checks.
    pub metrics_urls: Vec<Url>,
    /// `SO_REUSEPORT`
    pub reuse_port: bool,
}

#[derive(Clone, Debug)]
pub struct Cluster {
    pub advertise_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
    /// `name=url,…` of a new cluster; empty with discovery.
    pub initial_cluster: String,
    /// Join an existing cluster instead of bootstrapping one.
    pub join_existing: bool,
    /// Distinguishes clusters that have the same URLs.
    pub token: String,
    pub learners_max: i64,
    /// Whether this member serves reads and watches while it is a learner.
    pub is_read_replica: bool,
    /// The version that this member reports: the lowest one of all members is the cluster's.
    pub reported_version: &'static str,
    /// Reject membership changes that could lose quorum.
    pub strict_reconfiguration: bool,
    /// Remove all other members from the cluster.
    pub force_new: bool,
    /// DNS domain whose SRV records list the members of a new cluster; empty for none.
    pub discovery_domain: String,
    /// Suffix of the SRV service names.
    pub discovery_domain_suffix: String,
    pub discovery_service: DiscoveryService,
    /// The discovery URL, if it determines the members of a new cluster.
    pub discovery_url: Option<DiscoveryUrl>,
}

impl Cluster {
    /// What member IDs are derived from, besides their URLs.
    pub fn id_token(&self) -> &str {
        match &self.discovery_url {
            Some(url) => &url.text,
            None if self.discovery_service.endpoints.is_empty() => &self.token,
            None => &self.discovery_service.token,
        }
    }
}

/// A cluster's directory at a service with the protocol of discovery.etcd.io.
#[derive(Clone, Debug)]
pub struct DiscoveryUrl {
    /// As written, because member IDs are derived from it.
    pub text: String,
    pub server: Url,
    /// Without a trailing slash.
    pub path: String,
    /// The HTTP proxy; empty for none.
    pub proxy: String,
}

impl DiscoveryUrl {
    pub fn parse(text: &str, proxy: &str) -> Result<Self, String> {
        url::check_passwords(text)?;
        let (scheme, authority, path) = url::split(text)?;
        let port = match scheme.to_ascii_lowercase().as_str() {
            "http" if !authority.is_empty() => 80,
            "https" if !authority.is_empty() => 443,
            _ => return Err("a discovery URL has the form https://host/token".to_owned()),
        };
        let server = Url::parse(&format!("{scheme}://{authority}"))
            .or_else(|_| Url::parse(&format!("{scheme}://{authority}:{port}")))?;
        server.address()?;
        path.parse::<http::uri::PathAndQuery>()
            .map_err(|error| format!("the path: {error}"))?;
        Ok(Self {
            text: text.to_owned(),
            server,
            path: path.trim_end_matches('/').to_owned(),
            proxy: proxy.to_owned(),
        })
    }
}

/// An etcd through which the members of a new cluster find each other.
#[derive(Clone, Debug)]
pub struct DiscoveryService {
    /// Identifies the new cluster.
    pub token: String,
    /// The service's endpoints; empty if it is not used.
    pub endpoints: Vec<String>,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    pub tls: TlsOptions,
    /// `user` or `user:password`; empty for no login.
    pub user: String,
    pub password: String,
    /// Used instead of user and password.
    pub auth_token: String,
}

/// TLS settings towards clients or peers.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// Certificate for outgoing connections, if different.
    pub client_cert_file: Option<PathBuf>,
    pub client_key_file: Option<PathBuf>,
    /// CAs that may sign the other side's certificates.
    pub trusted_ca_file: Option<PathBuf>,
    /// Certificate revocation list.
    pub crl_file: Option<PathBuf>,
    /// Require a certificate from the other side. A CA file alone implies this.
    pub client_cert_auth: bool,
    /// Generate a self-signed certificate if none is given.
    pub auto_tls: bool,
    /// Validity of a self-signed certificate; 0 is an error at startup.
    pub self_signed_years: u64,
    /// Common names accepted in the other side's certificate.
    pub allowed_cns: Vec<String>,
    /// Host names accepted in the other side's certificate.
    pub allowed_hostnames: Vec<String>,
    /// Require client certificates to be valid for the address the client connects from.
    pub verify_client_address: bool,
    /// TLS 1.2 cipher suites by IANA name; empty: the defaults.
    pub cipher_suites: Vec<String>,
    pub tls12: bool,
    pub tls13: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct Rpc {
    /// Maximum number of operations in a transaction.
    pub txn_ops_max: u64,
    /// Maximum size of a request.
    pub request_bytes_max: u64,
    /// Maximum number of streams per connection.
    pub concurrent_streams_max: u32,
    /// Inactivity after which a client is pinged; zero: never.
    pub keepalive_interval: Duration,
    /// Timeout for a client's response to a ping. If it is zero, so is the interval.
    pub keepalive_timeout: Duration,
    /// Slower calls are logged.
    pub warning_unary_duration: Duration,
    /// Entries that take longer to apply are logged.
    pub warning_apply_duration: Duration,
    /// Time without events after which a watcher gets a progress notification.
    pub watch_progress_interval: Duration,
}

#[derive(Clone, Debug)]
pub struct Http {
    /// Serve the JSON API.
    pub json: bool,
    /// Serve the console, which needs the JSON API.
    pub console: bool,
    /// Common names of browser certificates; `*`: all.
    pub browser_names: Vec<String>,
    /// Allowed origins; `*`: all.
    pub cors: Vec<String>,
    /// Host names accepted from clients without TLS; `*`: all.
    pub host_whitelist: Vec<String>,
    /// Serve profiles; also enabled by log level debug.
    pub pprof: bool,
    /// Record latency histograms of every call.
    pub extensive_metrics: bool,
}

impl Tls {
    /// The options of a listener with this certificate and key.
    pub fn server_options(
        &self,
        usage: &'static str,
        (cert_file, key_file): (PathBuf, PathBuf),
    ) -> tls::ServerOptions {
        tls::ServerOptions {
            usage,
            cert_file,
            key_file,
            trusted_ca_file: self.trusted_ca_file.clone(),
            client_cert_auth: self.client_cert_auth,
            crl_file: self.crl_file.clone(),
            allowed_common_names: self.allowed_cns.clone(),
            allowed_host_names: self.allowed_hostnames.clone(),
            verify_client_address: self.verify_client_address,
            protocol: self.protocol(),
        }
    }

    /// The permitted protocol versions and cipher suites.
    pub fn protocol(&self) -> tls::Protocol {
        tls::Protocol {
            cipher_suites: self.cipher_suites.clone(),
            version_min: if self.tls12 {
                tls::Version::Tls12
            } else {
                tls::Version::Tls13
            },
            version_max: (!self.tls13).then_some(tls::Version::Tls12),
        }
    }
}
