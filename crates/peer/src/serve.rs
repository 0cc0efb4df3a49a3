//! Serves raft requests of other members, with etcd's checks and responses.
//!
//! One response differs: messages that reached the wrong member get 412 instead of 403, since 403
//! makes etcd exit.

use std::io;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyDataStream, BodyExt};
use prost::Message as _;

use super::codec::MESSAGE_BYTES_MAX;
use super::handshake::{
    CLUSTER_ID, CLUSTER_VERSION_MIN, OLDEST_CLUSTER_VERSION, PEER_URLS, RAFT_TO, SERVER_FROM,
    SERVER_VERSION, SNAPSHOT_BYTES, SNAPSHOT_PROGRESS,
};
use super::peers::Peers;
use super::receiver::SnapshotBody;
use super::rejection::{self, Rejection};
use super::restore_id;
use super::stream_kind::StreamKind;
use super::writer::Writer;
use super::{probe, snapshot_receiver, snapshot_sender};
use etcd_base::types::{BoxError, MemberId};
use etcd_core::raft::eraftpb::{Message, MessageType};
use etcd_core::reaction::handshake::{self, Handshake, HandshakeFacts, History};
use etcd_platform::metrics;
use etcd_platform::net::response::{self, HttpResponse, JSON, PLAIN_TEXT};

impl Peers {
    /// Serves a request whose path starts with `/raft`. Its body gets its read timeout from
    /// [`Peers::without_pauses`].
    pub async fn serve(&self, request: Request<SnapshotBody>) -> HttpResponse {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let stream = path.strip_prefix("/raft/stream/");
        let method = match (path, stream) {
            ("/raft/probing", _) => return self.respond_to_probe(),
            ("/raft" | snapshot_sender::PATH | snapshot_sender::NATIVE_PATH, _) => Method::POST,
            (_, Some(_)) => Method::GET,
            _ => return response::not_found(),
        };
        if head.method != method {
            let allowed = if stream.is_some() { "GET" } else { "POST" };
            return response::method_not_allowed(Some(allowed));
        }
        let headers = &head.headers;
        let outcome = match self.check(headers, stream.is_some()).await {
            Err(rejection) => Err(rejection),
            Ok(()) => match stream {
                Some(stream) => self.begin_stream(stream, headers),
                None => {
                    let taken = match path {
                        "/raft" => self.take_message(body).await,
                        _ => {
                            let bytes = text(headers, &SNAPSHOT_BYTES).parse().ok();
                            snapshot_receiver::receive(self, body, bytes).await
                        }
                    };
                    taken.map(|()| no_content())
                }
            },
        };
        let mut response = outcome.unwrap_or_else(|rejection| self.reject(headers, &rejection));
        let settings = &self.local().settings;
        let headers = response.headers_mut();
        if let Ok(id) = HeaderValue::try_from(settings.cluster_id.to_string()) {
            headers.insert(CLUSTER_ID, id);
        }
        if stream.is_some() {
            let version = HeaderValue::from_static(settings.server_version);
            headers.insert(SERVER_VERSION, version);
            restore_id::name_directories(headers, &self.local().receiver.directory_ids());
        }
        response
    }

    fn respond_to_probe(&self) -> HttpResponse {
        let mut response = response::ok(PLAIN_TEXT, probe::health());
        if let Some(transfer) = self.incoming_snapshot() {
            response
                .headers_mut()
                .insert(SNAPSHOT_PROGRESS, transfer.progress().into());
        }
        response
    }

    /// Checks the version and the data of the sender.
    async fn check(&self, headers: &HeaderMap, is_stream: bool) -> Result<(), Rejection> {
        let settings = &self.local().settings;
        if !is_compatible(headers, settings.server_version) {
            return Err(rejection::INCOMPATIBLE);
        }
        let from = parse_id(text(headers, &SERVER_FROM));
        let has_leader = self.local().receiver.has_leader();
        match self.judge(from.unwrap_or_default(), headers) {
            Handshake::Accept => Ok(()),
            Handshake::Defer => Err(rejection::OF_UNKNOWN_DATA),
            Handshake::OtherCluster => Err(rejection::OTHER_CLUSTER),
            Handshake::Removed if is_stream => Err(rejection::STREAM_OF_REMOVED),
            Handshake::Removed => Err(rejection::MESSAGE_OF_REMOVED),
            Handshake::LostData if has_leader => Err(rejection::WITHOUT_DATA_OF_CLUSTER),
            Handshake::LostData => Err(rejection::WITHOUT_DATA),
            Handshake::Diverged if has_leader => Err(rejection::OF_OTHER_DATA_THAN_CLUSTER),
            Handshake::Diverged => Err(rejection::OF_OTHER_DATA),
        }?;
        let Some(from) = from else { return Ok(()) };
        let (receiver, ids) = (
            &self.local().receiver,
            restore_id::named_directories(headers),
        );
        if self.member(from).is_some() && receiver.admit(from, ids).await != History::Same {
            return Err(rejection::OF_UNKNOWN_DATA);
        }
        self.add_remote(from, text(headers, &PEER_URLS));
        Ok(())
    }

    fn judge(&self, from: MemberId, headers: &HeaderMap) -> Handshake {
        let (receiver, settings) = (&self.local().receiver, &self.local().settings);
        let own = HandshakeFacts {
            restore_id: settings.restore_id,
            is_new: receiver.is_new(),
            has_leader: receiver.has_leader(),
            is_sender_of_cluster: text(headers, &CLUSTER_ID) == settings.cluster_id.to_string(),
            is_sender_removed: self.is_removed(from),
            is_sender_published: receiver.is_published(from),
            has_sender_participated: receiver.has_participated(from),
            sender_verdict: self.member(from).map(|member| member.data()),
            directories: receiver.compare(from, &restore_id::named_directories(headers)),
        };
        handshake::judge(own, restore_id::sender(headers))
    }

    fn reject(&self, headers: &HeaderMap, rejection: &Rejection) -> HttpResponse {
        let Rejection {
            status,
            response,
            line,
        } = rejection;
        let from = text(headers, &SERVER_FROM);
        let is_member = parse_id(from).is_some_and(|id| self.remote(id).is_some());
        // Arbitrary ids must not create new metrics.
        let label = if is_member { from } else { "unknown" };
        metrics::global()
            .peer_received_failures
            .with(&[label])
            .inc();
        // Members retry ten times per second.
        if self.0.rejections.allow(line, Instant::now()).is_some() {
            tracing::warn!(
                "local-member-id" = %self.local().settings.member_id,
                "remote-peer-server-name" = from,
                "remote-peer-server-version" = text(headers, &SERVER_VERSION),
                "remote-peer-cluster-id" = text(headers, &CLUSTER_ID),
                error = %response,
                "{line}"
            );
        }
        match *status {
            StatusCode::FORBIDDEN => {
                let text = serde_json::json!({ "message": response }).to_string();
                let mut result = response::ok(JSON, text);
                *result.status_mut() = *status;
                result
            }
            status => response::error(status, response),
        }
    }

    /// `path` consists of the kind of stream and the id of the requesting member.
    fn begin_stream(&self, path: &str, headers: &HeaderMap) -> Result<HttpResponse, Rejection> {
        let (kind, id) = path.split_once('/').unwrap_or((path, ""));
        let kinds = [StreamKind::Append, StreamKind::Message];
        let kind = kinds.into_iter().find(|known| known.path() == kind);
        let kind = kind.ok_or(rejection::NO_STREAM)?;
        let id = parse_id(id).ok_or(rejection::NO_ID)?;
        if self.is_removed(id) {
            return Err(rejection::STREAM_OF_REMOVED);
        }
        let remote = self.member(id).ok_or(rejection::UNKNOWN_SENDER)?;
        if text(headers, &RAFT_TO) != self.local().settings.member_id.to_string() {
            return Err(rejection::STREAM_TO_OTHER);
        }
        let messages = Writer::begin(remote, kind).map_err(|never| match never {});
        Ok(HttpResponse::new(messages.boxed_unsync()))
    }

    async fn take_message(&self, mut body: SnapshotBody) -> Result<(), Rejection> {
        let mut read = BytesMut::new();
        while let Some(piece) = body.next().await {
            read.extend_from_slice(&piece.map_err(|_| rejection::UNREADABLE)?);
            if read.len() > MESSAGE_BYTES_MAX {
                return Err(rejection::UNREADABLE);
            }
        }
        // Decoding from a slice gives entries their own allocations, as in `codec`.
        let message = Message::decode(&*read).map_err(|_| rejection::MALFORMED)?;
        self.check_route(&message)?;
        if message.msg_type == MessageType::MsgSnapshot as i32 {
            return Err(rejection::WRONG_TYPE);
        }
        if let Some(remote) = self.remote(MemberId(message.from)) {
            remote.received_bytes.add(read.len() as u64);
        }
        self.local().receiver.message(message);
        Ok(())
    }

    /// Ends the body with an error if nothing arrives for too long.
    pub fn without_pauses<B>(&self, body: B) -> SnapshotBody
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let pause_max = self.local().settings.http.pause_max;
        let pieces = BodyDataStream::new(body).map(|piece| piece.map_err(io::Error::other));
        let pieces: SnapshotBody = pieces.boxed();
        // Each wait has its own timer: the time that the receiver takes between pieces does not
        // count.
        let pieces = stream::unfold(pieces, move |mut pieces| async move {
            let piece = match tokio::time::timeout(pause_max, pieces.next()).await {
                Ok(piece) => piece?,
                Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")),
            };
            Some((piece, pieces))
        });
        pieces.fuse().boxed()
    }
}

fn no_content() -> HttpResponse {
    let mut response = HttpResponse::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}

fn parse_id(text: &str) -> Option<MemberId> {
    u64::from_str_radix(text, 16).ok().map(MemberId)
}

/// Compares major and minor versions like etcd.
fn is_compatible(headers: &HeaderMap, server_version: &str) -> bool {
    // etcd 2.0 did not send versions.
    let of = |name| major_minor(text(headers, &name)).unwrap_or((2, 0));
    Some(of(SERVER_VERSION)) >= major_minor(OLDEST_CLUSTER_VERSION)
        && Some(of(CLUSTER_VERSION_MIN)) <= major_minor(server_version)
}

fn major_minor(version: &str) -> Option<(u64, u64)> {
    let version = semver::Version::parse(version).ok()?;
    Some((version.major, version.minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incompatible_versions_are_rejected() {
        let is_compatible = |server: &'static str, oldest_cluster: &'static str| {
            let value = HeaderValue::from_static;
            let headers = [
                (SERVER_VERSION, value(server)),
                (CLUSTER_VERSION_MIN, value(oldest_cluster)),
            ];
            is_compatible(&headers.into_iter().collect(), "3.7.1")
        };
        assert!(is_compatible("3.0.0", "3.0.0") && is_compatible("3.5.30", "2.3.0"));
        assert!(is_compatible("4.1.0", "3.7.9"), "it says that it can");
        assert!(!is_compatible("2.3.0", "2.3.0"), "too old");
        assert!(!is_compatible("3.8.0", "3.8.0"), "too new");
        // Here etcd closes the connection.
        assert!(!is_compatible("3.7", "3.0.0"));
    }
}
