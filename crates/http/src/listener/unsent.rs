//! Limits what HTTP/2 buffers for a watch stream whose client does not read (ADR 60).
//!
//! In the stream's queue an event is shared with all other streams; in the transport it is a copy. h2's own limit is the same for
//! all streams, and is sized for bulk transfers.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};

/// The body is not polled while the transport holds this much of it.
const UNSENT_BYTES_MAX: usize = 16 << 10;
/// h2's memory for a queued frame.
const FRAME_OVERHEAD_BYTES: usize = 320;

pub(super) fn is_watch(path: &str) -> bool {
    ["/etcdserverpb.Watch/Watch", "/v3/watch", "/v3beta/watch"].contains(&path)
}

pin_project_lite::pin_project! {
    pub(super) struct LimitedBody<B> {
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
        if self
            .1
            .bytes
            .fetch_sub(self.0.len() + FRAME_OVERHEAD_BYTES, Ordering::AcqRel)
            >= UNSENT_BYTES_MAX
        {
            self.1.waker.wake();
        }
    }
}

impl<B> LimitedBody<B> {
    pub(super) fn new(body: B, is_limited: bool) -> Self {
        Self {
            body,
            unsent: is_limited.then(Arc::default),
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
        unsent.waker.register(context.waker());
        if unsent.bytes.load(Ordering::Acquire) >= UNSENT_BYTES_MAX {
            return Poll::Pending;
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
