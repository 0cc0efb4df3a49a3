//! The error of a call that reaches a limit.

/// A limit has rejected a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("etcdserver: too many requests")]
pub struct Overloaded;

impl From<Overloaded> for tonic::Status {
    fn from(error: Overloaded) -> Self {
        // etcd's code, although probably unintended.
        Self::unknown(error.to_string())
    }
}
