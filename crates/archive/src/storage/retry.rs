//! The retry policy: exponential backoff with jitter, for a limited time after the last progress.

use std::time::{Duration, Instant};

/// Retries that are made however long they take: one attempt at a large part on a slow link may
/// outlast the timeout.
const RETRIES_MIN: u32 = 3;
/// The longest delay is this many times the first.
const GROWTH_MAX: u32 = 64;

/// The failures of one request since its last progress.
pub(super) struct Retries {
    first_delay: Duration,
    timeout: Duration,
    first_failure: Option<Instant>,
    count: u32,
}

impl Retries {
    pub(super) fn new(first_delay: Duration, timeout: Duration) -> Self {
        Self {
            first_delay,
            timeout,
            first_failure: None,
            count: 0,
        }
    }

    /// Forgets the failures so far.
    pub(super) fn progressed(&mut self) {
        *self = Self::new(self.first_delay, self.timeout);
    }

    /// The delay before the next attempt; `None`: give up.
    pub(super) fn failed(&mut self, now: Instant) -> Option<Duration> {
        let since = *self.first_failure.get_or_insert(now);
        if self.count >= RETRIES_MIN && now.duration_since(since) >= self.timeout {
            return None;
        }
        let delay = self.first_delay * 2u32.saturating_pow(self.count).min(GROWTH_MAX);
        self.count = self.count.saturating_add(1);
        Some(delay.mul_f64(rand::random_range(0.5..=1.0)))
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
