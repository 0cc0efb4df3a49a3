//! Plain text on standard output and standard error.

use std::io::Write;

use super::exit::Failure;
use etcd_base::secrets::without_secrets;

/// Prints a line of text to standard output.
pub fn say(line: impl std::fmt::Display) -> Result<(), Failure> {
    Ok(writeln!(std::io::stdout(), "{line}")?)
}

/// Prints text to standard output.
pub fn emit(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes())?;
    Ok(out.flush()?)
}

/// Prints a line of text to standard error. If that is closed, there is nowhere left to report it.
pub fn eprint(line: impl std::fmt::Display) {
    let line = line.to_string();
    let _ = writeln!(std::io::stderr(), "{}", without_secrets(&line));
}
