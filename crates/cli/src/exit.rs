//! Exit codes and failures of commands.

use etcd_client as client;

pub mod code {
    /// Any failure without a code of its own.
    pub const ERROR: u8 = 1;
    /// The client could not be created, or the connection failed.
    pub const BAD_CONNECTION: u8 = 2;
    /// Invalid data on standard input.
    pub const INVALID_INPUT: u8 = 3;
    /// An unsupported value of a known flag.
    pub const BAD_FEATURE: u8 = 4;
    /// Cancelled by the server.
    pub const INTERRUPTED: u8 = 5;
    pub const BAD_ARGS: u8 = 128;
}

/// The failure of a command: its exit code and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub code: u8,
    /// Printed after `Error: ` on stderr; `None` if the command has already printed everything.
    pub message: Option<String>,
}

impl Failure {
    pub fn new(code: u8, message: impl std::fmt::Display) -> Self {
        Self {
            code,
            message: Some(message.to_string()),
        }
    }

    /// A failure without a code of its own.
    pub fn error(message: impl std::fmt::Display) -> Self {
        Self::new(code::ERROR, message)
    }

    pub fn args(message: impl std::fmt::Display) -> Self {
        Self::new(code::BAD_ARGS, message)
    }

    /// A failure that has already been reported.
    pub fn silent(code: u8) -> Self {
        Self {
            code,
            message: None,
        }
    }
}

/// The result of a command that has reported its failures itself.
pub fn reported(succeeded: bool) -> Result<(), Failure> {
    if succeeded {
        Ok(())
    } else {
        Err(Failure::silent(code::ERROR))
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        Self::new(code::ERROR, error)
    }
}

impl From<std::io::Error> for Failure {
    /// Writing to standard output failed because its reader is gone, as with SIGPIPE.
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::BrokenPipe => Self::silent(128 + 13),
            _ => Self::new(code::ERROR, error),
        }
    }
}
