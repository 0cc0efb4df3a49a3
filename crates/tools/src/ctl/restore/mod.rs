//! `restore` and `import`: write an earlier state of selected keys into a running cluster (ADR 66).
//!
//! ```text
//!   a state, an undo, an undeletion or a file ──► plan ──► guards ──► confirmation ──► apply
//! ```
//!
//! A plan is the difference between source and cluster, with the revision of each key as it was
//! seen. Writes are guarded by these revisions, so nothing is overwritten that the user has not
//! been shown. No state is kept: a repeated command finds what is left to do by comparing again.
//!
//! Deliberately absent: atomicity across transactions, which the server's limits rule out, and
//! reviving leases, whose owners believe that they are gone.

mod apply;
mod command;
mod dialog;
mod execution;
mod import;
mod kubernetes;
mod options;
mod plan;
mod quotas;
mod report;
mod state;
#[cfg(test)]
mod tests;
mod undelete;
mod undo;

pub(super) use command::COMMAND;
pub(super) use import::COMMAND as IMPORT;
