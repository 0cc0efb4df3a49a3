//! Faults of the log: a large record is torn, and a segment is corrupted under a running member,
//! which retires it.

use bytes::Bytes;
use etcd_base::disk::Disk;
use etcd_storage::wal;

use super::World;
use crate::member::{Member, Writer};
use crate::request::delete;
use crate::swarm::{FaultKind, Swarm};

/// Adds these faults to some runs. Those whose seed is 3 modulo 4 have bad disks.
pub(super) fn add_faults(swarm: &mut Swarm, seed: u64) {
    match seed % 8 {
        6 => swarm.faults.push(FaultKind::TearRecord),
        7 => swarm.faults.extend([FaultKind::CorruptOpenLog; 2]),
        _ => {}
    }
}

fn last_segment(member: &Member) -> Option<Vec<u8>> {
    let (disk, dir) = (member.disk.fork(), &member.settings.wal_dir);
    let names = disk.names(dir).ok()?;
    let name = names.iter().rfind(|name| name.ends_with(".wal"))?;
    disk.content(&dir.join(name)).ok()
}

impl World {
    /// Proposes a large entry that changes no key. The power of `victim` fails when it has written
    /// the entry.
    pub(super) fn propose_large_entry(&mut self, victim: u64) {
        let Some(leader) = self.leader() else { return };
        let id = self.next_id();
        let tag = Bytes::from(format!("large entry {id}."));
        let mut key = tag.to_vec();
        key.resize(self.random.between(24 << 10, 128 << 10) as usize, 0);
        // Sectors that are full, have a single bit, or look unwritten.
        let step = self.random.pick(&[1, 700, 5_000]).unwrap_or(1);
        for at in (tag.len()..key.len()).step_by(step) {
            key[at] = 1 << (at % 7);
        }
        self.tear = Some((victim, tag));
        self.propose(leader, id, delete(id, key.into()), Writer::Nobody);
    }

    /// Called before a step of a member's `wal` thread. Returns whether the member has crashed
    /// instead.
    pub(super) fn tears(&mut self, id: u64) -> bool {
        let Some((_, tag)) = self.tear.clone().filter(|it| it.0 == id && !self.is_healed) else {
            return false;
        };
        let up = self.up(id).filter(|up| up.pipeline.is_syncing());
        let Some((log, _)) = up.and_then(|up| up.pipeline.files()) else {
            return false;
        };
        let written = log.write();
        if self.unless_failed(id, "writes its log", written).is_none() {
            return true;
        }
        let content = last_segment(&self.members[&id]).unwrap_or_default();
        if !content.windows(tag.len()).any(|it| *it == *tag) {
            return false;
        }
        self.tear = None;
        self.crash(id);
        let decoded = last_segment(&self.members[&id]).map(|it| wal::decode_segment(&it));
        let start = content.windows(tag.len()).position(|it| *it == *tag);
        // The log ends just before the tag.
        if let (Some(Ok(log)), Some(start)) = (decoded, start)
            && log.torn
            && (start as u64)
                .checked_sub(log.end)
                .is_some_and(|it| it < 100)
        {
            self.reach("torn_large_record");
        }
        true
    }

    pub(super) fn corrupt_open_log(&mut self, id: u64) {
        if self.members[&id].has_bad_disk && !self.replacements.values().any(|new| *new == id) {
            self.corrupt_log(id, false);
        }
    }
}
