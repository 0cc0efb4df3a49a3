//! The API over WebSocket, for browsers: messages contain request text, and each response is a
//! message.
//!
//! A session runs in the task of its connection, after the upgrade from HTTP. It therefore counts
//! as a connection and ends with the server.
//!
//! A session is one call. Requests are received while responses are sent, and the end of either
//! ends both. When the server closes, it sends a close frame and discards input until the client
//! disconnects, for at most [`CLOSE_MAX`].

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{FutureExt, SinkExt, StreamExt};
use http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper_util::rt::TokioIo;
use sha1::{Digest, Sha1};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::protocol::frame::Frame as Fragment;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Message, Role, WebSocketConfig};

use super::calls::{Call, Calls};
use super::errors::{error_line, error_text, not_found};
use super::headers;
use crate::listener::IncomingBody;
use crate::listener::{RemoteEnd, UpgradeHandler};
use etcd_base::pb::schema;
use etcd_platform::net::response::{Body, HttpResponse, error};

/// The only version of the protocol.
const VERSION: HeaderValue = HeaderValue::from_static("13");
/// Appended to a client's key before it is hashed, to prove that the server speaks the protocol.
const ACCEPT_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// Memory for received data that each connection keeps.
const READ_BUFFER_BYTES: usize = 4 << 10;
/// Messages are joined up to this size. The buffer never shrinks.
const WRITE_BUFFER_BYTES: usize = 8 << 10;
/// The library allocates the announced length of a frame at once, and a failed allocation ends the
/// process.
const RECEIVED_FRAME_BYTES_MAX: usize = 1 << 30;
/// A longer response to a unary call is sent in fragments, as it is translated.
const UNFRAGMENTED_BYTES_MAX: usize = 1 << 20;
/// What a close frame has room for.
const CLOSE_REASON_BYTES_MAX: usize = 123;
/// How long a client may take to confirm the end of a session.
const CLOSE_MAX: Duration = Duration::from_secs(5);

/// Returns the response if the request asks for a WebSocket. The session starts once it is sent.
pub(super) fn upgrade(
    calls: &Arc<Calls>,
    method: Option<&'static schema::Method>,
    remote: &RemoteEnd,
    request: &mut Request<IncomingBody>,
) -> Option<HttpResponse> {
    let headers = request.headers();
    if !has_word(headers, CONNECTION, "upgrade") || !has_word(headers, UPGRADE, "websocket") {
        return None;
    }
    let upgrade_handler = request.extensions().get::<UpgradeHandler>()?.clone();
    let reject = |status: StatusCode| {
        let mut response = error(status, status.canonical_reason().unwrap_or_default());
        response
            .headers_mut()
            .insert(SEC_WEBSOCKET_VERSION, VERSION);
        Some(response)
    };
    if request.method() != Method::GET {
        return reject(StatusCode::METHOD_NOT_ALLOWED);
    }
    let is_known = headers.get(SEC_WEBSOCKET_VERSION) == Some(&VERSION);
    let Some(key) = headers.get(SEC_WEBSOCKET_KEY).filter(|_| is_known) else {
        return reject(StatusCode::BAD_REQUEST);
    };
    let accept = STANDARD.encode(Sha1::digest([key.as_bytes(), ACCEPT_SUFFIX].concat()));
    let call = method.map(|method| Call {
        method,
        connection: remote.connection.clone(),
        common_name: None,
        metadata: headers::websocket_metadata(headers),
        deadline: None,
        reads_all: false,
    });
    let mut response = HttpResponse::new(Body::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let agreed = response.headers_mut();
    agreed.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    agreed.insert(UPGRADE, HeaderValue::from_static("websocket"));
    agreed.extend(HeaderValue::try_from(accept).map(|accept| (SEC_WEBSOCKET_ACCEPT, accept)));
    agreed.extend(headers::websocket_protocol(headers).map(|own| (SEC_WEBSOCKET_PROTOCOL, own)));
    let (calls, upgraded) = (calls.clone(), hyper::upgrade::on(request));
    upgrade_handler.set(async move {
        // Fails if the client has gone.
        if let Ok(upgraded) = upgraded.await {
            run(&calls, call, TokioIo::new(upgraded)).await;
        }
    });
    Some(response)
}

/// Whether a header has a list with this word.
fn has_word(headers: &HeaderMap, name: HeaderName, word: &str) -> bool {
    let lists = headers.get_all(name).into_iter();
    let mut words = lists
        .filter_map(|list| list.to_str().ok())
        .flat_map(|list| list.split(','));
    words.any(|other| other.trim().eq_ignore_ascii_case(word))
}

type Socket<S> = WebSocketStream<S>;
/// The sending half, for responses and pongs.
type SendHalf<S> = Mutex<SplitSink<Socket<S>, Message>>;

/// Runs a session. Without a call, its path is unknown.
pub(super) async fn run<S>(calls: &Calls, call: Option<Call>, mut io: S)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let config = configuration(calls.text_bytes_max);
    let socket = WebSocketStream::from_raw_socket(&mut io, Role::Server, Some(config)).await;
    let (output, requests) = socket.split();
    let output = Mutex::new(output);
    let (sender, receiver) = mpsc::channel(1);
    let reason = tokio::select! {
        reason = receive(requests, &output, sender) => match reason {
            None => return,
            reason => reason,
        },
        sent = respond(calls, call, receiver, &output) => match sent {
            Err(_) => return,
            Ok(reason) => reason,
        },
    };
    if send(&output, Message::Close(reason)).await.is_err() {
        return;
    }
    drop(output);
    // Unread input would reset the connection, and the client could lose the reason. It is not
    // parsed, because it may begin within a message that is too large.
    let discard_input = async {
        io.shutdown().await?;
        tokio::io::copy(&mut io, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(CLOSE_MAX, discard_input).await;
}

pub(super) fn configuration(message_bytes_max: usize) -> WebSocketConfig {
    WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(WRITE_BUFFER_BYTES)
        .max_message_size(Some(message_bytes_max))
        .max_frame_size(Some(message_bytes_max.min(RECEIVED_FRAME_BYTES_MAX)))
}

/// Passes on request text until the client closes the session. Otherwise returns why this side has
/// to.
pub(super) async fn receive<S>(
    mut socket: SplitStream<Socket<S>>,
    output: &SendHalf<S>,
    texts: mpsc::Sender<Bytes>,
) -> Option<CloseFrame>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    while let Some(message) = socket.next().await {
        let text: Bytes = match message {
            Ok(Message::Text(text)) => text.into(),
            Ok(Message::Binary(text)) => text,
            // The library queues a pong without a limit, so the next ping has to wait until it is
            // sent.
            Ok(Message::Ping(_)) => {
                output.lock().await.flush().await.ok()?;
                continue;
            }
            // The library responds to close frames.
            Ok(_) => continue,
            Err(error @ Error::Capacity(_)) => {
                return Some(CloseFrame {
                    code: CloseCode::Size,
                    reason: error.to_string().into(),
                });
            }
            Err(_) => return None,
        };
        // Ignored if the call wants no more requests.
        let _ = texts.send([&text[..], b"\n"].concat().into()).await;
    }
    None
}

/// Makes the call and sends its responses. Returns the reason for closing if a response fails after
/// its first fragment.
async fn respond<S>(
    calls: &Calls,
    call: Option<Call>,
    texts: mpsc::Receiver<Bytes>,
    output: &SendHalf<S>,
) -> Result<Option<CloseFrame>, Error>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let texts = ReceiverStream::new(texts).map(|text| Ok::<_, Infallible>(Frame::data(text)));
    let begun = match call {
        Some(call) => calls.begin(call, StreamBody::new(texts)).await,
        None => Err(not_found()),
    };
    let mut responses = match begun {
        Ok(responses) => responses,
        Err(status) => {
            send(output, Message::text(error_text(&status))).await?;
            return Ok(None);
        }
    };
    let (mut text, mut kind) = (Vec::new(), Data::Text);
    loop {
        // The messages that are ready leave in one write.
        let next = match responses.next().now_or_never() {
            Some(next) => next,
            None => {
                output.lock().await.flush().await?;
                responses.next().await
            }
        };
        let Some(piece) = next else { break };
        match piece {
            Ok(piece) => text.extend_from_slice(&piece),
            Err(status) if kind == Data::Continue => {
                let reason = status.message().chars().filter(char::is_ascii);
                let reason: String = reason.take(CLOSE_REASON_BYTES_MAX).collect();
                return Ok(Some(CloseFrame {
                    code: CloseCode::Error,
                    reason: reason.into(),
                }));
            }
            // What there is of a single message is useless.
            Err(status) if responses.has_lines() => text = error_line(&status).into(),
            Err(status) => text = error_text(&status).into(),
        }
        if responses.has_lines() {
            if text.pop_if(|last| *last == b'\n').is_some() {
                output
                    .lock()
                    .await
                    .feed(fragment(std::mem::take(&mut text), kind, true))
                    .await?;
            }
        } else if kind == Data::Continue || text.len() > UNFRAGMENTED_BYTES_MAX {
            send(output, fragment(std::mem::take(&mut text), kind, false)).await?;
            kind = Data::Continue;
        }
    }
    if kind == Data::Continue || !text.is_empty() {
        send(output, fragment(text, kind, true)).await?;
    }
    Ok(None)
}

async fn send<S>(output: &SendHalf<S>, message: Message) -> Result<(), Error>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    output.lock().await.send(message).await
}

fn fragment(text: Vec<u8>, kind: Data, is_last: bool) -> Message {
    Message::Frame(Fragment::message(text, OpCode::Data(kind), is_last))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json_api::call_limits::CallLimits;
    use crate::json_api::responses::tests::large_txn;
    use etcd_accounting::Connection;

    #[tokio::test]
    async fn a_message_that_is_too_large_closes_its_session_with_the_reason() {
        let calls = Calls {
            clients: None,
            call: Box::new(|_, _, _| unreachable!("no request is complete")),
            limits: CallLimits::new(1),
            text_bytes_max: 100,
        };
        let call = Call {
            method: &schema::METHODS[0],
            connection: Connection::default(),
            common_name: None,
            metadata: HeaderMap::new(),
            deadline: None,
            reads_all: false,
        };
        let (near, far) = tokio::io::duplex(1024);
        let client = async move {
            let mut socket = WebSocketStream::from_raw_socket(near, Role::Client, None).await;
            socket
                .send(Message::text(" ".repeat(100_000)))
                .await
                .unwrap();
            socket.next().await.unwrap().unwrap()
        };
        let ((), last) = tokio::join!(run(&calls, Some(call), far), client);
        let Message::Close(Some(reason)) = last else {
            panic!("{last:?}");
        };
        assert_eq!(reason.code, CloseCode::Size);
    }

    #[tokio::test]
    async fn a_frame_that_cannot_be_allocated_is_rejected_with_any_limit() {
        let (mut near, far) = tokio::io::duplex(1024);
        let config = configuration(usize::MAX);
        let mut socket = WebSocketStream::from_raw_socket(far, Role::Server, Some(config)).await;
        // A masked text frame of 2^61 bytes.
        let head = [0x81_u8, 0xff, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        near.write_all(&head).await.unwrap();
        let received = socket.next().await;
        assert!(matches!(received, Some(Err(Error::Capacity(_)))));
    }

    #[tokio::test(start_paused = true)]
    async fn pings_are_held_back_while_pongs_are_not_read() {
        let (mut near, far) = tokio::io::duplex(1024);
        let socket =
            WebSocketStream::from_raw_socket(far, Role::Server, Some(configuration(100))).await;
        let (output, requests) = socket.split();
        let (output, (texts, _)) = (Mutex::new(output), mpsc::channel(1));
        let pings = [0x89_u8, 0x80, 0, 0, 0, 0].repeat(10_000);
        tokio::select! {
            _ = receive(requests, &output, texts) => panic!("the session has ended"),
            sent = tokio::time::timeout(CLOSE_MAX, near.write_all(&pings)) => assert!(sent.is_err()),
        }
    }

    #[tokio::test]
    async fn a_large_response_is_one_message_in_fragments() {
        let (method, _, expected) = large_txn();
        let calls = Calls {
            clients: None,
            call: Box::new(|_, _, _| Box::pin(std::future::ready(large_txn().1))),
            limits: CallLimits::new(1),
            text_bytes_max: 100,
        };
        let call = Call {
            method,
            connection: Connection::default(),
            common_name: None,
            metadata: HeaderMap::new(),
            deadline: None,
            reads_all: false,
        };
        let (near, far) = tokio::io::duplex(64 << 10);
        let config = WebSocketConfig::default().max_frame_size(Some(expected.len() - 1));
        let client = async move {
            let mut socket =
                WebSocketStream::from_raw_socket(near, Role::Client, Some(config)).await;
            socket.send(Message::text("{}")).await.unwrap();
            socket.next().await.unwrap().unwrap()
        };
        let ((), message) = tokio::join!(run(&calls, Some(call), far), client);
        assert!(message.is_text() && message.into_data() == expected);
    }
}
