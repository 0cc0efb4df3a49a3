//! What was reported durable is there after a crash, and nothing that depends on it happens
//! earlier: an entry is committed once a majority of the current voters has it on disk, and a vote
//! is sent once it is on disk.

use std::collections::BTreeMap;

use etcd_core::raft::eraftpb::{HardState, Message, MessageType};
use etcd_core::raft::{Restored, Write};

use super::Verdict;

/// A member's log, as far as writes were reported durable.
#[derive(Default)]
struct OnDisk {
    hard_state: HardState,
    /// Index and term of the entry before the first.
    base: (u64, u64),
    terms: BTreeMap<u64, u64>,
}

impl OnDisk {
    /// Term and index of the last entry, which elections compare.
    fn last(&self) -> (u64, u64) {
        let last = self.terms.last_key_value();
        let (index, term) = last.map_or(self.base, |(&index, &term)| (index, term));
        (term, index)
    }
}

#[derive(Default)]
pub(crate) struct Durable {
    members: BTreeMap<u64, OnDisk>,
}

impl Durable {
    /// A write was reported durable.
    pub(crate) fn syncs(&mut self, member: u64, write: &Write) {
        let log = self.members.entry(member).or_default();
        if let Some(snapshot) = &write.snapshot {
            let metadata = snapshot.get_metadata();
            log.base = (metadata.index, metadata.term);
            log.terms.clear();
        }
        if let Some(first) = write.entries.first() {
            log.terms.split_off(&first.index);
        }
        let terms = write.entries.iter().map(|entry| (entry.index, entry.term));
        log.terms.extend(terms);
        if let Some(hard_state) = &write.hard_state {
            log.hard_state.clone_from(hard_state);
        }
    }

    /// A rebuild has replaced the database by one that ends with this entry. Entries that conflict
    /// with it are dropped.
    pub(crate) fn rebuilds(&mut self, member: u64, (index, term): (u64, u64)) {
        let log = self.members.entry(member).or_default();
        if index > log.base.0 && log.terms.get(&index) != Some(&term) {
            // The rebuild may be interrupted before or after the log has changed.
            log.base = (index, term).min((log.last().1, log.last().0));
            log.base.1 = log.base.1.min(term);
            log.terms.clear();
        }
    }

    /// A member starts from what its disk holds.
    pub(crate) fn restarts(&mut self, member: u64, found: &Restored) -> Verdict {
        let terms = found.entries.iter().map(|entry| (entry.index, entry.term));
        let now = OnDisk {
            hard_state: found.hard_state.clone(),
            base: found.snapshot,
            terms: terms.collect(),
        };
        let (last, before) = (now.last(), self.members.insert(member, now));
        match before.map(|before| before.last()) {
            Some(before) if last < before => Err(format!(
                "durable: the log of {member} ends at term, index {last:?} after a crash, and had {before:?} on disk"
            )),
            _ => Ok(()),
        }
    }

    /// The commit index on a member's disk.
    pub(crate) fn commit(&self, member: u64) -> u64 {
        let log = self.members.get(&member);
        log.map_or(0, |log| log.hard_state.commit)
    }

    pub(crate) fn term_at(&self, member: u64, index: u64) -> Option<u64> {
        let log = self.members.get(&member)?;
        let base = (log.base.0 == index).then_some(log.base.1);
        base.or_else(|| log.terms.get(&index).copied())
    }

    /// A vote is sent.
    pub(crate) fn votes(&self, vote: &Message) -> Verdict {
        if vote.get_msg_type() != MessageType::MsgRequestVoteResponse || vote.reject {
            return Ok(());
        }
        let log = self.members.get(&vote.from);
        let hard_state = log.map(|log| log.hard_state.clone()).unwrap_or_default();
        if (hard_state.term, hard_state.vote) == (vote.term, vote.to) || hard_state.term > vote.term
        {
            return Ok(());
        }
        Err(format!(
            "durable: {} votes for {} in term {}, and has {hard_state:?} on disk",
            vote.from, vote.to, vote.term
        ))
    }

    /// A leader counts an entry as committed. `witnesses`: those that count as having it.
    pub(crate) fn commits(
        &self,
        leader: u64,
        (index, term): (u64, u64),
        (voters, witnesses): (&[u64], &[u64]),
    ) -> Verdict {
        let has_it = |voter: &u64| {
            let log = self.members.get(voter);
            witnesses.contains(voter)
                || log
                    .is_some_and(|log| log.base.0 >= index || log.terms.get(&index) == Some(&term))
        };
        let without: Vec<_> = voters.iter().filter(|voter| !has_it(voter)).collect();
        if without.len() * 2 < voters.len() {
            return Ok(());
        }
        Err(format!(
            "durable: {leader} commits entry {index}/{term}, which is not on the disks of {without:?} of {} voters",
            voters.len()
        ))
    }
}
