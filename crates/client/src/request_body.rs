//! A request body that sets END_STREAM on its last message, as grpc-go does.
//!
//! Otherwise an empty frame follows, which costs each side another wakeup.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;

type Polled = Option<Result<Frame<Bytes>, Status>>;

/// See the module documentation.
pub struct RequestBody {
    body: Body,
    /// What follows the last frame, if it was there at the same time. `Some(None)`: nothing.
    next: Option<Polled>,
}

impl RequestBody {
    pub fn new(body: Body) -> Self {
        Self { body, next: None }
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Polled> {
        let frame = match self.next.take() {
            Some(next) => next,
            None => ready!(Pin::new(&mut self.body).poll_frame(context)),
        };
        self.next = match &frame {
            Some(Ok(_)) => match Pin::new(&mut self.body).poll_frame(context) {
                Poll::Ready(next) => Some(next),
                Poll::Pending => None,
            },
            // Nothing follows.
            _ => Some(None),
        };
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.next {
            Some(next) => next.is_none(),
            None => self.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.next {
            Some(_) => SizeHint::default(),
            None => self.body.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body::Body as _;
    use http_body_util::{BodyExt, StreamBody};
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    #[tokio::test]
    async fn the_last_frame_is_known_as_soon_as_it_can_be() {
        let (sender, receiver) = mpsc::channel(4);
        let frames = StreamBody::new(ReceiverStream::new(receiver));
        let mut body = RequestBody::new(Body::new(frames));
        let send = |text: &'static str| {
            let frame = Ok::<_, Status>(Frame::data(Bytes::from(text)));
            sender.try_send(frame).unwrap();
        };
        let text = |frame: Frame<Bytes>| frame.into_data().unwrap();
        send("a");
        // There may be more.
        assert_eq!(text(body.frame().await.unwrap().unwrap()), "a");
        assert!(!body.is_end_stream());
        send("b");
        send("c");
        sender.try_send(Err(Status::aborted("d"))).unwrap();
        assert_eq!(text(body.frame().await.unwrap().unwrap()), "b");
        assert_eq!(text(body.frame().await.unwrap().unwrap()), "c");
        assert!(!body.is_end_stream());
        assert!(body.frame().await.unwrap().is_err());

        let mut body = RequestBody::new(Body::new("only".to_owned()));
        assert!(!body.is_end_stream());
        assert_eq!(text(body.frame().await.unwrap().unwrap()), "only");
        assert!(body.is_end_stream());
        assert!(body.frame().await.is_none());
    }
}
