//! The output writer and its errors.

use std::io::Write;

/// Why a response could not be printed.
pub(crate) enum PrintError {
    /// The response does not support the format.
    Unsupported,
    /// Writing to standard output failed.
    Output(std::io::Error),
    /// The server's response is malformed.
    Malformed(prost::DecodeError),
}

impl From<prost::DecodeError> for PrintError {
    fn from(error: prost::DecodeError) -> Self {
        Self::Malformed(error)
    }
}

impl From<std::io::Error> for PrintError {
    fn from(error: std::io::Error) -> Self {
        Self::Output(error)
    }
}

pub(crate) type Printed = Result<(), PrintError>;

pub(crate) type Out<'a> = &'a mut dyn Write;
