//! Diagnosis of a cluster, for `etcdctl doctor` and the console.
//!
//! [`rules`] turns [`facts`] into findings, each a `Diagnostic`, without I/O, so each rule can be
//! tested without a cluster. [`reported`] applies the rules to what members report about
//! themselves.

#![forbid(unsafe_code)]

mod backups;
mod certificate;
mod collector;
mod disks;
mod facts;
mod hosts;
mod keys;
mod learners;
mod managed;
mod peers;
pub mod prometheus;
mod quorum;
mod reported;
mod rules;
mod settings;
mod setup;
mod storage;
mod tenants;
mod upkeep;
mod witness;

pub use backups::CONTINUOUS_MILLISECONDS_MAX;
pub use certificate::Certificate;
pub use facts::{EndpointFacts, Facts, is_nearly_full, named_with_size, seconds_now};
pub use peers::peers_to_probe;
pub use quorum::{StopVerdict, is_cut, judge_stop, member_label};
pub use reported::{endpoint_facts, fsync_seconds, judge};
pub use rules::diagnose;
pub use setup::is_peer_port;
pub use witness::has_standby_witness;
