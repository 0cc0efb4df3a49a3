//! A member's stand-in for the witness. All of it is volatile: a restarted member needs a new election anyway.

use crate::record::{EntryId, Record, VoteRejected};
use etcd_base::fault::{Fault, is_planted};

/// The member's role, as far as the witness is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Follower,
    /// Its term and its vote for itself are on disk.
    Candidate,
    Leader,
}

/// The member's Raft state.
#[derive(Clone, Copy, Debug)]
pub struct MemberView {
    pub id: u64,
    pub term: u64,
    pub standing: Standing,
    /// Its last entry on disk.
    pub durable: EntryId,
    /// Whether it cannot count on the other member. Only a hint: no safety property depends on it.
    pub is_alone: bool,
    /// Whether its log has its own removal. As the holder, it would then take the only eligible log with it.
    pub is_being_removed: bool,
}

/// At most one is in progress, until its [`StoreResponse`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StoreRequest {
    Read,
    /// Writes this record if the stored one has the serial number before it.
    Swap(Record),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreResponse {
    /// What was read, or what a swap has written.
    Stored(Record),
    /// A failed condition, a timeout or any other error, such as a missing, foreign or older object. A swap may have taken effect, or do so later: a failed condition can be
    /// that of a retry.
    Unknown,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Engagement {
    #[default]
    None,
    /// The record may name this leader as its holder, now or after a delayed write. Only a successful swap ends that.
    Possible,
    Confirmed,
    /// The other member is eligible once it has the entries up to this index.
    Released(u64),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct WitnessProxy {
    /// The term to which `engagement` and `has_vote` refer.
    term: u64,
    engagement: Engagement,
    has_vote: bool,
    /// The last record seen in that term, unless a request has failed since.
    known: Option<Record>,
    /// The request in progress, and whether it was sent as the leader.
    pending: Option<(StoreRequest, bool)>,
}

impl WitnessProxy {
    /// Must be called whenever the member's term or standing has changed, before anything else.
    pub fn observe(&mut self, view: &MemberView) {
        if view.term != self.term || view.standing == Standing::Follower {
            self.known.take_if(|_| view.term != self.term);
            (self.term, self.has_vote) = (view.term, false);
            self.engagement = Engagement::None;
        }
    }

    /// The request that brings the witness closer to what the member needs. The caller paces retries.
    pub fn next_request(&mut self, view: &MemberView) -> Option<StoreRequest> {
        self.observe(view);
        let is_leaving = view.is_being_removed && !is_planted(Fault::EngageBeforeRemoval);
        let change: fn(Record, u64, u64, EntryId) -> Result<Record, VoteRejected> =
            match (view.standing, view.is_alone, self.engagement) {
                _ if self.pending.is_some() => return None,
                (Standing::Leader, true, _) if is_leaving => return None,
                (Standing::Candidate, true, _) if !self.has_vote => Record::voted,
                (Standing::Leader, true, engagement) if engagement != Engagement::Confirmed => {
                    Record::engaged
                }
                (Standing::Leader, false, Engagement::Possible | Engagement::Confirmed) => {
                    Record::released
                }
                _ => return None,
            };
        let changed = self
            .known
            .map(|it| change(it, view.id, view.term, view.durable));
        let Some(Ok(record)) = changed else {
            return self.probe();
        };
        let is_leader = view.standing == Standing::Leader;
        if is_leader {
            let is_confirmed = if view.is_alone {
                is_planted(Fault::AcknowledgeBeforeSwap)
            } else {
                is_planted(Fault::AcknowledgeDuringRelease) && self.is_engaged()
            };
            self.engagement = if is_confirmed {
                Engagement::Confirmed
            } else {
                Engagement::Possible
            };
        }
        self.pending = Some((StoreRequest::Swap(record), is_leader));
        Some(StoreRequest::Swap(record))
    }

    /// A read, for a pre-vote or a health check, unless a request is in progress.
    pub fn probe(&mut self) -> Option<StoreRequest> {
        let is_idle = self.pending.is_none();
        is_idle.then(|| self.pending.insert((StoreRequest::Read, false)).0)
    }

    /// Ends the request in progress.
    pub fn respond(&mut self, response: StoreResponse, view: &MemberView) {
        self.observe(view);
        let Some((request, was_leader)) = self.pending.take() else {
            return;
        };
        self.known = None;
        let record = match (request, response) {
            (StoreRequest::Read, StoreResponse::Stored(record)) => record,
            (StoreRequest::Swap(record), StoreResponse::Stored(stored)) if stored == record => {
                record
            }
            _ => {
                if is_planted(Fault::ForgetUnknownSwap) && self.engagement == Engagement::Possible {
                    self.engagement = Engagement::None;
                }
                return;
            }
        };
        self.known = Some(record);
        // A read confirms nothing, because a delayed write may still follow it.
        if request == StoreRequest::Read || record.term != view.term {
            return;
        }
        match view.standing {
            Standing::Candidate if !was_leader => self.has_vote = true,
            Standing::Leader if was_leader && record.holder == view.id => {
                self.engagement = Engagement::Confirmed
            }
            Standing::Leader if was_leader => {
                self.engagement = Engagement::Released(record.mark.index)
            }
            _ => {}
        }
    }

    /// Whether the witness has voted for this member in its current term.
    pub fn has_vote(&self) -> bool {
        self.has_vote
    }

    /// The witness's response to a pre-vote, by the record that was last seen in this term.
    pub fn pre_vote(&self, view: &MemberView) -> Option<Result<(), VoteRejected>> {
        let next = view.term.saturating_add(1);
        Some(self.known?.voted(view.id, next, view.durable).map(drop))
    }

    /// Whether the witness would vote for this candidate, by the record that was last seen in this term.
    pub fn vote(&self, view: &MemberView) -> Option<Result<(), VoteRejected>> {
        let known = self
            .known
            .filter(|_| view.standing == Standing::Candidate)?;
        Some(known.voted(view.id, view.term, view.durable).map(drop))
    }

    /// The witness's term, if it is later than the member's, which must then adopt it.
    pub fn later_term(&self, view: &MemberView) -> Option<u64> {
        self.known
            .map(|it| it.term)
            .filter(|term| *term > view.term)
    }

    /// Whether the leader may respond for the witness to heartbeats, and so confirm reads and lease renewals alone.
    pub fn is_engaged(&self) -> bool {
        self.engagement == Engagement::Confirmed
    }

    /// Up to which of the leader's entries the witness acknowledges. After a crash, the holder must still have them.
    pub fn acknowledges(&self, last_index: u64, view: &MemberView) -> Option<u64> {
        let is_unbounded = is_planted(Fault::AcknowledgeUnsynced);
        let index = if is_unbounded {
            last_index
        } else {
            view.durable.index
        };
        self.is_engaged().then_some(index)
    }

    /// Whether this leader has done nothing that keeps the witness from voting for a member with the entries up to `matched`.
    pub fn is_redundant(&self, matched: u64) -> bool {
        match self.engagement {
            Engagement::None => true,
            Engagement::Possible | Engagement::Confirmed => false,
            Engagement::Released(index) => matched >= index,
        }
    }
}
