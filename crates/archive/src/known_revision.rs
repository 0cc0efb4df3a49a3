//! The revisions that an upstream member had at some of its entries, with which a replay is checked
//! (ADR 65).
//!
//! Upstream etcd has bugs that make a member apply an entry differently from this server. One wrong
//! revision can then change the outcome of every later conditional write.

use std::cmp::Reverse;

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
}

impl RevisionCheck {
    /// `revision`: that of the snapshot from which the replay starts.
    pub(super) fn new(revision: i64) -> Self {
        Self {
            pending: Vec::new(),
            agreed: revision,
        }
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
            if known.min == known.max {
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
        let mut check = RevisionCheck::new(3);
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
