//! Validates the state on disk before `raft` starts from it.
//!
//! `raft` panics on inconsistent state. Contradictions are therefore detected and reported here,
//! and three normal delays are compensated:
//!
//! * The commit index is written lazily and is raised to the applied index.
//! * The term is raised to that of the last entry: an interrupted write may have kept entries but
//!   lost the term written after them. No vote was given in that term, or its write would have been
//!   complete.
//! * Both are raised to those of the snapshot.

use std::collections::BTreeSet;

use raft_proto::eraftpb::{ConfState, Entry, HardState};

use etcd_base::disk::REBUILD;

/// State read from log and checkpoint.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    /// The last hard state written; the default for a new member.
    pub hard_state: HardState,
    /// The configuration at `applied`; empty for a member that has yet to join.
    pub conf_state: ConfState,
    /// Last index applied to the state machine.
    pub applied: u64,
    /// Index and term of the entry before `entries`; zeros if the log is complete.
    pub snapshot: (u64, u64),
    /// The log after `snapshot`, without gaps.
    pub entries: Vec<Entry>,
}

/// Why a member cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CoreError {
    /// Invalid settings.
    #[error("raft configuration: {0}")]
    Config(String),
    /// The log has a gap.
    #[error("raft log: entry {expected} is missing, found entry {found} instead")]
    Gap { expected: u64, found: u64 },
    /// Terms in the log decrease.
    #[error("raft log: entry {index} has term {term}, less than the entry before it")]
    TermOrder { index: u64, term: u64 },
    /// The checkpoint is newer than the log.
    #[error("{}, or {REBUILD}", self.without_remedy())]
    AppliedBeyondLog { applied: u64, last_index: u64 },
    /// The log starts after the checkpoint.
    #[error("{}; {REBUILD}", self.without_remedy())]
    AppliedBelowLog { applied: u64, snapshot_index: u64 },
    /// The log lacks committed entries.
    #[error("{}; {REBUILD}", self.without_remedy())]
    CommitBeyondLog { commit: u64, last_index: u64 },
    /// The configuration is invalid.
    #[error("raft members: {0}")]
    Members(String),
    /// Rejected by `raft` itself.
    #[error("raft: {0}")]
    Raft(String),
}

impl CoreError {
    /// The message without the advice to rebuild the member.
    pub fn without_remedy(&self) -> String {
        match self {
            Self::AppliedBeyondLog {
                applied,
                last_index,
            } => format!(
                "the state is applied up to entry {applied} but the raft log ends at {last_index}: log files are missing; \
                 restore them"
            ),
            Self::AppliedBelowLog {
                applied,
                snapshot_index,
            } => format!(
                "the state is applied up to entry {applied} but the raft log starts after {snapshot_index}: \
                 the entries between them are missing"
            ),
            Self::CommitBeyondLog { commit, last_index } => format!(
                "entries up to {commit} were committed but the raft log ends at {last_index}: log files are missing"
            ),
            other => other.to_string(),
        }
    }
}

/// Checks `restored` and returns its compensated hard state; see the module documentation.
pub(super) fn check(restored: &Restored) -> Result<HardState, CoreError> {
    let (snapshot_index, snapshot_term) = restored.snapshot;
    let (mut last_index, mut last_term) = restored.snapshot;
    for entry in &restored.entries {
        if entry.index != last_index + 1 {
            return Err(CoreError::Gap {
                expected: last_index + 1,
                found: entry.index,
            });
        }
        if entry.term < last_term {
            return Err(CoreError::TermOrder {
                index: entry.index,
                term: entry.term,
            });
        }
        (last_index, last_term) = (entry.index, entry.term);
    }
    let applied = restored.applied;
    if applied > last_index {
        return Err(CoreError::AppliedBeyondLog {
            applied,
            last_index,
        });
    }
    if applied < snapshot_index {
        return Err(CoreError::AppliedBelowLog {
            applied,
            snapshot_index,
        });
    }
    let commit = restored.hard_state.commit;
    if commit > last_index {
        return Err(CoreError::CommitBeyondLog { commit, last_index });
    }
    check_members(&restored.conf_state).map_err(CoreError::Members)?;

    let mut hard_state = restored.hard_state.clone();
    hard_state.commit = commit.max(applied);
    let term = last_term.max(snapshot_term);
    if hard_state.term < term {
        (hard_state.term, hard_state.vote) = (term, 0);
    }
    Ok(hard_state)
}

/// Whether `raft` accepts this configuration: no duplicate ID, no ID 0, no joint consensus.
pub(super) fn check_members(conf_state: &ConfState) -> Result<(), String> {
    if !conf_state.voters_outgoing.is_empty()
        || !conf_state.learners_next.is_empty()
        || conf_state.auto_leave
    {
        return Err("joint consensus is not supported".to_owned());
    }
    if conf_state.voters.is_empty() && !conf_state.learners.is_empty() {
        return Err("learners without a voter".to_owned());
    }
    let mut seen = BTreeSet::new();
    for &id in conf_state.voters.iter().chain(&conf_state.learners) {
        if id == 0 {
            return Err("a member has id 0".to_owned());
        }
        if !seen.insert(id) {
            return Err(format!("member {id:x} is listed twice"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restored() -> Restored {
        let entry = |index, term| Entry {
            index,
            term,
            ..Entry::default()
        };
        Restored {
            hard_state: HardState {
                term: 3,
                vote: 2,
                commit: 5,
            },
            conf_state: ConfState {
                voters: vec![1, 2],
                ..ConfState::default()
            },
            applied: 5,
            snapshot: (4, 2),
            entries: vec![entry(5, 2), entry(6, 3)],
        }
    }

    #[test]
    fn a_consistent_state_is_unchanged() {
        assert_eq!(check(&restored()), Ok(restored().hard_state));
        assert_eq!(check(&Restored::default()), Ok(HardState::default()));
    }

    #[test]
    fn a_lagging_commit_index_and_term_are_raised() {
        let lagging = Restored {
            hard_state: HardState::default(),
            ..restored()
        };
        assert_eq!(
            check(&lagging),
            Ok(HardState {
                term: 3,
                vote: 0,
                commit: 5
            })
        );
    }

    #[test]
    fn contradictions_are_reported() {
        let wrong = |change: fn(&mut Restored)| {
            let mut state = restored();
            change(&mut state);
            check(&state).expect_err("contradiction")
        };
        assert_eq!(
            wrong(|s| s.entries[1].index = 7),
            CoreError::Gap {
                expected: 6,
                found: 7
            }
        );
        assert_eq!(
            wrong(|s| s.entries[1].term = 1),
            CoreError::TermOrder { index: 6, term: 1 }
        );
        assert!(matches!(
            wrong(|s| s.applied = 7),
            CoreError::AppliedBeyondLog { .. }
        ));
        assert!(matches!(
            wrong(|s| s.applied = 3),
            CoreError::AppliedBelowLog { .. }
        ));
        let beyond = wrong(|s| s.hard_state.commit = 9);
        assert_eq!(
            beyond,
            CoreError::CommitBeyondLog {
                commit: 9,
                last_index: 6
            }
        );
        assert!(matches!(
            wrong(|s| s.conf_state.learners = vec![2]),
            CoreError::Members(_)
        ));
        assert!(matches!(
            wrong(|s| s.conf_state.voters = vec![0]),
            CoreError::Members(_)
        ));
        assert!(matches!(
            wrong(|s| s.conf_state.auto_leave = true),
            CoreError::Members(_)
        ));
    }
}
