//! The output and exit status of a process that does not run a member.

use std::{fmt, io};

use etcd_platform::logging::Line;

/// The process failed; a restart may help.
pub const EXIT_FAILURE: u8 = 1;
/// Invalid command line.
pub const EXIT_USAGE: u8 = 2;
/// Invalid configuration; a restart does not help (`EX_CONFIG`).
pub const EXIT_CONFIG: u8 = 78;

/// The exit status for an I/O error on a file or directory named by an option. Only errors that would recur at every
/// start count as configuration errors: a full disk or a missing mount may be gone by then.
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

/// Output and exit status of a process that does not run a member.
#[derive(Debug, Default)]
pub struct Done {
    pub stdout: String,
    /// For standard error, before any log line.
    pub stderr: String,
    /// Log lines, written in the default format.
    pub lines: Vec<Line>,
    /// Why the process does not run a member, for the status of its unit.
    pub status: String,
    pub exit_code: u8,
}

impl Done {
    pub(super) fn printed(stdout: String) -> Self {
        Self {
            stdout,
            ..Self::default()
        }
    }

    pub fn failed(exit_code: u8, reason: impl fmt::Display) -> Self {
        Self {
            stderr: format!("{reason}\n"),
            status: reason
                .to_string()
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned(),
            exit_code,
            ..Self::default()
        }
    }
}
