//! The output and exit status of a process that does not run a member.

use std::fmt;

use etcd_platform::logging::Line;

/// The process failed; a restart may help.
pub const EXIT_FAILURE: u8 = 1;
/// Invalid command line.
pub const EXIT_USAGE: u8 = 2;
/// Invalid configuration; a restart does not help (`EX_CONFIG`).
pub const EXIT_CONFIG: u8 = 78;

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
