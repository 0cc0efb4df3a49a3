//! A leader whose member 2 is behind. Member 3 keeps up, and every entry has 1 MiB.

use bytes::Bytes;
use raft_proto::eraftpb::Message;
use raft_proto::eraftpb::MessageType::{self, *};

use super::*;
use crate::machine::{Command, Request};
use crate::raft::fixtures::{members, message, snapshot};
use crate::raft::{Config, Restored};
use etcd_base::pb::etcdserverpb::RequestHeader;
use etcd_base::pb::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};

const MIB: u64 = 1 << 20;
const TERM: u64 = 2;

struct Leader {
    core: Core,
    payload: Bytes,
    /// The appends to member 2.
    sent: Vec<Message>,
    warnings: usize,
    /// Those of the followers.
    features: u32,
}

impl Leader {
    /// Both followers have entry 1.
    fn new(catch_up_bytes: u64) -> Self {
        let config = Config {
            catch_up_entries: 0,
            catch_up_bytes,
            ..Config::new(1, 1)
        };
        let restored = Restored {
            conf_state: members(&[1, 2, 3], &[]),
            ..Restored::default()
        };
        let mut this = Self {
            core: Core::new(config, restored).unwrap(),
            payload: vec![0; MIB as usize].into(),
            sent: Vec::new(),
            warnings: 0,
            features: crate::raft::succession::EXTENSIONS_V1,
        };
        for (kind, term) in [
            (MsgHeartbeat, 1),
            (MsgTimeoutNow, 1),
            (MsgRequestVoteResponse, TERM),
        ] {
            this.core.step(message(kind, term)).unwrap();
            this.settle();
        }
        this.respond(2, MsgAppendResponse, 1);
        this.respond(3, MsgAppendResponse, 1);
        this.set_space(0, 1 << 20);
        this.sent.clear();
        this
    }

    fn set_space(&mut self, database_mib: u64, free_mib: u64) {
        self.core.report_space(Space {
            database_bytes: database_mib * MIB,
            free_bytes: Some(free_mib * MIB),
            is_database_elsewhere: false,
        });
    }

    fn settle(&mut self) {
        loop {
            self.core.persisted(u64::MAX);
            if !self.core.has_output() {
                return;
            }
            let output = self.core.take_output();
            let is_append = |it: &Message| it.to == 2 && it.get_msg_type() == MsgAppend;
            self.sent
                .extend(output.messages.into_iter().filter(is_append));
            let lines = output.lines.iter();
            self.warnings += lines.filter(|it| it.level == LineLevel::Warning).count();
            if let Some(entry) = output.committed.last() {
                self.core.applied(entry.index);
            }
            for fetch in output.fetches {
                let entries = (fetch.first..=fetch.last).take(4).map(|index| Entry {
                    index,
                    term: TERM,
                    data: self.payload.clone(),
                    ..Entry::default()
                });
                self.core.fetched(&fetch, entries.collect());
            }
        }
    }

    fn respond(&mut self, from: u64, kind: MessageType, index: u64) {
        let response = Message {
            from,
            index,
            features: self.features,
            ..message(kind, TERM)
        };
        self.core.step(response).unwrap();
        self.settle();
    }

    fn write(&mut self, entries: u64) {
        for _ in 0..entries {
            self.core.propose(vec![self.payload.clone()]).unwrap();
            self.settle();
            self.respond(3, MsgAppendResponse, self.core.last_index());
        }
    }

    /// These members respond to every heartbeat but the last, which follows a quorum check.
    fn pass(&mut self, elections: usize, present: &[u64]) {
        for _ in 0..elections * self.core.config.election_ticks {
            for id in present {
                self.respond(*id, MsgHeartbeatResponse, 0);
            }
            self.core.tick();
            self.settle();
        }
    }

    /// The last entry that is dropped.
    fn checkpoint(&mut self) -> u64 {
        let dropped = self.core.checkpointed(self.core.last_index());
        self.settle();
        dropped
    }

    /// Makes member 2 need a snapshot, which has at least the returned index.
    fn lose_follower(&mut self) -> u64 {
        self.core.report_unreachable(2);
        self.write(10);
        self.pass(3, &[3]);
        assert!(self.checkpoint() > 1);
        self.respond(2, MsgHeartbeatResponse, 0);
        assert!(self.core.catch_up.snapshots_asked.contains_key(&2));
        self.core.last_index()
    }

    fn offer(&mut self, index: u64) -> bool {
        let message = snapshot(TERM, (index, TERM), self.core.conf_state());
        self.core.offer_snapshot(2, message.snapshot)
    }

    /// The indexes of the entries that were sent to member 2 since the last call.
    fn take_sent(&mut self) -> Vec<u64> {
        let entries = self.sent.drain(..).flat_map(|it| it.entries);
        entries.map(|it| it.index).collect()
    }
}

#[test]
fn the_log_is_kept_for_a_slow_follower_until_it_stalls() {
    let mut leader = Leader::new(1);
    leader.set_space(2000, 1 << 20);
    leader.write(5000);
    for index in 2..5 {
        leader.respond(2, MsgAppendResponse, index);
        leader.pass(STALLED_ELECTIONS_MAX - 1, &[2, 3]);
        assert_eq!(leader.checkpoint(), index);
    }
    leader.pass(2, &[2, 3]);
    assert_eq!(leader.checkpoint(), 5001);
}

#[test]
fn the_log_is_kept_from_the_request_for_a_snapshot_to_the_end_of_the_catch_up() {
    for catch_up_bytes in [0, 1] {
        let mut leader = Leader::new(catch_up_bytes);
        let index = leader.lose_follower();
        leader.write(10);
        assert_eq!(leader.checkpoint(), index, "while it is created");
        assert!(leader.offer(index));
        leader.set_space(2000, 1 << 20);
        leader.write(5000);
        leader.pass(2 * STALLED_ELECTIONS_MAX, &[3]);
        assert_eq!(leader.checkpoint(), index, "while it is sent");
        leader.core.report_snapshot(2, true);
        leader.pass(STALLED_ELECTIONS_MAX - 1, &[3]);
        assert_eq!(leader.checkpoint(), index, "while it is installed");
        leader.respond(2, MsgAppendResponse, index);
        leader.respond(2, MsgAppendResponse, index + 5);
        leader.pass(STALLED_ELECTIONS_MAX - 1, &[3]);
        assert_eq!(leader.checkpoint(), index + 5, "during the catch-up");
        leader.respond(2, MsgAppendResponse, leader.core.last_index());
        leader.set_space(0, 1 << 20);
        leader.write(10);
        leader.pass(3, &[3]);
        assert_eq!(leader.checkpoint(), leader.core.last_index(), "afterwards");
    }
}

#[test]
fn no_log_is_kept_for_a_failed_snapshot() {
    let mut leader = Leader::new(1);
    let index = leader.lose_follower();
    assert!(leader.offer(index));
    leader.write(10);
    leader.core.report_snapshot(2, false);
    assert_eq!(leader.checkpoint(), index + 10);
}

#[test]
fn a_slow_follower_cannot_fill_the_disk() {
    let mut leader = Leader::new(1);
    leader.write(300);
    leader.set_space(1000, 110);
    assert_eq!((leader.checkpoint(), leader.warnings), (1, 0));
    leader.set_space(1000, 90);
    assert_eq!((leader.checkpoint(), leader.warnings), (301, 1));
    // Nor while it waits for the snapshot that it now needs.
    leader.write(300);
    assert_eq!((leader.checkpoint(), leader.warnings), (601, 2));
}

#[test]
fn a_follower_that_is_behind_by_several_databases_gets_a_snapshot() {
    let mut leader = Leader::new(1);
    leader.write(5000);
    leader.set_space(1300, 1 << 20);
    assert_eq!(leader.checkpoint(), 1);
    leader.set_space(1200, 1 << 20);
    assert_eq!((leader.checkpoint(), leader.warnings), (5001, 1));
}

#[test]
fn a_long_log_for_a_slow_follower_leaves_room_for_a_defragmentation() {
    let mut leader = Leader::new(1);
    leader.write(5000);
    leader.set_space(10_000, 20_100);
    assert_eq!(leader.checkpoint(), 1);
    leader.set_space(10_000, 19_900);
    leader.core.retention.space.is_database_elsewhere = true;
    assert_eq!(leader.checkpoint(), 1);
    leader.set_space(10_000, 19_900);
    assert_eq!((leader.checkpoint(), leader.warnings), (5001, 1));
}

#[test]
fn the_log_has_a_fixed_limit_if_the_free_space_is_unknown() {
    let mut leader = Leader::new(1);
    leader.core.report_space(Space::default());
    leader.write(4000);
    assert_eq!(leader.checkpoint(), 1);
    leader.write(200);
    assert_eq!(leader.checkpoint(), 4201);
}

#[test]
fn an_absent_member_gets_as_much_log_as_the_database_has() {
    let mut leader = Leader::new(1);
    leader.set_space(100, 1000);
    leader.pass(3, &[3]);
    leader.write(90);
    assert_eq!(leader.checkpoint(), 1);
    leader.write(20);
    assert_eq!((leader.checkpoint(), leader.warnings), (111, 0));
}

#[test]
fn no_such_log_is_kept_for_etcd_or_in_place_of_room_for_a_defragmentation() {
    for (features, free_mib) in [(0, 1000), (crate::raft::succession::EXTENSIONS_V1, 190)] {
        let mut leader = Leader::new(1);
        leader.features = features;
        leader.respond(2, MsgHeartbeatResponse, 0);
        leader.set_space(100, free_mib);
        leader.pass(3, &[3]);
        leader.write(90);
        assert_eq!(leader.checkpoint(), 91);
    }
}

#[test]
fn old_entries_fill_one_window_without_a_round_trip_and_are_sent_once() {
    let mut leader = Leader::new(1);
    leader.core.report_unreachable(2);
    leader.write(200);
    assert_eq!(leader.take_sent(), [2]);
    let mut last = 2;
    for acknowledged in [2, 20, 50] {
        leader.respond(2, MsgAppendResponse, acknowledged);
        leader.pass(10, &[2, 3]);
        let sent = leader.take_sent();
        assert_eq!(sent, Vec::from_iter((last + 1..).take(sent.len())));
        last += sent.len() as u64;
        assert!((32..=36).contains(&(last - acknowledged)), "{last}");
    }
    // Nothing else would reveal that the whole window was lost.
    leader.pass(1, &[2, 3]);
    assert_eq!(leader.sent.pop().map(|it| it.index), Some(last));
}

#[test]
fn a_probe_is_repeated_without_large_entries_from_memory_or_disk() {
    for entries in [3, 100] {
        let mut leader = Leader::new(1);
        leader.core.report_unreachable(2);
        leader.write(entries);
        assert_eq!(leader.take_sent(), [2]);
        leader.pass(1, &[2, 3]);
        assert_eq!(leader.sent.len(), 10);
        assert_eq!(leader.take_sent(), [0; 0]);
        // The first probe was lost.
        leader.respond(2, MsgAppendResponse, 1);
        assert_eq!(leader.take_sent().first(), Some(&2));
    }
}

#[test]
fn a_downgrade_drops_the_entry_with_the_former_version() {
    let set = |version: &str| {
        Command::ClusterVersionSet(ClusterVersionSetRequest {
            ver: version.to_owned(),
        })
    };
    let enable = Command::DowngradeInfoSet(DowngradeInfoSetRequest {
        enabled: true,
        ver: "3.6.0".to_owned(),
    });
    let mut leader = Leader::new(1);
    // These are entries 2 to 6.
    for (command, first_index) in [
        (set("3.0.0"), 1),
        (set("3.7.0"), 1),
        (enable, 1),
        (set("3.6.0"), 4),
        (set("3.5.0"), 6),
    ] {
        let header = RequestHeader::default();
        leader.payload = Request { header, command }.to_data();
        leader.write(1);
        leader.respond(2, MsgAppendResponse, leader.core.last_index());
        assert_eq!(leader.core.node.log().first_index(), first_index);
    }
}

#[test]
fn applied_entries_stay_in_memory_only_while_a_follower_lacks_them() {
    let mut leader = Leader::new(0);
    leader.write(8);
    assert!(leader.core.node.log().bytes() >= 8 * MIB);
    leader.respond(2, MsgAppendResponse, leader.core.last_index());
    leader.pass(1, &[2, 3]);
    assert!(leader.core.node.log().bytes() <= RECENT_LOG_BYTES);
}
