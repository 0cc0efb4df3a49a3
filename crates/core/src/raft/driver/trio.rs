//! A cluster for tests.

use std::collections::BTreeMap;

use prost::Message as _;
use raft_proto::eraftpb::{ConfChange, ConfState, EntryType};

use super::*;
use etcd_base::pb::etcdserverpb::{InternalRaftRequest, RequestHeader};

/// Three members with an instant network and, unless a test says otherwise, instant disks.
pub(super) struct Trio {
    members: BTreeMap<u64, Driver<u64, u64>>,
    /// Callers whose entries were committed or whose reads were permitted.
    pub(super) responded: Vec<u64>,
    /// The index and caller of each committed entry.
    pub(super) logged: Vec<(u64, u64)>,
    pub(super) rejected: Vec<(u64, RequestRejected)>,
    /// Members whose messages are lost, in both directions.
    pub(super) partitioned: Vec<u64>,
    /// Two members that cannot reach each other.
    pub(super) cut: Option<[u64; 2]>,
    /// The member whose messages have no features, like those of etcd.
    pub(super) upstream: Option<u64>,
    /// The member whose writes do not complete.
    pub(super) stalled: Option<u64>,
    unsynced: Vec<Write>,
    /// Empty until [`Self::pass_with_disks`] is called.
    disks: BTreeMap<u64, Disk>,
    /// The member that reports no entries as applied.
    pub(super) lagging: Option<u64>,
}

/// Syncs all writes that were queued during the previous sync at once.
#[derive(Default)]
struct Disk {
    queued: Vec<Write>,
    syncing: Vec<Write>,
    remaining_ticks: usize,
    /// What an upstream member sends once the sync has ended.
    blocked: Vec<Message>,
}

impl Trio {
    /// Starts with the first member as leader.
    pub(super) fn new() -> Self {
        Self::with_priorities([0; 3])
    }

    /// Starts with an upstream member that leads term 2.
    pub(super) fn led_by_upstream(id: u64) -> Self {
        let mut trio = Self::new();
        trio.pass(12);
        trio.upstream = Some(id);
        trio.at(1).core.transfer_leader(id);
        trio.pass(12);
        assert_eq!(trio.authority(1), (2, id));
        trio
    }

    pub(super) fn with_priorities(priorities: [i64; 3]) -> Self {
        Self::with_config(|config| config.priority = priorities[config.id as usize - 1])
    }

    pub(super) fn with_config(adjust: impl Fn(&mut Config)) -> Self {
        let conf_state = ConfState {
            voters: vec![1, 2, 3],
            ..ConfState::default()
        };
        let restored = || Restored {
            conf_state: conf_state.clone(),
            ..Restored::default()
        };
        let member = |id: u64| {
            let mut config = Config::new(id, 1);
            adjust(&mut config);
            let driver = Driver::new(config, restored()).expect("a sound state");
            (id, driver)
        };
        let mut trio = Self {
            members: (1..=3).map(member).collect(),
            responded: Vec::new(),
            logged: Vec::new(),
            rejected: Vec::new(),
            partitioned: Vec::new(),
            cut: None,
            disks: BTreeMap::new(),
            upstream: None,
            stalled: None,
            unsynced: Vec::new(),
            lagging: None,
        };
        trio.at(1).core.fast_forward_election();
        for _ in 0..12 {
            if trio.leader() == 0 {
                trio.at(1).tick();
            }
            trio.settle();
        }
        assert_eq!(trio.leader(), 1);
        trio
    }

    pub(super) fn at(&mut self, id: u64) -> &mut Driver<u64, u64> {
        self.members.get_mut(&id).expect("a member")
    }

    pub(super) fn leader(&mut self) -> u64 {
        self.at(1).core.soft_state().leader
    }

    pub(super) fn propose(&mut self, member: u64, id: u64, only_in_term: Option<u64>) {
        let header = Some(RequestHeader {
            id,
            ..RequestHeader::default()
        });
        let request = InternalRaftRequest {
            header,
            ..InternalRaftRequest::default()
        };
        let data = request.encode_to_vec().into();
        let waiter = id;
        self.at(member).propose(Proposal {
            id,
            data,
            waiter,
            only_in_term,
        });
    }

    pub(super) fn propose_change(&mut self, member: u64, id: u64, change_type: i32, node_id: u64) {
        let change = ConfChange {
            id,
            change_type,
            node_id,
            ..ConfChange::default()
        };
        self.at(member).propose_conf_change(Proposal {
            id,
            data: change.encode_to_vec().into(),
            waiter: id,
            only_in_term: None,
        });
    }

    /// Performs a member's pending work and returns its messages.
    pub(super) fn act(&mut self, id: u64) -> Vec<Message> {
        let (mut messages, mut responded) = (Vec::new(), Vec::new());
        let mut rejected = Vec::new();
        let is_stalled = self.stalled == Some(id);
        let member = self.members.get_mut(&id).expect("a member");
        while let Some(actions) = member.take_actions() {
            rejected.extend(actions.refused);
            messages.extend(actions.messages);
            responded.extend(actions.readers.into_iter().map(|(reader, outcome)| {
                assert_eq!(outcome, Ok(()));
                reader
            }));
            for (entry, waiter) in actions.committed {
                responded.extend(waiter);
                self.logged.extend(waiter.map(|it| (entry.index, it)));
                if let Ok(change) = ConfChange::decode(entry.data.clone())
                    && entry.entry_type == EntryType::EntryConfChange as i32
                {
                    member
                        .core
                        .apply_conf_change(&change)
                        .expect("a sound change");
                }
                if self.lagging != Some(id) {
                    member.applied(entry.index);
                }
            }
            if is_stalled {
                self.unsynced.extend(actions.write);
            } else if let Some(disk) = self.disks.get_mut(&id) {
                disk.queued.extend(actions.write);
            } else if let Some(write) = actions.write {
                member.core.persisted(write.number);
                messages.extend(write.messages);
            }
        }
        self.responded.extend(responded);
        self.rejected.extend(rejected);
        messages
    }

    pub(super) fn deliver(&mut self, messages: Vec<Message>) {
        for mut message in messages {
            if self.upstream == Some(message.from) {
                message.features = 0;
                let disk = self.disks.get_mut(&message.from);
                if let Some(disk) = disk.filter(|it| !it.syncing.is_empty()) {
                    disk.blocked.push(message);
                    continue;
                }
            }
            let link = [message.from, message.to];
            if self
                .cut
                .is_some_and(|cut| cut.iter().all(|id| link.contains(id)))
            {
                continue;
            }
            if [message.from, message.to]
                .iter()
                .any(|id| self.partitioned.contains(id))
            {
                continue;
            }
            // New members do not exist yet.
            if let Some(member) = self.members.get_mut(&message.to) {
                let outcome = member.step(message);
                // A response of the previous leader or of a removed member, or a transfer to a
                // stalled member.
                assert!(
                    matches!(
                        outcome,
                        Ok(())
                            | Err(Rejected::NotLeader
                                | Rejected::NotMember(_)
                                | Rejected::NotReadyToLead)
                    ),
                    "{outcome:?}"
                );
            }
        }
    }

    /// Completes the work of the stalled and the lagging member.
    pub(super) fn recover(&mut self) {
        if let Some(id) = self.stalled.take() {
            for write in std::mem::take(&mut self.unsynced) {
                self.at(id).core.persisted(write.number);
                self.deliver(write.messages);
            }
        }
        if let Some(id) = self.lagging.take() {
            let member = self.at(id);
            member.applied(member.committed());
        }
        self.settle();
    }

    /// Ticks all members.
    pub(super) fn pass(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.members.values_mut().for_each(Driver::tick);
            self.settle();
        }
    }

    /// One tick, in which each sync that starts takes as many ticks as `sync_ticks` returns for its
    /// member. Like etcd, the upstream member neither ticks nor sends during a sync.
    pub(super) fn pass_with_disks(&mut self, mut sync_ticks: impl FnMut(u64) -> usize) {
        for id in 1..=3 {
            self.disks.entry(id).or_default();
        }
        self.settle();
        while (1..=3).filter(|id| self.sync(*id, &mut sync_ticks)).count() > 0 {
            self.settle();
        }
        for (id, disk) in &mut self.disks {
            disk.remaining_ticks = disk.remaining_ticks.saturating_sub(1);
            if self.upstream != Some(*id) || disk.syncing.is_empty() {
                self.members.get_mut(id).expect("a member").tick();
            }
        }
        self.settle();
    }

    /// Ends or starts a sync, if that is due. Returns whether it did.
    fn sync(&mut self, id: u64, mut sync_ticks: impl FnMut(u64) -> usize) -> bool {
        let disk = self.disks.get_mut(&id).expect("a disk");
        if disk.syncing.is_empty() && !disk.queued.is_empty() {
            disk.syncing = std::mem::take(&mut disk.queued);
            disk.remaining_ticks = sync_ticks(id);
            return true;
        }
        if disk.syncing.is_empty() || disk.remaining_ticks > 0 {
            return false;
        }
        let mut messages = std::mem::take(&mut disk.blocked);
        for write in std::mem::take(&mut disk.syncing) {
            self.at(id).core.persisted(write.number);
            messages.extend(write.messages);
        }
        self.deliver(messages);
        true
    }

    /// The term and the leader, as a member sees them.
    pub(super) fn authority(&mut self, member: u64) -> (u64, u64) {
        let state = self.at(member).core.soft_state();
        (state.term, state.leader)
    }

    /// Runs until there is nothing left to do.
    pub(super) fn settle(&mut self) {
        loop {
            let messages: Vec<_> = (1..=3).flat_map(|id| self.act(id)).collect();
            if messages.is_empty() {
                return;
            }
            self.deliver(messages);
        }
    }
}

/// The waiter of a caller that has given up.
pub(super) const ABANDONED: u64 = 1_000_001;
/// The waiter of a write that another member has forwarded.
pub(super) const REMOTE: u64 = 1_000_002;

impl Proposer for u64 {
    fn interest(&self) -> Interest {
        match *self {
            ABANDONED => Interest::Abandoned,
            REMOTE => Interest::Remote,
            _ => Interest::Waiting,
        }
    }
}
