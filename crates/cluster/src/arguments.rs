//! The command lines of `etcd cluster`, `etcd cert` and `etcd archiver`.
//!
//! clap waives a `requires` if the required flag conflicts with another that is given. So a flag
//! must repeat the conflicts of those that it requires; a test checks that.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::variables;
use etcd_base::types::BoxError;
use etcd_platform::diagnostic::shell_word;
use etcd_platform::net::Url;

#[derive(Parser)]
#[command(name = "etcd")]
pub(super) enum Command {
    /// Set up, change and recover a cluster with TLS
    Cluster {
        #[command(flatten)]
        common: Common,
        #[command(subcommand)]
        command: ClusterCommand,
    },
    /// Manage the certificates of a cluster and of its applications
    Cert {
        #[command(flatten)]
        common: Common,
        #[command(subcommand)]
        command: CertCommand,
    },
    /// Archive an upstream etcd member continuously, without changing it (experimental)
    Archiver {
        #[command(flatten)]
        common: Common,
        #[command(subcommand)]
        command: ArchiverCommand,
    },
    /// For the scripts of the packages
    #[command(hide = true)]
    Package {
        #[command(flatten)]
        common: Common,
        #[command(subcommand)]
        command: PackageCommand,
    },
}

impl Command {
    pub(super) fn restarts_now(&self) -> bool {
        matches!(self, Self::Cluster { command: ClusterCommand::Init(Init { restart, .. })
            | ClusterCommand::Join(Join { restart, .. })
            | ClusterCommand::Set { restart, .. }
            | ClusterCommand::Repair(Repair { restart, .. }), .. } if restart.restart_now)
    }

    /// Whether it may change the cluster in the name of this host. `repair` looks for clones
    /// itself.
    pub(super) fn acts_as_member(&self) -> bool {
        use ClusterCommand::{Apply, Leave, OkToStop, Repair, Status};
        match self {
            Self::Cluster { command, .. } => !matches!(
                command,
                Status { .. } | OkToStop | Repair(_) | Leave { force: true } | Apply
            ),
            Self::Archiver { .. } | Self::Package { .. } => false,
            Self::Cert { command, .. } => {
                !matches!(command, CertCommand::List | CertCommand::Agent)
            }
        }
    }
}

#[derive(Args, Clone, Copy)]
#[command(next_display_order = 100)]
pub(super) struct Common {
    /// Run the checks and list the steps, but change nothing
    #[arg(long, global = true)]
    pub(super) dry_run: bool,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value = "simple")]
    pub(super) write_out: Format,
    /// Time limit for each wait [default: 10m for a member or the archiver to start, longer while
    /// the member makes progress; otherwise 1m]
    #[arg(long, global = true, value_name = "DURATION", value_parser = duration)]
    pub(super) timeout: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Simple,
    Json,
    Table,
}

#[derive(Subcommand)]
pub(super) enum PackageCommand {
    /// After unpacking: create the settings, the directories, the tmpfiles.d rules and the presets
    SetUp,
    /// For make install: copy the presets, in the form that suits this host's systemd
    Presets {
        source: PathBuf,
        #[arg(long = "to")]
        destination: PathBuf,
    },
    /// After set-up: keep the settings of the previous unit
    Install {
        /// Restart the members that run the previous program
        #[arg(long)]
        restart: bool,
        /// Start etcd.service if it is enabled
        #[arg(long)]
        start: bool,
    },
    /// After install: restart the other services, and start those that a removal has stopped
    Resume {
        /// The first argument of postinst
        action: String,
    },
    /// Prepare the host for upstream etcd, or refuse a release that is too old
    Rollback {
        /// The version of that package
        version: String,
        /// Its files have already replaced these; otherwise it is a .deb
        #[arg(long)]
        unpacked: bool,
    },
    /// Stop the services, and keep the distribution's etcd from starting empty later
    Remove {
        /// Expect Fedora's package instead of Debian's
        #[arg(long)]
        rpm: bool,
    },
    /// For the %postun of 0.7.0: print those of the units that the package may restart
    Owned { units: Vec<String> },
    /// Run a scriptlet of the .rpm
    #[command(subcommand)]
    Rpm(Scriptlet),
}

/// `count` is rpm's argument: the number of etcd packages that remain installed.
#[derive(Subcommand)]
pub(super) enum Scriptlet {
    Triggerprein { rpm_pid: u32 },
    Post { count: u32 },
    Preun { count: u32 },
    Posttrans,
}

#[derive(Subcommand)]
pub(super) enum ArchiverCommand {
    /// Start etcd-archiver.service for the member on this host, and verify its first snapshot.
    /// Repeat it to change the settings
    Setup(Box<ArchiverSetup>),
    /// Show the archive's window, its gaps and the last verification. Fail if the archive is stale,
    /// or that verification has failed
    Status,
    /// Stop and disable etcd-archiver.service. The archive and its keys remain
    Remove,
}

#[derive(Args)]
pub(super) struct ArchiverSetup {
    /// A directory or an s3://, gs:// or az:// URL; credentials are taken from the environment
    #[arg(long, value_name = "LOCATION")]
    pub(super) backup_to: String,
    /// Encrypt the archive, with this public age key as a recovery key; can be repeated
    #[arg(long, value_name = "KEY")]
    pub(super) backup_recipient: Vec<String>,
    /// Start an archive in an object store without encryption, so that its readers see all data
    #[arg(long, conflicts_with = "backup_recipient")]
    pub(super) allow_unencrypted: bool,
    /// Keep every change for this long, such as 30d [default: 4d in a new archive]
    #[arg(long, value_name = "DURATION", value_parser = window)]
    pub(super) backup_window: Option<String>,
    /// Serve the archiver's /metrics at a port or ADDRESS:PORT, in plaintext
    #[arg(long, value_name = "ADDRESS", value_parser = etcd_tools::backup::metrics_address)]
    pub(super) metrics: Option<SocketAddr>,
    #[command(flatten)]
    pub(super) member: MemberLayout,
}

/// Where an upstream member is configured, and what overrides that.
#[derive(Args)]
pub(super) struct MemberLayout {
    /// The member's static pod [default: /etc/kubernetes/manifests/etcd.yaml, if it exists]
    #[arg(long, value_name = "FILE")]
    pub(super) manifest: Option<PathBuf>,
    /// The member's unit [default: etcd.service]
    #[arg(long, value_name = "NAME", conflicts_with = "manifest")]
    pub(super) unit: Option<String>,
    /// The member's data directory on this host. Together with --endpoint, no manifest or unit is
    /// read
    #[arg(long, value_name = "DIRECTORY")]
    pub(super) data_dir: Option<PathBuf>,
    /// Its WAL directory, if that is not in the data directory
    #[arg(long, value_name = "DIRECTORY")]
    pub(super) wal_dir: Option<PathBuf>,
    /// A client URL of that member
    #[arg(long, value_name = "URL")]
    pub(super) endpoint: Option<String>,
    /// Certificate of the CA that has signed the member's certificate
    #[arg(long, value_name = "FILE")]
    pub(super) cacert: Option<PathBuf>,
    /// Client certificate for the archiver
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(super) cert: Option<PathBuf>,
    /// Its private key
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(super) key: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(super) enum ClusterCommand {
    /// Make this host the first member of a cluster with mutual TLS and authentication, and print a
    /// join token
    Init(Init),
    /// Add this host to the cluster that created a token
    Join(Join),
    /// Change settings on all members, or show them and the hosts that differ
    #[command(after_help = settings_help())]
    Set {
        /// A variable and its value, which is empty for the default
        #[arg(value_name = "NAME=VALUE", value_parser = assignment)]
        assignments: Vec<(String, String)>,
        #[command(flatten)]
        restart: RestartOption,
    },
    /// Carry out the task on standard input; run by etcd-settings.socket
    #[command(hide = true)]
    Apply,
    /// Create, list or revoke join tokens
    Invite(Invite),
    /// Remove this host's member from its cluster, and set its data aside
    Leave {
        /// Do not contact the cluster. Use this if the member has been removed already, or if its
        /// cluster is gone
        #[arg(long)]
        force: bool,
    },
    /// Show the health of all hosts, and how many failures the cluster tolerates
    Status {
        /// Describe this host for scripts: its state, its cluster, and whether a restart is
        /// pending. Also succeeds without a member
        #[arg(long)]
        local: bool,
    },
    /// Wait until this member can stop without costing the quorum. In a cluster that is too small
    /// for that, return at once
    OkToStop,
    /// After the permanent loss of quorum, continue with this member alone, and print a join token
    Recover(Recover),
    /// End a drill, and continue as the standby that this host was before
    EndDrill,
    /// Repair this host's settings, certificates, address or corrupt data, from its data and the
    /// other members
    Repair(Repair),
    /// Replace this member's data with a recovery point of an archive, or with a snapshot
    Restore(Restore),
    /// Replace the key that encrypts the archive; no file is rewritten
    RotateBackupKey {
        /// Public age key of a recovery key; can be repeated [default: the current ones]
        #[arg(long, value_name = "KEY")]
        backup_recipient: Vec<String>,
    },
    /// Move a running plaintext cluster to TLS without losing quorum
    Secure(Secure),
    /// Let either of two members continue alone, with a witness in a bucket
    #[command(subcommand)]
    Witness(WitnessAction),
}

#[derive(Subcommand)]
pub(super) enum WitnessAction {
    /// Add a witness (experimental), with the store's credentials from the environment. Repeat it
    /// to test the witness or replace them
    Add {
        /// An s3://, gs:// or az:// URL that is independent of both hosts
        location: String,
    },
    /// Remove the witness; its objects stay in the bucket
    Remove,
}

#[derive(Subcommand)]
pub(super) enum CertCommand {
    /// Create an application's user, role and credentials
    Issue(Issue),
    /// For the Ansible role: revoke the recorded permissions that are not listed, and report others
    #[command(hide = true)]
    Prune(Prune),
    /// List the CAs and the certificates
    List,
    /// Revoke certificates on all members, and close their connections
    Revoke {
        /// The name of an application, for all of its certificates, or a serial number
        #[arg(value_name = "NAME|SERIAL")]
        certificate: String,
    },
    /// Replace the peer CA and the client CA on all members, without downtime
    RotateCa(Rotate),
    /// Renew this host's certificates and answer other hosts; run by etcd-pki.service
    Agent,
}

#[derive(Args)]
pub(super) struct RestartOption {
    /// If the member needs a restart, do not wait until the cluster can spare it
    #[arg(long)]
    restart_now: bool,
}

/// How a new member is known to others.
#[derive(Args)]
pub(super) struct Identity {
    /// IP address or host name at which members and clients reach this host [default: detected]
    #[arg(long, value_parser = host)]
    pub(super) address: Option<String>,
    /// Name of the member [default: ETCD_NAME, or the host name]
    #[arg(long, value_parser = name)]
    pub(super) name: Option<String>,
    /// Further host name or IP address for the member's certificates; can be repeated
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub(super) san: Vec<String>,
}

/// The operator's own CAs. Each certificate file may continue with the certificates above it.
#[derive(Args)]
pub(super) struct Authorities {
    /// Certificate of your CA for connections between members, instead of a generated one
    #[arg(long, value_name = "FILE", requires_all = ["peer_ca_key", "client_ca_cert"])]
    pub(super) peer_ca_cert: Option<PathBuf>,
    /// Its private key, which is copied to every member
    #[arg(long, value_name = "FILE", requires = "peer_ca_cert")]
    pub(super) peer_ca_key: Option<PathBuf>,
    /// Certificate of your CA for the client port and for applications
    #[arg(long, value_name = "FILE", requires_all = ["client_ca_key", "peer_ca_cert"])]
    pub(super) client_ca_cert: Option<PathBuf>,
    /// Its private key, which is copied to every member
    #[arg(long, value_name = "FILE", requires = "client_ca_cert")]
    pub(super) client_ca_key: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct TokenSource {
    /// Pass - to read the join token from standard input. Other users of this host can see a token
    /// that is passed here
    pub(super) token: Option<String>,
    /// Read the token from a file
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub(super) token_file: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct Init {
    #[command(flatten)]
    pub(super) identity: Identity,
    /// Archive continuously to a directory or an s3://, gs:// or az:// URL; credentials are taken
    /// from the environment
    #[arg(long, value_name = "LOCATION", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) backup_to: Option<String>,
    /// Encrypt the archive, with this public age key as a recovery key; can be repeated
    #[arg(long, value_name = "KEY", requires = "backup_to")]
    pub(super) backup_recipient: Vec<String>,
    /// Start an archive in an object store without encryption, so that its readers see all data
    #[arg(long, requires = "backup_to", conflicts_with = "backup_recipient")]
    pub(super) allow_unencrypted: bool,
    /// Keep every change for this long, such as 30d [default: 4d in a new archive]
    #[arg(long, value_name = "DURATION", value_parser = window, requires = "backup_to")]
    pub(super) backup_window: Option<String>,
    /// Serve /metrics and health checks at a port, ADDRESS:PORT or URL, in plaintext unless it has
    /// https://
    #[arg(long, value_name = "ADDRESS", value_parser = metrics_url)]
    pub(super) metrics: Option<String>,
    /// Compact history older than this, such as 7d [default: 8h in a new cluster]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(super) history_retention: Option<Duration>,
    /// Found a new cluster although members of another one are calling this host
    #[arg(long)]
    pub(super) new_cluster: bool,
    #[command(flatten)]
    restart: RestartOption,
    #[command(flatten)]
    pub(super) authorities: Authorities,
}

#[derive(Args)]
pub(super) struct Join {
    #[command(flatten)]
    pub(super) token: TokenSource,
    #[command(flatten)]
    pub(super) identity: Identity,
    /// Join as a standby, which receives all data but never votes
    #[arg(long)]
    pub(super) learner: bool,
    /// Remove this dead member first
    #[arg(long, value_name = "NAME")]
    pub(super) replace: Option<String>,
    /// Give this host an archive of its own, as for a standby: a directory or an s3://, gs:// or
    /// az:// URL [default: the cluster's archive, unless this is a standby]
    #[arg(long, value_name = "LOCATION")]
    pub(super) backup_to: Option<String>,
    /// Start an archive in an object store without encryption, so that its readers see all data
    #[arg(long, requires = "backup_to")]
    pub(super) allow_unencrypted: bool,
    #[command(flatten)]
    restart: RestartOption,
}

#[derive(Args)]
pub(super) struct Recover {
    /// Delete keys whose values are corrupt on disk, and list them
    #[arg(long)]
    pub(super) omit_damaged: bool,
    /// On a standby: practise a failover on a copy of the data, without affecting the cluster. End
    /// it with etcd cluster end-drill
    #[arg(long, conflicts_with = "remove_voters")]
    pub(super) drill: bool,
    /// Give up these voting members, which may still be running: for a standby's failover, or if a
    /// witness cannot be checked. The list must name all other voting members
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(super) remove_voters: Option<Vec<String>>,
}

#[derive(Args)]
pub(super) struct Repair {
    /// For a host that has lost its host key: - to read a join token from standard input, or the
    /// token
    #[arg(long, value_name = "TOKEN")]
    pub(super) token: Option<String>,
    /// Move the member to this IP address or host name
    #[arg(long, value_parser = host)]
    pub(super) address: Option<String>,
    /// Set the data aside and join again under a new ID, even if no corruption is found. Use this
    /// if the data is lost or outdated
    #[arg(long)]
    pub(super) replace: bool,
    #[command(flatten)]
    restart: RestartOption,
}

#[derive(Args)]
pub(super) struct Invite {
    /// Number of hosts that can join with the token
    #[arg(long, default_value = "1", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) uses: u16,
    /// Time until the token expires
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration)]
    pub(super) valid_for: Duration,
    /// List the tokens instead
    #[arg(long, conflicts_with_all = ["uses", "valid_for", "revoke"])]
    pub(super) list: bool,
    /// Revoke a token instead, by its ID or its text
    #[arg(long, value_name = "ID", conflicts_with_all = ["uses", "valid_for"])]
    pub(super) revoke: Option<String>,
}

#[derive(Args)]
pub(super) struct Restore {
    /// A snapshot file to restore instead of an archive
    #[arg(conflicts_with_all = ["from", "at", "revision", "index", "timeline"])]
    pub(super) snapshot: Option<String>,
    /// The archive [default: ETCD_BACKUP_TO in /etc/etcd/backup.conf]
    #[arg(long, value_name = "LOCATION")]
    pub(super) from: Option<String>,
    /// Recovery target as a time, such as '2026-12-23 10:15:30' or '10 minutes ago' [default: the
    /// latest state]
    #[arg(long, value_name = "TIME", group = "target")]
    pub(super) at: Option<String>,
    /// Recovery target as a revision
    #[arg(long, group = "target")]
    pub(super) revision: Option<u64>,
    /// Recovery target as a raft index
    #[arg(long, group = "target")]
    pub(super) index: Option<u64>,
    /// The timeline, as in etcdutl backup list
    #[arg(long, visible_alias = "chain")]
    pub(super) timeline: Option<String>,
    /// If the archive does not cover the target, restore the nearest earlier point
    #[arg(long, conflicts_with_all = ["snapshot", "prepare"])]
    pub(super) accept_earlier: bool,
    /// age identity file with the key of an encrypted backup; can be repeated [default: this host's
    /// archive key]
    #[arg(long, value_name = "FILE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) identity: Vec<String>,
    /// Read unencrypted files although a key is configured
    #[arg(long)]
    pub(super) allow_unencrypted: bool,
    /// Restore a single-member cluster, because the other hosts are gone
    #[arg(long, conflicts_with = "initial_cluster")]
    pub(super) alone: bool,
    /// Check that this host can read the backup, and stop its member. Run this on all other hosts
    /// before you restore on the first
    #[arg(long, conflicts_with_all = ["alone", "again", "initial_cluster", "bump_revision"])]
    pub(super) prepare: bool,
    /// Restore although the same recovery target has been restored here before
    #[arg(long)]
    pub(super) again: bool,
    /// The members of the restored cluster [default: the current ones]
    #[arg(long, value_name = "NAME=URL,…")]
    pub(super) initial_cluster: Option<String>,
    /// Identifies the restore; only pass it as printed by the restore on the first member
    #[arg(
        long,
        value_name = "TOKEN",
        requires = "initial_cluster",
        conflicts_with_all = ["again", "alone", "prepare"]
    )]
    pub(super) initial_cluster_token: Option<String>,
    /// The snapshot file's checksum, as printed by the restore on the first member
    #[arg(long, value_name = "HEX", requires = "snapshot", conflicts_with_all = ["from", "target", "timeline", "accept_earlier"])]
    pub(super) sha256: Option<String>,
    /// Amount by which to raise the revision, as printed by the restore on the first member
    /// [default: past all archived revisions]
    #[arg(long, value_name = "AMOUNT")]
    pub(super) bump_revision: Option<u64>,
}

#[derive(Args)]
pub(super) struct Secure {
    #[command(flatten)]
    pub(super) token: TokenSource,
    /// Stop serving plaintext clients on this member
    #[arg(long)]
    pub(super) close_plaintext: bool,
    #[command(flatten)]
    pub(super) authorities: Authorities,
}

#[derive(Args)]
pub(super) struct Issue {
    /// Name of the application's user and role
    #[arg(value_parser = name)]
    pub(super) name: String,
    /// Grant access to the keys with this prefix; can be repeated. Fails if the user would keep
    /// other access [default: the user's access stays as it is]
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) prefix: Vec<String>,
    /// Grant only read access to the prefixes
    #[arg(long, requires = "prefix", conflicts_with = "admin")]
    pub(super) read_only: bool,
    /// Grant the root role
    #[arg(long, conflicts_with = "prefix")]
    pub(super) admin: bool,
    /// The kind of client
    #[arg(long = "for", value_enum, default_value = "pem")]
    pub(super) kind: ClientKind,
    /// Directory for the credentials [default: /etc/etcd/clients/NAME]
    #[arg(long, value_name = "DIRECTORY")]
    pub(super) out: Option<PathBuf>,
    /// Validity of the certificate [default: that of the previous one, or 365d]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(super) valid_for: Option<Duration>,
    /// Issue a new certificate although the current one needs no renewal yet. The current one stays
    /// valid
    #[arg(long)]
    pub(super) renew: bool,
    /// With --for json: replace the user's password, which locks out applications that have the old
    /// one
    #[arg(long)]
    pub(super) reset_password: bool,
    /// Do not ask before locking applications out
    #[arg(long, requires = "reset_password")]
    pub(super) yes: bool,
    /// For the Ansible role: record the prefixes, so that etcd cert prune may revoke them
    #[arg(long, hide = true)]
    pub(super) record: bool,
}

#[derive(Args)]
pub(super) struct Prune {
    /// A prefix that an application keeps; can be repeated
    #[arg(long, value_name = "NAME=PREFIX", value_parser = named_prefix)]
    pub(super) prefix: Vec<(String, String)>,
    /// An application that is meant to have the root role; can be repeated
    #[arg(long, value_name = "NAME", value_parser = name)]
    pub(super) admin: Vec<String>,
    /// Only name the recorded applications
    #[arg(long, conflicts_with_all = ["prefix", "admin"])]
    pub(super) keep: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum ClientKind {
    /// PEM files and an environment file, for gRPC clients
    Pem,
    /// Also PKCS#12, for the console
    Browser,
    /// A certificate without a common name, and a password: for the JSON API and Patroni
    Json,
    /// The root role and a kubeadm configuration, for kube-apiserver
    Kubernetes,
}

#[derive(Args)]
pub(super) struct Rotate {
    /// Stop accepting the old client CA, after applications have new credentials
    #[arg(long, conflicts_with_all = ["again", "peer_ca_cert", "peer_ca_key", "client_ca_cert", "client_ca_key"])]
    pub(super) finish: bool,
    /// Proceed although applications would lose access. If the CAs have expired, also proceed
    /// without unreachable members, and permanently stop trusting hosts that are not in this
    /// member's list of members
    #[arg(long)]
    pub(super) force: bool,
    /// Rotate although the CAs were rotated within the last hour
    #[arg(long)]
    pub(super) again: bool,
    #[command(flatten)]
    pub(super) authorities: Authorities,
}

/// The text stays as it is, for backup.conf.
fn window(text: &str) -> Result<String, String> {
    duration(text).map(|_| text.to_owned())
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let parsed = etcd_base::go::parse_duration_with_days(text)
        .ok()
        .and_then(|it| it.try_into().ok())
        .map(Duration::from_nanos);
    let valid = parsed.filter(|it| it.as_secs() > 0);
    valid.ok_or_else(|| "expected at least one second, such as 90s, 30m, 24h or 7d".to_owned())
}

/// Parses a name that is safe in certificates, file names, member lists and printed commands.
pub(super) fn name(text: &str) -> Result<String, String> {
    let is_valid = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.len() <= 64
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c));
    let rule = "a name has up to 64 ASCII letters, digits and the characters ._-@, and starts with a letter or a digit";
    is_valid
        .then(|| text.to_owned())
        .ok_or_else(|| rule.to_owned())
}

/// Also takes the name of a flag.
fn assignment(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    let prefix = if name.contains('_') { "" } else { "ETCD_" };
    let name = name.to_ascii_uppercase().replace('-', "_");
    Ok((format!("{prefix}{name}"), value.to_owned()))
}

fn settings_help() -> String {
    let names = variables::of_server()
        .map(|it| it.0)
        .chain(variables::of_backups());
    let names = names.filter(|name| name.starts_with("ETCD_"));
    format!("Variables:\n  {}", Vec::from_iter(names).join("\n  "))
}

fn named_prefix(text: &str) -> Result<(String, String), String> {
    let (owner, prefix) = text.split_once('=').ok_or("expected NAME=PREFIX")?;
    Ok((name(owner)?, prefix.to_owned()))
}

pub(super) fn host(text: &str) -> Result<String, String> {
    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) if !address.is_unspecified() => Ok(address.to_string()),
        Err(_)
            if text.split('.').all(is_label)
                && !text.chars().all(|c| c.is_ascii_digit() || c == '.') =>
        {
            Ok(text.to_ascii_lowercase())
        }
        _ => Err("expected an IP address or a host name, without a scheme or a port".to_owned()),
    }
}

pub(super) fn metrics_url(text: &str) -> Result<String, BoxError> {
    let url = match text.trim_start_matches(':').parse::<u16>() {
        Ok(port) => format!("http://0.0.0.0:{port}"),
        Err(_) if text.contains("://") => text.to_owned(),
        Err(_) => format!("http://{text}"),
    };
    let url = Url::parse(&url)?;
    url.address()?;
    Ok(url.to_string())
}

/// The option of `etcd cluster join` that replaces a member, for a shell.
pub(super) fn replace_option(member: &str) -> String {
    let separator = if member.starts_with('-') { '=' } else { ' ' };
    format!("--replace{separator}{}", shell_word(member))
}

#[cfg(test)]
mod tests {
    use clap::error::{ContextKind, ContextValue};
    use clap::{Arg, CommandFactory};

    use super::*;

    /// The arguments that are missing, if that is all that is wrong with these.
    fn missing(command: &mut clap::Command, given: &[&Arg]) -> Option<Vec<String>> {
        let words = given.iter().map(|arg| {
            let mut values = ["1h", "1", "a=b"].into_iter().map(str::to_owned).chain(
                arg.get_possible_values()
                    .into_iter()
                    .map(|it| it.get_name().to_owned()),
            );
            let probe = Arg::new("it").value_parser(arg.get_value_parser().clone());
            let mut probe = clap::Command::new("").arg(probe);
            let value = values.find(|it| probe.try_get_matches_from_mut(["", it]).is_ok());
            match (arg.get_long(), arg.get_action().takes_values()) {
                (Some(name), true) => format!("--{name}={}", value.unwrap()),
                (Some(name), false) => format!("--{name}"),
                (None, _) => value.unwrap(),
            }
        });
        match command.try_get_matches_from_mut([String::new()].into_iter().chain(words)) {
            Ok(_) => Some(Vec::new()),
            Err(error) if error.kind() != clap::error::ErrorKind::MissingRequiredArgument => None,
            Err(error) => match error.get(ContextKind::InvalidArg) {
                Some(ContextValue::Strings(names)) => Some(names.clone()),
                other => panic!("{other:?}"),
            },
        }
    }

    /// Adds the combinations in which one argument makes another pointless, yet accepted.
    fn find_waived(command: &clap::Command, waived: &mut Vec<String>) {
        command
            .get_subcommands()
            .for_each(|it| find_waived(it, waived));
        if command.has_subcommands() {
            return;
        }
        let mut parser = command.clone();
        parser.build();
        let built = parser.clone();
        let args: Vec<_> = built
            .get_arguments()
            .filter(|it| it.get_id() != "help")
            .collect();
        // The longest chain of requirements is that of the four CA files.
        for set in (0..1_u32 << args.len()).filter(|set| set.count_ones() <= 4) {
            let pick = |set: u32| {
                Vec::from_iter(
                    (0..args.len())
                        .filter(|at| (set >> at) & 1 == 1)
                        .map(|at| args[at]),
                )
            };
            if missing(&mut parser, &pick(set)) != Some(Vec::new()) {
                continue;
            }
            for at in (0..args.len()).filter(|at| (set >> at) & 1 == 1) {
                let needed = missing(&mut parser, &pick(set ^ (1 << at))).unwrap_or_default();
                if needed
                    .iter()
                    .any(|it| *it != args[at].to_string().replace('[', "<").replace(']', ">"))
                {
                    let given: Vec<_> = pick(set).iter().map(ToString::to_string).collect();
                    waived.push(format!("{} {given:?} lacks {needed:?}", command.get_name()));
                }
            }
        }
    }

    #[test]
    fn no_flag_waives_what_another_requires() {
        let mut waived = Vec::new();
        find_waived(&Command::command(), &mut waived);
        assert_eq!(waived, [""; 0]);
    }

    #[test]
    fn values_are_normalized_or_rejected() {
        Command::command().debug_assert();
        assert_eq!(duration("7d"), Ok(Duration::from_secs(604_800)));
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(host("[2001:DB8:0::1]").as_deref(), Ok("2001:db8::1"));
        assert_eq!(host("N1.example").as_deref(), Ok("n1.example"));
        assert_eq!(metrics_url("2381").unwrap(), "http://0.0.0.0:2381");
        assert_eq!(metrics_url("[::1]:2381").unwrap(), "http://[::1]:2381");
        assert!(
            ["0", "-1h", "0d", "d", "5"]
                .iter()
                .all(|it| duration(it).is_err())
        );
        assert!(
            ["", "0.0.0.0", "10.0.0.256", "a:1", "https://a", "a..b"]
                .iter()
                .all(|it| host(it).is_err())
        );
        assert!(
            ["", "../a", "a b", "a,b", "-a", "é"]
                .iter()
                .all(|it| name(it).is_err())
        );
        assert!(
            ["", "99999", "a:b", "ftp://a:1"]
                .iter()
                .all(|it| metrics_url(it).is_err())
        );
    }
}
