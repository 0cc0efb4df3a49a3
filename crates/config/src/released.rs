//! Items that only the callers of earlier releases use.

use std::io;

use crate::exit::{EXIT_CONFIG, EXIT_FAILURE};

/// The exit status that 0.3.0 chose for an error about a configured path.
pub fn exit_code_of(error: io::ErrorKind) -> u8 {
    match error {
        io::ErrorKind::NotFound
        | io::ErrorKind::PermissionDenied
        | io::ErrorKind::NotADirectory
        | io::ErrorKind::IsADirectory
        | io::ErrorKind::InvalidFilename
        | io::ErrorKind::InvalidInput => EXIT_CONFIG,
        _ => EXIT_FAILURE,
    }
}
