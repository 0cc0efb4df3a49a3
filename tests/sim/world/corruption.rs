//! Disks that lose data or fill up, and the repairs that follow.
//!
//! The log is only corrupted before its last sync marker, and its last segment is never deleted
//! alone: neither can be distinguished from a crash (ADR 43).

use std::collections::BTreeMap;
use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use etcd_base::disk::{Disk, SECTOR_BYTES};
use etcd_member::node::{Rebuild, StartError, set_member_aside};
use etcd_storage::bbolt::RowSource;
use etcd_storage::store::{
    self, CorruptionHandler, Importer, Reader, RevisionRow, StreamReader, TreeScrub, Values,
};

use super::{Event, World};
use crate::member::Member;
use crate::random::{MILLISECOND, SECOND};
use crate::request::{MemberChange, members};
use crate::swarm::FaultKind;

const SECTOR: usize = SECTOR_BYTES as usize;

/// The members that serve records.
#[derive(Default)]
pub(super) struct Replicas {
    members: Mutex<BTreeMap<u64, (Arc<Values>, Reader)>>,
    is_unreachable: AtomicBool,
}

impl Replicas {
    pub(super) fn remove(&self, id: u64) {
        self.members.lock().unwrap().remove(&id);
    }

    pub(super) fn set_reachable(&self, is_reachable: bool) {
        self.is_unreachable.store(!is_reachable, Ordering::Relaxed);
    }
}

struct Fetcher(u64, Weak<Replicas>);

impl CorruptionHandler for Fetcher {
    fn fetch(&self, row: &RevisionRow) -> Option<Bytes> {
        let replicas = self
            .1
            .upgrade()
            .filter(|it| !it.is_unreachable.load(Ordering::Relaxed))?;
        let members = replicas.members.lock().unwrap();
        let mut others = members.iter().filter(|(id, _)| **id != self.0);
        others.find_map(|(_, (values, reader))| {
            values
                .remembered(row.revision)
                .or_else(|| reader.intact_record(row.revision).ok()?)
        })
    }
}

impl World {
    /// Called when a member has started.
    pub(super) fn connect_replicas(&mut self, id: u64) {
        let Some((member, up)) = self
            .members
            .get(&id)
            .and_then(|it| Some((it, it.up.as_ref()?)))
        else {
            return;
        };
        if self.swarm.bad_disks == 0 {
            return;
        }
        let store = up.pipeline.store().unwrap();
        let served = (up.pipeline.node.values().clone(), store.reader());
        self.replicas.members.lock().unwrap().insert(id, served);
        store
            .corruption()
            .set_handler(Arc::new(Fetcher(id, Arc::downgrade(&self.replicas))));
        if member.has_bad_disk {
            let scrub = Event::Scrub(id, member.incarnation);
            self.after(0, 3 * SECOND, scrub);
        }
    }

    /// Also hits members that are down, or in the middle of a repair.
    pub(super) fn corruption(&mut self, fault: FaultKind) {
        let is_replaced = |id: &u64| self.replacements.values().any(|new| new == id);
        let bad = self
            .members
            .values()
            .filter(|it| it.has_bad_disk && !it.is_gone);
        let bad: Vec<_> = bad
            .map(|it| it.id)
            .filter(|id| fault != FaultKind::CorruptLog || !is_replaced(id))
            .collect();
        let Some(id) = self.random.pick(&bad) else {
            return;
        };
        if fault == FaultKind::FillDisk {
            let member = self.members.get_mut(&id).unwrap();
            member
                .disk
                .limit_space(Some(self.random.between(0, 100_000)));
            member.is_full = true;
            return self.after(SECOND, 5 * SECOND, Event::FreeSpace(id));
        }
        if self.random.one_in(5) {
            return self.make_unreadable(id, fault);
        }
        self.replicas.set_reachable(!self.random.one_in(3));
        // A start finds either file complete, so that the loss of the other is no first start.
        let may_delete = self.up(id).is_some() && self.random.one_in(6);
        self.crash(id);
        match fault {
            FaultKind::CorruptLog => self.corrupt_log(id, may_delete),
            _ => self.corrupt_database(id, may_delete),
        }
    }

    pub(super) fn free_space(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        member.disk.limit_space(None);
        member.is_full = false;
    }

    fn corrupt_database(&mut self, id: u64, deletes: bool) {
        let member = self.members.get_mut(&id).unwrap();
        let path = store::locate(&member.disk, &member.settings.member_dir);
        let Ok(content) = member.disk.content(&path) else {
            return;
        };
        let earlier = std::mem::replace(&mut member.earlier_database, content.clone());
        let is_of_other_file =
            std::mem::take(&mut member.has_new_database) && earlier.len() >= SECTOR;
        if deletes {
            return self.delete(id, &[path]);
        }
        if is_of_other_file && content.len() >= SECTOR && !self.random.one_in(4) {
            member
                .disk
                .put(&path, &[&earlier[..SECTOR], &content[SECTOR..]].concat())
                .unwrap();
            return self.reach("header_of_earlier_file");
        }
        // Mostly values: all else is a small part of a real database.
        let is_value = |at: &usize| content[*at..].starts_with(b"\x2a") && content[*at - 2] == 0x20;
        let values: Vec<_> = (2..content.len())
            .filter(is_value)
            .map(|at| at + 2)
            .collect();
        let used: Vec<_> = (0..content.len() / SECTOR)
            .filter(|it| content[it * SECTOR..][..SECTOR] != [0; SECTOR])
            .collect();
        let at = if self.random.one_in(2) {
            self.random.pick(&values)
        } else {
            self.random
                .pick(&used)
                .map(|it| it * SECTOR + self.random.between(0, SECTOR_BYTES) as usize)
        };
        if let Some(at) = at {
            self.spoil(id, &path, at, &earlier);
        }
        // Without both headers, only the link `state.redb` identifies the file, and simulated disks
        // have no links.
        if !store::is_native(&self.members[&id].disk, &path) {
            self.delete(id, &[path]);
        }
    }

    pub(super) fn corrupt_value(&mut self, id: u64, value: &[u8]) {
        let member = &self.members[&id];
        let path = store::locate(&member.disk, &member.settings.member_dir);
        let mut content = member.disk.content(&path).unwrap();
        while let Some(at) = content.windows(value.len()).position(|it| it == value) {
            content[at] ^= 1;
        }
        member.disk.put(&path, &content).unwrap();
    }

    pub(super) fn corrupt_log(&mut self, id: u64, deletes: bool) {
        let member = &self.members[&id];
        let dir = &member.settings.wal_dir;
        let names = member.disk.names(dir).unwrap_or_default();
        let paths: Vec<_> = names
            .iter()
            .filter(|it| it.ends_with(".wal"))
            .map(|it| dir.join(it))
            .collect();
        let Some(chosen) = self.random.pick(&Vec::from_iter(0..paths.len())) else {
            return;
        };
        let is_last = chosen + 1 == paths.len();
        if deletes {
            return self.delete(
                id,
                if is_last {
                    &paths
                } else {
                    &paths[chosen..=chosen]
                },
            );
        }
        let content = member.disk.content(&paths[chosen]).unwrap();
        let is_marker = |at: &usize| {
            content[*at] <= 8
                && content[at + 1..].starts_with(&[0; 6])
                && content[at + 8..].starts_with(&[8, 4, 16])
        };
        // A marker that a crash has torn proves nothing.
        let mut markers = (0..content.len().saturating_sub(16))
            .step_by(8)
            .rev()
            .filter(is_marker);
        let end = if is_last {
            markers.nth(1).unwrap_or(0) / SECTOR * SECTOR
        } else {
            content.len()
        };
        if end > 0 {
            let at = self.random.between(0, end as u64) as usize;
            // A stale sector ends where an earlier write did.
            let earlier = content[..at - at % 8].to_vec();
            self.spoil(id, &paths[chosen], at, &earlier);
        }
    }

    /// Flips a bit, or gives its sector zeros or its earlier content.
    fn spoil(&mut self, id: u64, path: &Path, at: usize, earlier: &[u8]) {
        let disk = self.members[&id].disk.clone();
        let mut content = disk.content(path).unwrap();
        let sector = at - at % SECTOR..content.len().min(at - at % SECTOR + SECTOR);
        let kind = self.random.between(0, 4);
        match kind {
            0 => content[sector].fill(0),
            1 => sector.for_each(|at| content[at] = earlier.get(at).copied().unwrap_or(0)),
            _ => content[at] ^= 1 << self.random.between(0, 8),
        }
        disk.put(path, &content).unwrap();
        self.note(
            "damage",
            &[id, kind, at as u64],
            format_args!("{id}: kind {kind} at {at} of {}", path.display()),
        );
    }

    fn delete(&mut self, id: u64, paths: &[PathBuf]) {
        self.note("damage", &[id], format_args!("{id} loses {paths:?}"));
        let disk = &self.members[&id].disk;
        for path in paths {
            disk.remove_file(path).unwrap();
            disk.sync_dir(path.parent().unwrap()).unwrap();
        }
    }

    /// Verifies a member's files, and takes a backup of it.
    pub(super) fn scrub(&mut self, id: u64) {
        self.scrub_blocks(id);
        let Some(up) = self.members.get_mut(&id).and_then(|it| it.up.as_mut()) else {
            return;
        };
        let Some((wal, store)) = up.pipeline.files() else {
            return;
        };
        let mut retired = 0;
        let mut scrub = || -> Result<(), Box<dyn std::error::Error>> {
            let mut log = wal.scrub()?;
            while !log.is_finished() {
                match log.step()? {
                    Some(corrupt) if wal.retire(Some((&corrupt, ".damaged")))? => retired += 1,
                    Some(_) => wal.rotate()?,
                    None => {}
                }
            }
            let (view, mut tree) = (store.scrub_view()?, TreeScrub::default());
            while !tree.step(&view)? {}
            Ok(())
        };
        let scrubbed = scrub();
        self.summary.repaired_values += store.corruption().take_repaired().len() as u64;
        self.summary.retired_segments += retired;
        (0..retired).for_each(|_| self.reach("retired_segment"));
        let again = Event::Scrub(id, self.members[&id].incarnation);
        self.after(SECOND, 3 * SECOND, again);
        self.unless_failed(id, "scrubs", scrubbed);
        self.check_records(id);
    }

    /// Compares what a snapshot of a member would have with what was written.
    pub(super) fn check_records(&mut self, id: u64) {
        let up = self.members.get(&id).and_then(|it| it.up.as_ref());
        let Some(store) = up
            .and_then(|up| up.pipeline.store())
            .filter(|_| self.swarm.bad_disks > 0)
        else {
            return;
        };
        let mut verdict = Ok(());
        let read = store.frozen().and_then(|frozen| {
            frozen.rows("key", &mut |key, record| {
                verdict = verdict
                    .clone()
                    .and_then(|()| self.checks.records.has(id, key, record));
                Ok(())
            })
        });
        self.checks.judge(|_| verdict);
        self.unless_failed(id, "makes a backup", read);
    }

    /// Makes one attempt to repair a member that does not start.
    pub(super) fn repair(&mut self, id: u64) {
        let member = &self.members[&id];
        let disk: Arc<dyn Disk> = Arc::new(member.disk.clone());
        let importer = Importer::replacing(disk.clone(), &member.settings.member_dir, 1 << 20);
        let suffix = ".damaged";
        let rebuilt = match Rebuild::begin(&disk, &member.settings) {
            Err(StartError::Corrupt(why)) => return self.begin_replacement(id, &why.to_string()),
            Err(error) => Err(error),
            Ok(rebuild) if rebuild.is_log_complete() => rebuild.set_aside(suffix).map(|_| true),
            Ok(mut rebuild) => match self.download(id) {
                Some((snapshot, term)) => {
                    self.checks.durable.rebuilds(id, snapshot.applied);
                    match rebuild.install(snapshot, term, &importer, suffix) {
                        Err(error) if error.to_string().contains("before this member's log") => {
                            Ok(false)
                        }
                        installed => installed.map(|_| true),
                    }
                }
                None => match rebuild.has_every_entry() {
                    Ok(true) => rebuild.empty_database(suffix).map(|_| true),
                    lacks_entries => lacks_entries,
                },
            },
        };
        if let Some(is_rebuilt) = self.unless_failed(id, "rebuilds its database", rebuilt) {
            self.note("rebuild", &[id], format_args!("{id}: {is_rebuilt}"));
            self.members.get_mut(&id).unwrap().needs_rebuild &= !is_rebuilt;
            self.summary.rebuilds += u64::from(is_rebuilt);
            self.after(MILLISECOND, SECOND, Event::Start(id));
        }
    }

    /// The database and the term of any other member that runs, with or without a quorum.
    fn download(&mut self, id: u64) -> Option<(StreamReader, u64)> {
        let others = self
            .members
            .values()
            .filter(|it| it.id != id && self.core(it.id).is_some());
        let others: Vec<_> = others.map(|it| it.id).collect();
        let source = self.random.pick(&others)?;
        let made = self.up(source)?.snapshot(true);
        let body = self.unless_failed(source, "makes a snapshot", made)??;
        let snapshot = StreamReader::open(Cursor::new(body)).unwrap();
        (snapshot.applied.0 > 0).then(|| (snapshot, self.status(source).term))
    }

    fn begin_replacement(&mut self, old: u64, why: &str) {
        let new = self.next_member;
        self.note(
            "replace",
            &[old, new],
            format_args!("{old} by {new}: {why}"),
        );
        self.next_member += 1;
        self.free_space(old);
        let member = self.members.get_mut(&old).unwrap();
        member.crash(0);
        member.is_gone = true;
        let disk: Arc<dyn Disk> = Arc::new(member.disk.clone());
        set_member_aside(&disk, &member.settings, ".damaged").unwrap();
        let mut successor = Member::new(new, self.swarm.voters, &self.swarm);
        (successor.disk, successor.has_bad_disk) = (member.disk.clone(), true);
        // Until it has been added.
        successor.is_gone = true;
        self.members.insert(new, successor);
        // It may itself be the replacement of a member.
        self.replacements.retain(|_, new| *new != old);
        if self.replacements.is_empty() {
            self.after(0, SECOND, Event::Replace);
        }
        self.replacements.insert(old, new);
    }

    pub(super) fn replace(&mut self) {
        for (old, new) in self.replacements.clone() {
            let Some(leader) = self.leader() else { break };
            let status = self.status(leader);
            let (voters, learners) = members(&self.up(leader).unwrap().view());
            let has_caught_up = status
                .progress
                .iter()
                .any(|it| it.id == new && it.matched >= status.commit.saturating_sub(20).max(1));
            if voters.contains(&old) || learners.contains(&old) {
                self.propose_change(leader, MemberChange::Remove(old));
            } else if voters.contains(&new) {
                self.replacements.remove(&old);
                self.summary.replacements += 1;
            } else if !learners.contains(&new) {
                self.propose_change(leader, MemberChange::AddLearner(new));
            } else if std::mem::take(&mut self.members.get_mut(&new).unwrap().is_gone) {
                self.after(0, SECOND, Event::Start(new));
            } else if has_caught_up {
                self.propose_change(leader, MemberChange::Promote(new));
            }
        }
        if !self.replacements.is_empty() {
            self.after(100 * MILLISECOND, SECOND / 2, Event::Replace);
        }
    }
}
