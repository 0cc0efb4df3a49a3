//! Limits what the transport buffers for all watch streams together (ADR 60).
//!
//! In a stream's queue an event is shared with the other streams. In the transport it is a copy,
//! and hyper's limit is per stream.
//!
//! A small buffer is refilled as fast as its client reads, unless large responses on the same
//! connection fill the socket first. Such a connection therefore has an allowance of its own.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};
use tokio_util::task::task_tracker::TaskTrackerToken;

/// While the transport holds more than this for the watch streams of the process, each gets only a
/// small buffer.
const ALL_BUFFERS_BYTES: usize = 64 << 20;
const SMALL_BUFFER_BYTES: usize = 8 << 10;
/// What the watch streams of a connection may buffer regardless, while it also sends large
/// responses.
const CONTENDED_BUFFERS_BYTES: usize = 1 << 20;
/// The total at which these allowances end too. The small buffers of 10,000 stalled streams stay
/// below it.
const ALL_CONTENDED_BYTES: usize = 320 << 20;
/// The full buffer of a stream. A JSON message of any size is one piece, and counts as at most
/// this, so that one client cannot use up all buffers.
const FULL_BUFFER_BYTES: usize = 256 << 10;
/// h2's memory for a queued frame.
const FRAME_OVERHEAD_BYTES: usize = 320;

static ALL_UNSENT_BYTES: AtomicUsize = AtomicUsize::new(0);

tokio::task_local! {
    static BYTES_PER_STREAM: usize;
}

/// How much the stream that is being polled may buffer, and the size of its pieces.
pub(crate) fn bytes_per_stream() -> usize {
    BYTES_PER_STREAM
        .try_with(|bytes| *bytes)
        .unwrap_or(usize::MAX)
}

/// What the streams of one connection have in the transport.
#[derive(Default)]
pub(crate) struct ConnectionBuffers {
    watch_bytes: AtomicUsize,
    /// Each large response holds a reference until it is sent.
    large_responses: Arc<()>,
    has_sent_large_response: AtomicBool,
}

impl ConnectionBuffers {
    pub(crate) fn has_sent_large_response(&self) -> bool {
        self.has_sent_large_response.load(Ordering::Relaxed)
    }

    /// Whether the transport holds events or a large response, whose call may have ended.
    pub(crate) fn has_unsent_data(&self) -> bool {
        Arc::strong_count(&self.large_responses) > 1 || self.watch_bytes.load(Ordering::Relaxed) > 0
    }

    fn bytes_per_stream(&self) -> usize {
        let has_allowance = Arc::strong_count(&self.large_responses) > 1
            && self.watch_bytes.load(Ordering::Relaxed) < CONTENDED_BUFFERS_BYTES;
        let all_bytes_max = if has_allowance {
            ALL_CONTENDED_BYTES
        } else {
            ALL_BUFFERS_BYTES
        };
        if ALL_UNSENT_BYTES.load(Ordering::Relaxed) <= all_bytes_max {
            FULL_BUFFER_BYTES
        } else {
            SMALL_BUFFER_BYTES
        }
    }
}

pub(crate) fn is_watch(path: &str) -> bool {
    ["/etcdserverpb.Watch/Watch", "/v3/watch", "/v3beta/watch"].contains(&path)
}

/// Counts a keep-alive stream for its connection and for the server.
type KeepAlive = (Arc<()>, TaskTrackerToken);

pin_project_lite::pin_project! {
    pub(crate) struct LimitedBody<B> {
        #[pin]
        body: B,
        connection: Arc<ConnectionBuffers>,
        // Only a watch has it.
        unsent: Option<Arc<Unsent>>,
        large_response: Option<Arc<()>>,
        keep_alive: Option<KeepAlive>,
    }
}

struct Unsent {
    bytes: AtomicUsize,
    waker: AtomicWaker,
    connection: Arc<ConnectionBuffers>,
}

impl Unsent {
    fn sums(&self) -> [&AtomicUsize; 3] {
        [&self.bytes, &self.connection.watch_bytes, &ALL_UNSENT_BYTES]
    }
}

/// Data with a guard that lives until the transport drops the data.
struct Piece<D, G>(D, G);

impl<D: AsRef<[u8]>, G> AsRef<[u8]> for Piece<D, G> {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref()
    }
}

/// Bytes that count as unsent while this exists.
struct Counted(usize, Arc<Unsent>);

/// Returns a copy, because the source may be part of a larger buffer.
fn counted(data: &[u8], unsent: &Arc<Unsent>) -> Bytes {
    let bytes = data.len().min(FULL_BUFFER_BYTES) + FRAME_OVERHEAD_BYTES;
    for sum in unsent.sums() {
        sum.fetch_add(bytes, Ordering::AcqRel);
    }
    Bytes::from_owner(Piece(
        Box::<[u8]>::from(data),
        Counted(bytes, unsent.clone()),
    ))
}

impl Drop for Counted {
    fn drop(&mut self) {
        for sum in self.1.sums() {
            sum.fetch_sub(self.0, Ordering::AcqRel);
        }
        self.1.waker.wake();
    }
}

impl<B> LimitedBody<B> {
    pub(crate) fn new(body: B, is_watch: bool, connection: Arc<ConnectionBuffers>) -> Self {
        let unsent = || Unsent {
            bytes: AtomicUsize::new(0),
            waker: AtomicWaker::new(),
            connection: connection.clone(),
        };
        Self {
            body,
            unsent: is_watch.then(unsent).map(Arc::new),
            connection,
            large_response: None,
            keep_alive: None,
        }
    }

    /// A keep-alive stream holds this reference until it ends, and is never a large response.
    pub(crate) fn with_keep_alive(self, keep_alive: Option<KeepAlive>) -> Self {
        Self { keep_alive, ..self }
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
        let Some(unsent) = this.unsent else {
            let mark = |data: Bytes| {
                if data.len() <= SMALL_BUFFER_BYTES || this.keep_alive.is_some() {
                    return data;
                }
                let guard = this.large_response.get_or_insert_with(|| {
                    (this.connection.has_sent_large_response).store(true, Ordering::Relaxed);
                    this.connection.large_responses.clone()
                });
                Bytes::from_owner(Piece(data, guard.clone()))
            };
            let length = |frame: &Option<Result<Frame<Bytes>, _>>| match frame {
                Some(Ok(frame)) => frame.data_ref().map_or(0, Bytes::len),
                _ => 0,
            };
            return etcd_accounting::competing_piece(
                context,
                |cx| this.body.poll_frame(cx),
                length,
            )
            .map_ok(|frame| frame.map_data(mark));
        };
        let bytes_max = this.connection.bytes_per_stream();
        let is_full = || unsent.bytes.load(Ordering::Acquire) >= bytes_max;
        if is_full() {
            unsent.waker.register(context.waker());
            if is_full() {
                return Poll::Pending;
            }
        }
        BYTES_PER_STREAM
            .sync_scope(bytes_max, || this.body.poll_frame(context))
            .map_ok(|frame| frame.map_data(|data| counted(&data, unsent)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::convert::Infallible;

    use futures_util::{FutureExt, stream};
    use http_body_util::{BodyExt, Full, StreamBody};

    use super::*;

    fn unsent(bytes: usize, is_watch: bool, connection: Arc<ConnectionBuffers>) -> impl Sized {
        let mut body =
            LimitedBody::new(Full::new(Bytes::from(vec![0; bytes])), is_watch, connection);
        body.frame().now_or_never().unwrap()
    }

    /// Uses up the buffers of the process while it exists.
    pub(crate) fn stalled_crowd() -> impl Sized {
        let streams = 0..ALL_BUFFERS_BYTES / FULL_BUFFER_BYTES;
        Vec::from_iter(streams.map(|_| unsent(FULL_BUFFER_BYTES, true, Arc::default())))
    }

    #[test]
    fn a_watch_keeps_its_buffer_beside_the_large_responses_of_its_connection() {
        let (_crowd, connection) = (stalled_crowd(), Arc::<ConnectionBuffers>::default());
        let event = || Ok::<_, Infallible>(Frame::data(Bytes::from_static(&[0; 1024])));
        let mut watch = LimitedBody::new(
            StreamBody::new(stream::repeat_with(event)),
            true,
            connection.clone(),
        );
        let mut buffered_kib =
            || Vec::from_iter(std::iter::from_fn(|| watch.frame().now_or_never())).len();
        assert!(buffered_kib() <= 8);
        let list = unsent(100_000, false, connection);
        assert!((190..=256).contains(&buffered_kib()));
        drop(list);
        assert!(buffered_kib() <= 8);
    }
}
