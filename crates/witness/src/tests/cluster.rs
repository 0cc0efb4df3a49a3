//! Raft with etcd's membership changes, reduced to what the witness interacts with, around the real
//! [`WitnessProxy`].
//!
//! A message between members is delivered together with its response, or not at all, which covers
//! partitions. Requests to the store take separate steps, so they can be delayed, lost, or take
//! effect after their timeout or their sender's crash.
//!
//! A copy of the first member runs beside it under the same ID, and each message may reach either.
//! Its fencing token is lost from the start: `fencing_tokens.rs` shows that a renewal has that
//! effect, and nothing detects a copy before one.

use crate::*;

/// Voters as bits. The members' positions are 0 to 2, and their IDs 1 to 3.
pub(super) const A: u8 = 1;
pub(super) const B: u8 = 2;
pub(super) const C: u8 = 4;
pub(super) const W: u8 = 8;
/// The position of the first member's copy, in a cluster without a third member.
pub(super) const COPY: usize = 2;
const WITNESS: usize = 3;
const ENTRIES_MAX: usize = 12;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    term: u8,
    /// The voters after this entry; 0: it is no membership change.
    voters: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Log {
    entries: [Entry; ENTRIES_MAX],
    pub(super) len: u8,
}

impl Log {
    pub(super) fn prefix(&self, len: u8) -> &[Entry] {
        &self.entries[..len.min(self.len).into()]
    }

    pub(super) fn all(&self) -> &[Entry] {
        self.prefix(self.len)
    }

    fn push(&mut self, entry: Entry) {
        self.entries[usize::from(self.len)] = entry;
        self.len += 1;
    }

    fn truncate(&mut self, len: u8) {
        self.entries[len.into()..].fill(Entry::default());
        self.len = self.len.min(len);
    }

    pub(super) fn id(&self, len: u8) -> EntryId {
        EntryId {
            term: self.prefix(len).last().map_or(0, |it| it.term.into()),
            index: len.into(),
        }
    }

    pub(super) fn last_voters(&self) -> Option<u8> {
        self.all().iter().map(|it| it.voters).rfind(|it| *it != 0)
    }

    pub(super) fn writes(&self) -> u8 {
        let is_write = |it: &&[Entry]| it[0].term == it[1].term && it[1].voters == 0;
        self.all().windows(2).filter(is_write).count() as u8
    }

    /// The indexes of the membership changes.
    pub(super) fn changes(&self) -> impl DoubleEndedIterator<Item = u8> {
        (1..=self.len).filter(|index| self.entries[usize::from(*index) - 1].voters != 0)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Role {
    #[default]
    Follower,
    Candidate,
    Leader,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Member {
    pub(super) term: u8,
    vote: u8,
    pub(super) role: Role,
    pub(super) log: Log,
    /// Only a leader has entries that are not on disk yet: it sends them while it writes them.
    pub(super) durable: u8,
    pub(super) commit: u8,
    votes: u8,
    pub(super) matched: [u8; 4],
    pub(super) proxy: WitnessProxy,
    /// Its swap in progress, and whether the store has executed it.
    pub(super) swap: Option<(Record, bool)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Cluster {
    pub(super) members: [Member; 3],
    pub(super) record: Record,
    /// A swap that is still on its way although its sender has given up. Of all those with one
    /// condition, only one can succeed.
    pub(super) delayed: Option<Record>,
    /// The voters before the first membership change.
    pub(super) initial: u8,
    /// The members that vote and engage in two swaps, instead of asking to hold with their vote.
    pub(super) plain_voters: u8,
    /// If there is a copy: the tokens on its disk, and the token in the store.
    pub(super) copy: Option<(Tokens, String)>,
    /// The rest is history, which no member knows. The members that have led in each term.
    pub(super) leaders: [u8; 8],
    pub(super) committed: Log,
    /// The term of the leader that first committed each entry.
    committed_in: [u8; ENTRIES_MAX],
    pub(super) has_lost_entry: bool,
    /// The members that have read that the witness is revoked.
    pub(super) informed: u8,
}

impl Cluster {
    pub(super) fn new(initial: u8, plain_voters: u8) -> Self {
        Self {
            initial,
            plain_voters,
            ..Self::default()
        }
    }

    /// The position by which the other members know this one.
    pub(super) fn identity(&self, at: usize) -> usize {
        if self.is_copy(at) { 0 } else { at }
    }

    fn is_copy(&self, at: usize) -> bool {
        at == COPY && self.copy.is_some()
    }

    /// Copies the first member's disk. The original renews its fencing token before the copy
    /// starts.
    pub(super) fn start_copy(&mut self) {
        let tokens = Tokens {
            current: None,
            next: "copied".to_owned(),
        };
        self.copy = Some((tokens, "renewed".to_owned()));
        self.members[COPY] = Member {
            swap: None,
            ..self.members[0].clone()
        };
        self.restart(COPY);
    }

    fn hear(&self, from: usize, to: usize, kind: MessageKind) -> Hearing {
        let is_fenced = self.members[from].proxy.token_state() == TokenState::Fenced;
        (self.members[to].proxy).hear(kind, is_fenced, &self.view(to, false))
    }

    /// As in etcd, a change takes effect when it is applied.
    pub(super) fn voters(&self, at: usize) -> u8 {
        let applied = self.members[at].log.prefix(self.members[at].commit).iter();
        applied
            .map(|it| it.voters)
            .rfind(|it| *it != 0)
            .unwrap_or(self.initial)
    }

    pub(super) fn is_quorum(&self, at: usize, supporters: u8) -> bool {
        let voters = self.voters(at);
        2 * (supporters & voters).count_ones() > voters.count_ones()
    }

    pub(super) fn has_committed_in_term(&self, at: usize) -> bool {
        let member = &self.members[at];
        member.role == Role::Leader && member.log.id(member.commit).term == u64::from(member.term)
    }

    fn is_being_removed(&self, at: usize) -> bool {
        let member = &self.members[at];
        let mut unapplied = member.log.all()[member.commit.into()..].iter();
        self.voters(at) & 1 << at != 0
            && unapplied.any(|it| it.voters != 0 && it.voters & 1 << at == 0)
    }

    fn view(&self, at: usize, is_alone: bool) -> MemberView {
        let member = &self.members[at];
        MemberView {
            id: self.identity(at) as u64 + 1,
            term: member.term.into(),
            standing: match member.role {
                Role::Follower => Standing::Follower,
                Role::Candidate => Standing::Candidate,
                Role::Leader => Standing::Leader,
            },
            durable: member.log.id(member.durable),
            acknowledged: member.log.id(member.commit.max(member.matched[WITNESS])),
            is_alone,
            is_being_removed: self.is_being_removed(at),
            wants_to_hold: self.plain_voters & 1 << at == 0,
        }
    }

    /// A member finishes its writes before it responds to anybody.
    fn follow(&mut self, at: usize, term: u8) {
        let member = &mut self.members[at];
        if term > member.term {
            (member.term, member.vote) = (term, 0);
        }
        (member.role, member.votes, member.matched) = (Role::Follower, 0, [0; 4]);
        member.durable = member.log.len;
        let view = self.view(at, false);
        self.members[at].proxy.observe(&view);
    }

    pub(super) fn campaign(&mut self, at: usize) {
        self.follow(at, self.members[at].term + 1);
        let own = 1 << self.identity(at);
        let member = &mut self.members[at];
        (member.role, member.vote) = (Role::Candidate, own);
        self.count_vote(at, own);
    }

    fn count_vote(&mut self, at: usize, voter: u8) {
        self.members[at].votes |= voter;
        if self.members[at].role != Role::Candidate || !self.is_quorum(at, self.members[at].votes) {
            return;
        }
        let member = &mut self.members[at];
        (member.role, member.votes) = (Role::Leader, 0);
        self.leaders[usize::from(member.term)] |= 1 << at;
        let earlier = self
            .committed_in
            .iter()
            .take_while(|it| (1..member.term).contains(*it));
        let earlier = self.committed.prefix(earlier.count() as u8);
        self.has_lost_entry |= !member.log.all().starts_with(earlier);
        self.propose(at, 0);
    }

    pub(super) fn request_vote(&mut self, from: usize, to: usize) {
        if self.hear(from, to, MessageKind::Vote) == Hearing::Ignore {
            return;
        }
        let (term, last) = (self.members[from].term, self.view(from, false).durable);
        if term < self.members[to].term {
            return self.follow(from, self.members[to].term);
        }
        if term > self.members[to].term {
            self.follow(to, term);
        }
        let candidate = 1 << self.identity(from);
        let voter = &mut self.members[to];
        if [0, candidate].contains(&voter.vote) && last >= voter.log.id(voter.log.len) {
            voter.vote = candidate;
            if self.hear(to, from, MessageKind::Vote) == Hearing::Accept {
                self.count_vote(from, 1 << self.identity(to));
            }
        }
    }

    pub(super) fn propose(&mut self, at: usize, voters: u8) {
        let term = self.members[at].term;
        self.members[at].log.push(Entry { term, voters });
    }

    pub(super) fn sync(&mut self, at: usize) {
        self.members[at].durable = self.members[at].log.len;
        self.advance_commit(at);
    }

    /// Sends the first entry that the follower lacks, or a heartbeat.
    pub(super) fn replicate(&mut self, from: usize, to: usize) {
        let Member {
            term, log, commit, ..
        } = self.members[from];
        if self.hear(from, to, MessageKind::Other) == Hearing::Ignore {
            return;
        }
        if term < self.members[to].term {
            return self.follow(from, self.members[to].term);
        }
        self.follow(to, term);
        let follower = &mut self.members[to];
        let shared = follower.log.all().iter().zip(log.all());
        let mut shared = shared.take_while(|(own, other)| own == other).count() as u8;
        if shared < log.len {
            self.has_lost_entry |= shared < follower.commit;
            follower.log.truncate(shared);
            follower.log.push(log.entries[usize::from(shared)]);
            shared += 1;
        }
        follower.durable = follower.log.len;
        follower.commit = follower.commit.max(commit.min(shared));
        let acknowledged = match self.hear(to, from, MessageKind::Support) {
            Hearing::Accept => shared,
            Hearing::Limit(index) => shared.min(index as u8),
            Hearing::Ignore => return,
        };
        let follower = self.identity(to);
        let matched = &mut self.members[from].matched[follower];
        *matched = acknowledged.max(*matched);
        self.advance_commit(from);
    }

    pub(super) fn acknowledge_for_witness(&mut self, at: usize) {
        let view = self.view(at, true);
        let member = &mut self.members[at];
        if let Some(index) = member.proxy.acknowledges(member.log.len.into(), &view) {
            member.matched[WITNESS] = index as u8;
            self.advance_commit(at);
        }
    }

    fn advance_commit(&mut self, at: usize) {
        let Member {
            term,
            log,
            commit,
            mut matched,
            durable,
            ..
        } = self.members[at];
        matched[self.identity(at)] = durable;
        let holders = |index| {
            (0..4)
                .filter(|it| matched[*it] >= index)
                .map(|it| 1 << it)
                .sum()
        };
        let is_committed = |index: &u8| {
            log.id(*index).term == u64::from(term) && self.is_quorum(at, holders(*index))
        };
        let Some(index) = (commit + 1..=log.len).rfind(is_committed) else {
            return;
        };
        self.members[at].commit = index;
        let shared = index.min(self.committed.len);
        self.has_lost_entry |= log.prefix(shared) != self.committed.prefix(shared);
        for entry in &log.prefix(index)[shared.into()..] {
            self.committed_in[usize::from(self.committed.len)] = term;
            self.committed.push(*entry);
        }
        // A deposed leader may commit after its successor was elected.
        let mut successors = self
            .members
            .iter()
            .filter(|it| it.role == Role::Leader && it.term > term);
        self.has_lost_entry |= successors.any(|it| !it.log.all().starts_with(log.prefix(index)));
        if self.voters(at) & 1 << self.identity(at) == 0 {
            self.follow(at, term);
        }
    }

    /// The commit index is written lazily. Only a later membership change proves that one is
    /// committed.
    pub(super) fn restart(&mut self, at: usize) {
        // For the others, waiting for the check is only a delay.
        let proxy = if self.is_copy(at) {
            WitnessProxy::unchecked()
        } else {
            WitnessProxy::default()
        };
        let member = &mut self.members[at];
        member.log.truncate(member.durable);
        let proved = member.log.changes().nth_back(1).unwrap_or(0);
        (member.commit, member.proxy) = (member.commit.min(proved), proxy);
        self.follow(at, 0);
    }

    /// Sends the next request. A read is executed at once: the proxy uses its result arbitrarily
    /// late anyway.
    pub(super) fn ask_store(&mut self, at: usize, is_alone: bool) {
        let view = self.view(at, is_alone);
        match self.members[at].proxy.next_request(&view) {
            None => {}
            Some(StoreRequest::Read) => self.respond(at, StoreResponse::Stored(self.record)),
            Some(StoreRequest::Swap(record)) => self.members[at].swap = Some((record, false)),
        }
    }

    pub(super) fn compare_and_swap(&mut self, record: Record) -> bool {
        let is_current = record.serial == self.record.serial + 1;
        if is_current {
            self.record = record;
            self.delayed = None;
        }
        is_current
    }

    /// The store executes a member's swap, or the member receives the response.
    pub(super) fn continue_swap(&mut self, at: usize) {
        match self.members[at].swap.take() {
            Some((record, false)) if self.compare_and_swap(record) => {
                self.members[at].swap = Some((record, true))
            }
            Some((_, false)) => self.respond(at, StoreResponse::Unknown),
            Some((record, true)) => self.respond(at, StoreResponse::Stored(record)),
            None => {}
        }
    }

    /// `is_delayed`: the swap is not lost. This also stands for one that its sender's crash
    /// abandons.
    pub(super) fn time_out(&mut self, at: usize, is_delayed: bool) {
        if let Some((record, false)) = self.members[at].swap.take()
            && is_delayed
        {
            self.delayed = Some(record);
        }
        self.respond(at, StoreResponse::Unknown);
    }

    /// Fails the swaps whose condition can no longer hold. Waiting for that response would only
    /// keep their senders from acting.
    pub(super) fn fail_outdated_swaps(&mut self) {
        for at in 0..3 {
            if matches!(self.members[at].swap, Some((it, false)) if it.serial <= self.record.serial)
            {
                self.continue_swap(at);
            }
        }
    }

    /// `etcd cluster recover` on either host. Its member leaves, which the model covers by not
    /// scheduling it.
    pub(super) fn revoke(&mut self) {
        self.compare_and_swap(self.record.revoked());
    }

    /// A health check, which meets the revocation in the record or in the member's fencing token.
    pub(super) fn probe_revoked(&mut self, at: usize, is_in_token: bool) {
        self.members[at].proxy.probe();
        let stored = StoreResponse::Stored(self.record);
        let response = if is_in_token {
            StoreResponse::Fenced
        } else {
            stored
        };
        self.respond(at, response);
        self.informed |= 1 << at;
    }

    /// Any request of the copy, which reaches the record only with a valid fencing token.
    pub(super) fn check_token(&mut self) {
        let Some((tokens, stored)) = self.copy.clone() else {
            return;
        };
        self.members[COPY].proxy.probe();
        let response = match tokens.verified(Some(&stored)) {
            Ok(_) => StoreResponse::Stored(self.record),
            Err(lost) if lost.is_fencing() => StoreResponse::Fenced,
            Err(_) => StoreResponse::Unknown,
        };
        self.respond(COPY, response);
    }

    fn respond(&mut self, at: usize, response: StoreResponse) {
        let view = self.view(at, true);
        let proxy = &mut self.members[at].proxy;
        let before = proxy.token_state();
        proxy.respond(response, &view);
        if proxy.token_state() == TokenState::Fenced && before != TokenState::Fenced {
            self.follow(at, 0);
        } else if let Some(term) = proxy.later_term(&view) {
            self.follow(at, term as u8);
        } else if proxy.has_vote() && view.standing == Standing::Candidate {
            self.count_vote(at, W);
        }
    }

    /// Whether a member commits a new entry with a working store and no other member.
    pub(super) fn continues_alone(&self, at: usize) -> bool {
        let mut it = self.clone();
        if it.members[at].role == Role::Leader {
            it.propose(at, 0);
        }
        for round in 0..12 {
            // An election times out if the witness has voted for another candidate.
            let role = it.members[at].role;
            if role == Role::Follower || role == Role::Candidate && round == 5 {
                it.campaign(at);
            }
            it.ask_store(at, true);
            it.continue_swap(at);
            it.continue_swap(at);
            if it.members[at].role == Role::Leader {
                it.sync(at);
                it.acknowledge_for_witness(at);
                if it.members[at].commit == it.members[at].log.len {
                    return true;
                }
            }
        }
        false
    }
}
