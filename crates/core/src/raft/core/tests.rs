//! A single core with scripted peers.

use bytes::Bytes;
use etcd_witness::{EntryId, Record, StoreResponse, witness_id};
use raft_proto::eraftpb::MessageType::*;

use super::*;
use crate::raft::fixtures::{append, members, message, snapshot};
use crate::raft::writes::HELD_MESSAGES_MAX;

fn start(conf_state: ConfState, config: Config) -> Core {
    Core::new(
        config,
        Restored {
            conf_state,
            ..Restored::default()
        },
    )
    .expect("a sound state")
}

fn follower() -> Core {
    start(members(&[1, 2, 3], &[]), Config::new(1, 1))
}

/// Leads term 2. Member 2 has acknowledged entry 1.
fn leader() -> Core {
    let mut core = follower();
    exchange(&mut core, message(MsgHeartbeat, 1));
    exchange(&mut core, message(MsgTimeoutNow, 1));
    exchange(&mut core, message(MsgRequestVoteResponse, 2));
    exchange(&mut core, acknowledgement(1));
    core
}

fn acknowledgement(index: u64) -> Message {
    Message {
        index,
        ..message(MsgAppendResponse, 2)
    }
}

/// Completes all writes, and returns the messages to member 2.
fn sync(core: &mut Core) -> Vec<Message> {
    let mut messages = Vec::new();
    loop {
        core.persisted(u64::MAX);
        if !core.has_output() {
            messages.retain(|it: &Message| it.to == 2);
            return messages;
        }
        let output = core.take_output();
        messages.extend(output.messages);
        messages.extend(output.write.into_iter().flat_map(|it| it.messages));
    }
}

fn exchange(core: &mut Core, message: Message) -> Vec<Message> {
    core.step(message).expect("a sound message");
    sync(core)
}

#[test]
fn configure_makes_several_changes_at_once() {
    let mut core = follower();
    for target in [
        members(&[1, 4], &[5, 6]),
        members(&[5], &[1]),
        members(&[7], &[]),
        members(&[7], &[]),
    ] {
        assert_eq!(core.configure(0, &target), Ok(()));
        assert_eq!(core.conf_state(), target);
    }
    assert!(core.configure(0, &members(&[], &[1])).is_err());
}

#[test]
fn configure_ignores_what_precedes_a_restored_snapshot() {
    let (mut core, restored, alone) = (follower(), members(&[1, 2, 4], &[]), members(&[1], &[]));
    core.step(snapshot(1, (9, 1), restored.clone()))
        .expect("a sound snapshot");
    // Before the snapshot is written, and after.
    for (index, expected) in [(7, &restored), (8, &restored), (9, &alone)] {
        assert_eq!(core.configure(index, &alone), Ok(()));
        assert_eq!(core.conf_state(), *expected);
        sync(&mut core);
    }
}

#[test]
fn configure_makes_a_removed_leader_announce_the_commit_and_step_down() {
    let mut core = leader();
    assert_eq!(core.configure(1, &members(&[2, 3], &[])), Ok(()));
    assert_eq!(core.soft_state().role, Role::Follower);
    assert_eq!(sync(&mut core)[0].commit, 1);
}

/// A leader of etcd that was removed from a pair answers reads for another second.
#[test]
fn the_last_voter_waits_longer_than_an_election_timeout_for_its_removed_leader() {
    let config = Config::new(1, 1);
    let election_ticks = config.election_ticks;
    let mut core = start(members(&[1, 2], &[]), config);
    exchange(&mut core, message(MsgHeartbeat, 1));
    assert_eq!(core.configure(0, &members(&[1], &[])), Ok(()));
    for (ticks, role) in [
        (election_ticks + 1, Role::Follower),
        (election_ticks, Role::Leader),
    ] {
        for _ in 0..ticks {
            core.tick();
            sync(&mut core);
        }
        assert_eq!(core.soft_state().role, role);
    }
}

/// Steps a message while the disk is stalled.
fn step(core: &mut Core, message: Message) -> Output {
    core.step(message).expect("a sound message");
    core.take_output()
}

#[test]
fn an_entry_is_not_persisted_while_a_write_that_replaces_it_is_outstanding() {
    let mut core = follower();
    // The third leader brings back the entry of the first.
    let writes = [(1, 1, 0), (2, 2, 0), (3, 1, 2)].map(|(term, of_entry, commit)| {
        let output = step(&mut core, append(term, (0, 0), &[1, of_entry], commit));
        output.write.expect("a new entry").number
    });
    for (number, persisted) in writes.into_iter().zip([1, 1, 2]) {
        core.persisted(number);
        assert_eq!(core.status().persisted, persisted);
    }
}

fn propose(core: &mut Core, count: usize) {
    core.propose(vec![Bytes::from_static(b"x"); count])
        .expect("leads");
    sync(core);
}

#[test]
fn read_rounds_repeat_a_probe_once_per_tick() {
    let mut core = leader();
    core.report_unreachable(2);
    propose(&mut core, 1);
    for _ in 0..2 {
        core.tick();
        sync(&mut core);
        let mut probes = 0;
        for ticket in 0..20 {
            core.read_index(ticket);
            let context = sync(&mut core).remove(0).context;
            let output = step(
                &mut core,
                Message {
                    context,
                    ..message(MsgHeartbeatResponse, 2)
                },
            );
            assert_eq!(output.reads[0].tickets, [ticket]);
            probes += output.messages.len();
        }
        assert_eq!(probes, 1);
    }
}

#[test]
fn an_idle_follower_returns_from_probe() {
    let mut core = leader();
    core.report_unreachable(2);
    let probes = exchange(&mut core, message(MsgHeartbeatResponse, 2));
    assert_eq!(probes.len(), 1);
    exchange(&mut core, acknowledgement(probes[0].index));
    assert_eq!(
        core.status().progress[1].state,
        crate::raft::output::ProgressState::Replicate
    );
    assert_eq!(exchange(&mut core, message(MsgHeartbeatResponse, 2)), []);
}

#[test]
fn a_reordered_rejection_does_not_probe_below_the_match_index() {
    let mut core = leader();
    propose(&mut core, 4);
    exchange(&mut core, acknowledgement(4));
    core.report_unreachable(2);
    exchange(
        &mut core,
        Message {
            reject: true,
            reject_hint: 1,
            log_term: 2,
            ..acknowledgement(4)
        },
    );
    assert_eq!(core.status().progress[1].next, 5);
}

#[test]
fn a_snapshot_that_contradicts_committed_terms_is_rejected() {
    let mut core = follower();
    exchange(&mut core, append(3, (0, 0), &[1, 2], 2));
    for (last, is_sound) in [
        ((9, 1), false),
        ((2, 3), false),
        ((1, 1), true),
        ((2, 2), true),
        ((9, 2), true),
    ] {
        let outcome = core.step(snapshot(3, last, core.conf_state()));
        assert_eq!(outcome.is_ok(), is_sound, "{last:?}");
    }
}

#[test]
#[should_panic(expected = "applied 1 > committed 0")]
fn applying_an_uncommitted_entry_stops_the_member() {
    let mut core = follower();
    exchange(&mut core, append(1, (0, 0), &[1], 0));
    core.applied(1);
    core.take_output();
}

#[test]
#[should_panic(expected = "committed entry 2 of term 1 follows 0")]
fn a_gap_between_outputs_stops_the_member() {
    let mut core = follower();
    exchange(&mut core, append(1, (0, 0), &[1, 1], 0));
    core.step(append(1, (2, 1), &[], 1))
        .expect("a sound message");
    core.node.take_ready();
    exchange(&mut core, append(1, (2, 1), &[], 2));
}

#[test]
fn a_stalled_disk_accumulates_a_bounded_number_of_responses() {
    let mut core = follower();
    step(&mut core, append(1, (0, 0), &[1], 0));
    let newest = core.node.take_ready().number;
    for _ in 0..3000 {
        step(&mut core, append(1, (1, 1), &[], 0));
    }
    assert_eq!(
        core.node.take_ready().number,
        newest,
        "`raft` keeps a record for each number"
    );
    assert_eq!(sync(&mut core).len(), HELD_MESSAGES_MAX);
}

fn with_write_queue(conf_state: ConfState, write_queue_bytes_max: u64) -> Core {
    start(
        conf_state,
        Config {
            write_queue_bytes_max,
            ..Config::new(1, 1)
        },
    )
}

#[test]
fn a_learner_with_a_full_write_queue_resumes_before_it_runs_out_of_entries() {
    let mut core = with_write_queue(members(&[2], &[1]), 11_000);
    for index in 0..100 {
        core.step(append(1, (index, index.min(1)), &[1], 100))
            .expect("a sound message");
    }
    assert_eq!((sync(&mut core).len(), core.last_index()), (10, 10));
    core.applied(5);
    assert_eq!(sync(&mut core), []);
    core.tick();
    core.applied(6);
    let responses: Vec<_> = sync(&mut core)
        .iter()
        .map(|it| (it.index, it.reject))
        .collect();
    assert_eq!(responses, [(11, false), (100, true)]);
    assert_eq!(core.node.election_elapsed(), 1);
}

#[test]
fn a_write_queue_of_uncommitted_entries_can_be_extended_and_replaced() {
    let mut core = with_write_queue(members(&[1, 2, 3], &[]), 0);
    step(&mut core, append(1, (0, 0), &[1; 5], 0));
    step(&mut core, append(2, (5, 1), &[2], 0));
    assert_eq!(core.last_index(), 5);
    assert_eq!(sync(&mut core)[0].index, 6);
    exchange(&mut core, append(3, (1, 1), &[3], 2));
    assert_eq!((core.term_at(2), core.status().commit), (Some(3), 2));
}

#[test]
fn a_follower_with_a_full_write_queue_votes_and_forgets_the_appends_of_the_old_leader() {
    let mut core = with_write_queue(members(&[1, 2, 3], &[]), 0);
    exchange(&mut core, append(1, (0, 0), &[1], 1));
    exchange(&mut core, append(1, (1, 1), &[1], 1));
    let request = Message {
        index: 1,
        log_term: 1,
        context: Bytes::from_static(b"CampaignTransfer"),
        ..message(MsgRequestVote, 2)
    };
    assert!(!exchange(&mut core, request)[0].reject);
    core.applied(1);
    assert_eq!((sync(&mut core), core.last_index()), (Vec::new(), 1));
}

#[test]
fn the_addition_of_a_learner_is_not_kept_for_members_that_were_down() {
    let learner = crate::membership::ConfigurationChange::Add(crate::membership::Member {
        id: 4,
        is_learner: true,
        ..Default::default()
    });
    for (learner_at, expected) in [(0, 0), (3, 3), (19, 10)] {
        let entries = (1..=110).map(|index| {
            let mut entry = Entry {
                index,
                term: 1,
                ..Entry::default()
            };
            if index == learner_at {
                entry.set_entry_type(raft_proto::eraftpb::EntryType::EntryConfChange);
                entry.data = learner.encode(0);
            }
            entry
        });
        let restored = Restored {
            conf_state: members(&[1, 2, 3], &[]),
            hard_state: HardState {
                term: 1,
                vote: 0,
                commit: 110,
            },
            entries: entries.collect(),
            applied: 110,
            ..Restored::default()
        };
        let config = Config {
            catch_up_entries: 2,
            ..Config::new(1, 1)
        };
        let mut core = Core::new(config, restored).expect("a sound state");
        core.take_output();
        assert_eq!(core.node.log().first_index(), expected + 1);
    }
}

#[test]
fn a_leader_that_contradicts_a_committed_entry_is_rejected() {
    let mut core = follower();
    exchange(&mut core, append(2, (0, 0), &[1, 2, 2, 2], 3));
    let diverged = |index| Err(Rejected::Diverged { leader: 2, index });
    let all = members(&[1, 2, 3], &[]);
    for (message, expected) in [
        (append(3, (1, 1), &[2, 3, 3], 0), diverged(3)),
        (append(3, (2, 3), &[], 0), diverged(2)),
        (snapshot(3, (2, 3), all), diverged(2)),
        // Of a deposed leader.
        (append(1, (1, 1), &[1], 0), Ok(())),
        (append(3, (1, 1), &[2, 2, 3], 0), Ok(())),
    ] {
        assert_eq!(core.step(message), expected);
    }
}

/// Ends the request to the store that is in progress or due.
fn respond(core: &mut Core, response: StoreResponse) {
    sync(core);
    core.witness_responded(witness_id(0), response);
}

#[test]
fn a_member_of_a_pair_votes_after_its_first_request_unless_only_one_is_fenced() {
    for (response, features, is_granted) in [
        (None, 0, false),
        (Some(StoreResponse::Unknown), 0, true),
        (Some(StoreResponse::Unknown), FENCED, false),
        (Some(StoreResponse::Fenced), 0, false),
        (Some(StoreResponse::Fenced), FENCED, true),
    ] {
        let mut core = start(members(&[1, 2, witness_id(0)], &[]), Config::new(1, 1));
        if let Some(response) = response {
            respond(&mut core, response);
        }
        let request = Message {
            features,
            ..message(MsgRequestVote, 1)
        };
        let votes = exchange(&mut core, request);
        let votes = Vec::from_iter(votes.iter().map(|it| (it.reject, it.features)));
        assert_eq!(
            votes,
            Vec::from_iter(is_granted.then_some((false, features)))
        );
    }
}

#[test]
fn the_leader_of_a_pair_waits_for_a_slow_disk_but_not_for_a_hung_one() {
    let mut core = start(members(&[1, 2, witness_id(0)], &[]), Config::new(1, 1));
    respond(&mut core, StoreResponse::Unknown);
    exchange(&mut core, message(MsgHeartbeat, 1));
    exchange(&mut core, message(MsgTimeoutNow, 1));
    exchange(&mut core, message(MsgRequestVoteResponse, 2));
    // The first write is this term's first entry.
    for (index, sync_ticks, is_alone) in [(1, 22, false), (2, 24, false), (3, 28, true)] {
        for _ in 0..sync_ticks {
            core.tick();
            let unfit = Message {
                priority: i64::MIN,
                ..message(MsgHeartbeatResponse, 2)
            };
            exchange(&mut core, unfit);
        }
        let status = core.witness_status().expect("a witness");
        assert_eq!(status.is_single_copy, is_alone, "{sync_ticks}");
        exchange(&mut core, acknowledgement(index));
        propose(&mut core, 1);
    }
}

fn follower_of_pair(terms: &[u64]) -> (Core, Message) {
    let pair = members(&[1, 2, witness_id(0)], &[]);
    let mut core = start(pair.clone(), Config::new(1, 1));
    respond(&mut core, StoreResponse::Unknown);
    exchange(&mut core, append(3, (0, 0), terms, 3));
    (core, snapshot(3, (90, 3), pair))
}

#[test]
fn the_witness_shows_that_the_sender_of_a_snapshot_lacks_committed_entries() {
    let entry = |term, index| EntryId { term, index };
    let elected = |term, last| Record::default().held(2, term, entry(1, last)).unwrap();
    let twice = |last| elected(2, last).held(2, 3, entry(2, 50)).unwrap();
    for (terms, record, is_taken) in [
        ([1, 1, 1], twice(2), false),
        ([1, 1, 1], twice(3), true),
        // The image has won term 3 once more.
        ([1, 1, 3], elected(3, 1), false),
        ([1, 1, 3], elected(3, 2), true),
    ] {
        let (mut core, offered) = follower_of_pair(&terms);
        assert_eq!(core.step(offered.clone()), Err(Rejected::WitnessUnread));
        respond(&mut core, StoreResponse::Stored(record));
        assert_eq!(core.step(offered).is_ok(), is_taken);
        assert_eq!(core.takes_snapshot(90), is_taken);
    }
}

#[test]
fn an_outage_of_the_witness_delays_a_snapshot_only_for_a_time() {
    let (mut core, offered) = follower_of_pair(&[1, 1, 1]);
    for _ in 0..30 {
        core.witness_responded(witness_id(0), StoreResponse::Unknown);
        assert_eq!(core.step(offered.clone()), Err(Rejected::WitnessUnread));
        core.tick();
        exchange(&mut core, message(MsgHeartbeat, 3));
    }
    assert_eq!(core.step(offered), Ok(()));
}

#[test]
fn a_rejected_candidate_with_a_slow_disk_keeps_campaigning_and_reads_rarely() {
    let config = Config {
        pre_vote: false,
        ..Config::new(1, 1)
    };
    let mut core = start(members(&[1, 2, witness_id(0)], &[]), config);
    let held = Record::default().held(2, 1, EntryId::default()).unwrap();
    let mut reads = 0;
    for _ in 0..200 {
        core.tick();
        // The store responds before the disk does.
        for _ in 0..3 {
            if let Some(request) = core.take_output().witness {
                reads += 1;
                core.witness_responded(request.witness, StoreResponse::Stored(held));
            }
            core.persisted(u64::MAX);
        }
    }
    let term = core.soft_state().term;
    assert!(
        term >= 8 && reads <= 3 * term,
        "{reads} reads in {term} terms"
    );
}
