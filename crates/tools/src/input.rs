//! Standard input, line by line.
//!
//! Files come from many editors: a byte order mark is skipped, and the last line need not be
//! terminated. Line endings of Windows are left to the callers, which ignore white space at the end
//! of a line.

use std::fs::File;
use std::io::{BufRead, BufReader, Error, ErrorKind, IsTerminal, Read, Take};
use std::os::fd::AsFd;

use encoding_rs::{Encoding, UTF_8};
use etcd_base::go::parse_int;
use etcd_cli::Flags;
use etcd_client::ClientConfig;

/// The text of a request can be this many times as long as the request: `\xff` is one byte.
const INPUT_FACTOR: u64 = 4;

/// How much more of standard input one request may take.
#[derive(Clone, Copy)]
pub(crate) struct InputLimit(u64);

impl InputLimit {
    pub(crate) const DEFAULT: Self = Self(ClientConfig::REQUEST_BYTES_MAX as u64 * INPUT_FACTOR);

    pub(crate) fn of(flags: &Flags) -> Self {
        // The environment reaches the flags only when a client is created.
        let variable = std::env::var("ETCDCTL_MAX_REQUEST_BYTES").unwrap_or_default();
        let given = parse_int(&variable, 0).unwrap_or(flags.int("max-request-bytes"));
        let given = u64::try_from(given).unwrap_or(0);
        Self(given.saturating_mul(INPUT_FACTOR).max(Self::DEFAULT.0))
    }

    /// Lets `read` take no more than is left.
    pub(crate) fn read<R: Read>(
        &mut self,
        input: R,
        read: impl FnOnce(&mut Take<R>) -> std::io::Result<usize>,
    ) -> std::io::Result<()> {
        let bytes = read(&mut input.take(self.0.saturating_add(1)))?;
        self.0 = self.0.checked_sub(bytes as u64).ok_or_else(|| {
            let text = "standard input is too large for one request: split it, or raise --max-request-bytes here and on the members";
            Error::new(ErrorKind::FileTooLarge, text)
        })?;
        Ok(())
    }
}

/// Removes the byte order marks before a first line, and rejects UTF-16. Nothing is decoded: keys,
/// values and passwords are bytes.
pub(super) fn remove_byte_order_marks(line: &mut Vec<u8>) -> std::io::Result<()> {
    while let Some((encoding, mark_bytes)) = Encoding::for_bom(line) {
        if encoding != UTF_8 {
            let text = "standard input is UTF-16 text: save it as UTF-8";
            return Err(Error::new(ErrorKind::InvalidData, text));
        }
        line.drain(..mark_bytes);
    }
    Ok(())
}

/// Reads standard input line by line with its own buffer. A `put` inside a transaction that reads
/// its value from standard input therefore continues after this buffer, which is usually the end of
/// input.
pub(crate) struct Lines<R = File> {
    input: BufReader<R>,
    /// Whether the input is interactive; ending the input then aborts.
    pub is_terminal: bool,
    /// Number of lines read.
    pub count: usize,
    /// Whether a read has met the end of input. If it returned a line, that was unterminated and
    /// may have been cut off.
    pub has_ended: bool,
    pub limit: InputLimit,
}

impl Lines {
    pub(crate) fn open(limit: InputLimit) -> std::io::Result<Self> {
        let input = File::from(std::io::stdin().as_fd().try_clone_to_owned()?);
        let is_terminal = input.is_terminal();
        Ok(Self {
            limit,
            ..Self::new(input, is_terminal)
        })
    }
}

impl<R: Read> Lines<R> {
    pub(crate) fn new(input: R, is_terminal: bool) -> Self {
        Self {
            input: BufReader::with_capacity(4096, input),
            is_terminal,
            count: 0,
            has_ended: false,
            limit: InputLimit::DEFAULT,
        }
    }

    /// The next line without its line ending; `None` at the end of input.
    pub(crate) fn next_line(&mut self) -> std::io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        self.limit
            .read(&mut self.input, |it| it.read_until(b'\n', &mut line))?;
        let is_terminated = line.ends_with(b"\n");
        self.has_ended |= !is_terminated;
        if line.is_empty() {
            return Ok(None);
        }
        self.count += 1;
        if is_terminated {
            line.pop();
        }
        if self.count == 1 {
            remove_byte_order_marks(&mut line)?;
            // All lines in one would be an unintended transaction.
            if !is_terminated && line.trim_ascii_end().contains(&b'\r') {
                let text = "standard input has CR line endings (classic Mac OS): convert them to LF or CRLF";
                return Err(Error::new(ErrorKind::InvalidData, text));
            }
        }
        Ok(Some(line))
    }

    /// Whether text follows, as far as it has been read: more of it may never come.
    pub(crate) fn has_text_left(&self) -> bool {
        !self.input.buffer().trim_ascii().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_any_editor_have_the_same_lines() {
        let lines = |text: &[u8]| {
            let mut lines = Lines::new(text, false);
            let next = || lines.next_line().transpose();
            std::iter::from_fn(next).collect::<Result<Vec<_>, _>>()
        };
        let expected = vec![b"a".to_vec(), b"".to_vec(), b"b".to_vec()];
        for text in ["a\n\nb\n", "a\n\nb", "\u{feff}a\n\nb\n"] {
            assert_eq!(lines(text.as_bytes()).unwrap(), expected, "{text:?}");
        }
        for utf16 in [b"\xff\xfea\0\n\0", b"\xfe\xff\0a\0\n", b"\xff\xfe\r\0a\0"] {
            let rejected = lines(utf16).unwrap_err();
            assert!(rejected.to_string().contains("save it as UTF-8"));
        }
        // Latin-1, and a mark that is part of a key.
        let bytes = lines(b"\xef\xbb\xbfcaf\xe9\r\n\xef\xbb\xbfb").unwrap();
        assert_eq!(bytes, [b"caf\xe9\r".to_vec(), b"\xef\xbb\xbfb".to_vec()]);
        let rejected = lines(b"a\r\rb\r").unwrap_err();
        assert!(rejected.to_string().contains("line endings"));
    }
}
