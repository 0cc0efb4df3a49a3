//! Limits what the transport buffers for a watch stream, by the rate at which its client reads (ADR 60).
//!
//! In a stream's queue an event is shared with the other streams. In the transport it is a copy, so
//! thousands of stalled streams must hold little there. A busy stream needs a large buffer to get
//! its share of a connection. The rates of all streams cannot exceed the member's throughput.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};
use tokio::time::Instant;

/// What any stream may buffer.
const SMALL_BUFFER_BYTES: usize = 8 << 10;
/// It may also buffer this fraction of what it has recently sent.
const EARNED_BUFFER_PART: usize = 8;
/// h2's memory for a queued frame.
const FRAME_OVERHEAD_BYTES: usize = 320;

pub(crate) fn is_watch(path: &str) -> bool {
    ["/etcdserverpb.Watch/Watch", "/v3/watch", "/v3beta/watch"].contains(&path)
}

pin_project_lite::pin_project! {
    pub(crate) struct LimitedBody<B> {
        #[pin]
        body: B,
        watch: Option<(Arc<Unsent>, RecentBytes)>,
    }
}

/// A sum that is halved every second.
struct RecentBytes {
    bytes: usize,
    halved: Instant,
}

impl RecentBytes {
    fn new() -> Self {
        Self {
            bytes: 0,
            halved: Instant::now(),
        }
    }

    fn get(&mut self) -> usize {
        let seconds = self.halved.elapsed().as_secs();
        if seconds > 0 {
            self.bytes = self.bytes.unbounded_shr(seconds as u32);
            self.halved = Instant::now();
        }
        self.bytes
    }
}

#[derive(Default)]
struct Unsent {
    bytes: AtomicUsize,
    waker: AtomicWaker,
}

/// Data that counts until the transport drops it. A copy, because its source may be part of a larger buffer.
struct Piece(Box<[u8]>, Arc<Unsent>);

impl Piece {
    fn counted(data: &[u8], unsent: &Arc<Unsent>) -> Bytes {
        unsent
            .bytes
            .fetch_add(data.len() + FRAME_OVERHEAD_BYTES, Ordering::AcqRel);
        Bytes::from_owner(Self(data.into(), unsent.clone()))
    }
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.1
            .bytes
            .fetch_sub(self.0.len() + FRAME_OVERHEAD_BYTES, Ordering::AcqRel);
        self.1.waker.wake();
    }
}

impl<B> LimitedBody<B> {
    pub(crate) fn new(body: B, is_watch: bool) -> Self {
        Self {
            body,
            watch: is_watch.then(|| (Arc::default(), RecentBytes::new())),
        }
    }
}

impl<B: Body<Data = Bytes>> Body for LimitedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.project();
        let Some((unsent, recent)) = this.watch else {
            return this.body.poll_frame(context);
        };
        let bytes_max = SMALL_BUFFER_BYTES + recent.get() / EARNED_BUFFER_PART;
        let is_full = || unsent.bytes.load(Ordering::Acquire) >= bytes_max;
        if is_full() {
            unsent.waker.register(context.waker());
            if is_full() {
                return Poll::Pending;
            }
        }
        this.body.poll_frame(context).map_ok(|frame| {
            frame.map_data(|data| {
                recent.bytes += data.len();
                Piece::counted(&data, unsent)
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use futures_util::{FutureExt, stream};
    use http_body_util::{BodyExt, Full, StreamBody};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_buffer_follows_the_rate_of_its_own_client() {
        let mut stalled = LimitedBody::new(Full::new(Bytes::from(vec![0; 65 << 20])), true);
        let _unsent = stalled.frame().await;
        let event = || Ok::<_, Infallible>(Frame::data(Bytes::from_static(&[0; 1024])));
        let mut body = LimitedBody::new(StreamBody::new(stream::repeat_with(event)), true);
        let mut buffered_kib =
            || Vec::from_iter(std::iter::from_fn(|| body.frame().now_or_never())).len();
        assert!(buffered_kib() <= 8);
        for _ in 0..60 {
            buffered_kib();
            tokio::time::advance(Duration::from_millis(30)).await;
        }
        assert!(buffered_kib() >= 256);
        tokio::time::advance(Duration::from_secs(100)).await;
        assert!(buffered_kib() <= 8);
    }
}
