//! The record of this host's latest restore, by which a repeated command resumes it, or does
//! nothing.
//!
//! Entries of earlier releases lack [`Progress::details`] and [`Progress::previous`].

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Host, Outcome};

const JOURNAL: &str = "restore";
/// The journal entry with the tokens of all restores on this host.
const TOKENS: &str = "restored";

#[derive(Clone, Copy, PartialEq, PartialOrd, Serialize, Deserialize)]
pub(crate) enum Phase {
    Begun,
    /// The restored data is complete, next to the old.
    Staged,
    /// The old data has been set aside.
    Vacated,
    Done,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The arguments as they were given.
    pub(crate) source: Vec<String>,
    /// The SHA-256 of the snapshot file, if one is restored.
    pub(crate) sha256: Option<String>,
    pub(crate) alone: bool,
    /// Unique to this restore. It determines the cluster ID, so members that missed the restore are
    /// rejected.
    pub(crate) token: String,
    /// Whether the restore began on this member.
    pub(crate) is_first: bool,
    /// `name=url,…` of the restored cluster.
    pub(crate) cluster: String,
    /// The units to start again.
    pub(crate) units: Vec<String>,
    pub(crate) phase: Phase,
    /// What the other members have to run.
    pub(crate) command: Option<String>,
    pub(crate) time: i64,
    pub(crate) details: Option<Details>,
    /// The restore that created the old data. It is recorded until the old data is set aside.
    pub(crate) previous: Option<Box<Progress>>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Details {
    pub(crate) state: RestoredState,
    pub(crate) bump_revision: Option<u64>,
    pub(crate) again: bool,
    /// Whether the restore ended before its target, as `--accept-earlier` allows.
    pub(crate) is_short: bool,
    /// The IDs of the clusters that this restore and those before it have replaced.
    pub(crate) predecessors: Vec<u64>,
    /// Index and term of the old data's last entry when the restored data was staged.
    pub(crate) last_entry: Option<(u64, u64)>,
    #[serde(default)]
    pub(crate) access: RestoredAccess,
}

/// The ways into the restored data.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct RestoredAccess {
    /// Those that the old data had too.
    pub(crate) kept: BTreeSet<AccessPath>,
    /// The others, until this host has checked them.
    pub(crate) unchecked: BTreeSet<AccessPath>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum AccessPath {
    /// Authentication is disabled.
    Open,
    /// The fingerprint is the SHA-256 of the salted hash, so it is useless for guessing.
    Password { user: String, fingerprint: String },
}

/// What is restored, however the arguments spell it.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum RestoredState {
    File { sha256: String },
    Archived { timeline: String, point: Point },
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Point {
    Millisecond(i64),
    Revision(i64),
    Index(u64),
    /// The latest state, with the last entry that the timeline had.
    End(u64),
}

impl Progress {
    pub(crate) fn is_short(&self) -> bool {
        self.details
            .as_ref()
            .is_some_and(|details| details.is_short)
    }

    pub(crate) fn access(&self) -> Option<&RestoredAccess> {
        self.details.as_ref().map(|details| &details.access)
    }

    /// The last restore that has replaced the data: this one, or the one before it.
    pub(crate) fn completed(self) -> Option<Self> {
        if self.phase >= Phase::Vacated {
            Some(self)
        } else {
            self.previous.map(|previous| *previous)
        }
    }

    pub(crate) fn advance(&mut self, host: &Host, phase: Phase) -> Outcome {
        self.phase = phase;
        if phase >= Phase::Vacated {
            self.previous = None;
        }
        host.write_journal(JOURNAL, self)?;
        let mut tokens = tokens(host)?;
        if phase >= Phase::Vacated && !tokens.contains(&self.token) {
            tokens.push(self.token.clone());
            host.write_journal(TOKENS, &tokens)?;
        }
        Ok(())
    }
}

pub(crate) fn latest(host: &Host) -> Outcome<Option<Progress>> {
    host.read_journal(JOURNAL)
}

pub(crate) fn completed(host: &Host) -> Outcome<Option<Progress>> {
    Ok(latest(host)?.and_then(Progress::completed))
}

/// The units that an unfinished restore has stopped.
pub(crate) fn stopped_units(host: &Host) -> Outcome<Vec<String>> {
    let unfinished = latest(host)?.filter(|latest| latest.phase != Phase::Done);
    Ok(unfinished.map(|restore| restore.units).unwrap_or_default())
}

pub(crate) fn tokens(host: &Host) -> Outcome<Vec<String>> {
    Ok(host.read_journal(TOKENS)?.unwrap_or_default())
}

/// Ends an unfinished restore, so that no later command resumes it. It is forgotten unless it has
/// replaced the data.
pub(crate) fn abandon(host: &Host) -> Outcome {
    match completed(host)? {
        Some(mut completed) => completed.advance(host, Phase::Done),
        None => host.clear_journal(JOURNAL),
    }
}

/// Forgets the command that the last restore printed for the other members, because a recovery
/// removes those members.
pub(crate) fn forget_command(host: &Host) -> Outcome {
    match completed(host)? {
        Some(completed) => host.write_journal(
            JOURNAL,
            &Progress {
                command: None,
                ..completed
            },
        ),
        None => Ok(()),
    }
}
