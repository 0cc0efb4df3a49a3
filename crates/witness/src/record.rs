//! The witness's state, and the ways in which it changes.
//!
//! Each change is a function from one record to the next, which a member writes by
//! compare-and-swap.
//!
//! Invariants:
//! - Every change increments the serial number, and the term never decreases.
//! - A candidate gets no vote in a term in which the record supports another member.
//! - Mark and holder cover all that was acknowledged for the witness: entries up to the mark or,
//!   while there is a holder, any of the mark's term.

use etcd_base::mutation::{Mutation, is_mutated};

/// No member reaches this term, so every release rejects all changes to a record that has it.
const REVOKED_TERM: u64 = u64::MAX;

/// The last entry of a log. The order is Raft's "at least as up to date".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    pub term: u64,
    pub index: u64,
}

/// The content of the object. The default is that of a new witness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Record {
    /// Grows with every change, so that no version repeats and a delayed write fails its condition.
    pub serial: u64,
    pub term: u64,
    /// The member that it supports in that term; 0: none.
    pub vote: u64,
    /// Without a holder, the witness has acknowledged nothing after this entry.
    pub mark: EntryId,
    /// The leader of the mark's term, which may have acknowledged any entry of that term for the
    /// witness; 0: none.
    pub holder: u64,
    /// The holder's first entry after the witness elected it; zero: unknown. No rule depends on it,
    /// see [`Record::lacks`].
    pub takeover: EntryId,
}

/// Why the witness does not support a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum VoteRejected {
    #[error("the witness has voted for {member:x} in term {term}")]
    Voted { member: u64, term: u64 },
    #[error(
        "member {holder:x} has been running alone, and may have committed entries that this member lacks"
    )]
    Held { holder: u64 },
    #[error("this member lacks entry {} of term {}, which may be committed", .0.index, .0.term)]
    Behind(EntryId),
}

impl Record {
    /// Only votes for a candidate. The mark and the holder stay: the candidate may never lead.
    pub fn voted(self, candidate: u64, term: u64, last: EntryId) -> Result<Self, VoteRejected> {
        if term < self.term || term == self.term && self.vote != candidate {
            return Err(self.superseded());
        }
        // An entry of a later term came from a leader that had everything that the holder
        // committed.
        if ![0, candidate].contains(&self.holder) && last.term <= self.mark.term {
            return Err(VoteRejected::Held {
                holder: self.holder,
            });
        }
        // A holder may have crashed before it wrote an entry of the mark's term.
        let is_exempt = self.holder == candidate && last.index >= self.mark.index;
        if last < self.mark && !is_exempt {
            return Err(VoteRejected::Behind(self.mark));
        }
        let holder = if is_mutated(Mutation::VoteClearsHolder) {
            0
        } else {
            self.holder
        };
        Ok(Self {
            serial: self.serial.saturating_add(1),
            term,
            vote: candidate,
            holder,
            takeover: EntryId::default(),
            ..self
        })
    }

    /// Votes for a candidate and makes it the holder, so that a failover takes one write. It has
    /// every committed entry, or the vote would be rejected.
    pub fn held(self, candidate: u64, term: u64, last: EntryId) -> Result<Self, VoteRejected> {
        let voted = self.voted(candidate, term, last)?;
        if is_mutated(Mutation::VoteClearsHolder) {
            return Ok(voted);
        }
        // The earlier takeover is only certain if the candidate has led since.
        let has_led = self.holder == candidate
            && self.takeover != EntryId::default()
            && [self.term, self.takeover.term].contains(&last.term);
        let first = EntryId {
            term,
            index: last.index.saturating_add(1),
        };
        Ok(Self {
            mark: EntryId { term, ..last },
            holder: candidate,
            takeover: if has_led { self.takeover } else { first },
            ..voted
        })
    }

    /// Lets a leader acknowledge for the witness. `durable`: its last entry on disk, which it still
    /// has after a crash.
    pub fn engaged(self, leader: u64, term: u64, durable: EntryId) -> Result<Self, VoteRejected> {
        // Otherwise the leader's first entry of this term would get another member past the holder.
        if durable.term != term && !is_mutated(Mutation::EngageInEarlierTerm) {
            return Err(VoteRejected::Behind(EntryId {
                term,
                index: durable.index.saturating_add(1),
            }));
        }
        let is_repeated = (self.term, self.holder) == (term, leader);
        Ok(Self {
            holder: leader,
            takeover: if is_repeated {
                self.takeover
            } else {
                EntryId::default()
            },
            ..self.released(leader, term, durable)?
        })
    }

    /// Ends any engagement. The leader must have stopped acknowledging for the witness, and have
    /// acknowledged nothing after `mark`.
    pub fn released(self, leader: u64, term: u64, mark: EntryId) -> Result<Self, VoteRejected> {
        if term < self.term {
            return Err(self.superseded());
        }
        Ok(Self {
            serial: self.serial.saturating_add(1),
            term,
            vote: leader,
            mark,
            ..Self::default()
        })
    }

    /// Changes nothing, to test whether the store accepts swaps.
    pub fn touched(self) -> Self {
        Self {
            serial: self.serial.saturating_add(1),
            ..self
        }
    }

    /// Ends the witness for good, because a member is about to continue as a cluster of its own.
    pub fn revoked(self) -> Self {
        Self {
            term: REVOKED_TERM,
            ..self.touched()
        }
    }

    pub fn is_revoked(&self) -> bool {
        self.term == REVOKED_TERM
    }

    /// Whether this record proves that the leader of `term` lacks a committed entry, as it does
    /// after a rollback of its disk.
    pub fn lacks(&self, leader: u64, term: u64, committed: EntryId) -> bool {
        (self.holder, self.term) == (leader, term)
            && committed.term < self.takeover.term
            && committed.index >= self.takeover.index
    }

    fn superseded(self) -> VoteRejected {
        VoteRejected::Voted {
            member: self.vote,
            term: self.term,
        }
    }
}
