//! The state with which `core/witness.rs` speaks for a witness, and decides whether this member
//! needs it.
//!
//! All of it is volatile, and is replaced when the configuration has another witness. What the
//! witness has granted is in `proxy`. `record` only serves to detect a leader that was rolled back;
//! most other fields pace the requests to the store.

use etcd_witness::{Record, StoreRequest, VoteRejected, WitnessProxy};

use super::config::Config;
use super::pace::Pace;

/// Election timeouts for which a follower repeats a failed read, once in each, before it takes a
/// snapshot without it.
const UNREAD_ELECTIONS_MAX: usize = 3;

/// What a member knows about its cluster's witness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WitnessStatus {
    pub id: u64,
    /// This member leads, and the other one may lack committed entries or be ineligible.
    pub is_single_copy: bool,
    /// This member leads, and commits without the other one or the store.
    pub is_engaged: bool,
    /// This member must [release the witness](super::Core::release_witness) before it stops.
    pub blocks_partner: bool,
    /// Why this member, which has no leader, cannot become one by itself.
    pub rejected: Option<VoteRejected>,
}

#[derive(Default)]
pub(super) struct Witness {
    pub(super) id: u64,
    pub(super) proxy: WitnessProxy,
    /// The proxy's request, until it is returned in an output.
    pub(super) request: Option<StoreRequest>,
    pub(super) store: StoreState,
    /// The last term in which a request failed or a vote was rejected. Its election no longer waits
    /// for the store.
    pub(super) futile_term: u64,
    /// The last record that was seen, and this member's term at that time.
    pub(super) record: Record,
    pub(super) record_term: u64,
    /// Ticks for which this member has followed a leader without having seen the record in its
    /// term.
    pub(super) unread_ticks: usize,
    pub(super) is_stopping: bool,
    pub(super) idle_ticks: usize,
    /// The term for which a pre-vote is wanted, and the last one for which it was granted.
    pub(super) pre_vote_wanted: Option<u64>,
    pub(super) pre_vote_granted: u64,
    pub(super) rejected: Option<VoteRejected>,
    /// The last term in which this member campaigned or led, and the index of its own removal if
    /// its log had that.
    pub(super) removal: (u64, Option<u64>),
    /// The term to which the remaining fields refer.
    pub(super) term: u64,
    /// Whether this leader cannot count on the other member.
    pub(super) is_alone: bool,
    pub(super) led_ticks: usize,
    pub(super) pace: Pace,
}

impl Witness {
    pub(super) fn may_send(&self, term: u64) -> bool {
        (self.request).is_some_and(|request| self.store.admits(request, term))
    }
}

/// How the last request to the store ended, and what has to wait because of that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum StoreState {
    /// It succeeded, or there was none.
    #[default]
    Ready,
    /// It succeeded. Further reads in this term wait.
    Fresh { term: u64 },
    /// It has just failed. All requests wait.
    Backoff { term: u64 },
    /// It failed.
    Retrying,
    /// It failed, and this member is a rejected candidate. Further reads in this term wait.
    Abandoned { term: u64 },
}

impl StoreState {
    pub(super) fn is_failing(self) -> bool {
        !matches!(self, Self::Ready | Self::Fresh { .. })
    }

    fn admits(self, request: StoreRequest, current_term: u64) -> bool {
        match self {
            Self::Ready | Self::Retrying => true,
            Self::Backoff { .. } => false,
            Self::Fresh { term } | Self::Abandoned { term } => {
                request != StoreRequest::Read || term != current_term
            }
        }
    }

    /// A tick ends the wait, except for the reads of a rejected candidate: without pre-votes, it
    /// would read with every tick.
    pub(super) fn tick(&mut self, is_rejected_candidate: bool) {
        *self = match *self {
            Self::Backoff { term } if is_rejected_candidate => Self::Abandoned { term },
            state if is_rejected_candidate => state,
            state if state.is_failing() => Self::Retrying,
            _ => Self::Ready,
        };
    }
}

/// The comparison of a snapshot's sender with the record of its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SnapshotCheck {
    Done,
    /// The snapshot is rejected, and sent again.
    Pending,
    /// The store is down. Two members are a quorum without it, but only once this one has caught
    /// up.
    Skipped,
}

pub(super) fn judge_snapshot(
    is_read: bool,
    is_failing: bool,
    unread_ticks: usize,
    config: &Config,
) -> SnapshotCheck {
    if is_read {
        SnapshotCheck::Done
    } else if is_failing && unread_ticks >= UNREAD_ELECTIONS_MAX * config.election_ticks {
        SnapshotCheck::Skipped
    } else {
        SnapshotCheck::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_wait_for_a_tick_and_those_of_a_rejected_candidate_for_a_term() {
        let reads = |state: StoreState| [3, 4].map(|term| state.admits(StoreRequest::Read, term));
        for (response, is_failing, at_once) in [
            (StoreState::Fresh { term: 3 }, false, [false, true]),
            (StoreState::Backoff { term: 3 }, true, [false, false]),
        ] {
            assert_eq!(reads(response), at_once);
            let mut state = response;
            for (is_rejected, expected) in [(true, false), (true, false), (false, true)] {
                state.tick(is_rejected);
                assert_eq!(reads(state), [expected, true], "{response:?}");
                assert_eq!(state.is_failing(), is_failing);
            }
        }
    }

    #[test]
    fn a_snapshot_waits_for_a_slow_store_but_not_for_a_failing_one() {
        for (is_read, is_failing, unread_ticks, expected) in [
            (true, false, 0, SnapshotCheck::Done),
            (true, true, 99, SnapshotCheck::Done),
            (false, false, 99, SnapshotCheck::Pending),
            (false, true, 29, SnapshotCheck::Pending),
            (false, true, 30, SnapshotCheck::Skipped),
        ] {
            let verdict = judge_snapshot(is_read, is_failing, unread_ticks, &Config::new(1, 1));
            assert_eq!(verdict, expected, "{is_read} {is_failing} {unread_ticks}");
        }
    }
}
