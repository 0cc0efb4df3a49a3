//! A member's fencing token, which keeps copies of its data away from the witness: a clone, or a
//! disk that was rolled back.
//!
//! The token is random. The member has it both on its disk and in the store, and replaces it
//! regularly by compare-and-swap. Of two copies, only the one that replaces it first keeps a valid
//! one. A new token is saved before it is written to the store, so that neither a crash nor a write
//! with an unknown outcome loses it.
//!
//! Two fenced members continue as a pair. Until both know that they are fenced, they elect no
//! leader while the store is unreachable.

/// What `etcd cluster recover` stores in place of a token.
pub const REVOKED_TOKEN: &str = "revoked";

/// The tokens on a member's disk. The default is that of a member that has never used the witness.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tokens {
    /// `None`: the store may have none yet.
    pub current: Option<String>,
    /// Empty: none has been saved.
    pub next: String,
}

/// Why a member must not use the witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TokenLost {
    Missing,
    Revoked,
    /// The stored token is another copy's, or an outdated one.
    Superseded,
}

impl TokenLost {
    /// Whether another process may be acknowledging writes. A copy cannot use a missing fencing
    /// token either.
    pub fn is_fencing(self) -> bool {
        self != Self::Missing
    }
}

impl Tokens {
    /// Compares with the stored token, and returns the tokens with that as the current one.
    pub fn verified(self, stored: Option<&str>) -> Result<Self, TokenLost> {
        match stored {
            None if self.current.is_none() => Ok(self),
            None => Err(TokenLost::Missing),
            Some(REVOKED_TOKEN) => Err(TokenLost::Revoked),
            Some(token) if self.current.as_deref() == Some(token) || self.next == token => {
                let current = Some(token.to_owned());
                Ok(Self { current, ..self })
            }
            Some(_) => Err(TokenLost::Superseded),
        }
    }

    /// Whether a renewal must save a new token first. Otherwise it repeats `next`, of which an
    /// earlier write may still arrive.
    pub fn needs_next(&self) -> bool {
        self.next.is_empty() || self.current.as_ref() == Some(&self.next)
    }
}
