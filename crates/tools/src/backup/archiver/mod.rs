//! Runs the archiver of `etcd_archive` on this host, with real members, files and signals.

mod calls;
mod connection;
mod error;
mod host;
mod metrics;
mod running;
mod upstream;

pub(crate) use error::ArchiverError;
pub use host::ARCHIVED_STATUS;
pub use metrics::metrics_address;
pub(crate) use running::{ArchiverOptions, ArchiverSignals, archive};
pub use upstream::check_upstream;
