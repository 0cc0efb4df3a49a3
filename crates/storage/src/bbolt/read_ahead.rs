//! Read-ahead for consecutive pages: a tree traversal usually continues with the next page of the
//! file.

/// Minimum and maximum read-ahead after sequential page reads.
const AHEAD_BYTES_MIN: usize = 16 << 10;
pub(super) const AHEAD_BYTES_MAX: usize = 256 << 10;

/// Pages that were read ahead.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    offset: u64,
    content: Vec<u8>,
    /// The size of the next read-ahead. 0: pages are read one by one.
    bytes: usize,
}

impl ReadAhead {
    /// The bytes at an offset; fewer at the end of the file, from which `read` reads.
    pub(super) fn read<E>(
        &mut self,
        offset: u64,
        bytes: usize,
        read: impl FnOnce(&mut [u8], u64) -> Result<usize, E>,
    ) -> Result<&[u8], E> {
        if self.find(offset, bytes).is_none() {
            let goes_on = self.find(offset, 0).is_some();
            self.bytes = if goes_on {
                (2 * self.bytes).clamp(AHEAD_BYTES_MIN, AHEAD_BYTES_MAX)
            } else {
                0
            };
            self.offset = offset;
            self.content.resize(self.bytes.max(bytes), 0);
            let read = read(&mut self.content, offset).inspect_err(|_| self.content.clear())?;
            self.content.truncate(read);
        }
        Ok(self.find(offset, bytes).unwrap_or(&self.content))
    }

    fn find(&self, offset: u64, bytes: usize) -> Option<&[u8]> {
        let at = usize::try_from(offset.checked_sub(self.offset)?).ok()?;
        self.content.get(at..at.checked_add(bytes)?)
    }
}
