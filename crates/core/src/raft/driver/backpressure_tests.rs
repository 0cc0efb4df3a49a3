//! A member whose disk or state machine stalls under load.

use raft_proto::eraftpb::ConfChangeType;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::RequestRejected;
use super::trio::{ABANDONED, Trio};

/// Stalls one member in each way, and makes 100 writes through member 2.
fn overloaded(id: u64) -> [Trio; 4] {
    [(0, true), (0, false), (2000, true), (2000, false)].map(|(bytes, is_disk)| {
        let mut trio = Trio::with_config(|config| config.write_queue_bytes_max = bytes);
        (trio.stalled, trio.lagging) = (is_disk.then_some(id), (!is_disk).then_some(id));
        for write in 1..=100 {
            trio.propose(2, write, None);
            trio.settle();
        }
        let member = trio.at(id);
        assert!(
            member.core.last_index() <= 2 + bytes / 128,
            "{}",
            member.core.last_index()
        );
        assert!(member.core.writes_in_flight() <= 2);
        assert!(member.awaits_applied());
        trio
    })
}

#[test]
fn a_stalled_follower_confirms_reads_and_catches_up_without_a_tick() {
    for is_probed in [false, true] {
        for mut trio in overloaded(3) {
            if is_probed {
                trio.at(1).report_unreachable(3);
            }
            trio.partitioned = vec![2];
            trio.pass(25);
            trio.at(1).read(101);
            trio.settle();
            assert_eq!(trio.responded.len(), 101);
            trio.recover();
            assert_eq!(trio.at(3).committed(), 101);
            assert!(!trio.at(3).awaits_applied());
        }
    }
}

#[test]
fn a_stalled_leader_keeps_forwarded_proposals_in_order() {
    for mut trio in overloaded(1) {
        trio.recover();
        assert_eq!(trio.responded, Vec::from_iter(1..=100));
    }
}

#[test]
fn own_and_forwarded_proposals_wait_in_order_unless_abandoned() {
    for mut trio in overloaded(1) {
        trio.propose(1, ABANDONED, None);
        for write in 101..=120 {
            trio.propose(1 + write % 3, write, None);
            trio.settle();
        }
        trio.recover();
        trio.logged.sort_unstable();
        assert_eq!(
            Vec::from_iter(trio.logged.iter().map(|it| it.1)),
            Vec::from_iter(1..=120)
        );
    }
}

#[test]
fn a_stalled_leader_transfers_leadership() {
    for mut trio in overloaded(1) {
        trio.pass(15);
        assert!(trio.authority(2).1 > 1);
        assert_eq!(trio.responded, Vec::from_iter(1..=100));
    }
}

#[test]
fn a_follower_keeps_no_log_for_a_new_member() {
    let mut trio =
        Trio::with_config(|config| (config.catch_up_entries, config.catch_up_bytes) = (1, 0));
    trio.propose_change(1, 1, ConfChangeType::AddLearnerNode as i32, 4);
    for write in 2..20 {
        trio.settle();
        trio.propose(1, write, None);
    }
    let index = trio.at(2).committed();
    assert_eq!(trio.at(2).core.checkpointed(index), index - 1);
}

#[test]
fn a_proposal_that_finds_no_room_in_time_is_one_too_many() {
    let mut trio = Trio::with_config(|config| config.write_queue_bytes_max = 0);
    trio.lagging = Some(1);
    // Nobody else is fit to lead.
    trio.at(2).core.leave();
    trio.at(3).core.leave();
    for write in 1..=2 {
        trio.propose(1, write, None);
        trio.settle();
    }
    trio.pass(70);
    assert_eq!(trio.rejected, [(2, RequestRejected::TooMany)]);
}

#[test]
fn members_converge_after_random_stalls_losses_and_elections() {
    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut trio = Trio::with_config(|config| {
            config.write_queue_bytes_max = seed % 3 * 1500;
            config.message_bytes_max = 20;
            config.inflight_messages_max = 1 << (seed % 5);
        });
        for write in 1..200 {
            let id = random.random_range(1..=3);
            match random.random_range(0..20) {
                0 => trio.stalled = trio.stalled.or(Some(id)),
                1 => trio.lagging = trio.lagging.or(Some(id)),
                2 => trio.partitioned = vec![id],
                3 => trio.partitioned.clear(),
                4 => trio.recover(),
                5 => trio.at(id).report_unreachable(id % 3 + 1),
                6 => trio.pass(7),
                _ => trio.propose(id, write, None),
            }
            trio.settle();
        }
        trio.partitioned.clear();
        trio.recover();
        trio.pass(60);
        trio.propose(1, 200, None);
        trio.settle();
        assert_eq!(trio.responded.last(), Some(&200), "seed {seed}");
        let committed = [1, 2, 3].map(|id| trio.at(id).committed());
        assert_eq!(committed, [committed[0]; 3], "seed {seed}");
    }
}
