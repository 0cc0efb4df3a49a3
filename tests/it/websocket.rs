//! Replays a recorded WebSocket session.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role};

const RESPONSE_MAX: Duration = Duration::from_secs(20);

#[derive(Deserialize)]
pub struct Session {
    /// The path.
    pub websocket: String,
    #[serde(default)]
    pub headers: Vec<String>,
    /// The protocol that the server confirms.
    protocol: Option<String>,
    /// `> ` what the client sends, `< ` what it receives.
    frames: Vec<String>,
}

impl Session {
    /// Replays it with these headers. `named` replaces varying values by their names.
    pub async fn replay(
        &self,
        address: &str,
        headers: &str,
        named: impl Fn(&str) -> String,
    ) -> Result<(), String> {
        let (head, mut socket) = open(address, &self.websocket, headers).await;
        let protocol = head
            .lines()
            .find_map(|line| line.strip_prefix("Sec-Websocket-Protocol: "));
        if !head.starts_with("HTTP/1.1 101 ") || protocol != self.protocol.as_deref() {
            return Err(head);
        }
        for frame in &self.frames {
            if let Some(sent) = frame.strip_prefix("> ") {
                socket.send(message(sent)).await.expect("send");
                continue;
            }
            let received = tokio::time::timeout(RESPONSE_MAX, socket.next()).await;
            let received = match received {
                Ok(Some(Ok(Message::Text(text)))) => named(&text),
                Ok(Some(Ok(Message::Pong(content)))) => {
                    format!("pong {}", String::from_utf8_lossy(&content))
                }
                Ok(Some(Ok(Message::Close(Some(reason))))) => {
                    format!("close {}", u16::from(reason.code))
                }
                Ok(Some(Ok(Message::Close(None)))) => "close".to_owned(),
                Ok(None) => "(connection closed)".to_owned(),
                other => format!("{other:?}"),
            };
            if frame.strip_prefix("< ") != Some(&received) {
                return Err(format!("  want {frame}\n  got  < {received}"));
            }
        }
        Ok(())
    }
}

/// Returns the head of the response, too.
async fn open(address: &str, path: &str, headers: &str) -> (String, WebSocketStream<TcpStream>) {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{headers}\r\n"
    );
    stream.write_all(request.as_bytes()).await.expect("send");
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.expect("response"));
    }
    let head = String::from_utf8(head).expect("text");
    let socket = WebSocketStream::from_raw_socket(stream, Role::Client, None).await;
    (head, socket)
}

fn message(sent: &str) -> Message {
    let (kind, content) = sent.split_once(' ').unwrap_or((sent, ""));
    match kind {
        "binary" => Message::binary(content.to_owned()),
        "ping" => Message::Ping(content.to_owned().into()),
        "close" => Message::Close(Some(CloseFrame {
            code: content.parse::<u16>().expect("code").into(),
            reason: "".into(),
        })),
        "begin" => Message::Frame(Frame::message(
            content.to_owned(),
            OpCode::Data(Data::Text),
            false,
        )),
        "end" => Message::Frame(Frame::message(
            content.to_owned(),
            OpCode::Data(Data::Continue),
            true,
        )),
        _ => Message::text(sent),
    }
}
