//! Archives: snapshots and the log behind them, from which the state of any moment can be restored.
//!
//! ```text
//!   etcdctl snapshot archive ── name, log_file ──► Place ── directory, or bucket ── http
//!                                                    │
//!   etcdutl snapshot restore --from ◄── Replay ◄── reader ── Catalog (which files, judged by their names)
//! ```
//!
//! Files are written once, as a whole, and never changed. Snapshots are in etcd's format, and log files have the entries as they
//! are in the log, so [`machine::Machine`](crate::machine::Machine) itself restores what lies between two snapshots. Several
//! archivers may write to one place: their files overlap, and any that have the next entry will do.
//!
//! Deliberately absent: a list of files that would have to be kept up to date, and encryption, which file systems have.

mod catalog;
mod log_file;
mod moment;
mod name;
mod place;
mod reader;
mod replay;
mod retention;
mod snapshot;
#[allow(dead_code, unused_imports)]
pub mod storage;

pub use catalog::{Catalog, Chain, Moment, Stretch, local};
pub use log_file::{ArchivedEntry, pack, unpack};
pub use moment::parse as parse_time;
pub use name::{ChainId, LogName, Name, SnapshotName};
pub use place::Place;
pub use reader::{Piece, read};
pub use replay::Replay;
pub use retention::Retention;
pub use snapshot::{index_and_revision, last_revision};
pub use storage::scratch_in;
