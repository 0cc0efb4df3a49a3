//! The body of a request, whose unread rest is received before an early HTTP/2 response.
//!
//! h2 resets a stream whose request is incomplete when its response ends. RFC 9113 permits that,
//! but curl 7.88 then discards the response. gRPC clients accept it, and HTTP/1 connections linger
//! instead.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::header::CONTENT_TYPE;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The response is sent anyway after this pause in the request, or this total time. A stream of
/// requests may never end.
const DRAIN_PAUSE_MAX: Duration = Duration::from_secs(1);
pub(super) const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);

pub struct IncomingBody {
    /// Taken when it is dropped.
    body: Option<Incoming>,
    unread: Option<oneshot::Sender<Incoming>>,
}

/// Gets the body that a handler has dropped before its end.
pub(super) struct Unread(Option<oneshot::Receiver<Incoming>>);

impl IncomingBody {
    pub(super) fn of_http1(body: Incoming) -> Self {
        Self {
            body: Some(body),
            unread: None,
        }
    }

    pub(super) fn of_http2(request: Request<Incoming>) -> (Request<Self>, Unread) {
        let is_grpc = request
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
        let (unread, receiver) = (!is_grpc).then(oneshot::channel).unzip();
        (
            request.map(|body| Self {
                body: Some(body),
                unread,
            }),
            Unread(receiver),
        )
    }
}

impl Unread {
    /// Boxed, because every call would otherwise have room for the timers.
    pub(super) fn drain(self) -> Option<Pin<Box<impl Future>>> {
        let mut body = self.0?.try_recv().ok()?;
        Some(Box::pin(timeout(DRAIN_TIME_MAX, async move {
            while let Ok(Some(Ok(_))) = timeout(DRAIN_PAUSE_MAX, body.frame()).await {}
        })))
    }
}

impl Drop for IncomingBody {
    fn drop(&mut self) {
        if let Some(unread) = self.unread.take()
            && let Some(body) = self.body.take_if(|it| !it.is_end_stream())
        {
            // The response may have begun already.
            let _ = unread.send(body);
        }
    }
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.body
            .as_mut()
            .map_or(Poll::Ready(None), |it| Pin::new(it).poll_frame(context))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}
