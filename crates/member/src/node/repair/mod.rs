//! Finds disk corruption and repairs it from other members (ADR 43). Only a checksum error, a
//! format error, or a repeated `EIO` on one block counts as corruption.
//!
//! - While the member runs (`online`): corrupt values are fetched (`values`), and corrupt log
//!   segments are retired. `scrub` finds both.
//! - Before it starts (`offline`): a corrupt database is rebuilt, and a member with a corrupt log
//!   is replaced (`rebuild`).
//! - `protocol` and `serve` are the two ends of the requests between members; `state` is what
//!   outlasts a restart.

pub(crate) mod offline;
pub(crate) mod online;
pub(crate) mod protocol;
pub(crate) mod rebuild;
mod scrub;
pub(crate) mod serve;
pub(crate) mod state;
mod unreadable;
pub(crate) mod values;
