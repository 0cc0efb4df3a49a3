//! A write that has failed before the request timeout is not committed afterwards: its client may have sent the next one.
//! For the same reason, a write whose client has given up is not proposed in a later term.

use std::collections::BTreeMap;

use super::Verdict;
use crate::random::{MILLISECOND, Micros};

/// The request timeout on the fastest clock.
const TIMEOUT_MIN: Micros = 69 * 80 * MILLISECOND;

#[derive(Default)]
pub(crate) struct FailedWrites {
    /// Which member each write has reached, and when.
    proposed: BTreeMap<u64, (u64, Micros)>,
    /// That member's term when the client gave up.
    abandoned: BTreeMap<u64, u64>,
    /// The last committed index when it failed.
    failed: BTreeMap<u64, u64>,
}

impl FailedWrites {
    pub(crate) fn proposes(&mut self, request: u64, member: u64, now: Micros) {
        self.proposed.insert(request, (member, now));
        self.failed.remove(&request);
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

    /// Returns whether it has failed before the timeout.
    pub(crate) fn fails(&mut self, request: u64, now: Micros, committed: u64) -> bool {
        if self
            .proposed
            .remove(&request)
            .is_some_and(|(_, proposed)| now < proposed + TIMEOUT_MIN)
        {
            self.failed.insert(request, committed);
        }
        self.failed.contains_key(&request)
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
