//! Callers and their rights.

use super::{Auth, AuthError, ROOT};
use etcd_base::pb::etcdserverpb::RequestHeader;

/// Who makes a request. Every proposal and every read has a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// This member itself, on behalf of the cluster. Has all rights.
    Member,
    /// A client that did not identify itself.
    Anonymous,
    /// A client identified by a token or certificate. The user may not exist.
    User {
        /// The user's name.
        name: String,
        /// The auth revision stated by the token. `None` stands for the current one.
        revision: Option<u64>,
    },
}

/// What an RPC requires of its caller, apart from permissions for the keys in the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Nothing. Tokens are ignored.
    Nothing,
    /// If there is a token, it must be valid. Permissions are checked when keys, users or roles are
    /// accessed.
    Named,
    /// Any identity.
    User,
    /// The role `root`.
    Root,
}

impl Caller {
    /// The user's name, or an empty text.
    pub fn name(&self) -> &str {
        match self {
            Self::User { name, .. } => name,
            Self::Member | Self::Anonymous => "",
        }
    }

    /// The header of a log entry proposed by this caller, without the time. `auth` is the current
    /// state of the proposing member.
    pub fn into_header(self, id: u64, auth: &Auth) -> RequestHeader {
        let (username, auth_revision) = match self {
            Self::Member if auth.is_enabled => (ROOT.to_owned(), auth.revision),
            Self::Member | Self::Anonymous => (String::new(), 0),
            Self::User { name, revision } => (name, revision.unwrap_or(auth.revision)),
        };
        RequestHeader {
            id,
            username,
            auth_revision,
            ..RequestHeader::default()
        }
    }
}

impl From<RequestHeader> for Caller {
    fn from(header: RequestHeader) -> Self {
        match (header.username, header.auth_revision) {
            (name, 0) if name.is_empty() => Self::Anonymous,
            (name, revision) => Self::User {
                name,
                revision: Some(revision),
            },
        }
    }
}

impl Auth {
    /// Checks the requirement of an RPC. Permissions for keys are checked by [`Auth::check`].
    pub fn check_right(&self, caller: &Caller, right: Right) -> Result<(), AuthError> {
        match (right, caller) {
            _ if !self.is_enabled => Ok(()),
            (Right::Nothing | Right::Named, _) | (_, Caller::Member) => Ok(()),
            (Right::User, Caller::User { .. }) => Ok(()),
            (Right::Root, Caller::User { name, .. }) if !name.is_empty() => {
                let user = self.users.get(name).ok_or(AuthError::UserNotFound)?;
                if user.is_root() {
                    Ok(())
                } else {
                    Err(AuthError::PermissionDenied)
                }
            }
            (Right::User, Caller::Anonymous) | (Right::Root, _) => Err(AuthError::UserEmpty),
        }
    }
}
