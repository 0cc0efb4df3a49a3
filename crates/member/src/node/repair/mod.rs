//! Finds disk damage and repairs it from other members (ADR 43).
//!
//! - While the member runs (`online`): damaged values are fetched (`values`), and damaged log segments are retired. `scrub` finds both.
//! - Before it starts (`offline`): a damaged database is rebuilt, and a member with a damaged log is replaced (`rebuild`).
//! - `protocol` and `serve` are the two ends of the requests between members; `state` is what outlasts a restart.

pub(crate) mod offline;
pub(crate) mod online;
pub(crate) mod protocol;
pub(crate) mod rebuild;
mod scrub;
mod serve;
pub(crate) mod state;
pub(crate) mod values;
