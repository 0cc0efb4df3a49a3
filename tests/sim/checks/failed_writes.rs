//! A write that has failed before the request timeout is not committed afterwards: its client may
//! have sent the next one. For the same reason, a write whose client has given up is not proposed
//! in a later term. A deposed leader, or a member that was out of contact, cannot know that, and
//! repeats nothing.

use std::collections::{BTreeMap, BTreeSet};

use super::Verdict;
use crate::random::{MILLISECOND, Micros};

/// The request timeout on the fastest clock.
const TIMEOUT_MIN: Micros = 69 * 80 * MILLISECOND;
/// The longest failover on the slowest clock.
const SILENCE_MAX: Micros = 27 * 120 * MILLISECOND;

#[derive(Default)]
pub(crate) struct FailedWrites {
    /// Which member each write has reached, and when.
    proposed: BTreeMap<u64, (u64, Micros)>,
    /// That member's term when the client gave up.
    abandoned: BTreeMap<u64, u64>,
    /// The last committed index when it failed.
    failed: BTreeMap<u64, u64>,
    /// When its origin last sent it to a leader.
    sent: BTreeMap<u64, Micros>,
    /// Those that their origins must not send any more.
    stale: BTreeSet<u64>,
    /// When each member has last received a message.
    heard: BTreeMap<u64, Micros>,
}

impl FailedWrites {
    pub(crate) fn proposes(&mut self, request: u64, member: u64, now: Micros) {
        self.proposed.insert(request, (member, now));
        self.failed.remove(&request);
        self.sent.remove(&request);
        self.stale.remove(&request);
    }

    /// A leader has appended a request.
    pub(crate) fn appends(&mut self, request: u64, member: u64) {
        if self.origin(request) == Some(member) && !self.sent.contains_key(&request) {
            self.stale.insert(request);
        }
    }

    /// A member sends a request that is bound to a term.
    pub(crate) fn sends(&mut self, request: u64, member: u64, now: Micros) -> Verdict {
        if self.origin(request) != Some(member) {
            return Ok(());
        }
        self.sent.insert(request, now);
        if self.stale.contains(&request) {
            return Err(format!(
                "failed writes: {member} repeats request {request}, but was out of contact"
            ));
        }
        Ok(())
    }

    pub(crate) fn hears(&mut self, member: u64, now: Micros) {
        let before = self.heard.insert(member, now).unwrap_or(0);
        if now > before + SILENCE_MAX {
            for (&request, &sent) in &self.sent {
                if now > sent + SILENCE_MAX && self.origin(request) == Some(member) {
                    self.stale.insert(request);
                }
            }
        }
    }

    pub(crate) fn origin(&self, request: u64) -> Option<u64> {
        self.proposed.get(&request).map(|(member, _)| *member)
    }

    /// A member may restart in an earlier term than the one in which it sent a proposal.
    pub(crate) fn crashes(&mut self, member: u64) {
        self.proposed.retain(|_, (origin, _)| *origin != member);
    }

    pub(crate) fn abandons(&mut self, request: u64, term: u64) {
        self.abandoned.insert(request, term);
    }

    pub(crate) fn fails(&mut self, request: u64, now: Micros, committed: u64) {
        if self
            .proposed
            .remove(&request)
            .is_some_and(|(_, proposed)| now < proposed + TIMEOUT_MIN)
        {
            self.failed.insert(request, committed);
        }
    }

    pub(crate) fn applies(&self, request: u64, index: u64, term: u64) -> Verdict {
        if let Some(abandoned) = self.abandoned.get(&request).filter(|it| **it < term) {
            return Err(format!(
                "failed writes: request {request} is in term {term}, but was abandoned in term {abandoned}"
            ));
        }
        match self.failed.get(&request) {
            Some(committed) if index > *committed => Err(format!(
                "failed writes: request {request} is at {index}, but had failed when {committed} was committed"
            )),
            _ => Ok(()),
        }
    }
}
