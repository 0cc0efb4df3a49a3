//! The block in which the log ends, kept in memory: writes that bypass the page cache consist of whole blocks.

use etcd_base::disk::BLOCK_BYTES;

/// Larger writes go through the page cache, which is cheaper for them.
const WRITE_BYTES_MAX: usize = 5 * BLOCK_BYTES;

/// See the module documentation.
#[derive(Debug)]
pub(super) struct LastBlock {
    /// The block, and space for those after it.
    space: Box<Space>,
    /// Size of the records in the block.
    used_bytes: usize,
}

/// A buffer aligned for direct I/O.
#[derive(Debug)]
#[repr(align(4096))]
struct Space([u8; WRITE_BYTES_MAX]);

impl LastBlock {
    /// `records`: everything in the segment, or at least in the block.
    pub(super) fn new(records: &[u8]) -> Self {
        let mut this = Self {
            space: Box::new(Space([0; WRITE_BYTES_MAX])),
            used_bytes: 0,
        };
        this.advance(records);
        this
    }

    /// The records in the block.
    pub(super) fn records(&self) -> &[u8] {
        &self.space.0[..self.used_bytes]
    }

    /// The blocks with these records appended and zero padding; `None` if they do not fit.
    pub(super) fn followed_by(&mut self, records: &[u8]) -> Option<&[u8]> {
        let end = self.used_bytes + records.len();
        let blocks = self.space.0.get_mut(..end.next_multiple_of(BLOCK_BYTES))?;
        blocks[self.used_bytes..end].copy_from_slice(records);
        blocks[end..].fill(0);
        Some(blocks)
    }

    /// Whether [`LastBlock::followed_by`] returns blocks for records of this size.
    pub(super) fn can_append(&self, bytes: usize) -> bool {
        self.used_bytes + bytes <= WRITE_BYTES_MAX
    }

    /// Advances to the block in which the log ends once these records are written.
    pub(super) fn advance(&mut self, records: &[u8]) {
        let end = self.used_bytes + records.len();
        let mut new = records;
        if end >= BLOCK_BYTES {
            self.used_bytes = 0;
            new = &records[records.len() - end % BLOCK_BYTES..];
        }
        let until = self.used_bytes + new.len();
        self.space.0[self.used_bytes..until].copy_from_slice(new);
        self.used_bytes = until;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_hold_the_records_of_the_log_and_zeros() {
        let mut log: Vec<u8> = (0..5000).map(|at| (at % 251) as u8 + 1).collect();
        let mut last = LastBlock::new(&log);
        for bytes in [1, 3191, 0, 1, 4095, 1, 100, 4000, 4096, 8000, 20_000, 300] {
            let start = log.len() / BLOCK_BYTES * BLOCK_BYTES;
            assert_eq!(last.records(), &log[start..]);
            let records: Vec<u8> = (0..bytes).map(|at| (at % 241) as u8 + 1).collect();
            log.extend_from_slice(&records);
            let mut expected = log[start..].to_vec();
            expected.resize(expected.len().next_multiple_of(BLOCK_BYTES), 0);
            let is_small = expected.len() <= WRITE_BYTES_MAX;
            assert_eq!(last.can_append(bytes), is_small, "{bytes}");
            assert!(last.followed_by(&records) == is_small.then_some(&*expected));
            last.advance(&records);
        }
    }
}
