//! The errors of this crate. None contains a key or a secret.

use std::io;
use std::path::Path;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{action} {path}: {source}")]
    File {
        action: &'static str,
        path: String,
        source: io::Error,
    },
    /// No agent responded.
    #[error("{0}")]
    Unreachable(String),
    /// The other hosts no longer accept this one.
    #[error(
        "this host has been removed from the cluster: run etcd cluster leave --force here, or etcd cluster repair if its /etc was restored from a backup"
    )]
    Removed,
    /// An input, a stored file or a request is not acceptable.
    #[error("{0}")]
    Invalid(String),
    #[error("cannot create a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
}

impl Error {
    /// For `map_err` on a file operation.
    pub fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.display().to_string();
        move |source| Self::File {
            action,
            path,
            source,
        }
    }

    pub(crate) fn invalid(text: impl ToString) -> Self {
        Self::Invalid(text.to_string())
    }
}
