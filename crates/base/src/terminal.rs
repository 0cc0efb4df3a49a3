//! Output that people read, and that may contain other people's text.

use std::io::{self, BufWriter, IsTerminal, StdoutLock, Write};

use crate::go::escape_lines;

/// A longer cell sticks out of its column, so that it does not lengthen all other rows.
const COLUMN_CHARS_MAX: usize = 1000;

/// The width of a column of a table.
pub fn column_width<'a>(cells: impl Iterator<Item = &'a str>) -> usize {
    let widths = cells.map(|cell| cell.chars().take(COLUMN_CHARS_MAX).count());
    widths.max().unwrap_or_default()
}

/// Buffered standard output. Scripts get the exact bytes, and a terminal gets [`escape_lines`] of
/// each write.
pub struct TextOutput {
    out: BufWriter<StdoutLock<'static>>,
    is_terminal: bool,
}

impl TextOutput {
    pub fn lock() -> Self {
        Self {
            is_terminal: io::stdout().is_terminal(),
            out: BufWriter::with_capacity(64 << 10, io::stdout().lock()),
        }
    }

    /// Writes and flushes a text.
    pub fn print(text: &str) -> io::Result<()> {
        let mut out = Self::lock();
        out.write_all(text.as_bytes())?;
        out.flush()
    }

    /// For binary formats, and for text with the program's own control sequences.
    pub fn unescaped(&mut self) -> &mut dyn Write {
        &mut self.out
    }
}

impl Write for TextOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_terminal {
            self.out.write_all(escape_lines(bytes).as_bytes())?;
            // The next line may take long.
            if bytes.ends_with(b"\n") {
                self.out.flush()?;
            }
        } else {
            self.out.write_all(bytes)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
