//! A model of an upstream etcd member: what its files and its status show of a cluster's true log.
//!
//! As in etcd, a commit index reaches the file only with the next entry, entries are applied while
//! the disk stalls, and the status has the term of the last applied entry. Any call may find that
//! the member has just been deposed, with entries in its files that will never be committed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use async_trait::async_trait;
use prost::Message;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::sleep;

use super::cluster::{Life, ModelSource, TrueClock};
use crate::UpstreamMember;
use etcd_base::disk::{Disk, SimulatedDisk};
use etcd_base::pb::etcdserverpb::{PutRequest, RequestHeader, ResponseHeader, StatusResponse};
use etcd_base::pb::raftpb::{ConfState, Entry, HardState};
use etcd_base::types::{BoxError, ClusterId, MemberId, Origin, RestoreId};
use etcd_core::machine::{Command, Request};
use etcd_storage::wal::{Metadata, Options, Wal};

const DIR: &str = "/wal";

/// Why a WAL cannot be archived.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Unusable {
    /// The directory is a copy that nobody writes.
    SetAside,
    OtherMember,
    NewerVersion,
}

/// The host of a member.
pub(super) struct UpstreamHost {
    site: Rc<RefCell<Rc<RefCell<Life>>>>,
    member: usize,
    clock: TrueClock,
    random: SmallRng,
    /// The probability that a call meets an election.
    pub(super) elections: f64,
    pub(super) unusable: Option<Unusable>,
    /// From this entry on, the member's revision is one higher than a replay's.
    pub(super) diverges_at: u64,
    disk: SimulatedDisk,
    /// The cluster whose log the files have.
    log: Option<(Rc<RefCell<Life>>, Wal)>,
    /// The last committed entry in the files, and the last one that they no longer need to have.
    written: u64,
    released: u64,
    /// Until when nothing reaches the files.
    stalls_until: i64,
    /// The last entry that the status shows as applied.
    applied: u64,
    /// The last snapshot from the leader, which the status does not show as applied.
    received: u64,
    /// How often each rare path was taken.
    pub(super) reached: BTreeMap<&'static str, u64>,
}

fn entry(life: &Life, index: u64) -> Entry {
    Entry::decode(life.log[index as usize - 1].data.clone()).unwrap()
}

impl UpstreamHost {
    pub(super) fn new(
        site: Rc<RefCell<Rc<RefCell<Life>>>>,
        member: usize,
        clock: TrueClock,
        random: SmallRng,
    ) -> Self {
        Self {
            site,
            member,
            clock,
            random,
            elections: 0.0,
            unusable: None,
            diverges_at: u64::MAX,
            disk: SimulatedDisk::new(),
            log: None,
            written: 0,
            released: 0,
            stalls_until: 0,
            applied: 0,
            received: 0,
            reached: BTreeMap::new(),
        }
    }

    fn reach(&mut self, path: &'static str) {
        *self.reached.entry(path).or_default() += 1;
    }

    fn wal(&mut self) -> &mut Wal {
        &mut self.log.as_mut().unwrap().1
    }

    /// Replaces the directory with that of the cluster that runs now.
    fn replace_directory(&mut self, life: &Rc<RefCell<Life>>) {
        self.log = None;
        let _ = self.disk.remove_dir_all(Path::new(DIR));
        let current = life.borrow();
        let metadata = Metadata {
            node_id: MemberId(self.member as u64),
            cluster_id: ClusterId(current.cluster_id),
            // Only a restore from the archive is made with our tools.
            restore_id: current.origin.map(|_| RestoreId(current.restore_id)),
            origin: current.origin.map(|origin| Origin {
                cluster_id: ClusterId(origin.cluster_id),
                restore_id: RestoreId(origin.restore_id),
                timeline: origin.timeline,
                index: origin.index,
                revision: origin.revision,
            }),
        };
        let options = Options {
            segment_bytes: 1024,
            sync: true,
        };
        let disk = Arc::new(self.disk.clone());
        let wal = Wal::create(disk, Path::new(DIR), metadata, options).unwrap();
        self.log = Some((life.clone(), wal));
        (self.written, self.released, self.stalls_until) = (0, 0, 0);
        (self.applied, self.received) = (0, 0);
    }

    /// Writes what the member has received, unless its disk stalls.
    fn write(&mut self) {
        let life = self.site.borrow().clone();
        if self.log.as_ref().is_none_or(|it| !Rc::ptr_eq(&it.0, &life)) {
            self.replace_directory(&life);
        }
        if self.clock.now() < self.stalls_until {
            return;
        }
        let life = life.borrow();
        let member = life.members[self.member];
        let last = member.stuck_at.unwrap_or(life.state().index);
        let released = member.released.min(last);
        if released > self.written {
            let term = entry(&life, released).term;
            let voters = ConfState::default();
            self.wal().append_snapshot(released, term, &voters).unwrap();
            (self.written, self.received) = (released, released);
            self.reach("snapshot from the leader");
        } else if released > self.released {
            self.wal().release_to(released);
            if !self.wal().obsolete(1).unwrap().delete().unwrap().is_empty() {
                self.reach("purge");
            }
        }
        self.released = released;
        while self.written < last {
            let first = self.written + 1;
            let end = self.random.random_range(first..=last);
            let entries = Vec::from_iter((first..=end).map(|index| entry(&life, index)));
            self.append(&entries);
            self.written = end;
        }
    }

    /// The commit index of the previous entries leaves the buffer with these.
    fn append(&mut self, entries: &[Entry]) {
        let state = HardState {
            term: entries[entries.len() - 1].term,
            vote: 0,
            commit: self.written,
        };
        self.wal().append(Some(&state), entries).unwrap();
        self.wal().sync().unwrap();
    }

    /// The member writes entries that its successor replaces, and its disk then stalls.
    fn depose(&mut self, life: &mut Life) {
        let discarded = (1..=self.random.random_range(1..3)).map(|offset| {
            let request = Request {
                header: RequestHeader {
                    id: self.random.random(),
                    ..RequestHeader::default()
                },
                command: Command::Put(PutRequest {
                    value: "discarded".into(),
                    ..PutRequest::default()
                }),
            };
            Entry {
                term: life.term,
                index: self.written + offset,
                data: request.to_data(),
                ..Entry::default()
            }
        });
        let discarded: Vec<_> = discarded.collect();
        self.append(&discarded);
        life.elect(self.clock.now());
        self.stalls_until = self.clock.now() + self.random.random_range(0..3_000);
        self.reach("discarded entries");
    }

    /// Lets things happen before a call.
    fn step(&mut self) {
        let life = self.site.borrow().clone();
        if self.random.random_bool(self.elections / 5.0) {
            life.borrow_mut().compact_for(self.member, self.written);
        }
        self.write();
        let mut life = life.borrow_mut();
        let is_current = self.written == life.state().index
            && self.clock.now() >= self.stalls_until
            && life.members[self.member].stuck_at.is_none();
        if is_current && self.random.random_bool(self.elections) {
            self.depose(&mut life);
        }
    }

    fn apply_up_to(&mut self, index: u64) {
        if index > self.received {
            self.applied = self.applied.max(index);
        }
    }
}

impl Life {
    /// The leader discards the entries that a member has yet to write, which then needs a snapshot.
    fn compact_for(&mut self, member: usize, written: u64) {
        let last = self.members[member].stuck_at.unwrap_or(self.state().index);
        if written < last {
            self.members[member].released = last;
        }
    }
}

/// A connection to the member.
pub(super) struct ModelUpstream {
    pub(super) source: ModelSource,
    pub(super) host: Rc<RefCell<UpstreamHost>>,
}

#[async_trait(?Send)]
impl UpstreamMember for ModelUpstream {
    async fn status(&self) -> Result<StatusResponse, BoxError> {
        sleep(self.source.latency).await;
        self.source.view()?;
        let mut host = self.host.borrow_mut();
        host.step();
        let (_, committed) = self.source.view()?;
        if host.random.random_bool(0.3) {
            host.apply_up_to(committed.index);
        }
        let life = self.source.life.borrow();
        let state = life.log[host.applied.max(host.received).max(1) as usize - 1].state;
        let term = entry(&life, host.applied.max(1)).term;
        if term < entry(&life, committed.index).term {
            host.reach("a status with an old term");
        }
        let is = |unusable| host.unusable == Some(unusable);
        Ok(StatusResponse {
            header: Some(ResponseHeader {
                cluster_id: life.cluster_id,
                member_id: host.member as u64 + u64::from(is(Unusable::OtherMember)),
                revision: state.revision + i64::from(state.index >= host.diverges_at),
                raft_term: term,
            }),
            version: (if is(Unusable::NewerVersion) {
                "3.8.0"
            } else {
                "3.6.5"
            })
            .to_owned(),
            raft_index: committed.index,
            raft_applied_index: host.applied,
            raft_term: term,
            ..StatusResponse::default()
        })
    }

    async fn linearizable_read(&self) -> Result<(), BoxError> {
        sleep(self.source.latency).await;
        self.source.view()?;
        let mut host = self.host.borrow_mut();
        host.step();
        let (member, committed) = self.source.view()?;
        if member.stuck_at.is_some() {
            return Err("no leader".into());
        }
        host.apply_up_to(committed.index);
        Ok(())
    }

    async fn closed(&self) -> BoxError {
        loop {
            if let Err(cause) = self.source.view() {
                return cause;
            }
            sleep(std::time::Duration::from_secs(1)).await;
        }
    }

    fn wal(&self) -> (Arc<dyn Disk>, PathBuf) {
        let mut host = self.host.borrow_mut();
        host.write();
        if host.unusable != Some(Unusable::SetAside) {
            return (Arc::new(host.disk.clone()), DIR.into());
        }
        let mut copy = UpstreamHost::new(
            host.site.clone(),
            host.member,
            host.clock,
            host.random.clone(),
        );
        copy.write();
        (Arc::new(copy.disk.clone()), DIR.into())
    }

    async fn admit(&self, entries: &[Entry]) -> Result<(), BoxError> {
        let life = self.source.life.borrow();
        for read in entries {
            let is_committed =
                read.index <= life.state().index && *read == entry(&life, read.index);
            assert!(
                is_committed,
                "an entry that was never committed is archived: {read:?}"
            );
        }
        Ok(())
    }
}
