//! The size of a stream's buffers, which shrinks as more watch streams are open (ADR 60).
//!
//! In a stream's queue an event is shared with all other streams. In the transport it is a copy, and all streams may stall at once.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Divided among the watch streams of the process, down to a minimum for each.
const ALL_BUFFERS_BYTES: usize = 64 << 20;
const STREAM_BUFFER_BYTES_MIN: usize = 4 << 10;

static STREAMS: AtomicUsize = AtomicUsize::new(0);

/// Counts a watch stream until it is dropped.
pub(crate) struct OpenWatch(());

impl OpenWatch {
    pub(crate) fn of_path(path: &str) -> Option<Self> {
        ["/etcdserverpb.Watch/Watch", "/v3/watch", "/v3beta/watch"]
            .contains(&path)
            .then(|| {
                STREAMS.fetch_add(1, Ordering::Relaxed);
                Self(())
            })
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        STREAMS.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(crate) fn bytes_per_stream() -> usize {
    (ALL_BUFFERS_BYTES / STREAMS.load(Ordering::Relaxed).max(1)).max(STREAM_BUFFER_BYTES_MIN)
}
