//! The witness's state, and the three ways in which it changes.

use etcd_base::fault::{Fault, is_planted};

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
    /// The leader of the mark's term, which may have acknowledged any entry of that term for the witness; 0: none.
    pub holder: u64,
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
    /// Votes for a candidate. The mark and the holder stay: the candidate may never lead.
    pub fn voted(self, candidate: u64, term: u64, last: EntryId) -> Result<Self, VoteRejected> {
        if term < self.term || term == self.term && self.vote != candidate {
            return Err(self.superseded());
        }
        // An entry of a later term came from a leader that had everything that the holder committed.
        if ![0, candidate].contains(&self.holder) && last.term <= self.mark.term {
            return Err(VoteRejected::Held {
                holder: self.holder,
            });
        }
        if last < self.mark {
            return Err(VoteRejected::Behind(self.mark));
        }
        let holder = if is_planted(Fault::VoteClearsHolder) {
            0
        } else {
            self.holder
        };
        Ok(Self {
            serial: self.serial.saturating_add(1),
            term,
            vote: candidate,
            holder,
            ..self
        })
    }

    /// Lets a leader acknowledge for the witness. `durable`: its last entry on disk, which it still has after a crash.
    pub fn engaged(self, leader: u64, term: u64, durable: EntryId) -> Result<Self, VoteRejected> {
        // Otherwise the leader's first entry of this term would get another member past the holder.
        if durable.term != term && !is_planted(Fault::EngageInEarlierTerm) {
            return Err(VoteRejected::Behind(EntryId {
                term,
                index: durable.index.saturating_add(1),
            }));
        }
        Ok(Self {
            holder: leader,
            ..self.released(leader, term, durable)?
        })
    }

    /// Ends any engagement. The leader must have stopped acknowledging for the witness.
    pub fn released(self, leader: u64, term: u64, durable: EntryId) -> Result<Self, VoteRejected> {
        if term < self.term {
            return Err(self.superseded());
        }
        Ok(Self {
            serial: self.serial.saturating_add(1),
            term,
            vote: leader,
            mark: durable,
            holder: 0,
        })
    }

    fn superseded(self) -> VoteRejected {
        VoteRejected::Voted {
            member: self.vote,
            term: self.term,
        }
    }
}
