//! Turns the response of a call to JSON while it is sent.
//!
//! Messages are translated one field at a time, and more data is only pulled while no piece of text
//! is ready. An inner message is begun before all of it has arrived, so only scalar fields, such as
//! a value, are buffered whole.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use http::Response;
use http_body::Body;
use tonic::{Code, Status};

use super::call_limits::CallPermit;
use super::encode::{Malformed, Object};
use crate::grpc::{FRAME_HEAD_BYTES, GrpcBody};
use etcd_accounting::Meter;
use etcd_base::pb::schema::Method;

/// Text of this size is returned even if the message has more.
const PIECE_BYTES: usize = 64 << 10;

/// The text of a response: a single message in pieces, or a stream with one piece for each message.
/// Clients such as etcd3gw rely on the latter: they take each chunk of the HTTP body for a message,
/// as it is with etcd.
pub(super) struct Responses {
    method: &'static Method,
    body: GrpcBody,
    /// Data that has been received, and the part of it that is being translated.
    data: Bytes,
    encoded: BytesMut,
    /// The open messages, outermost first, each with the length of its rest behind the next one.
    objects: Vec<(Object, usize)>,
    text: Vec<u8>,
    is_over: bool,
    /// Why the call has failed.
    failure: Option<Status>,
    _permit: CallPermit,
}

impl Responses {
    pub(super) fn new(
        method: &'static Method,
        response: Response<GrpcBody>,
        permit: CallPermit,
    ) -> Self {
        // Calls that are rejected at once have their status in front.
        let failure = failure(response.headers());
        Self {
            method,
            body: response.into_body(),
            data: Bytes::new(),
            encoded: BytesMut::new(),
            objects: Vec::new(),
            text: Vec::new(),
            is_over: failure.is_some(),
            failure,
            _permit: permit,
        }
    }

    /// Whether this is a stream, with a line for each message.
    pub(super) fn has_lines(&self) -> bool {
        self.method.has_many_responses
    }

    /// Whether all text has been returned and there is no error.
    pub(super) fn is_complete(&self) -> bool {
        self.is_over && self.text.is_empty() && self.failure.is_none()
    }

    pub(super) async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    pub(super) fn meter(&self) -> Meter {
        self.body.meter()
    }

    /// The encoded size of the rest of the message. Its text is no shorter.
    pub(super) fn untranslated_bytes(&self) -> usize {
        self.objects.iter().map(|(_, rest)| rest).sum()
    }

    /// Whether the text can be sent although more could be translated.
    fn has_piece(&self) -> bool {
        if self.has_lines() {
            self.objects.is_empty() && !self.text.is_empty()
        } else {
            self.text.len() >= PIECE_BYTES
        }
    }

    /// The next piece of text. An error is the last item.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Err(Malformed) = self.translate() {
                self.is_over = true;
                self.failure = Some(Status::internal("etcdserver: a response is malformed"));
            }
            let has_piece = self.is_over || self.has_piece();
            let frame = if has_piece {
                Poll::Pending
            } else {
                Pin::new(&mut self.body).poll_frame(cx)
            };
            let is_sendable = has_piece || !self.has_lines();
            if frame.is_pending() && is_sendable && !self.text.is_empty() {
                return Poll::Ready(Some(Ok(std::mem::take(&mut self.text).into())));
            }
            if self.is_over {
                return Poll::Ready(self.failure.take().map(Err));
            }
            match ready!(frame) {
                // It never fails.
                None | Some(Err(_)) => self.is_over = true,
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.data = data,
                    Err(frame) => {
                        self.is_over = true;
                        self.failure = frame.trailers_ref().and_then(failure);
                    }
                },
            }
        }
    }

    /// Translates data until there is a piece of text, or no more data.
    fn translate(&mut self) -> Result<(), Malformed> {
        while !self.has_piece() && !self.is_over {
            if self.step()? {
                continue;
            }
            if self.data.is_empty() {
                break;
            }
            let next = self.data.split_to(self.data.len().min(PIECE_BYTES));
            self.encoded.extend_from_slice(&next);
        }
        if self.encoded.is_empty() {
            // An idle or stalled stream needs no buffer.
            self.encoded = BytesMut::new();
        }
        Ok(())
    }

    /// Begins a message, writes one of its fields, or ends it. Returns false if that needs more
    /// data.
    fn step(&mut self) -> Result<bool, Malformed> {
        let Some((mut object, rest)) = self.objects.pop() else {
            let Some((head, _)) = self.encoded.split_first_chunk::<FRAME_HEAD_BYTES>() else {
                return Ok(false);
            };
            // The first byte says that the message is not compressed.
            let [_, length @ ..] = *head;
            self.encoded.advance(FRAME_HEAD_BYTES);
            if self.method.has_many_responses {
                self.text.extend_from_slice(b"{\"result\":");
            }
            let object = Object::begin(self.method.response, &mut self.text);
            self.objects
                .push((object, u32::from_be_bytes(length) as usize));
            return Ok(true);
        };
        if rest == 0 {
            object.end(&mut self.text);
            if !self.objects.is_empty() {
                return Ok(true);
            }
            if self.method.has_many_responses {
                self.text.extend_from_slice(b"}\n")
            } else {
                self.is_over = true
            }
            return Ok(true);
        }
        let available = self.encoded.len().min(rest);
        let mut fields = &self.encoded[..available];
        let is_written = object.field(&mut fields, &mut self.text)?;
        if !is_written && available == rest {
            return Err(Malformed);
        }
        let inner = if is_written {
            None
        } else {
            object.enter(&mut fields, &mut self.text)
        };
        let taken = available - fields.len();
        self.encoded.advance(taken);
        let Some((inner, length)) = inner else {
            self.objects.push((object, rest - taken));
            return Ok(is_written);
        };
        let behind = (rest - taken).checked_sub(length).ok_or(Malformed)?;
        self.objects.extend([(object, behind), (inner, length)]);
        Ok(true)
    }
}

/// Why a call has failed, if these headers or trailers say so.
pub(super) fn failure(headers: &http::HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
}

#[cfg(test)]
pub(super) mod tests {
    use prost::Message;

    use super::*;
    use crate::grpc::Outgoing;
    use crate::json_api::call_limits::CallLimits;
    use etcd_base::pb::schema::METHODS;
    use etcd_base::pb::{KeyValueFields, etcdserverpb as pb};

    const TXN: &str = "/etcdserverpb.KV/Txn";

    /// The response to a transaction with two large ranges, and its text if each field is
    /// translated whole.
    pub(crate) fn large_txn() -> (&'static Method, Response<GrpcBody>, Vec<u8>) {
        let pair = KeyValueFields {
            value: vec![7_u8; 10_000].into(),
            ..Default::default()
        };
        let range = pb::RangeResponse {
            kvs: vec![pair.into(); 60],
            count: 60,
            ..Default::default()
        };
        // Field 3 of the response is a list of operations, whose field 1 is a range.
        let (mut operation, mut encoded) = (Vec::new(), Vec::new());
        prost::encoding::message::encode(1, &range, &mut operation);
        for _ in 0..2 {
            prost::encoding::bytes::encode(3, &operation, &mut encoded);
        }
        let method = METHODS.iter().find(|method| method.path == TXN).unwrap();
        let (mut text, mut rest) = (Vec::new(), &encoded[..]);
        let mut object = Object::begin(method.response, &mut text);
        while object.field(&mut rest, &mut text).unwrap() {}
        object.end(&mut text);
        let counters = etcd_platform::metrics::global().grpc.method(TXN).unwrap();
        let txn = pb::TxnResponse::decode(Bytes::from(encoded)).unwrap();
        let body = GrpcBody::unary(txn, Outgoing::new(false, counters), &Meter::default());
        (method, Response::new(body.unwrap()), text)
    }

    #[tokio::test]
    async fn a_range_in_a_transaction_is_translated_in_pieces() {
        let (method, response, expected) = large_txn();
        let permit = CallLimits::new(0).take(None).await;
        let (mut responses, mut text) = (Responses::new(method, response, permit), Vec::new());
        while let Some(piece) = responses.next().await {
            let piece = piece.unwrap();
            assert!(piece.len() < 2 * PIECE_BYTES);
            text.extend_from_slice(&piece);
        }
        assert!(text == expected);
    }
}
