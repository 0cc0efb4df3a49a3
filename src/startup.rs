//! The steps of a start, which the server takes and `etcd config check` rehearses.

pub(crate) mod bootstrap;
pub(crate) mod data_record;
pub(crate) mod lone_member;
pub(crate) mod memory;
pub(crate) mod memory_budget;
pub(crate) mod old_peers;
pub(crate) mod old_settings;
pub(crate) mod remedy;
pub(crate) mod running_cluster;
pub(crate) mod settings;
pub(crate) mod witness;
