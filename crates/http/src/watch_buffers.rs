//! Limits what the transport buffers for all watch streams together (ADR 60).
//!
//! In a stream's queue an event is shared with the other streams. In the transport it is a copy, and hyper's limit is per stream.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};

/// While the transport holds more than this for the watch streams of the process, each gets only a small buffer.
const ALL_BUFFERS_BYTES: usize = 64 << 20;
const SMALL_BUFFER_BYTES: usize = 8 << 10;
/// h2's memory for a queued frame.
const FRAME_OVERHEAD_BYTES: usize = 320;

static ALL_UNSENT_BYTES: AtomicUsize = AtomicUsize::new(0);

/// How much a stream may buffer at the moment, and the size of its pieces.
pub(crate) fn bytes_per_stream() -> usize {
    if ALL_UNSENT_BYTES.load(Ordering::Relaxed) > ALL_BUFFERS_BYTES {
        SMALL_BUFFER_BYTES
    } else {
        usize::MAX
    }
}

pub(crate) fn is_watch(path: &str) -> bool {
    ["/etcdserverpb.Watch/Watch", "/v3/watch", "/v3beta/watch"].contains(&path)
}

pin_project_lite::pin_project! {
    pub(crate) struct LimitedBody<B> {
        #[pin]
        body: B,
        unsent: Option<Arc<Unsent>>,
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
        for sum in [&unsent.bytes, &ALL_UNSENT_BYTES] {
            sum.fetch_add(data.len() + FRAME_OVERHEAD_BYTES, Ordering::AcqRel);
        }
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
        for sum in [&self.1.bytes, &ALL_UNSENT_BYTES] {
            sum.fetch_sub(self.0.len() + FRAME_OVERHEAD_BYTES, Ordering::AcqRel);
        }
        self.1.waker.wake();
    }
}

impl<B> LimitedBody<B> {
    pub(crate) fn new(body: B, is_watch: bool) -> Self {
        Self {
            body,
            unsent: is_watch.then(Arc::default),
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
        let Some(unsent) = this.unsent else {
            return this.body.poll_frame(context);
        };
        let is_full = || unsent.bytes.load(Ordering::Acquire) >= bytes_per_stream();
        if is_full() {
            unsent.waker.register(context.waker());
            if is_full() {
                return Poll::Pending;
            }
        }
        this.body
            .poll_frame(context)
            .map_ok(|frame| frame.map_data(|data| Piece::counted(&data, unsent)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
