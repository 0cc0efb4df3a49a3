//! The credit of fan-outs is global, so this test has a process of its own.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Poll, Wake, Waker};

use etcd_accounting::{FanOut, competing_piece};

const STREAMS: usize = 2000;

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Relaxed);
    }
}

/// How many pieces of this size a response sends before a fan-out has woken all its streams.
async fn pieces_during_a_fan_out(piece_bytes: usize) -> usize {
    let (fan_out, wakes) = (Arc::new(FanOut::default()), Arc::new(Wakes::default()));
    fan_out.attach_runtime();
    fan_out.wake_in_turn(vec![Waker::from(wakes.clone()); STREAMS]);
    let mut pieces = 0;
    while wakes.0.load(Relaxed) < STREAMS {
        poll_fn(|context| competing_piece(context, |_| Poll::Ready(()), |()| piece_bytes)).await;
        tokio::task::yield_now().await;
        pieces += 1;
    }
    pieces
}

#[tokio::test]
async fn larger_pieces_of_a_response_are_followed_by_larger_batches() {
    let small = pieces_during_a_fan_out(64 << 10).await;
    let large = pieces_during_a_fan_out(1 << 20).await;
    assert!(large * 4 < small, "{large} large and {small} small pieces");
}
