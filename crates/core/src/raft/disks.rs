//! Verdicts on slow disks: whether a leader gives way, and when time counts for an election.
//! `core/disks.rs` acts on them.
//!
//! A disk is only slow in comparison with another. A leader measures its followers by their
//! acknowledgements, which every implementation sends only after a sync. An idle or silent follower
//! proves nothing.

use super::config::Config;
use super::output::Role;

/// A follower is better off once it has been ahead of the leader's disk for this many of its own
/// slowest writes.
const BETTER_FACTOR: usize = 4;
/// Election timeouts of a slow write that count after the next acknowledgement, or for a
/// candidate's patience.
const SLOW_ELECTIONS_MAX: usize = 5;
/// Each tick with an acknowledgement forgets this part of the slowest write.
const DECAY_DIVISOR: usize = 8;

/// What a leader has seen of a follower's disk in its term.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FollowerDisk {
    matched: u64,
    /// Ticks for which it has lacked entries and acknowledged none.
    wait_ticks: usize,
    /// The longest of its recent waits.
    slowest_ticks: usize,
    /// Ticks for which it has had entries that the leader is still writing.
    ahead_ticks: usize,
}

impl FollowerDisk {
    /// `persisted` and `last_index` are the leader's.
    pub(super) fn tick(&mut self, matched: u64, persisted: u64, last_index: u64, config: &Config) {
        if matched > std::mem::replace(&mut self.matched, matched) {
            let earlier = self.slowest_ticks - self.slowest_ticks.div_ceil(DECAY_DIVISOR);
            let earlier = earlier.min(SLOW_ELECTIONS_MAX * config.election_ticks);
            self.slowest_ticks = earlier.max(std::mem::take(&mut self.wait_ticks));
        }
        self.wait_ticks += usize::from(matched < last_index);
        self.ahead_ticks = (self.ahead_ticks + 1) * usize::from(matched > persisted);
    }

    /// For how long it has clearly been better off than a leader whose oldest write has this age;
    /// 0: it is not.
    pub(super) fn advantage_ticks(&self, write_ticks: usize) -> usize {
        let ticks = self.ahead_ticks.min(write_ticks);
        ticks * usize::from(ticks > BETTER_FACTOR * self.slowest_ticks.max(self.wait_ticks))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leadership {
    Keep,
    /// To one of the voters that are better off.
    HandOver,
}

/// `advantage_ticks`: the greatest of any voter that responds. `is_quorum`: those with more than an
/// election timeout can elect a successor without this leader's disk.
pub(super) fn judge_leader(advantage_ticks: usize, is_quorum: bool, config: &Config) -> Leadership {
    // An election that needs this disk may fail, so it waits until requests fail anyway. The
    // successor may reach voters that this leader does not.
    let is_useless = advantage_ticks as u64 > config.request_ticks;
    if advantage_ticks > config.election_ticks && (is_quorum || is_useless) {
        Leadership::HandOver
    } else {
        Leadership::Keep
    }
}

/// The ticks that a candidate gives the voters to sync their votes, if its own took so many.
pub(super) fn vote_ticks(write_ticks: usize, config: &Config) -> usize {
    (2 * write_ticks).min(SLOW_ELECTIONS_MAX * config.election_ticks)
}

/// What decides whether a tick counts towards an election or a leader's quorum check.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimerFacts {
    pub(super) role: Role,
    /// The age of this member's oldest write; 0: it has none, or a new one.
    pub(super) write_ticks: usize,
    /// Whether its leader, or a voter that it leads, may be etcd, which sends nothing while it
    /// syncs.
    pub(super) awaits_upstream: bool,
    pub(super) is_transferring: bool,
    /// The request timeout.
    pub(super) request_ticks: usize,
    /// What is left of [`vote_ticks`].
    pub(super) vote_ticks: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timer {
    Runs,
    /// The others' disks, if they are as slow as this member's, explain their silence.
    Suspended,
}

pub(super) fn judge_timer(facts: TimerFacts) -> Timer {
    let is_explained = match facts.role {
        Role::Candidate => facts.vote_ticks > 0,
        Role::PreCandidate => false,
        // The same timer ends a transfer that fails.
        Role::Leader if facts.is_transferring => false,
        // Its heartbeats would keep a follower from voting for good.
        Role::Leader if facts.write_ticks > facts.request_ticks => false,
        Role::Leader | Role::Follower => facts.awaits_upstream && facts.write_ticks > 0,
    };
    if is_explained {
        Timer::Suspended
    } else {
        Timer::Runs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_better_off_only_by_a_wide_margin() {
        let config = Config::new(1, 1);
        // The ticks that its writes took, of which the leader has finished all but the last, and
        // the ticks since then.
        for (writes, later, expected) in [
            (&[][..], 100, 0),
            (&[0], 11, 11),
            (&[22], 88, 0),
            (&[22], 89, 89),
            (&[22, 0], 30, 0),
            (&[22, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], 30, 30),
            (&[600], 300, 0),
            (&[600, 0], 201, 201),
        ] {
            let (mut disk, last) = (FollowerDisk::default(), writes.len() as u64);
            for (ticks, index) in writes.iter().zip(1..) {
                (0..*ticks).for_each(|_| disk.tick(index - 1, index - 1, index, &config));
                disk.tick(index, index, index, &config);
            }
            (0..later).for_each(|_| disk.tick(last, last.saturating_sub(1), last, &config));
            assert_eq!(disk.advantage_ticks(1000), expected, "{writes:?} {later}");
        }
    }

    #[test]
    fn a_leader_hands_over_only_to_those_who_are_better_off() {
        for (advantage_ticks, is_quorum, expected) in [
            (0, false, Leadership::Keep),
            (10, true, Leadership::Keep),
            (11, true, Leadership::HandOver),
            (70, false, Leadership::Keep),
            (71, false, Leadership::HandOver),
        ] {
            let verdict = judge_leader(advantage_ticks, is_quorum, &Config::new(1, 1));
            assert_eq!(verdict, expected, "{advantage_ticks} {is_quorum}");
        }
    }

    #[test]
    fn only_a_slow_disk_of_its_own_suspends_a_members_timer() {
        for (role, write_ticks, awaits_upstream, is_transferring, vote_ticks, expected) in [
            (Role::Follower, 5, false, false, 0, Timer::Runs),
            (Role::Follower, 0, true, false, 9, Timer::Runs),
            (Role::Follower, 1, true, false, 0, Timer::Suspended),
            (Role::Leader, 5, false, false, 9, Timer::Runs),
            (Role::Leader, 0, true, false, 0, Timer::Runs),
            (Role::Leader, 5, true, false, 0, Timer::Suspended),
            (Role::Leader, 5, true, true, 0, Timer::Runs),
            (Role::Leader, 70, true, false, 0, Timer::Suspended),
            (Role::Leader, 71, true, false, 0, Timer::Runs),
            (Role::PreCandidate, 0, false, false, 9, Timer::Runs),
            (Role::Candidate, 0, false, false, 0, Timer::Runs),
            (Role::Candidate, 0, false, false, 1, Timer::Suspended),
        ] {
            let facts = TimerFacts {
                role,
                write_ticks,
                awaits_upstream,
                is_transferring,
                request_ticks: 70,
                vote_ticks,
            };
            assert_eq!(judge_timer(facts), expected, "{facts:?}");
        }
    }
}
