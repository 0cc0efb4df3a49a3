//! Plain text on standard output and standard error.

use std::io::Write;

use super::exit::Failure;
use etcd_base::go::escape_lines;
use etcd_base::secrets::without_secrets;
use etcd_base::terminal::TextOutput;

/// Prints a line of text to standard output.
pub fn say(line: impl std::fmt::Display) -> Result<(), Failure> {
    emit(&format!("{line}\n"))
}

/// Prints text to standard output.
pub fn emit(text: &str) -> Result<(), Failure> {
    Ok(TextOutput::print(text)?)
}

/// Prints a line of text to standard error. If that is closed, there is nowhere left to report it.
pub fn eprint(line: impl std::fmt::Display) {
    let line = line.to_string();
    let line = without_secrets(&line);
    let _ = writeln!(std::io::stderr(), "{}", escape_lines(&*line));
}
