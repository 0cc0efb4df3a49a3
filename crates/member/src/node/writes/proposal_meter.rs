//! Metrics of proposals as their callers see them: duration and outcome.

use std::time::Instant;

use crate::node::error::NodeError;
use etcd_platform::metrics::{self, Request};

/// Counts a proposal as pending until it is dropped, then records its duration and outcome. If it
/// is dropped without an outcome, its client has gone, which counts as a failure.
pub(crate) struct ProposalMeter {
    request: Request,
    began: Instant,
    outcome: ProposalOutcome,
}

#[derive(Clone, Copy, PartialEq)]
enum ProposalOutcome {
    /// Got a response, possibly an error.
    Responded,
    /// Rejected without being proposed.
    Refused,
    /// Got no response, or not in time.
    Failed,
    /// Rejected by the size or overload limit, which etcd does not count.
    OverLimit,
}

impl ProposalMeter {
    pub(crate) fn begin(request: Request, began: Instant) -> Self {
        metrics::global().proposals_pending.add(1);
        Self {
            request,
            began,
            outcome: ProposalOutcome::Failed,
        }
    }

    pub(crate) fn end<T>(mut self, result: &Result<T, NodeError>) {
        self.judge(result);
    }

    fn judge<T>(&mut self, result: &Result<T, NodeError>) {
        self.outcome = match result {
            Ok(_) | Err(NodeError::Apply(_)) => ProposalOutcome::Responded,
            Err(NodeError::RequestTooLarge | NodeError::Stopped) => ProposalOutcome::Refused,
            Err(NodeError::TooManyRequests) => ProposalOutcome::OverLimit,
            Err(_) => ProposalOutcome::Failed,
        };
    }
}

impl Drop for ProposalMeter {
    fn drop(&mut self) {
        let metrics = metrics::global();
        metrics.proposals_pending.add(-1);
        if self.outcome == ProposalOutcome::Failed {
            metrics.proposals_failed.inc();
        }
        if self.outcome != ProposalOutcome::OverLimit {
            let success = self.outcome == ProposalOutcome::Responded;
            let seconds = self.began.elapsed().as_secs_f64();
            metrics.observe_request(self.request, success, seconds);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_core::machine::ApplyError;

    #[test]
    fn outcomes_are_counted_separately() {
        let meter = || ProposalMeter::begin(Request::DowngradeVersionTest, Instant::now());
        let outcome = |result: Result<(), NodeError>| {
            let mut meter = meter();
            meter.judge(&result);
            meter.outcome
        };
        assert!(outcome(Ok(())) == ProposalOutcome::Responded);
        assert!(outcome(Err(ApplyError::NoSpace.into())) == ProposalOutcome::Responded);
        assert!(outcome(Err(NodeError::RequestTooLarge)) == ProposalOutcome::Refused);
        assert!(outcome(Err(NodeError::TooManyRequests)) == ProposalOutcome::OverLimit);
        assert!(outcome(Err(NodeError::Timeout)) == ProposalOutcome::Failed);
        assert!(outcome(Err(NodeError::LeaderChanged)) == ProposalOutcome::Failed);
        let failed = metrics::global().proposals_failed.get();
        drop(meter());
        assert!(metrics::global().proposals_failed.get() > failed);
    }
}
