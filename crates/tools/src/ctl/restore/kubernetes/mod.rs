//! The rules for keys under Kubernetes' prefix, which every command that writes them follows.
//!
//! * A watcher resumes after the last revision that it has seen, so each object gets a revision of
//!   its own.
//! * The garbage collector remembers deleted owners until it restarts, and deletes their
//!   dependents whenever it meets them. So the controllers are restarted, and held back, while
//!   objects return.
//! * Operators keep running, and create what they miss. So dependents are written first.
//! * An object that still exists keeps its status, and its controller keeps its pods.
//! * Nothing is written that Kubernetes would delete at once, or that endangers a volume.

pub(super) mod allocations;
pub(super) mod cascade;
pub(super) mod graph;
pub(super) mod guards;
pub(super) mod hold;
pub(super) mod namespace;
pub(super) mod object;
pub(super) mod order;
pub(super) mod readability;
pub(super) mod services;
pub(super) mod status;
mod volumes;
mod workloads;
