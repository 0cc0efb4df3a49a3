//! The two streams between members.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamKind {
    /// MsgApp only.
    Append,
    /// All other messages.
    Message,
}

impl StreamKind {
    pub(super) fn path(self) -> &'static str {
        match self {
            Self::Append => "msgapp",
            Self::Message => "message",
        }
    }
}

impl fmt::Display for StreamKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Append => "stream MsgApp v2",
            Self::Message => "stream Message",
        })
    }
}
