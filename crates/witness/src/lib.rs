//! A witness: a third Raft voter that is one small object in a store, changed only by
//! compare-and-swap (ADR 46).
//!
//! [`Record`] is that object, with the rules for changing it. [`WitnessProxy`] is each member's
//! stand-in for the voter: it decides which request to send to the store, and what the member may
//! take the witness to have said. [`Tokens`] keep copies of a member away from the witness.
//!
//! All are plain values without a clock or I/O, so that `tests` checks this very code exhaustively.

#![forbid(unsafe_code)]

mod fencing_token;
mod id;
mod proxy;
mod record;
#[cfg(test)]
mod tests;

pub use fencing_token::{REVOKED_TOKEN, TokenLost, Tokens};
pub use id::{is_witness, witness_id};
pub use proxy::{
    Hearing, MemberView, MessageKind, Standing, StoreRequest, StoreResponse, TokenState,
    WitnessProxy,
};
pub use record::{EntryId, Record, VoteRejected};
