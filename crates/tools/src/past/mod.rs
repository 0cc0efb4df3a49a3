//! Earlier states and changes of keys, from the cluster's own history, a snapshot file or an
//! archive. `history`, `get`, `export`, `restore` and `etcdutl log` all read them here (ADR 66).

mod cluster;
mod coverage;
mod flags;
mod lookup;
mod pager;
mod registry;
mod selection;
mod source;
mod watched;

pub(crate) use cluster::{
    Connected, Readable, Writable, exceeds_prefix_quota, is_too_large, is_transient,
};
pub(crate) use coverage::{
    describe, describe_period, exact_time, operation, require_whole, shown_time,
};
pub(crate) use flags::{
    Location, REGISTRY, SNAPSHOT, moment, non_empty, period, period_end, point, registry,
};
pub(crate) use pager::Pager;
pub(crate) use registry::{ObjectPath, Registry};
pub(crate) use selection::{Selection, Selector};
pub(crate) use source::{Interruption, PastSource, StateOrigin, scratch};
