//! Members with instant disks.

use bytes::Bytes;
use prost::Message as _;
use raft_proto::eraftpb::{ConfChange, ConfState, EntryType, Snapshot};

use super::trio::Trio;
use super::*;

type Alone = Driver<u64, &'static str>;

/// A sole voter that leads and has nothing to do.
fn alone() -> Alone {
    let conf_state = ConfState {
        voters: vec![1],
        ..ConfState::default()
    };
    let restored = Restored {
        conf_state,
        ..Restored::default()
    };
    let mut driver = Driver::new(Config::new(1, 1), restored).expect("a sound state");
    while run(&mut driver).0 > 0 {}
    assert!(
        !driver.core.is_sole_leader(),
        "writes from before a restart may not be applied yet"
    );
    assert!(driver.awaits_applied());
    driver.applied(driver.core.last_index());
    assert!(driver.core.is_sole_leader());
    driver
}

/// Performs all actions, including writes. Returns the number of writes and the IDs of committed
/// requests.
fn run(driver: &mut Alone) -> (usize, Vec<u64>) {
    let (mut writes, mut committed, mut last_write) = (0, Vec::new(), 0);
    while let Some(actions) = driver.take_actions() {
        assert_eq!(actions.refused, []);
        committed.extend(callers(actions.committed));
        if let Some(write) = actions.write {
            (writes, last_write) = (writes + 1, write.number);
        }
    }
    driver.core.persisted(last_write);
    if writes > 0 {
        committed.extend(run(driver).1);
    }
    (writes, committed)
}

fn callers(committed: Vec<(Entry, Option<u64>)>) -> impl Iterator<Item = u64> {
    committed.into_iter().filter_map(|(_, caller)| caller)
}

fn propose(driver: &mut Alone, id: u64) {
    let data = Bytes::from_static(b"x");
    driver.propose(Proposal {
        id,
        data,
        waiter: id,
        only_in_term: None,
    });
}

#[test]
fn a_slow_log_rejects_nothing_and_batches_waiting_proposals() {
    let mut driver = alone();
    let (mut writes, mut committed) = (Vec::new(), Vec::new());
    for id in 0..3_000 {
        propose(&mut driver, id);
        while let Some(actions) = driver.take_actions() {
            assert_eq!((actions.committed.len(), actions.refused.len()), (0, 0));
            writes.extend(actions.write);
        }
    }
    assert_eq!(writes.len(), WRITES_MAX);
    driver.core.persisted(writes.last().expect("some").number);
    let mut rounds = 0;
    while committed.len() < 3_000 {
        committed.extend(run(&mut driver).1);
        rounds += 1;
    }
    assert!(rounds < 4, "{rounds} writes for the waiting proposals");
    assert!(
        committed.iter().copied().eq(0..3_000),
        "in order and exactly once"
    );
}

#[test]
fn proposals_are_rejected_when_too_many_entries_are_unapplied() {
    let mut driver = alone();
    (0..=APPLY_GAP_MAX).for_each(|id| propose(&mut driver, id));
    while run(&mut driver).0 > 0 {}
    propose(&mut driver, 9_999);
    let rejected = driver.take_actions().expect("an answer").refused;
    assert_eq!(rejected, [(9_999, RequestRejected::TooMany)]);
    driver.applied(driver.core.last_index());
    propose(&mut driver, 10_000);
    assert_eq!(run(&mut driver).0, 1);
}

#[test]
fn readers_wait_until_the_read_index_is_applied() {
    let mut driver = alone();
    propose(&mut driver, 1);
    assert_eq!(run(&mut driver).1, [1]);
    assert!(!driver.awaits_applied());
    driver.read("early");
    assert!(
        driver
            .take_actions()
            .is_none_or(|actions| actions.readers.is_empty())
    );
    assert!(driver.awaits_applied());
    driver.applied(driver.core.last_index());
    let readers = driver.take_actions().expect("an answer").readers;
    assert_eq!(readers, [("early", Ok(()))]);
    assert!(!driver.awaits_applied());
}

#[test]
fn a_confirmation_of_the_leader_does_not_wait_for_the_state_machine() {
    let mut driver = alone();
    propose(&mut driver, 1);
    assert_eq!(run(&mut driver).1, [1]);
    driver.read("reader");
    driver.confirm_leader("keep-alive");
    let readers = driver.take_actions().expect("an answer").readers;
    assert_eq!(readers, [("keep-alive", Ok(()))]);
    driver.applied(driver.core.last_index());
    let readers = driver.take_actions().expect("an answer").readers;
    assert_eq!(readers, [("reader", Ok(()))]);
}

#[test]
fn without_a_leader_every_request_eventually_fails() {
    let conf_state = ConfState {
        voters: vec![1, 2, 3],
        ..ConfState::default()
    };
    let restored = Restored {
        conf_state,
        ..Restored::default()
    };
    let config = Config {
        request_ticks: 3,
        ..Config::new(1, 1)
    };
    let mut driver = Driver::new(config, restored).expect("a sound state");
    propose(&mut driver, 1);
    driver.read("reader");
    for _ in 0..2 {
        driver.tick();
        while let Some(actions) = driver.take_actions() {
            assert_eq!((actions.refused.len(), actions.readers.len()), (0, 0));
        }
    }
    driver.tick();
    let actions = driver.take_actions().expect("answers");
    assert_eq!(actions.refused, [(1, RequestRejected::NoLeader)]);
    assert_eq!(
        actions.readers,
        [("reader", Err(RequestRejected::TimedOut))]
    );
}

#[test]
fn a_transfer_loses_no_request_wherever_it_was_made() {
    let mut trio = Trio::new();
    trio.at(1).core.leave();
    let to_next = trio.act(1);
    trio.propose(1, 10, None);
    trio.propose(2, 20, None);
    trio.propose(3, 30, None);
    trio.at(3).read(40);
    // These reach the old leader during the transfer.
    for id in [2, 3] {
        let forwarded = trio.act(id);
        trio.deliver(forwarded);
    }
    assert!(trio.responded.is_empty());
    trio.deliver(to_next);
    trio.settle();
    assert_eq!(trio.leader(), 3, "of two that have the whole log");
    trio.responded.sort_unstable();
    assert_eq!(trio.responded, [10, 20, 30, 40]);
    assert_eq!(trio.rejected, []);
}

/// The other one may have acknowledged writes behind its own removal.
#[test]
fn a_sole_remaining_leader_applies_shared_commits_before_local_reads() {
    let mut trio = Trio::new();
    trio.propose_change(1, 10, 1, 3);
    trio.settle();
    trio.propose_change(1, 20, 1, 2);
    trio.propose(1, 30, None);
    for id in [1, 2] {
        let messages = trio.act(id);
        trio.deliver(messages);
    }
    let leader = trio.at(1);
    let commit = leader.take_actions().and_then(|it| it.write);
    leader.core.persisted(commit.expect("a write").number);
    let committed = leader.take_actions().expect("entries").committed;
    assert_eq!(committed.len(), 2);
    for (entry, _) in committed {
        if entry.entry_type == EntryType::EntryConfChange as i32 {
            let change = ConfChange::decode(entry.data).expect("a change");
            let applied = leader.core.apply_conf_change(&change);
            assert_eq!(applied.expect("a sound change").voters, [1]);
        }
        assert!(!leader.core.is_sole_leader(), "entry {}", entry.index);
        leader.applied(entry.index);
    }
    assert!(leader.core.is_sole_leader());
}

/// A follower commits up to the index of a read.
#[test]
fn a_sole_remaining_leader_tells_a_removed_member_of_no_later_commit() {
    let mut trio = Trio::new();
    for (id, removed) in [(10, 3), (20, 2)] {
        trio.propose_change(1, id, 1, removed);
        trio.settle();
    }
    trio.propose(1, 30, None);
    trio.settle();
    let request = Message {
        msg_type: raft_proto::eraftpb::MessageType::MsgReadIndex as i32,
        from: 2,
        to: 1,
        entries: vec![raft_proto::eraftpb::Entry {
            data: Bytes::from_static(b"8 bytes."),
            ..Default::default()
        }],
        ..Message::default()
    };
    trio.at(1).step(request).expect("a sound request");
    assert_eq!(trio.act(1), []);
}

/// etcd sends it to the leader as it is.
#[test]
fn a_leader_transfers_leadership_before_its_forwarded_removal() {
    let mut trio = Trio::new();
    trio.propose_change(2, 20, 1, 1);
    trio.settle();
    let state = trio.at(3).core.soft_state();
    assert_eq!((state.role, state.term), (Role::Leader, 2), "{state:?}");
    assert_eq!(trio.rejected, [(20, RequestRejected::LeaderChanged)]);
    trio.propose_change(2, 20, 1, 1);
    trio.settle();
    assert_eq!(trio.at(3).core.conf_state().voters, [2, 3]);
    assert_eq!(trio.responded, [20]);
}

#[test]
fn leadership_is_not_offered_to_a_member_that_just_stopped() {
    let mut trio = Trio::new();
    trio.at(1).report_unreachable(3);
    trio.at(1).core.leave();
    trio.settle();
    assert_eq!(trio.leader(), 2);
}

#[test]
fn requests_wait_while_the_leader_is_unreachable() {
    let mut trio = Trio::new();
    trio.at(2).report_unreachable(1);
    trio.propose(2, 20, None);
    assert!(trio.act(2).is_empty(), "it would be lost");
    trio.at(1).tick();
    trio.settle();
    assert_eq!(trio.responded, [20]);
}

#[test]
fn a_lost_request_is_repeated_after_a_transfer() {
    let mut trio = Trio::new();
    trio.propose(2, 20, None);
    drop(trio.act(2));
    trio.at(1).core.leave();
    trio.settle();
    assert_eq!(trio.leader(), 3);
    assert_eq!((trio.responded, trio.rejected), (vec![20], vec![]));
}

#[test]
fn a_proposal_limited_to_a_term_is_not_sent_to_the_next_leader() {
    let mut trio = Trio::new();
    let term = trio.at(1).core.soft_state().term;
    trio.propose(1, 10, Some(term));
    trio.settle();
    trio.at(1).core.leave();
    let to_next = trio.act(1);
    // It waits until the transfer ends.
    trio.propose(1, 20, Some(term));
    trio.deliver(to_next);
    trio.settle();
    trio.propose(1, 30, Some(term));
    trio.propose(3, 40, Some(term));
    trio.settle();
    assert_eq!(trio.responded, [10]);
    let late = [20, 30, 40].map(|id| (id, RequestRejected::LeaderChanged));
    assert_eq!(trio.rejected, late);
}

#[test]
fn a_snapshot_that_waits_for_a_write_is_not_part_of_it() {
    let mut restored = Restored::default();
    (restored.applied, restored.snapshot) = (5, (5, 1));
    (restored.conf_state.voters, restored.conf_state.learners) = (vec![1], vec![2]);
    let mut core = Core::new(Config::new(1, 1), restored).expect("a sound state");
    core.lead_if_alone();
    let mut has_nothing = Message::default();
    has_nothing.set_msg_type(MessageType::MsgAppendResponse);
    (has_nothing.from, has_nothing.to, has_nothing.term) = (2, 1, core.soft_state().term);
    (has_nothing.index, has_nothing.reject) = (5, true);
    core.step(has_nothing).expect("it is taken");
    let mut snapshot = Snapshot::default();
    (snapshot.mut_metadata().index, snapshot.mut_metadata().term) = (5, 1);
    assert!(core.offer_snapshot(2, Some(snapshot)));
    let write = core.take_output().write.expect("its vote");
    assert_eq!(write.messages, []);
    core.persisted(write.number);
    let messages = core.take_output().messages;
    let is_snapshot = |message: &Message| message.get_msg_type() == MessageType::MsgSnapshot;
    assert!(messages.iter().any(is_snapshot));
}

#[test]
fn concurrent_membership_changes_are_all_applied() {
    let mut trio = Trio::new();
    for (member, id) in [(1, 10), (2, 20), (3, 30), (1, 40)] {
        trio.propose_change(member, id, 3, id);
    }
    trio.settle();
    trio.responded.sort_unstable();
    assert_eq!(trio.responded, [10, 20, 30, 40]);
    assert_eq!(trio.at(2).core.conf_state().learners, [10, 20, 30, 40]);
}

#[test]
fn a_write_takes_six_messages_and_a_lost_acknowledgement_is_repeated() {
    let mut trio = Trio::new();
    let exchange = |trio: &mut Trio, senders: &[u64], is_lost: fn(&Message) -> bool| {
        let mut messages = Vec::from_iter(senders.iter().flat_map(|id| trio.act(*id)));
        let sent = messages.len();
        messages.retain(|it| !is_lost(it));
        trio.deliver(messages);
        sent
    };
    trio.propose(1, 7, None);
    let rounds = [&[1][..], &[2, 3], &[1], &[2, 3]];
    let sent = rounds.map(|senders| exchange(&mut trio, senders, |it| it.from == 3));
    assert_eq!((sent, &trio.responded[..]), ([2, 2, 2, 0], &[7][..]));
    let matched = |trio: &mut Trio| trio.at(1).core.status().progress[2].matched;
    let last = trio.at(1).core.last_index();
    assert_eq!(
        (trio.at(3).committed(), matched(&mut trio)),
        (last, last - 1)
    );
    trio.pass(1);
    assert_eq!(matched(&mut trio), last);
}

#[test]
fn a_sync_is_awaited_only_once_it_can_commit_or_deliver() {
    let mut trio = Trio::new();
    trio.stalled = Some(1);
    trio.propose(1, 7, None);
    let appends = trio.act(1);
    assert!(!trio.at(1).awaits_persisted());
    trio.deliver(appends);
    let acknowledgement = trio.act(2);
    trio.deliver(acknowledgement);
    assert!(trio.at(1).awaits_persisted());
    trio.recover();

    trio.stalled = Some(3);
    trio.propose(1, 8, None);
    let appends = trio.act(1);
    trio.deliver(appends);
    trio.act(3);
    assert!(!trio.at(3).awaits_persisted());
    trio.settle();
    assert!(trio.at(3).awaits_persisted());
}
