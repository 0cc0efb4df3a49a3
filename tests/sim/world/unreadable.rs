//! Blocks that fail with `EIO`, in the database and in the log.

use etcd_base::disk::{BLOCK_BYTES, Disk, Unreadable};
use etcd_storage::store::{self, StoreError};

use super::World;
use crate::swarm::FaultKind;

impl World {
    /// Makes a block unreadable. A member that keeps running still has it in the page cache.
    pub(super) fn make_unreadable(&mut self, id: u64, fault: FaultKind) {
        let is_cached = self.up(id).is_some() && self.random.one_in(2);
        if !is_cached {
            self.crash(id);
        }
        let member = &self.members[&id];
        let (disk, settings) = (member.disk.fork(), &member.settings);
        let mut paths = vec![store::locate(&disk, &settings.member_dir)];
        if fault == FaultKind::CorruptLog {
            let names = disk.names(&settings.wal_dir).unwrap_or_default();
            let names = names.iter().filter(|name| name.ends_with(".wal"));
            paths = names.map(|name| settings.wal_dir.join(name)).collect();
        }
        let Some(chosen) = self.random.pick(&Vec::from_iter(0..paths.len())) else {
            return;
        };
        let path = &paths[chosen];
        let content = disk.content(path).unwrap_or_default();
        let blocks = content.chunks(BLOCK_BYTES).enumerate();
        // Simulated disks have no links, so one of a database's first two blocks must identify it.
        let used = blocks.filter(|(at, block)| {
            block.iter().any(|byte| *byte != 0) && (fault == FaultKind::CorruptLog || *at > 1)
        });
        let offsets: Vec<_> = used.map(|(at, _)| (at * BLOCK_BYTES) as u64).collect();
        let Some(offset) = self.random.pick(&offsets) else {
            return;
        };
        member
            .disk
            .make_unreadable(path, offset, is_cached)
            .unwrap();
        self.note(
            "unreadable",
            &[id, offset],
            format_args!("{id}: {offset} of {}", path.display()),
        );
        if fault == FaultKind::CorruptLog {
            self.scrub_log(id);
        }
    }

    fn scrub_log(&mut self, id: u64) {
        let Some((wal, _)) = self.up(id).and_then(|up| up.pipeline.files()) else {
            return;
        };
        let found = wal.scrub().and_then(|mut scrub| {
            let mut found = None;
            while !scrub.is_finished() {
                found = scrub.step()?;
            }
            Ok(found)
        });
        if let Some(Some(corrupt)) = self.unless_failed(id, "scrubs its log", found) {
            self.reach_if_unreadable("unreadable_segment_found", &corrupt.reason);
        }
    }

    /// Notes the path if an error is about such a block.
    pub(super) fn reach_if_unreadable(&mut self, path: &'static str, error: &str) {
        if error.contains(Unreadable::REASON) {
            self.reach(path);
        }
    }

    /// Rewrites blocks of the database from the page cache.
    pub(super) fn scrub_blocks(&mut self, id: u64) {
        let Some((_, store)) = self.up(id).and_then(|up| up.pipeline.files()) else {
            return;
        };
        let mut scrub = || -> Result<usize, StoreError> {
            let (mut blocks, mut rewritten) = (store.scrub_blocks()?, 0);
            while let Some(is_suspect) = blocks.step()? {
                if is_suspect {
                    rewritten += blocks.rewrite(store)?;
                }
            }
            Ok(rewritten)
        };
        let rewritten = scrub();
        if let Some(1..) = self.unless_failed(id, "scrubs its blocks", rewritten) {
            self.reach("unreadable_block_rewritten");
        }
    }
}
