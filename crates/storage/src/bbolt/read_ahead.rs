//! Read-ahead for consecutive pages: a tree traversal usually continues with the next page of the
//! file.

/// Minimum and maximum read-ahead after sequential page reads.
const AHEAD_BYTES_MIN: usize = 16 << 10;
const AHEAD_BYTES_MAX: usize = 256 << 10;

/// Pages that were read ahead.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    offset: u64,
    content: Vec<u8>,
    /// The size of the next read-ahead. 0: pages are read one by one.
    bytes: usize,
}

impl ReadAhead {
    /// Fills `buffer` up to the end of the file, from which `read` reads.
    pub(super) fn read<E>(
        &mut self,
        buffer: &mut [u8],
        offset: u64,
        read: impl FnOnce(&mut [u8], u64) -> Result<usize, E>,
    ) -> Result<usize, E> {
        if let Some(found) = self.find(offset, buffer.len()) {
            buffer.copy_from_slice(found);
            return Ok(buffer.len());
        }
        let goes_on = offset == self.offset + self.content.len() as u64;
        self.bytes = if goes_on {
            (2 * self.bytes).clamp(AHEAD_BYTES_MIN, AHEAD_BYTES_MAX)
        } else {
            0
        };
        self.offset = offset;
        self.content.resize(self.bytes.max(buffer.len()), 0);
        let read = read(&mut self.content, offset)?;
        self.content.truncate(read);
        let read = read.min(buffer.len());
        buffer[..read].copy_from_slice(&self.content[..read]);
        Ok(read)
    }

    fn find(&self, offset: u64, bytes: usize) -> Option<&[u8]> {
        let at = usize::try_from(offset.checked_sub(self.offset)?).ok()?;
        self.content.get(at..at.checked_add(bytes)?)
    }
}
