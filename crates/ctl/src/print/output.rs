//! The output writer and its errors.

use std::io::Write;

/// Why a response could not be printed.
pub enum Trouble {
    /// The response does not support the format.
    Unsupported,
    /// Writing to standard output failed.
    Output(std::io::Error),
    /// The server's response is malformed.
    Malformed(prost::DecodeError),
}

impl From<prost::DecodeError> for Trouble {
    fn from(error: prost::DecodeError) -> Self {
        Self::Malformed(error)
    }
}

impl From<std::io::Error> for Trouble {
    fn from(error: std::io::Error) -> Self {
        Self::Output(error)
    }
}

pub type Printed = Result<(), Trouble>;

pub type Out<'a> = &'a mut dyn Write;
