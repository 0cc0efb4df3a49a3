//! A member's stand-in for the witness. All of it is volatile: a restarted member needs a new
//! election anyway.
//!
//! It compares what the member needs with the last record that it has seen, and asks for one read
//! or swap at a time. See "The witness" in `docs/internals/protocol.md`.
//!
//! Invariants:
//! - Only the response to a successful swap in the current term gives a vote or confirms an
//!   engagement. A read confirms nothing.
//! - An engagement is *possible* from the moment a swap for it is sent, and stays so after an
//!   unknown outcome.
//! - The leader acknowledges for the witness only while the engagement is confirmed, and only its
//!   durable entries. It stops before it sends the release.
//! - A member whose fencing token is lost adds nothing to a quorum of members whose fencing tokens
//!   are not.

use crate::record::{EntryId, Record, VoteRejected};
use etcd_base::mutation::{Mutation, is_mutated};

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
    /// A leader's last entry that is committed, or that it has acknowledged for the witness.
    pub acknowledged: EntryId,
    /// Whether it cannot count on the other member. Only a hint: no safety property depends on it.
    pub is_alone: bool,
    /// Whether its log has its own removal. As the holder, it would then take the only eligible log
    /// with it.
    pub is_being_removed: bool,
    /// Whether a candidate asks to become the holder with its vote.
    pub wants_to_hold: bool,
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
    /// A failed condition, a timeout or any other error, such as a missing, foreign or older
    /// object. A swap may have taken effect, or do so later: a failed condition can be that of a
    /// retry.
    Unknown,
    /// Like `Unknown`, and this member's fencing token shows that another process may be
    /// acknowledging writes.
    Fenced,
}

/// What a member knows about its own fencing token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum TokenState {
    /// It has just started, and its first request has not ended.
    Unchecked,
    /// Nothing shows that it is lost. Two members need no store, so an outage changes nothing.
    #[default]
    Presumed,
    /// Another process may be using this member's ID.
    Fenced,
}

/// How a message bears on quorums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// A vote or pre-vote, or a request for one.
    Vote,
    /// A follower's acknowledgement, or its confirmation of the leader.
    Support,
    Other,
}

/// What a member does with another one's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hearing {
    Accept,
    /// It acknowledges entries up to this index at most, as the witness does anyway.
    Limit(u64),
    Ignore,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Engagement {
    #[default]
    None,
    /// The record may name this member as its holder, now or after a delayed write. Only a
    /// successful swap ends that.
    Possible,
    Confirmed,
    /// The other member is eligible once it has the entries up to this index.
    Released(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum SwapPurpose {
    Vote,
    /// A vote and an engagement in one swap.
    Hold,
    Engage,
    Release,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct WitnessProxy {
    token_state: TokenState,
    /// The term to which `engagement` and `has_vote` refer.
    term: u64,
    engagement: Engagement,
    has_vote: bool,
    /// The last record seen in that term, unless a request has failed since.
    known: Option<Record>,
    /// The request in progress, and its purpose if it is a swap.
    pending: Option<(StoreRequest, Option<SwapPurpose>)>,
}

impl SwapPurpose {
    fn apply(self, record: Record, view: &MemberView) -> Result<Record, VoteRejected> {
        let (id, term) = (view.id, view.term);
        match self {
            Self::Vote => record.voted(id, term, view.durable),
            Self::Hold => record.held(id, term, view.durable),
            Self::Engage => record.engaged(id, term, view.durable),
            // Only an entry of this term is known to follow all that earlier leaders have
            // committed.
            Self::Release if view.acknowledged.term == term => {
                record.released(id, term, view.acknowledged)
            }
            Self::Release => record.released(id, term, view.durable),
        }
    }
}

impl WitnessProxy {
    /// The proxy of a process that has just started, and may be a copy. The default is that for a
    /// witness that is added later.
    pub fn unchecked() -> Self {
        Self {
            token_state: TokenState::Unchecked,
            ..Self::default()
        }
    }

    /// A member sends [`TokenState::Fenced`] with its messages. It does not campaign while its
    /// fencing token is unchecked, and steps down when it becomes fenced.
    pub fn token_state(&self) -> TokenState {
        self.token_state
    }

    /// Keeps a copy and its original out of separate quorums: one with the other member, and one
    /// with the witness.
    pub fn hear(&self, kind: MessageKind, is_sender_fenced: bool, view: &MemberView) -> Hearing {
        match (self.token_state, is_sender_fenced, kind) {
            _ if is_mutated(Mutation::CountFencedCopy) => Hearing::Accept,
            (TokenState::Unchecked, ..) => Hearing::Ignore,
            // If both are fenced, as after a rollback of the bucket, they are a pair without a
            // witness.
            (TokenState::Presumed, false, _) | (TokenState::Fenced, true, _) => Hearing::Accept,
            (.., MessageKind::Vote) => Hearing::Ignore,
            (TokenState::Presumed, true, MessageKind::Support) => self
                .acknowledges(view.durable.index, view)
                .map_or(Hearing::Ignore, Hearing::Limit),
            // A fenced member still follows, so that it serves clients and learns when the witness
            // is removed.
            _ => Hearing::Accept,
        }
    }

    /// Must be called whenever the member's term or standing has changed, before anything else.
    pub fn observe(&mut self, view: &MemberView) {
        if view.term != self.term || view.standing == Standing::Follower {
            self.known.take_if(|_| view.term != self.term);
            (self.term, self.has_vote) = (view.term, false);
            self.engagement = Engagement::None;
        }
    }

    /// The request that brings the witness closer to what the member needs. The caller paces
    /// retries.
    pub fn next_request(&mut self, view: &MemberView) -> Option<StoreRequest> {
        self.observe(view);
        let is_leaving = view.is_being_removed && !is_mutated(Mutation::EngageBeforeRemoval);
        let change = match (view.standing, view.is_alone) {
            _ if self.pending.is_some() => return None,
            (Standing::Candidate, true) if self.has_vote => return None,
            (Standing::Candidate, true) if view.wants_to_hold && !is_leaving => SwapPurpose::Hold,
            (Standing::Candidate, true) => SwapPurpose::Vote,
            (Standing::Leader, true) if !is_leaving && !self.is_engaged() => SwapPurpose::Engage,
            (Standing::Leader, false) if self.may_be_holder() => SwapPurpose::Release,
            _ => return None,
        };
        let Some(Ok(record)) = self.known.map(|it| change.apply(it, view)) else {
            return self.probe();
        };
        self.engagement = match change {
            SwapPurpose::Vote => self.engagement,
            SwapPurpose::Engage if is_mutated(Mutation::AcknowledgeBeforeSwap) => {
                Engagement::Confirmed
            }
            SwapPurpose::Release if is_mutated(Mutation::AcknowledgeDuringRelease) => {
                self.engagement
            }
            SwapPurpose::Hold | SwapPurpose::Engage | SwapPurpose::Release => Engagement::Possible,
        };
        self.pending = Some((StoreRequest::Swap(record), Some(change)));
        Some(StoreRequest::Swap(record))
    }

    /// A read, for a pre-vote or a health check, unless a request is in progress.
    pub fn probe(&mut self) -> Option<StoreRequest> {
        let is_idle = self.pending.is_none();
        is_idle.then(|| self.pending.insert((StoreRequest::Read, None)).0)
    }

    /// Ends the request in progress.
    pub fn respond(&mut self, response: StoreResponse, view: &MemberView) {
        self.observe(view);
        let Some((request, change)) = self.pending.take() else {
            return;
        };
        self.known = None;
        if self.token_state == TokenState::Unchecked || response != StoreResponse::Unknown {
            self.token_state = TokenState::Presumed;
        }
        let record = match (request, response) {
            (_, StoreResponse::Fenced) => return self.fence(),
            (_, StoreResponse::Stored(record)) if record.is_revoked() => return self.fence(),
            (StoreRequest::Read, StoreResponse::Stored(record)) => record,
            (StoreRequest::Swap(record), StoreResponse::Stored(stored)) if stored == record => {
                record
            }
            _ => {
                if is_mutated(Mutation::ForgetUnknownSwap)
                    && self.engagement == Engagement::Possible
                {
                    self.engagement = Engagement::None;
                }
                return;
            }
        };
        self.known = Some(record);
        // A read confirms nothing, because a delayed write may still follow it.
        let Some(change) = change else { return };
        if record.term != view.term || view.standing == Standing::Follower {
            return;
        }
        self.has_vote |= matches!(change, SwapPurpose::Vote | SwapPurpose::Hold)
            && view.standing == Standing::Candidate;
        self.engagement = match change {
            SwapPurpose::Hold | SwapPurpose::Engage if record.holder == view.id => {
                Engagement::Confirmed
            }
            SwapPurpose::Release => Engagement::Released(record.mark.index),
            _ => self.engagement,
        };
    }

    fn fence(&mut self) {
        if is_mutated(Mutation::IgnoreRevocation) {
            return;
        }
        self.token_state = TokenState::Fenced;
        if self.is_engaged() {
            self.engagement = Engagement::Possible;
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

    /// Whether the witness would vote for this candidate, by the record that was last seen in this
    /// term.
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

    /// Whether the leader may respond for the witness to heartbeats, and so confirm reads and lease
    /// renewals alone.
    pub fn is_engaged(&self) -> bool {
        self.engagement == Engagement::Confirmed
    }

    /// Whether the record names this member as its holder, or may come to.
    pub fn may_be_holder(&self) -> bool {
        matches!(
            self.engagement,
            Engagement::Possible | Engagement::Confirmed
        )
    }

    pub fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Up to which of the leader's entries the witness acknowledges. After a crash, the holder must
    /// still have them.
    pub fn acknowledges(&self, last_index: u64, view: &MemberView) -> Option<u64> {
        let is_unbounded = is_mutated(Mutation::AcknowledgeUnsynced);
        let index = if is_unbounded {
            last_index
        } else {
            view.durable.index
        };
        (self.is_engaged() && view.standing == Standing::Leader).then_some(index)
    }

    /// Whether this leader has done nothing that keeps the witness from voting for a member with
    /// the entries up to `matched`.
    pub fn is_redundant(&self, matched: u64) -> bool {
        match self.engagement {
            Engagement::None => true,
            Engagement::Possible | Engagement::Confirmed => false,
            Engagement::Released(index) => matched >= index,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fenced_member_counts_only_beside_another() {
        use Hearing::{Accept, Ignore, Limit};
        use TokenState::{Fenced, Presumed, Unchecked};
        let view = MemberView {
            id: 1,
            term: 1,
            standing: Standing::Leader,
            durable: EntryId { term: 1, index: 7 },
            acknowledged: EntryId::default(),
            is_alone: false,
            is_being_removed: false,
            wants_to_hold: true,
        };
        for (token_state, engagement, is_sender_fenced, expected) in [
            (Unchecked, Engagement::None, false, [Ignore; 3]),
            (Presumed, Engagement::None, false, [Accept; 3]),
            (
                Presumed,
                Engagement::Possible,
                true,
                [Ignore, Ignore, Accept],
            ),
            (
                Presumed,
                Engagement::Confirmed,
                true,
                [Ignore, Limit(7), Accept],
            ),
            (Fenced, Engagement::None, false, [Ignore, Accept, Accept]),
            (Fenced, Engagement::None, true, [Accept; 3]),
        ] {
            let proxy = WitnessProxy {
                token_state,
                engagement,
                ..WitnessProxy::default()
            };
            let kinds = [MessageKind::Vote, MessageKind::Support, MessageKind::Other];
            let verdicts = kinds.map(|kind| proxy.hear(kind, is_sender_fenced, &view));
            assert_eq!(verdicts, expected, "{proxy:?} {is_sender_fenced}");
        }
    }
}
