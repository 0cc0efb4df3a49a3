//! Errors of client calls and their texts.
//!
//! Scripts match these texts, so they are etcd's: errors known to etcd print as their bare text,
//! any other status as `rpc error: code = … desc = …`, an expired deadline as Go's context error.

use tonic::{Code, Status};

use etcd_platform::metrics::grpc_code_name;
use etcd_platform::net::ConnectError;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// One of etcd's own errors.
    #[error("{text}")]
    Etcd { code: Code, text: String },
    /// A status that is not one of etcd's errors: from gRPC itself, a proxy, or with a text this
    /// client does not know.
    #[error("rpc error: code = {} desc = {text}", grpc_code_name(*code))]
    Rpc { code: Code, text: String },
    /// The caller's deadline expired.
    #[error("context deadline exceeded")]
    DeadlineExceeded,
    /// No server could be reached by a call without a deadline.
    #[error(
        "no connection to {endpoints} within {seconds} s: {}. Is the address right, and is etcd running there?",
        reason.as_ref().map_or("no response", |reason| &reason.text)
    )]
    Unreachable {
        endpoints: String,
        seconds: u64,
        /// Why the last attempt failed; `None`: it has not ended.
        reason: Option<ConnectError>,
    },
    /// The only attempt of a client that never reconnects has failed.
    #[error(transparent)]
    Connect(ConnectError),
    /// The caller cancelled.
    #[error("context canceled")]
    Canceled,
    #[error("etcdclient: no available endpoints")]
    NoEndpoints,
    /// A local problem: files, certificates, conflicting limits.
    #[error("{0}")]
    Local(String),
}

impl Error {
    /// Converts a status. `expired`: the caller's own deadline has passed.
    pub fn from_status(status: &Status, expired: bool) -> Self {
        match status.code() {
            code if is_known(status.message()) => Self::Etcd {
                code,
                text: status.message().to_owned(),
            },
            Code::DeadlineExceeded if expired => Self::DeadlineExceeded,
            _ => Self::rpc(status),
        }
    }

    /// A status as gRPC itself words it.
    pub fn rpc(status: &Status) -> Self {
        Self::Rpc {
            code: status.code(),
            text: status.message().to_owned(),
        }
    }

    /// Converts an error that a server reports as text, as in a cancelled watch.
    pub fn from_reason(reason: &str) -> Self {
        if is_known(reason) {
            Self::Etcd {
                code: Code::Unknown,
                text: reason.to_owned(),
            }
        } else {
            Self::Local(reason.to_owned())
        }
    }

    /// Whether this is etcd's error with exactly this text.
    pub fn is(&self, etcd_text: &str) -> bool {
        matches!(self, Self::Etcd { text, .. } if text == etcd_text)
    }

    /// Whether other credentials might be accepted.
    pub fn lacks_credentials(&self) -> bool {
        use text::*;
        let rejections = [
            AUTH_FAILED,
            AUTH_OLD_REVISION,
            INVALID_AUTH_TOKEN,
            PERMISSION_DENIED,
            USER_EMPTY,
        ];
        rejections.iter().any(|text| self.is(text))
    }
}

fn is_known(text: &str) -> bool {
    text.starts_with("etcdserver: ") && KNOWN.contains(&text)
}

/// Error texts the client itself reacts to.
pub mod text {
    pub const AUTH_FAILED: &str = "etcdserver: authentication failed, invalid user ID or password";
    pub const AUTH_NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
    pub(crate) const AUTH_OLD_REVISION: &str = "etcdserver: revision of auth store is old";
    pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
    pub const FUTURE_REVISION: &str = "etcdserver: mvcc: required revision is a future revision";
    pub const INVALID_AUTH_TOKEN: &str = "etcdserver: invalid auth token";
    pub const LEARNER_NOT_READY: &str =
        "etcdserver: can only promote a learner member which is in sync with leader";
    pub const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
    pub const NOT_SUPPORTED_FOR_LEARNER: &str = "etcdserver: rpc not supported for learner";
    pub const NO_LEADER: &str = "etcdserver: no leader";
    pub const PERMISSION_DENIED: &str = "etcdserver: permission denied";
    pub const ROOT_ROLE_NOT_EXIST: &str = "etcdserver: root user does not have root role";
    pub const USER_EMPTY: &str = "etcdserver: user name is empty";
}

/// Errors that etcd's client prints as bare text; all others keep their `rpc error:` prefix.
const KNOWN: &[&str] = &[
    "etcdserver: key is not provided",
    "etcdserver: key not found",
    "etcdserver: value is provided",
    "etcdserver: lease is provided",
    "etcdserver: too many operations in txn request",
    "etcdserver: duplicate key given in txn request",
    "etcdserver: invalid sort option",
    text::COMPACTED,
    text::FUTURE_REVISION,
    "etcdserver: mvcc: database space exceeded",
    text::LEASE_NOT_FOUND,
    "etcdserver: lease already exists",
    "etcdserver: too large lease TTL",
    "etcdserver: member ID already exist",
    "etcdserver: Peer URLs already exists",
    "etcdserver: re-configuration failed due to not enough started members",
    "etcdserver: given member URLs are invalid",
    "etcdserver: member not found",
    "etcdserver: can only promote a learner member",
    text::LEARNER_NOT_READY,
    "etcdserver: too many learner members in cluster",
    "etcdserver: cluster ID mismatch",
    "etcdserver: request is too large",
    "etcdserver: too many requests",
    "etcdserver: root user does not exist",
    text::ROOT_ROLE_NOT_EXIST,
    "etcdserver: user name already exists",
    text::USER_EMPTY,
    "etcdserver: user name not found",
    "etcdserver: role name already exists",
    "etcdserver: role name not found",
    "etcdserver: role name is empty",
    text::AUTH_FAILED,
    text::PERMISSION_DENIED,
    "etcdserver: role is not granted to the user",
    "etcdserver: permission is not granted to the role",
    text::AUTH_NOT_ENABLED,
    text::INVALID_AUTH_TOKEN,
    "etcdserver: invalid auth management",
    text::AUTH_OLD_REVISION,
    text::NO_LEADER,
    "etcdserver: not leader",
    "etcdserver: leader changed",
    "etcdserver: not capable",
    "etcdserver: server stopped",
    "etcdserver: request timed out",
    "etcdserver: request timed out, possibly due to previous leader failure",
    "etcdserver: request timed out, possibly due to connection lost",
    "etcdserver: unhealthy cluster",
    "etcdserver: corrupt cluster",
    text::NOT_SUPPORTED_FOR_LEARNER,
    "etcdserver: bad leader transferee",
    "etcdserver: cluster version not found during downgrade",
    "etcdserver: wrong downgrade target version format",
    "etcdserver: invalid downgrade target version",
    "etcdserver: cluster has a downgrade job in progress",
    "etcdserver: no inflight downgrade job",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_texts_print_bare_others_with_their_code() {
        let known = Status::not_found("etcdserver: requested lease not found");
        assert_eq!(
            Error::from_status(&known, false).to_string(),
            text::LEASE_NOT_FOUND
        );
        let unknown = Status::cancelled("etcdserver: unknown method");
        assert_eq!(
            Error::from_status(&unknown, false).to_string(),
            "rpc error: code = Canceled desc = etcdserver: unknown method"
        );
    }

    #[test]
    fn deadline_exceeded_is_reported_only_after_the_callers_deadline() {
        let status = Status::deadline_exceeded("context deadline exceeded");
        assert_eq!(Error::from_status(&status, true), Error::DeadlineExceeded);
        assert_eq!(
            Error::from_status(&status, false).to_string(),
            "rpc error: code = DeadlineExceeded desc = context deadline exceeded"
        );
    }
}
