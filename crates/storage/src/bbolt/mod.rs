//! The bbolt file format, which etcd uses for its database and for snapshots.
//!
//! A file is a sequence of pages, 4 KiB each by default. The first two are *meta* pages that point
//! to the root; the rest are B+tree pages: leaves with keys and values, branches with the first key
//! and page number of each child. The root tree maps bucket names to buckets. Each bucket is a tree
//! of its own or, if small, a single page stored inline as the value under its name. Numbers are
//! little-endian (strictly speaking native, but nobody runs etcd on big-endian machines).
//!
//! - [`File`] reads any such file, from disk or memory, one page at a time. It trusts nothing:
//!   whatever the bytes, it returns rows in ascending order or an error that names page and offset.
//! - [`Layout`] plans a file, so that its exact size is known before the first byte is sent, and
//!   writes it in one pass without seeking. It reads a [`RowSource`] twice: first the sizes, then
//!   the rows. A [`Builder`] does the same in steps, for callers that must not block.
//! - [`defragmented_bytes`] estimates the size of the same rows in etcd's own, less dense layout.
//! - [`verify_sha256`] checks the checksum that follows the pages of a snapshot.
//! - [`write_beside`] writes a file next to the one that it replaces.
//!
//! Deliberately absent: modifying a file, nested buckets, the freelist (etcd does not persist one
//! either).

mod atomic_file;
mod buckets;
mod defragmented;
mod error;
mod file;
mod layout;
mod offline;
mod page;
mod read_ahead;
mod rows;
mod sha256;
#[cfg(test)]
mod tests;

pub use atomic_file::{write_beside, write_offline_snapshot_beside, write_snapshot_beside};
pub use buckets::Bucket;
pub use defragmented::defragmented_bytes;
pub use error::{BboltError, WriteError};
pub use file::File;
pub use layout::{Builder, Layout, RowSource, RowTooLarge, RowVisitor, SizeVisitor};
pub use offline::Offline;
pub use page::KEY_BYTES_MAX;
pub(crate) use page::has_magic;
pub use rows::Rows;
pub use sha256::{SHA256_BYTES, Sha256Mismatch, has_sha256, verify_sha256};
