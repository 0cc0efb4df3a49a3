//! The kinds of problems, and what follows from the kind alone.
//!
//! Scripts and metrics use the names of the codes that `docs/reference/doctor.md` describes, so
//! those names never change.

use std::fmt;

macro_rules! codes {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)+) => {
        /// The kind of a problem.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Code {
            $($(#[$doc])* $variant,)+
            /// A code that a member of another release has reported.
            Unknown(String),
        }

        impl Code {
            pub fn name(&self) -> &str {
                match self {
                    $(Self::$variant => $name,)+
                    Self::Unknown(name) => name,
                }
            }

            pub fn named(name: &str) -> Self {
                match name {
                    $($name => Self::$variant,)+
                    _ => Self::Unknown(name.to_owned()),
                }
            }
        }
    };
}

codes! {
    // Connections.
    CredentialsNeeded = "credentials-needed",
    CredentialsRejected = "credentials-rejected",
    DifferentClusters = "different-clusters",
    EndpointRefused = "endpoint-refused",
    EndpointTimeout = "endpoint-timeout",
    EndpointUnknownHost = "endpoint-unknown-host",
    EndpointUnreachable = "endpoint-unreachable",
    NoAnswer = "no-answer",
    NotEtcd = "not-etcd",
    OnlyLearners = "only-learners",
    SameMember = "same-member",
    ServiceNotReady = "service-not-ready",
    WrongScheme = "wrong-scheme",

    // Certificates.
    ApplicationCertificate = "application-certificate",
    CaRotationUnfinished = "ca-rotation-unfinished",
    CertificateExpired = "certificate-expired",
    CertificateExpiresSoon = "certificate-expires-soon",
    CertificateName = "certificate-name",
    CertificateNotDeployed = "certificate-not-deployed",
    CertificateNotYetValid = "certificate-not-yet-valid",
    CertificateRejected = "certificate-rejected",
    CertificateReloadFailed = "certificate-reload-failed",
    CertificateUntrusted = "certificate-untrusted",
    ClientCertificateMissing = "client-certificate-missing",
    ClientCertificateRejected = "client-certificate-rejected",
    PeerCertificate = "peer-certificate",
    PeerRejected = "peer-rejected",
    PeersUnverified = "peers-unverified",
    PkiServiceStopped = "pki-service-stopped",
    RegistryStale = "registry-stale",

    // Members and quorum.
    Drill = "drill",
    EvenMembers = "even-members",
    LeaderDisagreement = "leader-disagreement",
    Learner = "learner",
    LearnerCorrupt = "learner-corrupt",
    LinkOneWay = "link-one-way",
    MemberBehind = "member-behind",
    MemberDown = "member-down",
    MemberUnstarted = "member-unstarted",
    NoLeader = "no-leader",
    QuorumAtRisk = "quorum-at-risk",
    QuorumLost = "quorum-lost",
    ReadFailed = "read-failed",
    SingleCopy = "single-copy",
    SingleMember = "single-member",
    WitnessRejects = "witness-rejects",
    WitnessUnavailable = "witness-unavailable",

    // Settings and versions.
    AdvertisedElsewhere = "advertised-elsewhere",
    AdvertisedLoopback = "advertised-loopback",
    AdvertisedUnreachable = "advertised-unreachable",
    AuthenticationDisabled = "authentication-disabled",
    ClientUrlOnPeerPort = "client-url-on-peer-port",
    DowngradeActive = "downgrade-active",
    PeerPortOpen = "peer-port-open",
    PeerPortUnauthenticated = "peer-port-unauthenticated",
    PeerScheme = "peer-scheme",
    SecondDataDirectory = "second-data-directory",
    SettingsContradictData = "settings-contradict-data",
    SettingsDiffer = "settings-differ",
    SettingsNotRead = "settings-not-read",
    SharedClientUrl = "shared-client-url",
    VersionSkew = "version-skew",
    WayBackClosed = "way-back-closed",
    WayBackOpen = "way-back-open",

    // Storage.
    AlarmCorrupt = "alarm-corrupt",
    AlarmNospace = "alarm-nospace",
    DiskDamaged = "disk-damaged",
    DiskFilling = "disk-filling",
    DiskFull = "disk-full",
    DiskRepaired = "disk-repaired",
    Fragmented = "fragmented",
    HistoryUncompacted = "history-uncompacted",
    QuotaForecast = "quota-forecast",
    QuotaHigh = "quota-high",

    // Latency and load.
    ApplyLag = "apply-lag",
    AuditRecordsDropped = "audit-records-dropped",
    ClockSkew = "clock-skew",
    MemoryBudgetExhausted = "memory-budget-exhausted",
    PrefixQuotaHigh = "prefix-quota-high",
    PrefixQuotaWithoutCompaction = "prefix-quota-without-compaction",
    PrefixQuotasExceedStorage = "prefix-quotas-exceed-storage",
    SlowCommit = "slow-commit",
    SlowFsync = "slow-fsync",
    SlowPeers = "slow-peers",
    SlowRead = "slow-read",

    // Backups.
    ArchiverLost = "archiver-lost",
    ArchiverStale = "archiver-stale",
    BackupFailing = "backup-failing",
    BackupKeyOutdated = "backup-key-outdated",
    BackupKeyUnverified = "backup-key-unverified",
    BackupKeysDiffer = "backup-keys-differ",
    BackupNone = "backup-none",
    BackupServiceFailed = "backup-service-failed",
    BackupStale = "backup-stale",
    BackupUnencrypted = "backup-unencrypted",
    BackupVerificationFailed = "backup-verification-failed",
    BackupVerificationOverdue = "backup-verification-overdue",

    // A member and its host. `doctor` cannot see these.
    /// A restart would leave the data of the running member behind.
    AbandonedData = "abandoned-data",
    /// The unit's record says that the member's keys are in another directory.
    DataElsewhere = "data-elsewhere",
    /// `--force-new-cluster` is still set.
    ForceNewCluster = "force-new-cluster",
    /// A peer runs, but in another cluster.
    ForeignPeer = "foreign-peer",
    /// A setting is ignored, or does not do what it says.
    IneffectiveSetting = "ineffective-setting",
    /// A flag, a variable or the configuration file is rejected.
    InvalidSetting = "invalid-setting",
    /// A running member has failed.
    MemberFailed = "member-failed",
    /// The cluster does not list this member.
    MemberRemoved = "member-removed",
    /// systemd or etcd does not read a line as its author meant it.
    MisreadLine = "misread-line",
    /// The member would not be the same after a move to another unit or directory.
    MoveBlocked = "move-blocked",
    /// A part of the settings or of the host could not be examined.
    NotChecked = "not-checked",
    /// A value in an environment file lacks its closing quote.
    OpenQuote = "open-quote",
    /// This member cannot connect to a peer.
    PeerUnreachable = "peer-unreachable",
    /// The saved settings differ from those of the running member.
    RestartNeeded = "restart-needed",
    /// An enrolled host's settings no longer have its certificates.
    SettingsLost = "settings-lost",
    /// A file, a port or the data keeps the member from starting.
    StartFailed = "start-failed",
    /// The unit does not load, or its sandbox or supervision does not suit the member.
    UnitUnfit = "unit-unfit",
    /// Options ask for authentication or encryption, but a URL has none.
    Unprotected = "unprotected",
    /// A URL of this member does not lead to it.
    WrongAddress = "wrong-address",
    /// The member is not in the cluster that its settings describe.
    WrongCluster = "wrong-cluster",
}

/// What a problem of a running member can lead to; the worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// A setting does not do what it says.
    Ineffective,
    /// Writes will be rejected.
    Filling,
    /// Writes go to the wrong cluster, or a cluster loses members.
    Misdirected,
    /// Unauthenticated clients can read and change everything, or eavesdrop.
    Unprotected,
}

impl Code {
    /// Decides which problem the status line shows.
    pub fn urgency(&self) -> Urgency {
        match self {
            Self::Unprotected => Urgency::Unprotected,
            Self::WrongCluster
            | Self::ForceNewCluster
            | Self::PeerRejected
            | Self::WitnessUnavailable
            | Self::WitnessRejects
            | Self::DiskDamaged => Urgency::Misdirected,
            Self::QuotaHigh | Self::DiskFilling | Self::DiskFull => Urgency::Filling,
            _ => Urgency::Ineffective,
        }
    }

    /// Whether the texts of other problems may quote a secret while this one exists, because a
    /// value has swallowed the rest of its file. Any user can read a status line, so it then shows
    /// only this problem.
    pub fn taints_other_texts(&self) -> bool {
        *self == Self::OpenQuote
    }

    /// Whether a member starts with the setting, which fails or endangers the cluster afterwards.
    pub fn is_pitfall(&self) -> bool {
        matches!(
            self,
            Self::CertificateRejected
                | Self::ClientUrlOnPeerPort
                | Self::PeerPortOpen
                | Self::PeerPortUnauthenticated
                | Self::PeerRejected
                | Self::PeerScheme
                | Self::SecondDataDirectory
                | Self::SettingsNotRead
                | Self::SharedClientUrl
        )
    }

    /// Whether an option contradicts the member's data.
    pub fn is_contradiction(&self) -> bool {
        matches!(
            self,
            Self::WrongCluster | Self::ForceNewCluster | Self::SettingsContradictData
        )
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
