//! The assumptions about the `raft` crate.

use raft_proto::eraftpb::ConfChangeType;
use raft_proto::eraftpb::MessageType::{self, *};

use super::*;
use crate::raft::fixtures::{append, members, message, snapshot};

fn follower() -> RaftAdapter {
    let log = Log::new(
        (HardState::default(), members(&[1, 2, 3], &[])),
        (0, 0),
        &[],
    );
    let mut node =
        RaftAdapter::new(&Config::new(1, 1), 0, log, &Lines::new(1)).expect("a sound state");
    step(&mut node, append(1, (0, 0), &[1], 0));
    sync(&mut node);
    node
}

/// Leads term 2, and has sent entry 2 as a probe.
fn leader() -> RaftAdapter {
    let mut node = follower();
    node.campaign([message(MsgRequestPreVoteResponse, 2)].into_iter());
    sync(&mut node);
    step(&mut node, message(MsgRequestVoteResponse, 2));
    sync(&mut node);
    node
}

fn step(node: &mut RaftAdapter, message: Message) {
    node.step(message).expect("a sound message");
}

fn sync(node: &mut RaftAdapter) -> Ready {
    let ready = node.take_ready();
    node.on_persisted(ready.number);
    ready
}

fn sent_to(node: &mut RaftAdapter, id: u64) -> Vec<MessageType> {
    node.take_messages_to(id)
        .iter()
        .map(Message::get_msg_type)
        .collect()
}

fn acknowledge(node: &mut RaftAdapter, index: u64) {
    step(
        node,
        Message {
            index,
            ..message(MsgAppendResponse, 2)
        },
    );
}

#[test]
fn a_campaign_starts_when_elapsed_reaches_the_timeout_that_was_set() {
    for timeout in 10..20 {
        let mut node = follower();
        node.set_election_timeout(timeout);
        node.set_election_elapsed(timeout - 2);
        node.tick();
        assert_eq!(node.role(), Role::Follower);
        node.tick();
        assert_eq!(node.role(), Role::PreCandidate);
    }
}

#[test]
fn the_leader_lease_can_be_lifted_for_one_message() {
    let mut node = follower();
    let request = Message {
        from: 3,
        ..message(MsgRequestPreVote, 2)
    };
    assert_eq!(node.step_without_lease(request.clone()), Ok(()));
    assert_eq!(sent_to(&mut node, 3), [MsgRequestPreVoteResponse]);
    step(&mut node, request);
    assert_eq!(sent_to(&mut node, 3), []);
}

#[test]
fn earlier_grants_win_the_pre_vote() {
    let mut node = follower();
    node.campaign([message(MsgRequestPreVoteResponse, 2)].into_iter());
    assert_eq!(sent_to(&mut node, 3), [MsgRequestVote]);
}

#[test]
fn an_unapplied_configuration_change_prevents_a_campaign() {
    let (mut node, mut change) = (follower(), append(1, (1, 1), &[1], 2));
    change.entries[0].entry_type = 1;
    step(&mut node, change);
    sync(&mut node);
    node.campaign(std::iter::empty());
    assert_eq!(node.role(), Role::Follower);
}

#[test]
fn an_append_queues_one_response_after_other_messages_which_stay_unchanged() {
    let mut node = follower();
    for (previous, is_rejected) in [((1, 1), false), ((5, 1), true), ((0, 0), false)] {
        node.send([message(MsgPropose, 1)]);
        step(&mut node, append(1, previous, &[], 1));
        assert!(node.drop_last_message_if(|it| it.reject == is_rejected));
        assert!(node.has_ready());
        assert_eq!(sync(&mut node).messages, [message(MsgPropose, 1)]);
    }
}

#[test]
fn a_ready_creates_no_messages_or_reads_of_its_own() {
    let mut node = leader();
    acknowledge(&mut node, 2);
    node.raw.raft.msgs.clear();
    let ready = node.raw.ready();
    assert!(ready.messages().is_empty() && ready.persisted_messages().is_empty());
    assert!(ready.read_states().is_empty());
}

#[test]
fn committed_entries_are_delivered_once_they_are_persisted() {
    let mut node = follower();
    step(&mut node, append(1, (1, 1), &[1, 1], 3));
    assert_eq!((node.last_index(), node.log().last_index()), (3, 1));
    assert_eq!(sync(&mut node).committed.len(), 1);
    assert_eq!(sync(&mut node).committed.len(), 2);
}

#[test]
fn a_term_needs_a_sync_and_a_commit_index_does_not() {
    let mut node = follower();
    for term in [1, 2] {
        step(&mut node, append(term, (1, 1), &[], 1));
        assert_eq!(sync(&mut node).must_sync, term == 2);
    }
}

#[test]
fn a_snapshot_changes_the_configuration_before_it_is_written() {
    let mut node = follower();
    step(&mut node, snapshot(1, (1, 1), members(&[2], &[1])));
    assert_eq!((node.restored_snapshot(), node.is_voter(1)), (None, true));
    step(&mut node, snapshot(1, (9, 1), members(&[2], &[1])));
    assert_eq!(
        (node.restored_snapshot(), node.is_learner(1)),
        (Some(9), true)
    );
    assert_eq!(node.unapplied_entries(), None);
}

#[test]
fn a_member_without_replication_gets_only_heartbeats_and_still_counts() {
    let mut node = leader();
    node.stop_replication(2);
    step(&mut node, message(MsgHeartbeatResponse, 2));
    acknowledge(&mut node, 2);
    node.tick();
    assert_eq!(
        (node.committed(), sent_to(&mut node, 2)),
        (2, vec![MsgHeartbeat])
    );
}

#[test]
fn a_snapshot_can_be_supplied_after_it_was_requested() {
    let mut node = leader();
    acknowledge(&mut node, 2);
    sync(&mut node);
    node.advance_apply_to(2);
    node.log_mut().compact(2);
    step(
        &mut node,
        Message {
            from: 3,
            ..message(MsgHeartbeatResponse, 2)
        },
    );
    assert_eq!(node.log_mut().take_snapshots_wanted(), [3]);
    assert!(node.send_snapshot(3, snapshot(2, (2, 2), node.conf_state()).take_snapshot()));
    assert_eq!(sent_to(&mut node, 3), [MsgSnapshot]);
}

#[test]
fn a_new_leader_treats_its_old_entries_as_a_pending_change() {
    let mut node = leader();
    acknowledge(&mut node, 2);
    assert!(node.has_pending_conf());
    node.advance_apply_to(1);
    assert!(!node.has_pending_conf());
}

#[test]
fn a_removed_leader_does_not_step_down_by_itself() {
    let mut node = leader();
    let removal = ConfChange {
        change_type: ConfChangeType::RemoveNode as i32,
        node_id: 1,
        ..ConfChange::default()
    };
    node.apply_conf_change(&removal).expect("voters remain");
    assert_eq!((node.role(), node.is_promotable()), (Role::Leader, false));
    node.step_down(2);
    assert_eq!((node.role(), node.vote()), (Role::Follower, 1));
}

#[test]
fn unstable_bytes_cover_the_payloads_until_the_next_ready() {
    let mut node = follower();
    step(&mut node, append(1, (1, 1), &[1, 1], 0));
    assert!((2256..2400).contains(&node.unstable_bytes()));
    node.take_ready();
    assert_eq!(node.unstable_bytes(), 0);
}
