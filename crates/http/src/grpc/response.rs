//! Responses: one message or a stream of messages, followed by a status.
//!
//! The transport pulls: a body produces data only when hyper polls it, so flow control holds back
//! the source. The status is the last frame, behind all data that was already written. A message
//! whose pieces fail stays incomplete, and the status says why.

use std::convert::Infallible;
use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use flate2::write::GzEncoder;
use futures_util::Stream;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use prost::Message;
use tonic::Status;

use super::frames::FRAME_HEAD_BYTES;
use super::status::add_status;
use crate::watch_buffers::bytes_per_stream;
use etcd_accounting::Meter;
use etcd_platform::metrics::GrpcMethod;

/// Size at which the messages of a stream are sent even if more are ready.
const PIECE_BYTES: usize = 32 * 1024;

/// Maximum size of a message, as in etcd.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;

/// Maximum size of data passed to HTTP/2 at once; its limit is 2 GiB.
const FRAME_BYTES_MAX: usize = 1 << 30;

/// A larger buffer is not kept for the next messages, because a stream may be idle for months.
const REUSED_BYTES_MAX: usize = 4 * 1024;

/// Below this size a copy is cheaper than a separate frame.
const COPIED_BYTES_MAX: usize = 16 * 1024;

/// The rest of a message whose length is already known.
pub type Pieces = Pin<Box<dyn Stream<Item = Result<Bytes, Status>> + Send>>;

/// The response to a unary call.
pub trait GrpcResponse {
    /// Writes the message to `out`, which must be empty.
    fn write_to(self, out: &mut Outgoing);
}

impl<M: Message> GrpcResponse for M {
    fn write_to(self, out: &mut Outgoing) {
        out.message(&self);
    }
}

/// The responses of a streaming call.
pub trait MessageSource: Send {
    /// Writes available messages to `out` until it is full. Returns `Ready` when the call has
    /// ended. [`Poll::Pending`] means that no more messages are available now; if `out` has
    /// messages or is full, this is called again once they have been sent.
    fn poll_messages(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut Outgoing,
    ) -> Poll<Result<(), Status>>;
}

/// Encoded messages to be sent.
pub struct Outgoing {
    bytes: BytesMut,
    /// The last part of the message in `bytes`.
    rest: Bytes,
    /// The last part of the message, if it is generated piece by piece.
    pieces: Option<Pieces>,
    /// The length of a message that exceeded the limit, which ends the call.
    too_large: Option<usize>,
    gzip: bool,
    method: &'static GrpcMethod,
    /// The size of the messages that no meter has counted yet.
    uncounted_bytes: usize,
    /// The number of bytes still to be appended to the message that [`Outgoing::begin`] started.
    missing_bytes: usize,
    /// Whether the call ends as soon as the incomplete message is finished.
    is_ending: bool,
}

impl Outgoing {
    pub fn new(gzip: bool, method: &'static GrpcMethod) -> Self {
        Self {
            bytes: BytesMut::new(),
            rest: Bytes::new(),
            pieces: None,
            too_large: None,
            gzip,
            method,
            uncounted_bytes: 0,
            missing_bytes: 0,
            is_ending: false,
        }
    }

    /// Whether messages should be sent, or no more can be added.
    pub fn is_full(&self) -> bool {
        self.bytes.len() >= PIECE_BYTES.min(bytes_per_stream())
            || self.too_large.is_some()
            || self.is_ending && self.missing_bytes == 0
    }

    /// Whether the call has ended, and only its last message is to be completed.
    pub fn is_ending(&self) -> bool {
        self.is_ending
    }

    pub fn message(&mut self, message: &impl Message) {
        self.encoded(message.encoded_len(), |buffer| message.encode_raw(buffer));
    }

    /// Writes the only message of a response, whose last fields are already encoded.
    pub fn only(&mut self, first: &impl Message, rest: Bytes) {
        let length = first.encoded_len() + rest.len();
        if self.gzip || rest.len() < COPIED_BYTES_MAX {
            return self.encoded(length, |buffer| {
                first.encode_raw(buffer);
                buffer.put_slice(&rest);
            });
        }
        if self.first(first, length) {
            self.rest = rest;
        }
    }

    /// Writes the first fields of a message of `length` bytes. Returns false if it is too large.
    fn first(&mut self, first: &impl Message, length: usize) -> bool {
        let may_send = self.may_send(length);
        if may_send {
            self.bytes.put_u8(0);
            self.bytes.put_u32(length as u32);
            first.encode_raw(&mut self.bytes);
        }
        may_send
    }

    /// Writes the only message of a response, whose last fields follow in pieces with a total size
    /// of `rest_bytes`. Not for compressed responses.
    pub fn pieces(&mut self, first: &impl Message, rest_bytes: usize, rest: Pieces) {
        if self.first(first, first.encoded_len() + rest_bytes) {
            self.pieces = Some(rest);
        }
    }

    /// Writes the only message of a response, which is already compressed and has an uncompressed
    /// size of `length`.
    pub fn compressed_already(&mut self, length: usize, message: Bytes) {
        if !self.may_send(length) {
            return;
        }
        self.bytes.put_u8(1);
        self.bytes.put_u32(message.len() as u32);
        self.rest = message;
    }

    /// Adds a message of `length` bytes written by `write`.
    pub fn encoded(&mut self, length: usize, write: impl FnOnce(&mut BytesMut)) {
        if !self.may_send(length) {
            return;
        }
        if self.gzip {
            let mut plain = BytesMut::with_capacity(length);
            write(&mut plain);
            return self.compressed(&plain);
        }
        self.bytes.reserve(FRAME_HEAD_BYTES + length);
        self.bytes.put_u8(0);
        self.bytes.put_u32(length as u32);
        let start = self.bytes.len();
        write(&mut self.bytes);
        debug_assert_eq!(self.bytes.len() - start, length);
    }

    /// Begins a large message of a stream, to which [`Self::append`] adds `length` bytes in this
    /// and further polls. Returns false if the message must be written at once. Until it is
    /// complete, its source is polled even after it has ended the call.
    pub fn begin(&mut self, length: usize) -> bool {
        let is_begun = length > PIECE_BYTES.min(bytes_per_stream())
            && !self.gzip
            && length <= MESSAGE_BYTES_MAX
            && self.may_send(length);
        if is_begun {
            self.bytes.put_u8(0);
            self.bytes.put_u32(length as u32);
            self.missing_bytes = length;
        }
        is_begun
    }

    /// Continues the message with the start of `bytes`. Returns how many it has taken, which is all
    /// of a short slice.
    pub fn append(&mut self, bytes: &[u8]) -> usize {
        let length = bytes.len().min(2 * PIECE_BYTES).min(bytes_per_stream());
        self.bytes.put_slice(&bytes[..length]);
        self.missing_bytes -= length;
        length
    }

    fn may_send(&mut self, length: usize) -> bool {
        if length > MESSAGE_BYTES_MAX {
            self.too_large = Some(length);
            return false;
        }
        self.method.sent(length);
        self.uncounted_bytes += length;
        true
    }

    /// The status with which the call ends if a message was too large.
    fn rejection(&mut self) -> Option<Status> {
        self.too_large.take().map(|length| {
            Status::resource_exhausted(format!(
                "trying to send message larger than max ({length} vs. {MESSAGE_BYTES_MAX})"
            ))
        })
    }

    fn compressed(&mut self, plain: &[u8]) {
        let start = self.bytes.len();
        self.bytes.put_bytes(0, FRAME_HEAD_BYTES);
        let mut encoder =
            GzEncoder::new((&mut self.bytes).writer(), flate2::Compression::default());
        // Writing to memory does not fail.
        let _ = encoder
            .write_all(plain)
            .and_then(|()| encoder.finish().map(drop));
        let length = (self.bytes.len() - start - FRAME_HEAD_BYTES) as u32;
        let head = &mut self.bytes[start..start + FRAME_HEAD_BYTES];
        head[0] = 1;
        head[1..].copy_from_slice(&length.to_be_bytes());
    }

    /// Takes the next buffered bytes to send, if there are any.
    pub fn take(&mut self) -> Option<Bytes> {
        self.take_up_to(FRAME_BYTES_MAX)
    }

    fn take_up_to(&mut self, bytes_max: usize) -> Option<Bytes> {
        let length = self.bytes.len().min(bytes_max);
        if length == 0 {
            None
        } else if length == self.bytes.len() && self.bytes.capacity() > REUSED_BYTES_MAX {
            Some(std::mem::take(&mut self.bytes).freeze())
        } else {
            Some(self.bytes.split_to(length).freeze())
        }
    }
}

pub struct GrpcBody(BodyKind);

enum BodyKind {
    /// No messages; the status is in the headers.
    Empty,
    /// One message followed by the status.
    Unary {
        message: Bytes,
        rest: Bytes,
        pieces: Option<Pieces>,
        trailers: Option<HeaderMap>,
        meter: Meter,
    },
    /// Messages followed by the status.
    Stream(Pin<Box<dyn Body<Data = Bytes, Error = Infallible> + Send>>),
}

impl GrpcBody {
    pub(super) fn empty() -> Self {
        Self(BodyKind::Empty)
    }

    pub(crate) fn unary(
        response: impl GrpcResponse,
        mut out: Outgoing,
        meter: &Meter,
    ) -> Result<Self, Status> {
        response.write_to(&mut out);
        meter.sent(out.uncounted_bytes);
        if let Some(status) = out.rejection() {
            let text = format!("grpc: {}", status.message());
            return Err(Status::new(status.code(), text));
        }
        Ok(Self(BodyKind::Unary {
            message: out.bytes.freeze(),
            rest: out.rest,
            pieces: out.pieces,
            trailers: Some(trailers(&Status::ok(""))),
            meter: meter.clone(),
        }))
    }

    /// The meter of a unary call.
    pub(crate) fn meter(&self) -> Meter {
        match &self.0 {
            BodyKind::Unary { meter, .. } => meter.clone(),
            BodyKind::Empty | BodyKind::Stream(_) => Meter::default(),
        }
    }

    pub(super) fn stream(
        body: impl Body<Data = Bytes, Error = Infallible> + Send + 'static,
    ) -> Self {
        Self(BodyKind::Stream(Box::pin(body)))
    }
}

impl std::fmt::Debug for GrpcBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self.0 {
            BodyKind::Empty => "no message",
            BodyKind::Unary { .. } => "one message",
            BodyKind::Stream(_) => "a stream of messages",
        })
    }
}

impl Body for GrpcBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match &mut self.0 {
            BodyKind::Empty => Poll::Ready(None),
            BodyKind::Unary {
                message,
                rest,
                pieces,
                trailers,
                meter,
            } => {
                if let Some(coming) = pieces
                    .as_mut()
                    .filter(|_| message.is_empty() && rest.is_empty())
                {
                    meter.await_member();
                    match std::task::ready!(coming.as_mut().poll_next(cx)) {
                        Some(Ok(piece)) => *rest = piece,
                        end => {
                            // The message remains incomplete, and the status gives the reason.
                            if let Some(Err(status)) = end {
                                *trailers = Some(self::trailers(&status));
                            }
                            *pieces = None;
                        }
                    }
                }
                meter.await_client();
                let bytes_max = meter.frame_bytes_max().unwrap_or(FRAME_BYTES_MAX);
                let part = if message.is_empty() { rest } else { message };
                let has_data = !part.is_empty() || pieces.is_some();
                let next = has_data.then(|| Frame::data(part.split_to(part.len().min(bytes_max))));
                Poll::Ready(
                    next.or_else(|| trailers.take().map(Frame::trailers))
                        .map(Ok),
                )
            }
            BodyKind::Stream(body) => body.as_mut().poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            BodyKind::Empty => true,
            BodyKind::Unary { trailers, .. } => trailers.is_none(),
            BodyKind::Stream(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

pin_project_lite::pin_project! {
    /// Adapts a [`MessageSource`] to an HTTP body.
    pub(super) struct SourceBody<S, G, E> where E: FnOnce(tonic::Code) {
        #[pin]
        source: S,
        // Ends the call when its deadline expires or the leader is lost.
        #[pin]
        guard: G,
        out: Outgoing,
        meter: Meter,
        over: Option<Status>,
        ended: Option<E>,
    }
    impl<S, G, E> PinnedDrop for SourceBody<S, G, E> where E: FnOnce(tonic::Code) {
        fn drop(this: Pin<&mut Self>) {
            if let Some(ended) = this.project().ended.take() {
                ended(tonic::Code::Cancelled);
            }
        }
    }
}

impl<S, G, E: FnOnce(tonic::Code)> SourceBody<S, G, E> {
    /// `ended` is called with the final status code.
    pub(super) fn new(source: S, guard: G, out: Outgoing, meter: Meter, ended: E) -> Self {
        Self {
            source,
            guard,
            out,
            meter,
            over: None,
            ended: Some(ended),
        }
    }
}

impl<S, G, E> Body for SourceBody<S, G, E>
where
    S: MessageSource,
    G: Future<Output = Status>,
    E: FnOnce(tonic::Code),
{
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = self.project();
        if this.ended.is_none() {
            return Poll::Ready(None);
        }
        let mut source = this.source;
        if this.over.is_none() {
            if let Poll::Ready(status) = this.guard.poll(cx) {
                *this.over = Some(status);
            } else if let Poll::Ready(result) = this
                .meter
                .timed(|| source.as_mut().poll_messages(cx, this.out))
            {
                *this.over = Some(result.err().unwrap_or_else(|| Status::ok("")));
            }
            if let Some(status) = this.out.rejection() {
                *this.over = Some(status);
            }
        }
        if this.over.is_some() && this.out.missing_bytes > 0 {
            // Finish the current message first, or the client would report a truncated message
            // instead of the status.
            this.out.is_ending = true;
            let _ = source.poll_messages(cx, this.out);
        }
        if let Some(bytes) = this
            .out
            .take_up_to(this.meter.frame_bytes_max().unwrap_or(FRAME_BYTES_MAX))
        {
            this.meter.await_client();
            this.meter
                .sent(std::mem::take(&mut this.out.uncounted_bytes));
            return Poll::Ready(Some(Ok(Frame::data(bytes))));
        }
        let Some(status) = this.over.take() else {
            this.meter.await_member();
            return Poll::Pending;
        };
        if let Some(ended) = this.ended.take() {
            ended(status.code());
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers(&status)))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended.is_none()
    }
}

/// The status as HTTP trailers.
fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    add_status(&mut trailers, status);
    trailers
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http_body_util::BodyExt;

    use super::*;
    use etcd_base::pb::etcdserverpb::{RangeResponse, WatchResponse};

    /// A message of which only the length matters; its memory is never accessed.
    struct Zeroes(usize);

    impl GrpcResponse for Zeroes {
        fn write_to(self, out: &mut Outgoing) {
            out.only(&RangeResponse::default(), vec![0; self.0].into());
        }
    }

    fn out() -> Outgoing {
        let method = etcd_platform::metrics::global()
            .grpc
            .method("/etcdserverpb.KV/Range");
        Outgoing::new(false, method.unwrap())
    }

    #[test]
    fn a_response_of_up_to_2_gib_is_split_into_valid_frames() {
        let mut body =
            GrpcBody::unary(Zeroes(MESSAGE_BYTES_MAX), out(), &Meter::default()).unwrap();
        let mut bytes = 0;
        while let Ok(data) = body
            .frame()
            .now_or_never()
            .unwrap()
            .unwrap()
            .unwrap()
            .into_data()
        {
            assert!(data.len() <= FRAME_BYTES_MAX);
            bytes += data.len();
        }
        assert_eq!(bytes, FRAME_HEAD_BYTES + MESSAGE_BYTES_MAX);

        let rejected =
            GrpcBody::unary(Zeroes(MESSAGE_BYTES_MAX + 1), out(), &Meter::default()).unwrap_err();
        assert_eq!(rejected.code(), tonic::Code::ResourceExhausted);
        assert_eq!(
            rejected.message(),
            "grpc: trying to send message larger than max (2147483648 vs. 2147483647)"
        );
    }

    /// Sends two messages, one of them too large.
    struct Large;

    impl MessageSource for Large {
        fn poll_messages(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            out: &mut Outgoing,
        ) -> Poll<Result<(), Status>> {
            out.message(&WatchResponse::default());
            out.encoded(5 << 30, |_| panic!("nobody could take it"));
            Poll::Pending
        }
    }

    #[test]
    fn a_stream_ends_at_a_message_that_is_too_large() {
        let guard = std::future::pending();
        let mut body = GrpcBody::stream(SourceBody::new(
            Large,
            guard,
            out(),
            Meter::default(),
            |_| (),
        ));
        let mut next = || body.frame().now_or_never().unwrap().unwrap().unwrap();
        assert_eq!(next().into_data().unwrap().len(), FRAME_HEAD_BYTES);
        let trailers = next().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "8");
        let text = "trying to send message larger than max (5368709120 vs. 2147483647)";
        assert_eq!(trailers["grpc-message"], text);
    }

    #[test]
    fn an_idle_stream_does_not_keep_a_large_message_in_memory() {
        let mut out = out();
        out.encoded(100_000, |buffer| buffer.put_bytes(0, 100_000));
        assert!(out.take().unwrap().is_unique());
    }
}
