//! Decodes requests, for the fuzzers.

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::sync::{Mutex, mpsc};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::encode::Object;
use super::requests::Requests;
use super::websocket::{configuration, receive};
use crate::grpc::FRAME_HEAD_BYTES;
use etcd_base::pb::schema::{METHODS, Message};

/// Larger than the inputs of fuzzers, but small enough to be exceeded by some.
const TEXT_BYTES_MAX: usize = 4 << 10;

/// Decodes the requests of an rpc from a body that arrives in pieces of the given size. Whatever is
/// accepted must be the same after a translation back to JSON.
pub fn read_json(rpc: u8, body: &Bytes, piece_bytes: usize) -> Vec<Result<Bytes, String>> {
    let Some(method) = METHODS.get(usize::from(rpc)) else {
        return Vec::new();
    };
    let read = read(method.request, body, piece_bytes, TEXT_BYTES_MAX);
    for message in read.iter().flatten() {
        let text = json(method.request, message);
        // It may have become longer.
        let again = self::read(method.request, &text, text.len(), text.len());
        let [Ok(message)] = &again[..] else {
            panic!("not accepted: {}: {again:?}", text.escape_ascii());
        };
        assert_eq!(json(method.request, message), text);
    }
    read
}

fn read(
    message: &'static Message,
    body: &Bytes,
    piece_bytes: usize,
    text_bytes_max: usize,
) -> Vec<Result<Bytes, String>> {
    let pieces = body.chunks(piece_bytes).map(|piece| body.slice_ref(piece));
    let frames = pieces.map(|piece| Ok::<_, Infallible>(Frame::data(piece)));
    let body = StreamBody::new(stream::iter(frames));
    let mut requests = Requests::new(body, message, text_bytes_max);
    let mut read = Vec::new();
    while let Some(Some(message)) = requests.next().now_or_never() {
        read.push(message.map_err(|error| error.message().to_owned()));
    }
    read
}

fn json(message: &'static Message, framed: &[u8]) -> Bytes {
    let (mut text, mut rest) = (Vec::new(), &framed[FRAME_HEAD_BYTES..]);
    let mut object = Object::begin(message, &mut text);
    while object.field(&mut rest, &mut text).expect("a message") {}
    object.end(&mut text);
    text.into()
}

/// The request texts of a WebSocket on which a client sends these bytes.
pub fn read_websocket(sent: &[u8]) -> Vec<Bytes> {
    let io = tokio::io::join(sent, tokio::io::sink());
    let config = configuration(TEXT_BYTES_MAX);
    let opening = WebSocketStream::from_raw_socket(io, Role::Server, Some(config));
    let (sender, mut receiver) = mpsc::channel(sent.len() + 1);
    if let Some(socket) = opening.now_or_never() {
        let (output, requests) = socket.split();
        let _ = receive(requests, &Mutex::new(output), sender).now_or_never();
    }
    let mut texts = Vec::new();
    while let Ok(text) = receiver.try_recv() {
        texts.push(text);
    }
    texts
}
