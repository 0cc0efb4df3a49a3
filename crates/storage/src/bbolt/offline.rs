//! Marks a snapshot that was made from a stopped member's files, and so may not be a state of its cluster (ADR 43).
//!
//! The marker is in the padding of the second meta page. No hash of rows covers it, and bbolt's first commit overwrites it.

use super::page::{HEADER_BYTES, META_BYTES, PAGE_BYTES};
use super::{BboltError, File};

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

    /// `None` for all other files, and for those of earlier releases.
    pub fn of(file: &File) -> Result<Option<Self>, BboltError> {
        let mut found = [0; 16];
        file.read(&mut found, MARKER_AT as u64)?;
        Ok([Self::Replayed, Self::Rescued]
            .into_iter()
            .find(|it| *it.marker() == found))
    }
}
