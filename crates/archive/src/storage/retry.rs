//! The retry policy: exponential backoff with jitter, for a limited time after the last progress.

use std::iter::Enumerate;
use std::time::{Duration, Instant};

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// Retries that are made however long they take: one attempt at a large part on a slow link may
/// outlast the timeout.
const RETRIES_MIN: usize = 3;
/// The longest delay is this many times the first.
const GROWTH_MAX: u32 = 64;

/// The failures of one request since its last progress.
pub(super) struct Retries {
    backoff: ExponentialBuilder,
    timeout: Duration,
    /// The time of the first failure, and the numbered delays that are left.
    failing: Option<(Instant, Enumerate<ExponentialBackoff>)>,
}

impl Retries {
    pub(super) fn new(first_delay: Duration, timeout: Duration) -> Self {
        // The jitter up to doubles a delay.
        let shortest = first_delay / 2;
        let backoff = ExponentialBuilder::new()
            .with_min_delay(shortest)
            .with_max_delay(GROWTH_MAX * shortest)
            .with_jitter()
            .without_max_times();
        Self {
            backoff,
            timeout,
            failing: None,
        }
    }

    /// Forgets the failures so far.
    pub(super) fn progressed(&mut self) {
        self.failing = None;
    }

    /// The delay before the next attempt; `None`: give up.
    pub(super) fn failed(&mut self, now: Instant) -> Option<Duration> {
        let first_failure = || (now, self.backoff.build().enumerate());
        let (since, delays) = self.failing.get_or_insert_with(first_failure);
        let (retries, delay) = delays.next()?;
        (retries < RETRIES_MIN || now.duration_since(*since) < self.timeout).then_some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_millis(200);
    const TIMEOUT: Duration = Duration::from_secs(180);

    #[test]
    fn retries_back_off_and_last_for_the_timeout_after_each_progress() {
        let mut retries = Retries::new(DELAY, TIMEOUT);
        let mut now = Instant::now();
        for _ in 0..2 {
            let delays: Vec<_> = std::iter::from_fn(|| {
                let delay = retries.failed(now)?;
                now += delay;
                Some(delay)
            })
            .collect();
            let total: Duration = delays.iter().sum();
            assert!((TIMEOUT..TIMEOUT + GROWTH_MAX * DELAY).contains(&total));
            assert!(delays[0] <= DELAY && delays.len() < 40, "{delays:?}");
            retries.progressed();
        }
    }

    #[test]
    fn attempts_that_outlast_the_timeout_are_retried() {
        let mut retries = Retries::new(DELAY, TIMEOUT);
        let start = Instant::now();
        let retried = [1, 2, 3, 4].map(|n| retries.failed(start + 2 * n * TIMEOUT).is_some());
        assert_eq!(retried, [true, true, true, false]);
    }
}
