//! Failover, follower reads and leader priority.

use super::trio::{ABANDONED, REMOTE, Trio};
use super::*;
use crate::raft::Connectivity;

fn kill_leader(trio: &mut Trio, told: &[u64]) {
    trio.partitioned = vec![1];
    for &id in told {
        trio.at(id).core.report_dead(1);
        trio.settle();
    }
}

#[test]
fn a_dead_leader_is_replaced_without_a_tick_in_any_order_of_hints() {
    for told in [[2, 3], [3, 2]] {
        for (priorities, next) in [([0, 0, 0], 2), ([0, -1, 0], 3)] {
            let mut trio = Trio::with_priorities(priorities);
            kill_leader(&mut trio, &told);
            assert_eq!([2, 3].map(|id| trio.authority(id)), [(2, next); 2]);
        }
    }
}

#[test]
fn the_longer_log_outranks_the_priority() {
    let mut trio = Trio::with_priorities([0, 0, 9]);
    trio.partitioned = vec![3];
    trio.propose(1, 10, None);
    trio.settle();
    kill_leader(&mut trio, &[2, 3]);
    assert_eq!(trio.authority(3), (2, 2));
}

#[test]
fn a_silent_leader_is_replaced_at_the_election_timeout() {
    let mut trio = Trio::new();
    kill_leader(&mut trio, &[]);
    trio.pass(9);
    assert_eq!(trio.authority(2), (1, 1));
    trio.pass(1);
    assert_eq!(trio.authority(3), (2, 2));
}

#[test]
fn false_hints_at_one_follower_change_nothing() {
    for told in [2, 3] {
        let mut trio = Trio::new();
        for id in 0..50 {
            trio.at(told).core.report_dead(1);
            trio.propose(told, id, None);
            trio.settle();
            assert_eq!([1, 2, 3].map(|id| trio.authority(id)), [(1, 1); 3]);
            trio.pass(1);
        }
        assert_eq!((trio.responded.len(), trio.rejected.len()), (50, 0));
    }
}

#[test]
fn a_hint_ends_with_the_next_message_of_the_leader() {
    let mut trio = Trio::new();
    trio.at(2).core.report_dead(1);
    trio.pass(1);
    trio.at(3).core.report_dead(1);
    trio.settle();
    assert_eq!(trio.authority(3), (1, 1));
}

#[test]
fn followers_that_could_not_reach_each_other_either_wait_for_the_timeout() {
    let mut trio = Trio::new();
    trio.at(2).core.report_dead(3);
    trio.at(3).core.report_dead(2);
    kill_leader(&mut trio, &[2, 3]);
    trio.pass(5);
    assert_eq!(trio.authority(3), (1, 1));
}

#[test]
fn every_request_completes_with_the_first_commit_of_the_next_leader() {
    let mut trio = Trio::new();
    // Replicated, but the leader dies before it commits.
    trio.propose(2, 10, None);
    for id in [2, 1] {
        let messages = trio.act(id);
        trio.deliver(messages);
    }
    trio.partitioned = vec![1];
    trio.propose(2, 20, None);
    trio.at(2).read(30);
    trio.settle();
    trio.at(2).core.report_dead(1);
    trio.propose(2, 40, None);
    kill_leader(&mut trio, &[2, 3]);
    trio.responded.sort_unstable();
    assert_eq!(
        (trio.responded, trio.rejected),
        (vec![10, 20, 30, 40], vec![])
    );
}

#[test]
fn a_deposed_leader_drops_bound_proposals_and_its_own() {
    let mut trio = Trio::new();
    trio.propose(3, 10, None);
    let late = trio.act(3);
    trio.partitioned = vec![1];
    trio.propose(1, 20, None);
    kill_leader(&mut trio, &[2, 3]);
    trio.partitioned.clear();
    trio.pass(2);
    let last_index = trio.at(2).core.last_index();
    trio.deliver(late);
    trio.pass(2);
    assert_eq!(trio.at(2).core.last_index(), last_index);
    assert_eq!(trio.responded, [10]);
    assert_eq!(trio.rejected, [(20, RequestRejected::LeaderFailed)]);
}

#[test]
fn a_follower_that_was_out_of_contact_repeats_nothing() {
    let outages: [fn(&mut Trio); 4] = [
        |_| {},
        |trio| trio.at(3).resume_after(5),
        |trio| {
            trio.pass(6);
            trio.partitioned.clear();
            trio.pass(1);
        },
        |trio| trio.pass(16),
    ];
    for (number, outage) in outages.into_iter().enumerate() {
        let mut trio = Trio::new();
        trio.pass(12);
        trio.partitioned = vec![3];
        trio.propose(3, 10, None);
        trio.settle();
        outage(&mut trio);
        trio.at(1).core.transfer_leader(2);
        trio.settle();
        trio.partitioned.clear();
        trio.pass(2);
        let expected = match number {
            0 => (vec![10], vec![]),
            _ => (vec![], vec![(10, RequestRejected::LeaderFailed)]),
        };
        assert_eq!((trio.responded, trio.rejected), expected, "{number}");
    }
}

#[test]
fn a_failure_hint_that_overtakes_the_last_heartbeat_fails_no_write() {
    let mut trio = Trio::new();
    trio.pass(12);
    trio.at(1).tick();
    let last = trio.act(1);
    trio.propose(3, 10, None);
    let _lost = trio.act(3);
    trio.at(3).core.report_dead(1);
    for message in last.into_iter().filter(|it| it.to == 3) {
        trio.at(3).step(message).expect("a heartbeat");
    }
    kill_leader(&mut trio, &[2, 3]);
    assert_eq!((trio.responded, trio.rejected), (vec![10], vec![]));
}

#[test]
fn a_pause_counts_for_deadlines() {
    let mut trio = Trio::new();
    kill_leader(&mut trio, &[2]);
    trio.propose(2, 10, None);
    trio.at(2).resume_after(70);
    kill_leader(&mut trio, &[2, 3]);
    assert_eq!(trio.rejected, [(10, RequestRejected::NoLeader)]);
}

#[test]
fn only_writes_that_are_awaited_here_are_repeated() {
    let mut trio = Trio::new();
    trio.partitioned = vec![1];
    for id in [ABANDONED, REMOTE, 10] {
        trio.propose(2, id, None);
    }
    trio.propose_change(2, 20, 3, 4);
    trio.settle();
    kill_leader(&mut trio, &[2, 3]);
    trio.rejected.sort_unstable_by_key(|(id, _)| *id);
    assert_eq!(trio.responded, [10]);
    assert_eq!(
        trio.rejected,
        [20, ABANDONED, REMOTE].map(|id| (id, RequestRejected::LeaderChanged))
    );
}

#[test]
fn a_write_that_is_abandoned_while_it_waits_for_a_leader_is_dropped() {
    let mut trio = Trio::new();
    kill_leader(&mut trio, &[2]);
    for id in [ABANDONED, REMOTE, 10] {
        trio.propose(2, id, None);
    }
    kill_leader(&mut trio, &[2, 3]);
    assert_eq!(trio.responded, [REMOTE, 10]);
    assert_eq!(trio.rejected, [(ABANDONED, RequestRejected::LeaderChanged)]);
}

#[test]
fn a_leader_is_relieved_only_by_a_member_that_can_be_dialled() {
    let mut trio = Trio::new();
    let report = Connectivity {
        undialable: vec![3],
        is_blocked: false,
    };
    trio.at(1).core.report_connectivity(report);
    trio.pass(2);
    for (asked, leader) in [(3, 1), (1, 2)] {
        trio.at(asked).core.request_leadership_transfer();
        trio.settle();
        assert_eq!(trio.leader(), leader);
    }
}

#[test]
fn a_write_to_an_upstream_leader_is_not_repeated_and_fails_only_at_the_timeout() {
    let mut trio = Trio::led_by_upstream(3);
    trio.partitioned = vec![3];
    trio.propose(1, 10, None);
    let late = trio.act(1);
    trio.propose(1, 20, None);
    trio.pass(20);
    trio.partitioned.clear();
    trio.pass(2);
    trio.deliver(late);
    trio.pass(47);
    assert_eq!(
        (&trio.responded[..], &trio.rejected[..]),
        (&[10][..], &[][..])
    );
    trio.pass(1);
    assert_eq!(trio.rejected, [(20, RequestRejected::TimedOut)]);
}

#[test]
fn the_successors_of_an_upstream_leader_allow_for_its_renewals() {
    let mut trio = Trio::led_by_upstream(3);
    trio.partitioned = vec![3];
    for id in [1, 2] {
        trio.at(id).core.report_dead(3);
    }
    trio.settle();
    let mut transfer = |from, to, ticks| {
        trio.pass(ticks);
        trio.at(from).core.transfer_leader(to);
        trio.settle();
        assert_eq!(trio.leader(), to);
        trio.at(to).core.extra_lease_ticks()
    };
    assert_eq!(
        [transfer(1, 1, 0), transfer(1, 2, 11), transfer(2, 1, 13)],
        [12, 12, 0]
    );
}

#[test]
fn another_implementation_succeeds_an_unsettled_leader_no_sooner_than_in_etcd() {
    let mut trio = Trio::led_by_upstream(3);
    trio.at(3).core.transfer_leader(1);
    trio.settle();
    trio.at(1).core.transfer_leader(3);
    trio.propose(2, 10, None);
    trio.pass(11);
    assert_eq!((trio.leader(), &trio.responded[..]), (1, &[10][..]));
    trio.pass(1);
    assert_eq!(trio.leader(), 3);

    // The first member outranks the second, and now runs etcd too.
    trio.upstream = Some(1);
    trio.partitioned = vec![3];
    for id in [1, 2] {
        trio.at(id).core.report_dead(3);
    }
    trio.pass(9);
    assert_eq!(trio.authority(2).1, 3);
    trio.pass(2);
    assert_eq!(trio.authority(2).1, 1);
}

const REMOVE: i32 = 1;

#[test]
fn the_removal_of_a_pairs_leader_waits_for_a_postponed_transfer() {
    let mut trio = Trio::led_by_upstream(3);
    trio.propose_change(3, 10, REMOVE, 2);
    trio.settle();
    trio.partitioned = vec![2];
    trio.at(3).core.transfer_leader(1);
    trio.settle();
    trio.pass(2);
    trio.propose_change(1, 20, REMOVE, 1);
    let rounds = std::iter::from_fn(|| trio.at(1).take_actions()).take(100);
    assert!(rounds.count() < 100, "the driver spins");
    trio.pass(14);
    assert_eq!(trio.at(3).core.conf_state().voters, [3]);
}

#[test]
fn a_forwarded_removal_of_a_pairs_leader_survives_a_failed_transfer() {
    let mut trio = Trio::new();
    trio.pass(12);
    trio.propose_change(1, 10, REMOVE, 3);
    trio.settle();
    trio.partitioned = vec![3];
    trio.propose_change(2, 20, REMOVE, 1);
    let proposal = trio.act(2);
    trio.deliver(proposal);
    let is_transfer = |it: &Message| it.get_msg_type() == MessageType::MsgTimeoutNow;
    assert!(trio.act(1).iter().any(is_transfer));
    trio.pass(15);
    assert_eq!(trio.authority(2).1, 2);
}

#[test]
fn leadership_never_moves_to_a_member_that_a_peer_cannot_dial() {
    let undialable = Connectivity {
        undialable: vec![3],
        is_blocked: false,
    };
    let blocked = Connectivity {
        undialable: Vec::new(),
        is_blocked: true,
    };
    for (reporter, report) in [(1, &undialable), (2, &undialable), (3, &blocked)] {
        let mut trio = Trio::with_priorities([0, 0, 5]);
        trio.at(reporter).core.report_connectivity(report.clone());
        trio.pass(300);
        assert_eq!(trio.leader(), 1);
        let known = trio.at(3).core.status().failing_to_dial;
        assert_eq!(known == [1], reporter == 1);
        trio.at(1).core.leave();
        trio.settle();
        assert_eq!(trio.leader(), 2);
        trio.at(reporter)
            .core
            .report_connectivity(Connectivity::default());
        assert_eq!(
            timeouts_until_led_by(&mut trio, 3).map(|it| it / 10),
            Some(1)
        );
    }
}

#[test]
fn writes_keep_their_order_when_a_silent_leader_is_replaced() {
    let mut trio = Trio::new();
    kill_leader(&mut trio, &[]);
    trio.propose(2, 10, None);
    trio.pass(5);
    trio.propose(2, 20, None);
    trio.pass(5);
    assert_eq!((trio.responded, trio.rejected), (vec![10, 20], vec![]));
}

/// Whether a read at the second member is done after one round trip.
fn reads_in_one_round_trip(trio: &mut Trio) -> bool {
    trio.responded.clear();
    trio.at(2).read(99);
    for id in [2, 1] {
        let messages = trio.act(id);
        trio.deliver(messages);
    }
    let responses = trio.act(2);
    let is_done = trio.responded.contains(&99);
    trio.deliver(responses);
    trio.settle();
    assert!(trio.responded.contains(&99));
    is_done
}

#[test]
fn a_follower_reads_in_one_round_trip_unless_the_membership_is_changing() {
    let mut trio = Trio::new();
    assert!(reads_in_one_round_trip(&mut trio));
    trio.propose_change(1, 10, 3, 4);
    let appends = trio.act(1);
    assert!(!reads_in_one_round_trip(&mut trio));
    trio.deliver(appends);
    trio.settle();
    assert!(reads_in_one_round_trip(&mut trio));
}

/// The number of election timeouts until a member leads.
fn timeouts_until_led_by(trio: &mut Trio, id: u64) -> Option<usize> {
    (1..=200).find(|_| {
        trio.pass(10);
        trio.authority(2).1 == id
    })
}

#[test]
fn leadership_moves_to_the_highest_priority_and_stays() {
    let mut trio = Trio::with_priorities([-1, 5, 0]);
    assert_eq!(timeouts_until_led_by(&mut trio, 2), Some(10));
    trio.pass(2000);
    assert_eq!(trio.authority(2), (2, 2));
    let mut equals = Trio::with_priorities([5, 5, 5]);
    equals.pass(2000);
    assert_eq!(equals.authority(2), (1, 1));
}

#[test]
fn a_member_that_keeps_dropping_out_never_gets_leadership() {
    let mut trio = Trio::with_priorities([0, 0, 5]);
    for _ in 0..10 {
        trio.pass(80);
        trio.partitioned = vec![3];
        trio.pass(7);
        trio.partitioned.clear();
    }
    assert_eq!(trio.authority(2), (1, 1));
}

#[test]
fn a_member_that_keeps_failing_as_leader_waits_twice_as_long_each_time() {
    let mut trio = Trio::with_priorities([0, 0, 5]);
    let mut probation = |led_ticks| {
        let waited = timeouts_until_led_by(&mut trio, 3).expect("a transfer");
        trio.pass(led_ticks);
        trio.partitioned = vec![3];
        trio.pass(20);
        trio.partitioned.clear();
        waited / 10
    };
    assert_eq!([10, 10, 10, 6100, 10].map(&mut probation), [1, 2, 4, 8, 1]);
}

#[test]
fn a_planned_transfer_is_undone_after_the_same_time_however_often() {
    let mut trio = Trio::with_priorities([0, 0, 5]);
    for _ in 0..3 {
        assert_eq!(
            timeouts_until_led_by(&mut trio, 3).map(|it| it / 10),
            Some(1)
        );
        trio.at(3).core.transfer_leader(1);
        trio.settle();
    }
}

#[test]
fn health_from_an_earlier_term_does_not_count() {
    let mut trio = Trio::with_priorities([0, 5, 1]);
    while trio.authority(1).1 == 1 {
        trio.pass(1);
    }
    trio.at(2).core.transfer_leader(1);
    trio.settle();
    trio.pass(50);
    assert_eq!(trio.authority(1), (3, 1));
}

#[test]
fn a_member_whose_disk_keeps_hanging_waits_twice_as_long_each_time() {
    let mut trio = Trio::with_priorities([0, 0, 5]);
    let mut probation = |id| {
        let waited = timeouts_until_led_by(&mut trio, 3).expect("a transfer");
        trio.stalled = Some(3);
        trio.propose(3, id, None);
        trio.settle();
        trio.pass(12);
        assert_ne!(trio.authority(2).1, 3);
        trio.stalled = None;
        trio.at(3).core.persisted(u64::MAX);
        waited / 10
    };
    assert_eq!([10, 20, 30].map(&mut probation), [1, 2, 4]);
}

#[test]
fn a_stopping_leader_transfers_leadership_by_priority() {
    let mut trio = Trio::with_priorities([0, 0, -1]);
    trio.at(1).core.leave();
    trio.settle();
    assert_eq!(trio.leader(), 2);
}
