//! A write that has failed before the request timeout is not committed afterwards: its client may have sent the next one.

use std::collections::BTreeMap;

use super::Verdict;
use crate::random::{MILLISECOND, Micros};

/// The request timeout on the fastest clock.
const TIMEOUT_MIN: Micros = 69 * 80 * MILLISECOND;

#[derive(Default)]
pub(crate) struct FailedWrites {
    /// When each write reached a member.
    proposed: BTreeMap<u64, Micros>,
    /// The last committed index when it failed.
    failed: BTreeMap<u64, u64>,
}

impl FailedWrites {
    pub(crate) fn proposes(&mut self, request: u64, now: Micros) {
        self.proposed.insert(request, now);
        self.failed.remove(&request);
    }

    pub(crate) fn fails(&mut self, request: u64, now: Micros, committed: u64) {
        if self
            .proposed
            .remove(&request)
            .is_some_and(|proposed| now < proposed + TIMEOUT_MIN)
        {
            self.failed.insert(request, committed);
        }
    }

    pub(crate) fn applies(&self, request: u64, index: u64) -> Verdict {
        match self.failed.get(&request) {
            Some(committed) if index > *committed => Err(format!(
                "failed writes: request {request} is at {index}, but had failed when {committed} was committed"
            )),
            _ => Ok(()),
        }
    }
}
