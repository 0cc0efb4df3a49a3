//! The commands that add, remove, repair or stop a member.

mod callers;
pub(crate) mod init;
pub(crate) mod invite;
pub(crate) mod join;
pub(crate) mod leave;
pub(crate) mod repair;
mod repair_host;
pub(crate) mod witness;
