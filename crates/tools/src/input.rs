//! Standard input, line by line.
//!
//! Files come from many editors: a byte order mark is skipped, and the last line need not be
//! terminated. Line endings of Windows are left to the callers, which ignore white space at the end
//! of a line.

use std::fs::File;
use std::io::{BufRead, BufReader, Error, ErrorKind, IsTerminal, Read};
use std::os::fd::AsFd;

pub(super) const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
const UTF_16_MARKS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

/// Rejects text that begins as UTF-16.
pub(super) fn require_utf8(text: &[u8]) -> std::io::Result<()> {
    if UTF_16_MARKS.iter().any(|mark| text.starts_with(mark)) {
        let text = "standard input is UTF-16 text: save it as UTF-8";
        Err(Error::new(ErrorKind::InvalidData, text))
    } else {
        Ok(())
    }
}

/// Reads standard input line by line with its own buffer. A `put` inside a transaction that reads
/// its value from standard input therefore continues after this buffer, which is usually the end of
/// input.
pub struct Lines<R = File> {
    input: BufReader<R>,
    /// Whether the input is interactive; ending the input then aborts.
    pub is_terminal: bool,
    /// Number of lines read.
    pub count: usize,
    /// Whether a read has met the end of input. If it returned a line, that was unterminated and
    /// may have been cut off.
    pub has_ended: bool,
}

impl Lines {
    pub fn open() -> std::io::Result<Self> {
        let input = File::from(std::io::stdin().as_fd().try_clone_to_owned()?);
        let is_terminal = input.is_terminal();
        Ok(Self::new(input, is_terminal))
    }
}

impl<R: Read> Lines<R> {
    pub fn new(input: R, is_terminal: bool) -> Self {
        Self {
            input: BufReader::with_capacity(4096, input),
            is_terminal,
            count: 0,
            has_ended: false,
        }
    }

    /// The next line without its line ending; `None` at the end of input.
    pub fn next_line(&mut self) -> std::io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        self.input.read_until(b'\n', &mut line)?;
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
            // All lines in one would be an unintended transaction.
            if !is_terminated && line.trim_ascii_end().contains(&b'\r') {
                let text = "standard input has CR line endings (classic Mac OS): convert them to LF or CRLF";
                return Err(Error::new(ErrorKind::InvalidData, text));
            }
            require_utf8(&line)?;
            if line.starts_with(BYTE_ORDER_MARK) {
                line.drain(..BYTE_ORDER_MARK.len());
            }
        }
        Ok(Some(line))
    }

    /// Whether text follows, as far as it has been read: more of it may never come.
    pub fn has_text_left(&self) -> bool {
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
        let rejected = lines(b"\xff\xfea\0\n\0").unwrap_err();
        assert!(rejected.to_string().contains("save it as UTF-8"));
        let rejected = lines(b"a\r\rb\r").unwrap_err();
        assert!(rejected.to_string().contains("line endings"));
    }
}
