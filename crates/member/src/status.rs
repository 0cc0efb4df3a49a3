//! Maps errors to gRPC codes and texts. Clients match on both, so they are exactly etcd's.

use tonic::{Code, Status};

use crate::node::{NodeError, RejectedReport};
use etcd_core::auth::AuthError;
use etcd_core::lease::LeaseError;
use etcd_core::machine::{ApplyError, KeySpaceError};
use etcd_core::membership::{ChangeRejected, MembershipError};
use etcd_core::mvcc::{MvccError, RequestError};
use etcd_storage::store::StoreError;

/// Defines statuses with fixed texts.
macro_rules! statuses {
    ($($(#[$doc:meta])* $name:ident = $code:ident $text:literal;)+) => {$(
        $(#[$doc])*
        pub fn $name() -> Status {
            Status::new(Code::$code, $text)
        }
    )+};
}

statuses! {
    key_not_found = InvalidArgument "etcdserver: key not found";
    lease_not_found = NotFound "etcdserver: requested lease not found";
    compacted = OutOfRange "etcdserver: mvcc: required revision has been compacted";
    future_revision = OutOfRange "etcdserver: mvcc: required revision is a future revision";
    no_space = ResourceExhausted "etcdserver: mvcc: database space exceeded";
    invalid_client_api_version = InvalidArgument "etcdserver: invalid client api version";
    no_leader = Unavailable "etcdserver: no leader";
    not_leader = FailedPrecondition "etcdserver: not leader";
    stopped = Unavailable "etcdserver: server stopped";
    unsupported_for_learner = FailedPrecondition "etcdserver: rpc not supported for learner";
    bad_leader_transferee = FailedPrecondition "etcdserver: bad leader transferee";
    member_not_found = NotFound "etcdserver: member not found";
    member_not_learner = FailedPrecondition "etcdserver: can only promote a learner member";
    peer_urls_exist = FailedPrecondition "etcdserver: Peer URLs already exists";
    invalid_member_urls = InvalidArgument "etcdserver: given member URLs are invalid";
    unknown_downgrade_action = Unknown "etcdserver: unknown method";
    downgrade_version_format = InvalidArgument "etcdserver: wrong downgrade target version format";
    downgrade_target = InvalidArgument "etcdserver: invalid downgrade target version";
    downgrade_in_progress = FailedPrecondition "etcdserver: cluster has a downgrade job in progress";
    no_cluster_version =
        FailedPrecondition "etcdserver: cluster version not found during downgrade";
    watch_canceled = Cancelled "etcdserver: watch canceled";
    /// `Unavailable` makes clients resume their watches on a new stream, for which they log in.
    login_required = Unavailable "etcdserver: permission denied: authentication was enabled, or the user has changed; log in and watch again";
    missing_leader = Unknown "\"leader\" field must be provided";
    unknown_health_service = NotFound "unknown service";
}

/// An unknown alarm action. etcd crashes on it.
pub fn unknown_alarm_action(action: i32) -> Status {
    Status::invalid_argument(format!("etcdserver: unknown alarm action {action}"))
}

/// The state machine returned a response of the wrong type.
pub fn unexpected_response() -> Status {
    Status::internal("etcdserver: unexpected response to a request")
}

/// A value that is corrupt on this member's disk; all others are still served.
pub fn corrupt(error: &StoreError) -> Status {
    Status::data_loss(format!("etcdserver: {error}"))
}

/// The ranges of a write could not be read afterwards. Clients do not retry this code.
pub fn applied_without_response(cause: Status) -> Status {
    let code = if cause.code() == Code::DataLoss {
        Code::DataLoss
    } else {
        Code::Unknown
    };
    let cause = cause.message().trim_start_matches("etcdserver: ");
    Status::new(
        code,
        format!("etcdserver: the request was applied, but its response is not available: {cause}"),
    )
}

/// An internal failure. The text is our own.
pub fn failed(error: &dyn std::fmt::Display) -> Status {
    Status::unknown(format!("etcdserver: {error}"))
}

/// A snapshot cancelled because its client reads too slowly.
pub fn snapshot_too_slow() -> Status {
    Status::resource_exhausted(
        "etcdserver: snapshot cancelled: concurrent writes would grow the database beyond the free disk space; save it \
         over a faster connection, or when there are fewer writes",
    )
}

/// A response cancelled because its client reads too slowly.
pub fn read_too_slow() -> Status {
    Status::resource_exhausted(
        "etcdserver: read cancelled: its revision has been compacted, and the member could not keep it any longer; read \
         faster or in pages, or check the member's free disk space",
    )
}

/// A read that needs more memory than one request may have.
pub fn read_too_large(bytes_max: u64) -> Status {
    Status::resource_exhausted(format!(
        "etcdserver: the response needs more than {bytes_max} bytes of memory; read in pages, put fewer ranges \
         into one transaction, or raise the member's --memory-budget-bytes"
    ))
}

/// A transaction whose puts would copy more values than one request may hold.
pub fn kept_values_too_large(bytes_max: u64) -> Status {
    Status::resource_exhausted(format!(
        "etcdserver: the puts with ignore_value would copy more than {bytes_max} bytes; split the \
         transaction, or raise the member's --memory-budget-bytes"
    ))
}

impl IntoStatus for RejectedReport {
    fn into_status(self) -> Status {
        match self {
            Self::InvalidName => Status::invalid_argument(self.to_string()),
            Self::UnknownArchiver => Status::not_found(self.to_string()),
        }
    }
}

impl From<NodeError> for Status {
    fn from(error: NodeError) -> Self {
        let code = match error {
            NodeError::Apply(error) => return of(error),
            NodeError::Read(error) => return of(error),
            NodeError::Store(error) => return store(&error),
            NodeError::ChangeRejected(error) => return change_rejected(error),
            NodeError::NotLeader => Code::FailedPrecondition,
            NodeError::InvalidUtf8 => Code::Internal,
            NodeError::NoLeader
            | NodeError::Stopped
            | NodeError::Timeout
            | NodeError::TimeoutLeaderFailed
            | NodeError::TimeoutConnectionLost
            | NodeError::LeaderChanged => Code::Unavailable,
            NodeError::DeadlineExceeded => Code::DeadlineExceeded,
            // The codes of the next two are etcd's, although probably unintended.
            NodeError::TooManyRequests | NodeError::TransferTimeout => Code::Unknown,
            NodeError::PrefixQuota(_) => Code::ResourceExhausted,
            NodeError::RequestTooLarge => Code::InvalidArgument,
        };
        Self::new(code, error.to_string())
    }
}

fn change_rejected(error: ChangeRejected) -> Status {
    let code = match error {
        // The code is etcd's, although probably unintended.
        ChangeRejected::NotEnoughStarted => Code::Unknown,
        ChangeRejected::Unhealthy | ChangeRejected::WitnessNeeded => Code::Unavailable,
        ChangeRejected::LearnerNotReady | ChangeRejected::WitnessUnavailable => {
            Code::FailedPrecondition
        }
    };
    Status::new(code, error.to_string())
}

/// `Into<Status>` for errors of other crates, for which the orphan rule forbids it.
pub trait IntoStatus {
    fn into_status(self) -> Status;
}

/// The status that etcd returns for this error.
pub fn of(error: impl IntoStatus) -> Status {
    error.into_status()
}

impl IntoStatus for ApplyError {
    fn into_status(self) -> Status {
        match self {
            ApplyError::Corrupt => Status::data_loss("etcdserver: corrupt cluster"),
            ApplyError::NoSpace => no_space(),
            ApplyError::Mvcc(KeySpaceError::Compacted) => compacted(),
            ApplyError::Mvcc(KeySpaceError::FutureRevision) => future_revision(),
            ApplyError::Mvcc(KeySpaceError::KeyNotFound) => key_not_found(),
            ApplyError::Mvcc(KeySpaceError::LeaseNotFound) => lease_not_found(),
            ApplyError::Lease(LeaseError::NotFound) => lease_not_found(),
            ApplyError::Lease(LeaseError::Exists) => {
                Status::failed_precondition("etcdserver: lease already exists")
            }
            ApplyError::Lease(LeaseError::TtlTooLarge) => {
                Status::out_of_range("etcdserver: too large lease TTL")
            }
            ApplyError::Membership(error) => membership(error),
            ApplyError::Auth(error) => of(error),
            ApplyError::UnknownAlarmAction(action) => unknown_alarm_action(action),
            ApplyError::Damaged(text) => Status::data_loss(format!("etcdserver: {text}")),
            ApplyError::NotServed => {
                Status::unimplemented("etcdserver: this request is not supported yet")
            }
        }
    }
}

/// The form in which the Lock and Election services report errors of the requests they make: with
/// etcd's text, but without its code.
pub fn within_lock(error: impl Into<Status>) -> Status {
    let status = error.into();
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => status,
        _ => Status::unknown(status.message()),
    }
}

impl IntoStatus for AuthError {
    fn into_status(self) -> Status {
        let text = match self {
            // etcd has no status for this error and returns its internal text.
            AuthError::NoPasswordUser => return Status::unknown(self.to_string()),
            AuthError::RootUserNotFound => "root user does not exist",
            AuthError::RootRoleNotGranted => "root user does not have root role",
            AuthError::UserExists => "user name already exists",
            AuthError::UserEmpty => "user name is empty",
            AuthError::UserNotFound => "user name not found",
            AuthError::RoleExists => "role name already exists",
            AuthError::RoleNotFound => "role name not found",
            AuthError::RoleEmpty => "role name is empty",
            AuthError::PermissionNotGiven => "permission not given",
            AuthError::Failed => "authentication failed, invalid user ID or password",
            AuthError::PermissionDenied => "permission denied",
            AuthError::RoleNotGranted => "role is not granted to the user",
            AuthError::PermissionNotGranted => "permission is not granted to the role",
            AuthError::NotEnabled => "authentication is not enabled",
            AuthError::OldRevision => "revision of auth store is old",
            AuthError::InvalidToken => "invalid auth token",
            AuthError::InvalidManagement => "invalid auth management",
        };
        let code = match self {
            AuthError::UserEmpty
            | AuthError::RoleEmpty
            | AuthError::PermissionNotGiven
            | AuthError::Failed
            | AuthError::OldRevision
            | AuthError::InvalidManagement => Code::InvalidArgument,
            AuthError::PermissionDenied => Code::PermissionDenied,
            AuthError::InvalidToken => Code::Unauthenticated,
            _ => Code::FailedPrecondition,
        };
        Status::new(code, format!("etcdserver: {text}"))
    }
}

fn membership(error: MembershipError) -> Status {
    match error {
        MembershipError::IdRemoved | MembershipError::IdNotFound => member_not_found(),
        MembershipError::IdExists => {
            Status::failed_precondition("etcdserver: member ID already exist")
        }
        MembershipError::PeerUrlExists => peer_urls_exist(),
        MembershipError::NotLearner => member_not_learner(),
        MembershipError::TooManyLearners => {
            Status::failed_precondition("etcdserver: too many learner members in cluster")
        }
        MembershipError::LastVoter => change_rejected(ChangeRejected::NotEnoughStarted),
        error @ MembershipError::TooManyForWitness => {
            Status::failed_precondition(error.to_string())
        }
        error @ MembershipError::Malformed(_) => failed(&error),
    }
}

impl IntoStatus for MvccError {
    fn into_status(self) -> Status {
        match self {
            MvccError::Compacted => compacted(),
            MvccError::FutureRevision => future_revision(),
            MvccError::KeyNotFound => key_not_found(),
            MvccError::LeaseNotFound => lease_not_found(),
            MvccError::TooManyStates => Status::resource_exhausted(self.to_string()),
            MvccError::Store(error) => store(&error),
            other => failed(&other),
        }
    }
}

fn store(error: &StoreError) -> Status {
    match error {
        StoreError::DamagedRecord { .. } => corrupt(error),
        // The member is about to stop, and clients retry reads at another one.
        StoreError::Damaged { .. } => Status::unavailable(error.to_string()),
        other => failed(other),
    }
}

impl IntoStatus for RequestError {
    fn into_status(self) -> Status {
        let code = match self {
            RequestError::StreamSorted | RequestError::StreamFiltered => Code::Unimplemented,
            _ => Code::InvalidArgument,
        };
        Status::new(code, self.to_string())
    }
}
