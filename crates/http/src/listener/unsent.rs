//! Limits what the transport buffers for a watch stream. hyper's own limits are the same for all streams, and sized for bulk transfers.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};

use crate::watch_buffers::{OpenWatch, bytes_per_stream};

/// h2's memory for a queued frame.
const FRAME_OVERHEAD_BYTES: usize = 320;

pin_project_lite::pin_project! {
    pub(super) struct LimitedBody<B> {
        #[pin]
        body: B,
        unsent: Option<Arc<Unsent>>,
    }
}

struct Unsent {
    _open: OpenWatch,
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
    pub(super) fn new(body: B, watch: Option<OpenWatch>) -> Self {
        let unsent = watch.map(|_open| {
            Arc::new(Unsent {
                _open,
                bytes: AtomicUsize::new(0),
                waker: AtomicWaker::new(),
            })
        });
        Self { body, unsent }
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
