//! Marks a snapshot that was made from a stopped member's files, and so may not be a state of its
//! cluster (ADR 43).
//!
//! The marker is in the padding of the second meta page. No hash of rows covers it, and bbolt's
//! first commit overwrites it.

use super::page::{HEADER_BYTES, META_BYTES, PAGE_BYTES};

/// Offset of the marker in the file.
pub(super) const MARKER_AT: usize = PAGE_BYTES + HEADER_BYTES + META_BYTES;

/// How an offline snapshot was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offline {
    /// By replaying a log, whose last entries may be uncommitted.
    Replayed,
    /// From a corrupt database, so that it may lack data too.
    Rescued,
}

impl Offline {
    pub(super) fn marker(self) -> &'static [u8; 16] {
        match self {
            Self::Replayed => b"offline:replayed",
            Self::Rescued => b"offline:rescued ",
        }
    }
}
