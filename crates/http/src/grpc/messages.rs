//! Decodes the messages of a request body.

use std::future::poll_fn;
use std::io::Read;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use futures_util::FutureExt;
use http_body::Body;
use prost::{DecodeError, Message};
use tonic::Status;

use super::frames::Frames;
use etcd_accounting::{BacklogShare, Meter, UNCOUNTED_BYTES_MAX};
use etcd_base::pb::TXN_TOO_DEEP;
use etcd_platform::metrics::GrpcMethod;

/// Reads messages from a request body.
pub struct Messages<B> {
    body: B,
    frames: Frames,
    gzip: bool,
    bytes_max: usize,
    ended: bool,
    method: &'static GrpcMethod,
    pub(super) meter: Meter,
    /// Whether the caller reserves the memory of the messages. Otherwise a large one is in the
    /// backlog while it arrives.
    pub(super) is_reserved: bool,
    arriving: Option<Box<BacklogShare>>,
    /// The size of the last message.
    pub(super) last_bytes: usize,
}

impl<B> Drop for Messages<B> {
    fn drop(&mut self) {
        self.method.received_end();
    }
}

impl<B> Messages<B>
where
    B: Body<Data = Bytes> + Unpin,
{
    pub(super) fn new(body: B, gzip: bool, bytes_max: usize, method: &'static GrpcMethod) -> Self {
        Self {
            body,
            frames: Frames::new(bytes_max),
            gzip,
            bytes_max,
            ended: false,
            method,
            meter: Meter::default(),
            is_reserved: false,
            arriving: None,
            last_bytes: 0,
        }
    }

    /// The next message; `None` if there are no more.
    pub async fn next<Q: Message + Default>(&mut self) -> Option<Result<Q, Status>> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The next message and those that have arrived with it, up to a limit; none if there are no
    /// more. An error comes last.
    pub async fn next_batch<Q: Message + Default>(
        &mut self,
        messages_max: usize,
    ) -> Vec<Result<Q, Status>> {
        let mut batch: Vec<_> = self.next().await.into_iter().collect();
        while batch.len() < messages_max
            && batch.last().is_some_and(Result::is_ok)
            && let Some(Some(message)) = self.next().now_or_never()
        {
            batch.push(message);
        }
        batch
    }

    /// [`Messages::next`] for manually implemented streams.
    pub fn poll_next<Q: Message + Default>(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Q, Status>>> {
        Poll::Ready(ready!(self.poll_encoded(cx)).map(|encoded| {
            Q::decode(encoded?).map_err(|error| {
                let reason = decode_reason(&error);
                Status::internal(format!(
                    "grpc: failed to unmarshal the received message: {reason}"
                ))
            })
        }))
    }

    /// The next message, still encoded.
    pub fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            match self.take_message() {
                Ok(None) => {}
                Ok(Some(message)) => {
                    (self.arriving, self.last_bytes) = (None, message.len());
                    self.method.received(message.len());
                    self.meter.received(message.len());
                    return Poll::Ready(Some(Ok(message)));
                }
                Err(status) => {
                    self.ended = true;
                    self.frames.clear();
                    return Poll::Ready(Some(Err(status)));
                }
            }
            if self.ended {
                let cut = !self.frames.is_empty();
                self.frames.clear();
                return Poll::Ready(cut.then(|| Err(Status::internal("unexpected EOF"))));
            }
            ready!(self.poll_body(cx))?;
        }
    }

    /// The length of the next message, before it is received; 0 if there is none, or if it will be
    /// rejected for its size.
    pub(super) fn poll_announced_bytes(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<usize, Status>> {
        loop {
            match self.frames.announced_bytes() {
                Some(bytes) if bytes <= self.bytes_max => return Poll::Ready(Ok(bytes)),
                None if !self.ended => ready!(self.poll_body(cx))?,
                _ => return Poll::Ready(Ok(0)),
            }
        }
    }

    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    self.frames.add(data);
                }
            }
            // The connection or stream is broken, so the client will not receive the response.
            Some(Err(_)) => {
                self.ended = true;
                return Poll::Ready(Err(Status::cancelled("context canceled")));
            }
            None => self.ended = true,
        }
        Poll::Ready(Ok(()))
    }

    /// Takes a message from the received bytes if it is complete.
    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some((flag, message)) = self.frames.take()? else {
            if !self.is_reserved
                && self.arriving.is_none()
                && let Some(bytes) = self.frames.announced_bytes()
                && bytes > UNCOUNTED_BYTES_MAX
            {
                self.arriving = self.meter.hold_backlog(bytes)?.map(Box::new);
            }
            return Ok(None);
        };
        match flag {
            0 => Ok(Some(message)),
            1 if self.gzip => self.decompress(&message).map(Some),
            1 => Err(Status::internal(
                "grpc: compressed flag set with identity or empty encoding",
            )),
            other => Err(Status::internal(format!(
                "grpc: received unexpected payload format {other}"
            ))),
        }
    }

    fn decompress(&self, message: &[u8]) -> Result<Bytes, Status> {
        let mut plain = Vec::new();
        let limit = (self.bytes_max as u64).saturating_add(1);
        MultiGzDecoder::new(message)
            .take(limit)
            .read_to_end(&mut plain)
            .map_err(|error| {
                let reason = match error.kind() {
                    std::io::ErrorKind::UnexpectedEof if message.is_empty() => "EOF",
                    std::io::ErrorKind::UnexpectedEof => "unexpected EOF",
                    std::io::ErrorKind::InvalidInput => "gzip: invalid header",
                    _ => "gzip: invalid checksum",
                };
                Status::internal(format!("grpc: failed to decompress the message: {reason}"))
            })?;
        if plain.len() > self.bytes_max {
            return Err(Status::resource_exhausted(format!(
                "grpc: received message after decompression larger than max {}",
                self.bytes_max
            )));
        }
        Ok(plain.into())
    }
}

/// Why a message cannot be decoded, with the error text of etcd's protobuf library.
pub(super) fn decode_reason(error: &DecodeError) -> &'static str {
    // prost's decode errors can only be told apart by their text.
    let text = error.to_string();
    if text.ends_with(TXN_TOO_DEEP) {
        TXN_TOO_DEEP
    } else if text.contains("UTF-8") {
        "string field contains invalid UTF-8"
    } else {
        "proto: cannot parse invalid wire-format data"
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::convert::Infallible;

    use futures_util::FutureExt;
    use http_body::Frame;

    use super::*;
    use etcd_base::pb::etcdserverpb::{AuthenticateRequest, PutRequest};

    struct Pieces(VecDeque<Bytes>);

    impl Body for Pieces {
        type Data = Bytes;
        type Error = Infallible;
        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
        }
    }

    fn messages(bytes: &[u8], piece: usize, gzip: bool) -> Messages<Pieces> {
        let pieces = bytes.chunks(piece).map(Bytes::copy_from_slice).collect();
        let method = etcd_platform::metrics::global()
            .grpc
            .method("/etcdserverpb.KV/Put")
            .unwrap();
        Messages::new(Pieces(pieces), gzip, 1000, method)
    }

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    fn put(value: usize) -> PutRequest {
        PutRequest {
            key: "k".into(),
            value: vec![7; value].into(),
            ..Default::default()
        }
    }

    fn error(bytes: &[u8], gzip: bool) -> (tonic::Code, String) {
        let mut messages = messages(bytes, 1 << 20, gzip);
        let status = messages
            .next::<AuthenticateRequest>()
            .now_or_never()
            .unwrap()
            .unwrap();
        let status = status.unwrap_err();
        (status.code(), status.message().to_owned())
    }

    #[test]
    fn messages_are_decoded_however_the_body_is_split() {
        let sent: Vec<_> = [0, 1, 300, 900].map(put).into();
        let bytes: Vec<u8> = sent
            .iter()
            .flat_map(|put| framed(0, &put.encode_to_vec()))
            .collect();
        for piece in [1, 2, 3, 7, 100, bytes.len()] {
            let mut messages = messages(&bytes, piece, false);
            let mut read: Vec<PutRequest> = Vec::new();
            while let Some(put) = messages.next().now_or_never().unwrap() {
                read.push(put.unwrap());
            }
            assert_eq!(read, sent, "pieces of {piece}");
        }
    }

    #[test]
    fn malformed_messages_are_rejected_with_upstream_errors() {
        let too_large = framed(0, &[0; 1001]);
        let (code, text) = error(&too_large, false);
        assert_eq!(code, tonic::Code::ResourceExhausted);
        assert_eq!(
            text,
            "grpc: received message larger than max (1001 vs. 1000)"
        );
        assert_eq!(
            error(&framed(1, b""), false).1,
            "grpc: compressed flag set with identity or empty encoding"
        );
        assert_eq!(
            error(&framed(2, b""), false).1,
            "grpc: received unexpected payload format 2"
        );
        assert_eq!(error(&framed(0, b"abc")[..7], false).1, "unexpected EOF");
        let prefix = "grpc: failed to unmarshal the received message: ";
        let text = error(&framed(0, b"\x0a\x02\xff\xff"), false).1;
        assert_eq!(text, format!("{prefix}string field contains invalid UTF-8"));
        let text = error(&framed(0, b"\x0a\x7f"), false).1;
        assert_eq!(
            text,
            format!("{prefix}proto: cannot parse invalid wire-format data")
        );
    }

    #[test]
    fn all_gzip_members_of_a_message_are_read() {
        let mut packed = Vec::new();
        // The key, and then the value.
        for part in put(1).encode_to_vec().chunks(3) {
            flate2::read::GzEncoder::new(part, flate2::Compression::default())
                .read_to_end(&mut packed)
                .unwrap();
        }
        let read = messages(&framed(1, &packed), 50, true)
            .next::<PutRequest>()
            .now_or_never()
            .unwrap();
        assert_eq!(read.unwrap().unwrap(), put(1));
    }

    #[test]
    fn compressed_messages_are_read_with_the_largest_limit() {
        let (plain, mut packed) = (put(1).encode_to_vec(), Vec::new());
        flate2::read::GzEncoder::new(&plain[..], flate2::Compression::default())
            .read_to_end(&mut packed)
            .unwrap();
        let mut messages = messages(&framed(1, &packed), 50, true);
        messages.bytes_max = usize::MAX;
        let read = messages.next::<PutRequest>().now_or_never().unwrap();
        assert_eq!(read.unwrap().unwrap(), put(1));
    }

    #[test]
    fn compressed_messages_are_bounded_by_what_they_expand_to() {
        let gzip = |plain: &[u8]| {
            let mut packed = Vec::new();
            let level = flate2::Compression::default();
            flate2::read::GzEncoder::new(plain, level)
                .read_to_end(&mut packed)
                .unwrap();
            framed(1, &packed)
        };
        let bytes = gzip(&put(300).encode_to_vec());
        let read = messages(&bytes, 50, true)
            .next::<PutRequest>()
            .now_or_never()
            .unwrap();
        assert_eq!(read.unwrap().unwrap(), put(300));
        let (code, text) = error(&gzip(&[0; 100_000]), true);
        assert_eq!(code, tonic::Code::ResourceExhausted);
        assert_eq!(
            text,
            "grpc: received message after decompression larger than max 1000"
        );
    }
}
