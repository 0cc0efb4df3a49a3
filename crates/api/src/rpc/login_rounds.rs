//! Batches logins, so that they reach the log together.
//!
//! A login is a log entry because all members create its token. One by one, thousands of logins per
//! second would keep the disk syncing without a pause, and every put would have to wait for another
//! sync.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time between rounds. A login takes about as long at most; verifying its password the first time
/// takes longer.
const INTERVAL: Duration = Duration::from_millis(10);

/// See the module documentation.
pub(super) struct LoginRounds {
    next: Mutex<Instant>,
}

impl Default for LoginRounds {
    fn default() -> Self {
        Self {
            next: Mutex::new(Instant::now()),
        }
    }
}

impl LoginRounds {
    /// Waits for the next round, which starts at once if the last one was long enough ago.
    pub(super) async fn join(&self) {
        let now = Instant::now();
        let next = {
            let mut next = self.next.lock();
            if *next <= now {
                *next = now + INTERVAL;
                return;
            }
            *next
        };
        tokio::time::sleep_until(next).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_single_login_never_waits_and_concurrent_ones_are_batched() {
        let rounds = LoginRounds::default();
        let began = Instant::now();
        for _ in 0..3 {
            rounds.join().await;
            tokio::time::advance(INTERVAL).await;
        }
        assert_eq!(began.elapsed(), 3 * INTERVAL);

        let began = Instant::now();
        rounds.join().await;
        let waits = (0..10).map(async |milliseconds| {
            tokio::time::sleep(Duration::from_millis(milliseconds)).await;
            rounds.join().await;
            began.elapsed()
        });
        for elapsed in futures_util::future::join_all(waits).await {
            assert_eq!(elapsed, INTERVAL);
        }
    }
}
