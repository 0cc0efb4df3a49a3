//! Where a call spends its time, for the log of slow requests.

use std::time::{Duration, Instant};

/// What a call is doing or waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallStage {
    /// Receiving the request, authentication, and waiting for memory or for the client's turn.
    Admission,
    /// Until the entry is committed, or the read index is applied.
    Raft,
    /// Until the entry and all before it are applied.
    Apply,
    /// In the read pool, or waiting for it.
    ColdRead,
    /// Building the response, or waiting for a thread to do so.
    Response,
}

/// The time per stage. A call is in exactly one at a time, so they add up to its duration.
#[derive(Clone, Copy, Debug)]
pub struct CallTimes {
    current: CallStage,
    since: Instant,
    microseconds: [u32; 5],
    /// When the call last left [`CallStage::Raft`].
    raft_ended: Option<Instant>,
}

impl CallTimes {
    pub(super) fn begin(now: Instant) -> Self {
        Self {
            current: CallStage::Admission,
            since: now,
            microseconds: [0; 5],
            raft_ended: None,
        }
    }

    /// Returns the stage that ends.
    pub(super) fn enter(&mut self, stage: CallStage, now: Instant) -> CallStage {
        let took = now.saturating_duration_since(self.since).as_micros();
        let spent = &mut self.microseconds[self.current as usize];
        *spent = spent.saturating_add(took.try_into().unwrap_or(u32::MAX));
        self.since = self.since.max(now);
        if self.current == CallStage::Raft {
            self.raft_ended = Some(self.since);
        }
        std::mem::replace(&mut self.current, stage)
    }

    pub fn spent(&self, stage: CallStage) -> Duration {
        Duration::from_micros(self.microseconds[stage as usize].into())
    }

    /// When the call waited for Raft, if it did.
    pub fn in_raft(&self) -> Option<std::ops::Range<Instant>> {
        let end = self.raft_ended?;
        Some(end - self.spent(CallStage::Raft)..end)
    }
}

#[cfg(test)]
mod tests {
    use super::CallStage::*;
    use super::*;

    #[test]
    fn the_stages_add_up_to_the_duration() {
        let began = Instant::now();
        let at = |milliseconds| began + Duration::from_millis(milliseconds);
        let mut times = CallTimes::begin(began);
        let before = times.enter(ColdRead, at(1));
        times.enter(before, at(11));
        times.enter(Raft, at(13));
        assert_eq!(times.in_raft(), None);
        times.enter(Apply, at(113));
        // Another thread read its clock earlier.
        times.enter(Response, at(110));
        times.enter(Response, at(120));
        let spent = [Admission, ColdRead, Raft, Apply, Response].map(|it| times.spent(it));
        assert_eq!(spent.map(|it| it.as_millis()), [3, 10, 100, 0, 7]);
        assert_eq!(times.in_raft(), Some(at(13)..at(113)));
    }
}
