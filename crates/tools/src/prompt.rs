//! Password prompts: the prompt on standard output, the password from standard input without echo.
//!
//! If standard input is not a terminal, etcd reads a line from it and reports (through `stty`) that
//! it could not disable the echo.

use super::input::remove_byte_order_marks;
use super::print::{emit, eprint};
use etcd_cli::exit::Failure;
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;

/// A password has at most 72 bytes.
const ANSWER_BYTES_MAX: usize = 64 << 10;

pub(crate) fn password(question: &str) -> Result<Vec<u8>, Failure> {
    emit(question)?;
    let response = without_echo(read_line);
    emit("\n")?;
    response.map_err(Failure::error)
}

/// Runs `read` with the terminal's echo disabled.
fn without_echo<T>(read: impl FnOnce() -> T) -> T {
    let input = std::io::stdin();
    let not_a_terminal = || {
        eprint(format_args!(
            "stty: 'standard input': Inappropriate ioctl for device"
        ))
    };
    let Ok(before) = tcgetattr(&input) else {
        not_a_terminal();
        let response = read();
        not_a_terminal();
        return response;
    };
    let mut silent = before.clone();
    silent.local_flags.remove(LocalFlags::ECHO);
    // If this fails, the password is visible; not prompting would be worse.
    let _ = tcsetattr(&input, SetArg::TCSANOW, &silent);
    let response = read();
    let _ = tcsetattr(&input, SetArg::TCSANOW, &before);
    response
}

/// Reads one line byte by byte and without a buffer, so that the rest of the input remains for the
/// next prompt, even if that is one of another process: scripts can be given all passwords at once.
pub(crate) fn read_line() -> std::io::Result<Vec<u8>> {
    let mut line = Vec::new();
    let mut byte = [0];
    let mut input = File::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    while read_byte(&mut input, &mut byte)? && byte[0] != b'\n' {
        if line.len() == ANSWER_BYTES_MAX {
            return Err(std::io::Error::other(format!(
                "a line of standard input is longer than {ANSWER_BYTES_MAX} bytes: check the input"
            )));
        }
        line.push(byte[0]);
    }
    remove_byte_order_marks(&mut line)?;
    // A file saved on Windows ends its lines with a carriage return.
    while line.ends_with(b"\r") {
        line.pop();
    }
    Ok(line)
}

fn read_byte(input: &mut impl Read, byte: &mut [u8; 1]) -> std::io::Result<bool> {
    loop {
        match input.read(byte) {
            Ok(count) => return Ok(count == 1),
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
