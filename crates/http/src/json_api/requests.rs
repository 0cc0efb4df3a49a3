//! Turns the JSON objects of a request body into gRPC messages.
//!
//! A scanner that tracks only brackets and strings finds the end of each object, and sees every
//! byte once. The decoder then gets the whole object. Its length is limited while it arrives, and
//! the first error ends the requests.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use http::Version;
use http_body::{Body, Frame};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use tonic::Status;

use super::decode::decode;
use crate::grpc::FRAME_HEAD_BYTES;
use crate::listener::IncomingBody;
use etcd_accounting::{BacklogShare, Clients, Connection, Meter, UNCOUNTED_BYTES_MAX};
use etcd_base::pb::schema::Message;

/// The messages of a request body. Their text is kept until it is complete; everything between them
/// and behind the last one is not.
pub(super) struct Requests<B> {
    body: B,
    message: &'static Message,
    /// Text that has been received, of which `object` has seen `seen` bytes.
    text: BytesMut,
    seen: usize,
    object: Object,
    is_over: bool,
    /// Maximum length of the text of a message.
    text_bytes_max: usize,
    /// In whose backlog a long text is while it arrives.
    pub(super) sender: Option<(Arc<Clients>, Connection)>,
    arriving: Option<BacklogShare>,
}

/// Where the object at the start of a text ends. Whether it is valid is left to the decoder.
#[derive(Default)]
struct Object {
    /// Objects and arrays around the current position.
    levels: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Object {
    /// Reads on. Returns the length of the part that belongs to the object if it ends here.
    fn end(&mut self, text: &[u8]) -> Option<usize> {
        for (at, byte) in text.iter().enumerate() {
            if std::mem::take(&mut self.is_escaped) {
                continue;
            }
            match (byte, self.is_in_string) {
                (b'"', _) => self.is_in_string = !self.is_in_string,
                (b'\\', true) => self.is_escaped = true,
                (b'{' | b'[', false) => self.levels += 1,
                (b'}' | b']', false) if self.levels <= 1 => return Some(at + 1),
                (b'}' | b']', false) => self.levels -= 1,
                _ => {}
            }
        }
        None
    }
}

impl<B: Body<Data = Bytes> + Unpin> Requests<B> {
    pub(super) fn new(body: B, message: &'static Message, text_bytes_max: usize) -> Self {
        Self {
            body,
            message,
            text: BytesMut::new(),
            seen: 0,
            object: Object::default(),
            is_over: false,
            text_bytes_max,
            sender: None,
            arriving: None,
        }
    }

    /// The next message in gRPC's framing; `None` if there are no more. An error ends the requests.
    pub(super) async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let failure = loop {
            match self.take() {
                Ok(None) if !self.is_over => {}
                Ok(message) => return Poll::Ready(message.map(Ok)),
                Err(status) => break status,
            }
            match ready!(poll_data(&mut self.body, cx)) {
                Some(Ok(data)) => self.text.extend_from_slice(&data),
                Some(Err(status)) => break status,
                None => self.is_over = true,
            }
        };
        (self.text, self.arriving) = (BytesMut::new(), None);
        self.seen = 0;
        self.is_over = true;
        Poll::Ready(Some(Err(failure)))
    }

    /// Receives and discards everything else, so that the client sees the response.
    pub(super) async fn discard(mut self) {
        self.text = BytesMut::new();
        while let Some(Ok(_)) = poll_fn(|cx| poll_data(&mut self.body, cx)).await {}
    }

    /// Translates the next object if it is complete.
    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        if self.seen == 0 {
            let is_space = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
            let spaces = self.text.iter().take_while(is_space).count();
            self.text.advance(spaces);
        }
        self.arriving = None;
        let end = self.object.end(&self.text[self.seen..]);
        let end = end.map(|more| self.seen + more);
        if end.unwrap_or(self.text.len()) > self.text_bytes_max {
            return Err(Status::resource_exhausted(format!(
                "JSON text larger than max ({} bytes)",
                self.text_bytes_max
            )));
        }
        let end = match end {
            Some(end) => end,
            // Cut off, or not an object; the decoder says what is wrong.
            None if self.is_over && !self.text.is_empty() => self.text.len(),
            None => {
                self.seen = self.text.len();
                if let Some((clients, connection)) = &self.sender
                    && self.seen > UNCOUNTED_BYTES_MAX
                {
                    // The call, which has a meter of its own, begins with the complete message.
                    let meter = Meter::new(clients, "JSON", true, connection.clone(), None);
                    self.arriving = meter.hold_backlog(self.seen)?;
                }
                return Ok(None);
            }
        };
        let object = self.text.split_to(end);
        if self.text.is_empty() {
            // Streams are idle most of the time, and need no memory for it.
            self.text = BytesMut::new();
        }
        self.seen = 0;
        self.object = Object::default();
        frame(&object, self.message).map(Some)
    }
}

/// Translates an object to a message in gRPC's framing.
fn frame(text: &[u8], message: &'static Message) -> Result<Bytes, Status> {
    let mut framed = Vec::with_capacity(FRAME_HEAD_BYTES + text.len());
    framed.resize(FRAME_HEAD_BYTES, 0);
    decode(text, message, &mut framed)?;
    let length = (framed.len() - FRAME_HEAD_BYTES) as u32;
    framed[1..FRAME_HEAD_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(framed.into())
}

/// The request messages of a call.
pub(super) type RequestBody = UnsyncBoxBody<Bytes, Infallible>;

pub(super) fn one(message: Option<Bytes>) -> RequestBody {
    const EMPTY: &[u8] = &[0; FRAME_HEAD_BYTES];
    Full::new(message.unwrap_or(Bytes::from_static(EMPTY))).boxed_unsync()
}

/// After an error there are no more messages, but the call continues, as in etcd. Unless it
/// `keeps_body`, the body is then dropped, so that its sender does not wait for a reader.
pub(super) fn many<B>(first: Option<Bytes>, rest: Requests<B>, keeps_body: bool) -> RequestBody
where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
{
    let mut rest = Some(rest);
    let rest = stream::poll_fn(move |cx| {
        let Some(requests) = &mut rest else {
            return Poll::Ready(None);
        };
        let next = ready!(requests.poll_next(cx)).and_then(Result::ok);
        if next.is_none() && !keeps_body {
            rest = None;
        }
        Poll::Ready(next)
    });
    let messages = stream::iter(first).chain(rest);
    StreamBody::new(messages.map(|message| Ok(Frame::data(message)))).boxed_unsync()
}

/// The body of an HTTP request, which fails if it is cut off.
pub(super) type CheckedBody = UnsyncBoxBody<Bytes, Status>;

/// hyper reports an HTTP/2 reset with NO_ERROR as the end of the body; only the missing END_STREAM
/// shows the loss.
pub(super) fn checked(mut body: IncomingBody, version: Version) -> CheckedBody {
    let frames = stream::poll_fn(move |cx| {
        Poll::Ready(match ready!(Pin::new(&mut body).poll_frame(cx)) {
            None if version == Version::HTTP_2 && !body.is_end_stream() => Some(Err(cut_off())),
            next => next.map(|frame| frame.map_err(|_| cut_off())),
        })
    });
    StreamBody::new(frames).boxed_unsync()
}

fn cut_off() -> Status {
    Status::invalid_argument("unexpected EOF")
}

/// The next piece of a body; `None` at its end. One that is cut off must not pass for an empty
/// request.
fn poll_data<B: Body<Data = Bytes> + Unpin>(
    body: &mut B,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Bytes, Status>>> {
    loop {
        match ready!(Pin::new(&mut *body).poll_frame(cx)) {
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    return Poll::Ready(Some(Ok(data)));
                }
            }
            Some(Err(_)) => return Poll::Ready(Some(Err(cut_off()))),
            None => return Poll::Ready(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::listener::{Http2Settings, RemoteEnd, Shutdown, run_http2};
    use etcd_base::pb::schema::METHODS;

    #[test]
    fn a_body_that_is_cut_off_is_not_an_empty_request() {
        let body = StreamBody::new(stream::iter([Err::<Frame<Bytes>, _>("reset")]));
        let mut requests = Requests::new(body, METHODS[0].request, 100);
        let first = requests.next().now_or_never().unwrap().unwrap();
        assert_eq!(first.unwrap_err().message(), "unexpected EOF");
        assert!(requests.next().now_or_never().unwrap().is_none());
    }

    #[tokio::test]
    async fn an_http2_request_that_is_reset_is_not_an_empty_request() {
        let (near, far) = tokio::io::duplex(1 << 16);
        let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
        let handler = move |request: http::Request<IncomingBody>| {
            sender.send(request).unwrap();
            std::future::pending::<http::Response<Full<Bytes>>>()
        };
        tokio::spawn(async move {
            let (settings, shutdown) = (Http2Settings::default(), Shutdown::default());
            run_http2(far, &settings, &shutdown, &RemoteEnd::default(), handler).await;
        });
        let (client, connection) = h2::client::handshake(near).await.unwrap();
        tokio::spawn(connection);
        for (length, is_reset) in [(None, false), (None, true), (Some(20_u32), true)] {
            let mut request = http::Request::post("http://h/");
            if let Some(length) = length {
                request = request.header("content-length", length);
            }
            let mut client = client.clone().ready().await.unwrap();
            let sent = client.send_request(request.body(()).unwrap(), false);
            let (_response, mut stream) = sent.unwrap();
            let (head, body) = received.recv().await.unwrap().into_parts();
            if is_reset {
                stream.send_reset(h2::Reason::NO_ERROR);
            } else {
                stream.send_data(Bytes::new(), true).unwrap();
            }
            let mut requests = Requests::new(checked(body, head.version), METHODS[0].request, 100);
            let first = requests.next().await;
            assert_eq!(first.map(|it| it.is_err()), is_reset.then_some(true));
        }
    }

    #[test]
    fn the_sender_does_not_wait_after_an_invalid_request() {
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        let text = Frame::data(Bytes::from_static(b"{x}"));
        assert!(sender.try_send(Ok::<_, Infallible>(text)).is_ok());
        let body = StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(receiver));
        let mut messages = many(None, Requests::new(body, METHODS[0].request, 100), false);
        assert!(messages.frame().now_or_never().unwrap().is_none());
        assert!(sender.is_closed());
    }
}
