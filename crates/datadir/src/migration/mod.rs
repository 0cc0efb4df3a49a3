//! Migrates the data of upstream etcd 3.4 to 3.7, and converts it back for a rollback.
//!
//! An upstream member is a log, in the format that this server uses too, and a database that
//! contains the effects of the log's entries up to some point. So only the database has to be
//! converted: this server then continues with the same log as the same member, and other members
//! notice nothing.
//!
//! - [`read()`] finds out what a directory holds, without changing anything: an [`UpstreamMember`],
//!   or a [`Rejection`] that says what to do. It copes with whatever state etcd was left in.
//! - `members` decides who belongs to the cluster. Neither of etcd's two lists is right in all
//!   versions.
//! - [`UpstreamMember::import`] builds this server's database from it.
//! - [`write()`] converts in the opposite direction.
//! - [`snap_file`] reads and writes etcd's `.snap` files.
//! - [`summarize`] reads the membership from those files and the log, also of a member of this
//!   server.
//!
//! Deliberately absent: keys of the v2 API. Data that has any is rejected, unless the operator
//! agrees to lose them.

mod members;
mod read;
mod received;
mod rejection;
pub mod snap_file;
mod summary;
mod v2_keys;
mod write;

pub use read::{Found, UpstreamMember, lock, read};
pub use received::{member_corrections, received_v2_keys};
pub use rejection::Rejection;
pub use summary::{
    StoredMember, has_every_entry, may_have_client_data, may_have_keys, summarize,
    summarize_database,
};
pub use v2_keys::V2Keys;
pub use write::{ExportError, FIRST_NOTED, NEWEST, OLDEST, stored_membership, write};
