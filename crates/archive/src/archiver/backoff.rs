//! Exponential backoff between attempts.

use std::time::Duration;

const FIRST: Duration = Duration::from_millis(500);

pub(super) struct Backoff {
    next: Duration,
    longest: Duration,
}

impl Backoff {
    pub(super) fn up_to(longest: Duration) -> Self {
        Self {
            next: FIRST,
            longest,
        }
    }

    pub(super) fn reset(&mut self) {
        self.next = FIRST;
    }

    pub(super) async fn wait(&mut self) {
        let pause = self.next;
        self.next = (2 * pause).min(self.longest);
        tokio::time::sleep(pause).await;
    }
}
