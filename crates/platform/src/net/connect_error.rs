//! Why a connection failed, for callers whose advice depends on it.

use std::io;

use super::Address;
use crate::tls::TlsFailure;
use etcd_base::go::os_error_text;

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
        match (ConnectError::inside(error), error.kind()) {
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
    /// The server or forward proxy that cannot be reached. `None` for failures after dialling.
    pub address: Option<Address>,
    pub text: String,
}

impl ConnectError {
    pub fn new(kind: ConnectErrorKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            address: None,
            text: text.into(),
        }
    }

    /// Describes an error of this module, or of a stream that it has opened.
    pub fn of(error: &io::Error) -> Self {
        let own = Self::inside(error).cloned();
        own.unwrap_or_else(|| Self::new(ConnectErrorKind::of(error), os_error_text(error)))
    }

    fn inside(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    pub(super) fn at(self, address: Address) -> Self {
        Self {
            address: Some(address),
            ..self
        }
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
        Self::of(&error)
    }
}
