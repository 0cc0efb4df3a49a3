//! A file whose changes stay in memory, so that a library that always writes can open one that must
//! not change.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;

use parking_lot::RwLock;

use super::{BLOCK_BYTES, CachedRead, DiskFile};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// See the module documentation.
#[derive(Debug)]
pub struct Overlay {
    base: Box<dyn DiskFile>,
    changes: RwLock<Changes>,
}

#[derive(Debug)]
struct Changes {
    /// Modified blocks by offset.
    blocks: BTreeMap<u64, Vec<u8>>,
    size: u64,
    /// How much of the base file has not been truncated.
    base_bytes: u64,
}

impl Overlay {
    pub fn new(base: Box<dyn DiskFile>) -> io::Result<Self> {
        let size = base.size()?;
        let changes = Changes {
            blocks: BTreeMap::new(),
            size,
            base_bytes: size,
        };
        Ok(Self {
            base,
            changes: RwLock::new(changes),
        })
    }

    fn read_base(&self, buffer: &mut [u8], offset: u64, base_bytes: u64) -> io::Result<()> {
        let length = base_bytes.saturating_sub(offset).min(buffer.len() as u64);
        let read = self.base.read_at(&mut buffer[..length as usize], offset)?;
        buffer[read..].fill(0);
        Ok(())
    }
}

impl DiskFile for Overlay {
    fn size(&self) -> io::Result<u64> {
        Ok(self.changes.read().size)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let changes = self.changes.read();
        let end = changes.size.clamp(offset, offset + buffer.len() as u64);
        let buffer = &mut buffer[..(end - offset) as usize];
        // The base may be unreadable where it has been overwritten.
        let (mut done, within) = (offset, |at: u64| (at - offset) as usize);
        for (&start, block) in changes.blocks.range(offset - offset % BLOCK..end) {
            let (from, to) = (start.max(offset), end.min(start + BLOCK));
            self.read_base(
                &mut buffer[within(done)..within(from)],
                done,
                changes.base_bytes,
            )?;
            buffer[within(from)..within(to)]
                .copy_from_slice(&block[(from - start) as usize..(to - start) as usize]);
            done = to;
        }
        self.read_base(&mut buffer[within(done)..], done, changes.base_bytes)?;
        Ok(buffer.len())
    }

    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> CachedRead {
        let (changes, end) = (self.changes.read(), offset + buffer.len() as u64);
        let mut changed = changes.blocks.range(offset - offset % BLOCK..end);
        if end > changes.base_bytes || changed.next().is_some() {
            return CachedRead::Unknown;
        }
        self.base.read_cached(buffer, offset)
    }

    fn prefetch(&self, offset: u64, bytes: usize) {
        self.base.prefetch(offset, bytes);
    }

    fn write_at(&self, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        let changes = &mut *self.changes.write();
        while !bytes.is_empty() {
            let within = (offset % BLOCK) as usize;
            let block = match changes.blocks.entry(offset - offset % BLOCK) {
                Entry::Occupied(block) => block.into_mut(),
                Entry::Vacant(place) => {
                    let mut block = vec![0; BLOCK_BYTES];
                    if within > 0 || bytes.len() < BLOCK_BYTES {
                        self.read_base(&mut block, *place.key(), changes.base_bytes)?;
                    }
                    place.insert(block)
                }
            };
            let (part, rest) = bytes.split_at(bytes.len().min(BLOCK_BYTES - within));
            block[within..within + part.len()].copy_from_slice(part);
            (bytes, offset) = (rest, offset + part.len() as u64);
            changes.size = changes.size.max(offset);
        }
        Ok(())
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        let mut changes = self.changes.write();
        changes.blocks.split_off(&size);
        if let Some(last) = changes.blocks.get_mut(&(size - size % BLOCK)) {
            last[(size % BLOCK) as usize..].fill(0);
        }
        changes.size = size;
        changes.base_bytes = changes.base_bytes.min(size);
        Ok(())
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.set_size(size.max(self.size()?))
    }

    fn clear_from(&self, offset: u64, size: u64) -> io::Result<()> {
        self.set_size(offset)?;
        self.set_size(size)
    }

    fn prepare(&self, _: u64, _: usize) -> io::Result<bool> {
        Ok(false)
    }

    fn begin_sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.base.try_lock()
    }

    fn is_locked(&self) -> io::Result<bool> {
        self.base.is_locked()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::disk::{Access, Disk, SimulatedDisk};

    #[test]
    fn an_overlay_behaves_like_a_file_and_never_modifies_its_base() {
        let (disk, path) = (SimulatedDisk::new(), Path::new("/file"));
        let original: Vec<u8> = (0..10_000_u32).map(|at| (at % 251) as u8).collect();
        disk.put(path, &original).unwrap();
        for seed in 0..20 {
            let mut random = SmallRng::seed_from_u64(seed);
            let overlay = Overlay::new(disk.open(path, Access::Write).unwrap()).unwrap();
            let mut model = original.clone();
            for step in 1..50 {
                let (at, length) = (
                    random.random_range(0..15_000),
                    random.random_range(1..6_000),
                );
                match random.random_range(0..5) {
                    0 => {
                        overlay.set_size(at as u64).unwrap();
                        model.resize(at, 0);
                    }
                    1 | 2 => {
                        overlay.write_at(&vec![step; length], at as u64).unwrap();
                        model.resize(model.len().max(at + length), 0);
                        model[at..at + length].fill(step);
                    }
                    _ => {
                        let mut read = vec![0xff; length];
                        let count = overlay.read_at(&mut read, at as u64).unwrap();
                        let expected = &model[at.min(model.len())..model.len().min(at + length)];
                        assert!(read[..count] == *expected, "seed {seed}");
                    }
                }
            }
        }
        let mut base = vec![0; 20_000];
        let count = disk.open(path, Access::Read).unwrap().read_at(&mut base, 0);
        assert!(base[..count.unwrap()] == original);
    }
}
