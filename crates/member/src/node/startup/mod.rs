//! Startup: turns a data directory into a running member.

pub(crate) mod bootstrap;
mod configuration;
pub(crate) mod error;
pub(crate) mod file_failure;
pub(crate) mod first_run;
pub(crate) mod forcing;
pub(crate) mod foreign_data;
pub(crate) mod lines;
pub(crate) mod log_end;
pub(crate) mod migration;
pub(crate) mod open;
pub(crate) mod pipeline;
pub(crate) mod start;
pub(crate) mod state;
pub(super) mod tasks;
