//! Why a connection failed, for callers whose advice depends on it.

use std::io;

use crate::tls::TlsFailure;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectErrorKind {
    /// Nothing listens at the address.
    Refused,
    /// The caller has given up waiting for the host.
    NoResponse,
    /// The name cannot be resolved.
    UnknownHost,
    Tls(TlsFailure),
    /// The server closed the connection without a response.
    Closed,
    Other,
}

impl ConnectErrorKind {
    pub fn of(error: &io::Error) -> Self {
        let inner = error
            .get_ref()
            .and_then(|it| it.downcast_ref::<ConnectError>());
        match (inner, error.kind()) {
            (Some(inner), _) => inner.kind,
            (None, io::ErrorKind::ConnectionRefused) => Self::Refused,
            (None, io::ErrorKind::UnexpectedEof) => Self::Closed,
            (None, _) => TlsFailure::of(error).map_or(Self::Other, Self::Tls),
        }
    }
}

/// A failed connection. The [`io::Error`]s of this module carry one, because their own kinds are
/// too coarse.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct ConnectError {
    pub kind: ConnectErrorKind,
    pub text: String,
}

impl ConnectError {
    pub fn new(kind: ConnectErrorKind, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { kind, text }
    }

    pub fn other(text: impl Into<String>) -> Self {
        Self::new(ConnectErrorKind::Other, text)
    }

    pub fn no_response() -> Self {
        Self::new(
            ConnectErrorKind::NoResponse,
            "no answer to the connection attempt",
        )
    }
}

impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> Self {
        Self::new(ConnectErrorKind::of(&error), error.to_string())
    }
}
