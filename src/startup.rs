//! The steps of a start, which the server takes and `etcd config check` rehearses.
//!
//! Both call the same functions, so they agree. A step fails with a [`StartupError`], from whose
//! fields `remedy` finds the setting and the fix. Nothing here knows which of the two has called.

pub(crate) mod bootstrap;
pub(crate) mod certificates;
pub(crate) mod data_dir;
pub(crate) mod data_record;
pub(crate) mod descriptors;
mod error;
pub(crate) mod log;
pub(crate) mod lone_member;
pub(crate) mod memory;
mod memory_budget;
pub(crate) mod old_peers;
pub(crate) mod old_settings;
mod refusal;
pub(crate) mod remedy;
mod running_cluster;
pub(crate) mod settings;
pub(crate) mod sockets;
mod witness;

pub(crate) use error::{DataDirError, StartupError};
pub(crate) use refusal::{Refusal, StartupStep};
