//! The progress of a snapshot that is being sent or received.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};

use etcd_base::go::GoDuration;
use etcd_platform::systemd::human_bytes;

/// It is displayed as a part of the status line: `snapshot 1.2G/8G 20M/s ETA 5m48s`.
#[derive(Debug)]
pub struct Transfer {
    began: Instant,
    expected_bytes: Option<u64>,
    bytes: AtomicU64,
    has_ended: AtomicBool,
}

impl Transfer {
    /// `expected_bytes` may be an estimate. Upstream etcd announces none.
    pub fn begin(expected_bytes: Option<u64>) -> Self {
        Self {
            began: Instant::now(),
            expected_bytes,
            bytes: AtomicU64::new(0),
            has_ended: AtomicBool::new(false),
        }
    }

    /// Counts the pieces as they are taken.
    pub fn count<S>(self: &Arc<Self>, pieces: S) -> impl Stream<Item = S::Item> + Unpin + use<S>
    where
        S: Stream<Item = io::Result<Bytes>>,
    {
        let (this, mut pieces) = (self.clone(), Box::pin(pieces));
        stream::poll_fn(move |context| {
            let next = ready!(pieces.poll_next_unpin(context));
            match &next {
                Some(Ok(piece)) => _ = this.bytes.fetch_add(piece.len() as u64, Ordering::Relaxed),
                Some(Err(_)) => {}
                None => this.has_ended.store(true, Ordering::Relaxed),
            }
            Poll::Ready(next)
        })
    }

    pub fn expected_bytes(&self) -> Option<u64> {
        self.expected_bytes
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Grows while this member receives the snapshot, imports it or builds its index.
    pub fn progress(&self) -> u64 {
        self.bytes() + etcd_base::disk::operations()
    }

    fn text(&self, elapsed: Duration) -> String {
        let bytes = self.bytes();
        let done = human_bytes(bytes);
        if self.has_ended.load(Ordering::Relaxed) {
            return format!("snapshot {done} importing");
        }
        let rate = (bytes as f64 / elapsed.as_secs_f64().max(1.0)) as u64;
        let speed = human_bytes(rate);
        let Some(expected) = self.expected_bytes.filter(|it| *it >= bytes && rate > 0) else {
            return format!("snapshot {done} {speed}/s");
        };
        let seconds = u32::try_from((expected - bytes).div_ceil(rate)).unwrap_or(u32::MAX);
        let left = GoDuration::from(Duration::from_secs(seconds.into()));
        format!(
            "snapshot {done}/{} {speed}/s ETA {left}",
            human_bytes(expected)
        )
    }
}

impl fmt::Display for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(self.began.elapsed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_text_has_the_remaining_time_if_the_size_is_plausible() {
        for (expected_bytes, text) in [
            (Some(100 << 20), "snapshot 2M/100M 1M/s ETA 1m38s"),
            (
                Some(u64::MAX),
                "snapshot 2M/16777215T 1M/s ETA 1193046h28m15s",
            ),
            (Some(1 << 20), "snapshot 2M 1M/s"),
            (None, "snapshot 2M 1M/s"),
        ] {
            let transfer = Arc::new(Transfer::begin(expected_bytes));
            let mut pieces = transfer.count(stream::iter([Ok(vec![0; 2 << 20].into())]));
            assert_eq!(transfer.text(Duration::ZERO), "snapshot 0B 0B/s");
            pieces.next().await;
            assert_eq!(transfer.text(Duration::from_secs(2)), text);
            pieces.next().await;
            assert_eq!(transfer.to_string(), "snapshot 2M importing");
        }
    }
}
