//! The revisions that an upstream member had at some of its entries, with which a replay is checked
//! (ADR 65).
//!
//! Upstream etcd has bugs that make a member apply an entry differently from this server. One wrong
//! revision can then change the outcome of every later conditional write.

use std::cmp::Reverse;

use super::log_file::DecodedLog;
use super::name::SnapshotName;
use etcd_base::pb::archivepb::KnownRevision;

/// A replay has another revision than the member had.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "the replay differs from the archived member: after entry {}, the member had revision {}, and the replay has {replayed}. \
     The last point that agrees is revision {agreed}: restore it with --revision={agreed}, or choose a target after the next \
     snapshot",
    known.index,
    range(known)
)]
pub struct RevisionMismatch {
    known: KnownRevision,
    replayed: i64,
    agreed: i64,
}

fn range(known: &KnownRevision) -> String {
    if known.min == known.max {
        known.min.to_string()
    } else {
        format!("{} to {}", known.min, known.max)
    }
}

/// Compares a replay with the known revisions as it passes them.
pub(super) struct RevisionCheck {
    /// The next one is last.
    pending: Vec<KnownRevision>,
    /// The last revision that is known to be the member's, too.
    agreed: i64,
    /// The last entry at which the member's revision was known exactly, and the last at which it
    /// was known at all.
    exact_index: u64,
    compared_index: u64,
    /// Whether any file had known revisions.
    has_revisions: bool,
    may_be_upstream: bool,
}

impl RevisionCheck {
    /// For a replay that starts from this snapshot.
    pub(super) fn new(snapshot: &SnapshotName) -> Self {
        Self {
            pending: Vec::new(),
            agreed: snapshot.revision,
            exact_index: snapshot.index,
            compared_index: snapshot.index,
            has_revisions: false,
            may_be_upstream: false,
        }
    }

    /// Takes the revisions of the next file of the replay.
    pub(super) fn enter(&mut self, log: &DecodedLog) {
        // While an archiver catches up, only its last file gets a revision.
        let may_catch_up = log.name.may_catch_up();
        let is_unstamped = log.entries.iter().all(|it| it.stamp() == 0);
        self.may_be_upstream =
            !log.revisions.is_empty() || is_unstamped && (self.may_be_upstream || may_catch_up);
        self.has_revisions |= !log.revisions.is_empty();
        self.add(log.revisions.clone());
    }

    /// Whether the current file may have been read from an upstream member's WAL.
    pub(super) fn may_be_upstream(&self) -> bool {
        self.may_be_upstream
    }

    /// Whether the replay had exactly the member's revision at this entry, or later.
    pub(super) fn is_exact_at(&self, index: u64) -> bool {
        self.exact_index >= index
    }

    pub(super) fn has_revisions(&self) -> bool {
        self.has_revisions
    }

    /// The last entry that has been compared, if the member's revisions end before this one.
    pub(super) fn end_before(&self, index: u64) -> Option<u64> {
        let has_ended = self.may_be_upstream && self.compared_index < index;
        has_ended.then_some(self.compared_index)
    }

    pub(super) fn add(&mut self, revisions: Vec<KnownRevision>) {
        self.pending.extend(revisions);
        self.pending.sort_by_key(|known| Reverse(known.index));
    }

    /// Fails if the member had another revision after this entry.
    pub(super) fn compare(&mut self, index: u64, revision: i64) -> Result<(), RevisionMismatch> {
        while let Some(known) = self.pending.pop_if(|known| known.index <= index) {
            if known.index < index {
                continue;
            }
            if !(known.min..=known.max).contains(&revision) {
                return Err(RevisionMismatch {
                    known,
                    replayed: revision,
                    agreed: self.agreed,
                });
            }
            self.compared_index = index;
            if known.min == known.max {
                self.exact_index = index;
                self.agreed = revision;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_exact_revision_is_a_point_that_agrees() {
        let name = "a-0/etcd-20270101T000000Z-rev3-entry0.db";
        let Some(crate::Name::Snapshot(snapshot)) = crate::Name::parse(name) else {
            panic!("{name}");
        };
        let mut check = RevisionCheck::new(&snapshot);
        let known = [(30, 9, 10), (2, 1, 1), (10, 5, 5), (20, 6, 8)];
        check.add(Vec::from(known.map(|(index, min, max)| KnownRevision {
            index,
            min,
            max,
        })));
        for (index, revision) in [(9, 4), (10, 5), (20, 7), (29, 8)] {
            check.compare(index, revision).unwrap();
        }
        let error = check.compare(30, 8).unwrap_err().to_string();
        assert!(error.contains("had revision 9 to 10, and the replay has 8"));
        assert!(error.contains("--revision=5,"), "{error}");
    }
}
