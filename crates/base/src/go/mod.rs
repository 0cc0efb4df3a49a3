//! Go's conventions: how it parses and formats numbers, durations, quoted strings and system
//! errors.
//!
//! etcd's users write values for Go's `flag` and `strconv` packages (`1_000`, `0x10`, `TRUE`,
//! `1m30s`) and read Go's texts in logs, metrics and errors. No crate implements these rules.

use std::io;
use std::path::Path;

mod csv;
mod duration;
mod number;
mod quote;
mod size;

pub use csv::{UnbalancedQuote, parse_csv};
pub use duration::{DurationError, GoDuration, parse_duration, parse_duration_with_days};
pub use number::{NumberError, parse_bool, parse_int, parse_uint, push_float};
pub use quote::{escape, escape_controls, escape_lines, quote, unquote_prefix};
pub use size::HumanBytes;

/// The text of a system error in lower case without its number, for example
/// `no such file or directory`.
pub fn os_error_text(error: &io::Error) -> String {
    let text = error.to_string();
    let Some((text, _)) = error.raw_os_error().and(text.split_once(" (os error")) else {
        return text;
    };
    let mut letters = text.chars();
    let first = letters.next().into_iter().flat_map(char::to_lowercase);
    first.chain(letters).collect()
}

/// An error of a file operation, for example `open x: no such file or directory`.
pub fn path_error(operation: &str, path: &Path, error: &io::Error) -> String {
    format!("{operation} {}: {}", path.display(), os_error_text(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_errors_match_go() {
        let error = io::Error::from_raw_os_error(libc::ENOENT);
        assert_eq!(os_error_text(&error), "no such file or directory");
        let error = io::Error::from_raw_os_error(libc::EIO);
        assert_eq!(os_error_text(&error), "input/output error");
        assert_eq!(os_error_text(&io::Error::other("No room")), "No room");
    }
}
