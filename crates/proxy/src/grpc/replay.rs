//! The requests of a stream, recorded until a member has accepted it, so that the next member can
//! get them too.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

/// Flow control limits the recording, because a member responds to the first request that it reads.
pub(super) struct Replay(Arc<Mutex<Recording>>);

struct Recording {
    requests: Body,
    /// `None` for the end.
    frames: Vec<Option<Result<Bytes, Status>>>,
    /// Only the latest attempt may read.
    attempt: usize,
    is_recording: bool,
}

struct Attempt {
    recording: Arc<Mutex<Recording>>,
    number: usize,
    position: usize,
}

impl Replay {
    pub(super) fn new(requests: Body) -> Self {
        Self(Arc::new(Mutex::new(Recording {
            requests,
            frames: Vec::new(),
            attempt: 0,
            is_recording: true,
        })))
    }

    /// All requests from the first. Ends the previous attempt.
    pub(super) fn attempt(&self) -> Body {
        let mut recording = self.0.lock();
        recording.attempt += 1;
        Body::new(Attempt {
            recording: self.0.clone(),
            number: recording.attempt,
            position: 0,
        })
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        self.0.lock().is_recording = false;
    }
}

impl http_body::Body for Attempt {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let mut recording = this.recording.lock();
        if recording.attempt != this.number {
            return Poll::Ready(None);
        }
        let frame = if let Some(frame) = recording.frames.get(this.position) {
            frame.clone()
        } else {
            let frame = ready!(Pin::new(&mut recording.requests).poll_frame(cx));
            let frame = frame.map(|it| it.map(|frame| frame.into_data().unwrap_or_default()));
            if recording.is_recording {
                recording.frames.push(frame.clone());
            } else {
                recording.frames = Vec::new();
            }
            frame
        };
        this.position += 1;
        Poll::Ready(frame.map(|it| it.map(Frame::data)))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    #[test]
    fn only_the_latest_attempt_gets_requests_and_it_gets_all() {
        let frames = ["a", "b", "c"].map(|it| Ok::<_, Status>(Frame::data(Bytes::from(it))));
        let replay = Replay::new(Body::new(StreamBody::new(stream::iter(frames))));
        let rest = |body: Body| body.collect().now_or_never().unwrap().unwrap().to_bytes();
        let mut first = replay.attempt();
        assert!(first.frame().now_or_never().flatten().is_some());
        let second = replay.attempt();
        drop(replay);
        assert_eq!([rest(first), rest(second)], ["", "abc"]);
    }
}
