//! Streams opened by this member to receive messages.
//!
//! One task per member and kind of stream dials, reads until the stream ends, and dials again.
//! Decoder state lasts for one connection, and raft repeats what was lost with it. Messages are
//! passed on as they arrive, except for appends after a gap, which wait for up to `GAP_MAX`.

use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Request, StatusCode};
use http_body_util::{BodyExt, Empty};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::append_reorderer::AppendReorderer;
use super::codec::{self, AppendDecoder, MESSAGE_BYTES_MAX, Malformed};
use super::handshake::{PeerError, RAFT_TO, is_from};
use super::remote::Remote;
use super::restore_id::named_directories;
use super::status::Direction;
use super::stream_kind::StreamKind;
use etcd_core::reaction::handshake::History;
use etcd_platform::net::{ResponseBody, Url};

/// Interval between connection attempts.
const REDIAL_INTERVAL: Duration = Duration::from_millis(100);
/// After the loss of a stream, the interval starts at this and doubles: a dying process closes its
/// sockets one by one.
const REDIAL_INTERVAL_MIN: Duration = Duration::from_millis(2);
/// Delay before reconnecting to a member that sent invalid data.
const INVALID_DATA_PAUSE: Duration = Duration::from_secs(5);
/// How long an append is held back while preceding ones are missing.
const GAP_MAX: Duration = Duration::from_millis(5);
/// Maximum buffer capacity kept between reads.
const BUFFER_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
enum Lost {
    #[error("EOF")]
    Ended,
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("{0}")]
    Malformed(#[from] Malformed),
}

fn redial_intervals(first: Duration) -> ExponentialBackoff {
    ExponentialBuilder::new()
        .with_min_delay(first)
        .with_max_delay(REDIAL_INTERVAL)
        .without_max_times()
        .build()
}

/// Keeps a stream open.
pub(super) async fn run(remote: Arc<Remote>, kind: StreamKind) {
    let mut next_attempt = Instant::now();
    let mut intervals = redial_intervals(REDIAL_INTERVAL);
    loop {
        sleep_until(next_attempt).await;
        let began = Instant::now();
        next_attempt = began + intervals.next().unwrap_or(REDIAL_INTERVAL);
        let url = remote.url();
        let dialed = dial(&remote, kind, &url).await;
        remote.status.dialed(dialed.as_ref().err().map(Into::into));
        let stream = match dialed {
            Ok(stream) => stream,
            Err(failure) => {
                remote.status.deactivate("dial", &kind, &failure);
                remote.disconnected();
                remote.failed(&url, &failure);
                continue;
            }
        };
        let open = remote.status.open(Direction::Outbound);
        remote.accepted();
        let local = remote.local.settings.member_id;
        tracing::info!(
            "stream-reader-type" = %kind,
            "local-member-id" = %local,
            "remote-peer-id" = %remote.id,
            "established TCP streaming connection with remote peer"
        );
        let lost = read(&remote, kind, stream).await;
        drop(open);
        if began.elapsed() >= REDIAL_INTERVAL {
            intervals = redial_intervals(REDIAL_INTERVAL_MIN);
        }
        remote.disconnected();
        tracing::warn!(
            "stream-reader-type" = %kind,
            "local-member-id" = %local,
            "remote-peer-id" = %remote.id,
            error = %lost,
            "lost TCP streaming connection with remote peer"
        );
        match lost {
            // The other side opened a new stream or is shutting down.
            Lost::Ended => {}
            Lost::Io(_) => {
                remote.status.deactivate("read", &kind, &lost);
                // A member that died is noticed here first.
                remote.local.receiver.unreachable(remote.id);
            }
            Lost::Malformed(_) => {
                remote.received_failures.inc();
                remote.status.deactivate("read", &kind, &lost);
                tokio::time::sleep(INVALID_DATA_PAUSE).await;
            }
        }
    }
}

async fn dial(remote: &Remote, kind: StreamKind, url: &Url) -> Result<ResponseBody, PeerError> {
    let local = &remote.local;
    let path = format!("/raft/stream/{}/{}", kind.path(), local.settings.member_id);
    let mut request = Request::new(Empty::<Bytes>::new());
    *request.uri_mut() = path.parse().map_err(std::io::Error::other)?;
    *request.headers_mut() = local.handshake();
    let to = HeaderValue::try_from(remote.id.to_string()).map_err(std::io::Error::other)?;
    request.headers_mut().insert(RAFT_TO, to);
    let response = local.streams.send(url, request).await?;
    let cluster = local.settings.cluster_id;
    match response.status() {
        StatusCode::OK if is_from(&response, cluster) => {
            // The other member has only compared the IDs with those of its own peers.
            let ids = named_directories(response.headers());
            match local.receiver.admit(remote.id, ids).await {
                History::Same => Ok(response.into_body()),
                _ => Err(PeerError::OtherData { has_leader: false }),
            }
        }
        StatusCode::NOT_FOUND => Err(PeerError::NotKnown {
            peer: remote.id,
            local: local.settings.member_id,
        }),
        _ => Err(PeerError::read(response, cluster).await),
    }
}

/// Passes received messages on until the stream ends.
async fn read(remote: &Remote, kind: StreamKind, mut stream: ResponseBody) -> Lost {
    let local = &remote.local;
    let mut appends = AppendDecoder::new(remote.id.0, local.settings.member_id.0);
    let mut reorderer = AppendReorderer::default();
    let mut gap_since = None;
    let mut read = BytesMut::new();
    let mut messages = Vec::new();
    loop {
        let frame = match gap_since {
            None => stream.frame().await,
            Some(since) => match timeout_at(since + GAP_MAX, stream.frame()).await {
                Ok(frame) => frame,
                Err(_) => {
                    gap_since = None;
                    reorderer
                        .give_up()
                        .into_iter()
                        .for_each(|append| local.receive(append));
                    continue;
                }
            },
        };
        let frame = match frame {
            None => return Lost::Ended,
            Some(Err(error)) => return error.into(),
            Some(Ok(frame)) => frame,
        };
        let Ok(bytes) = frame.into_data() else {
            continue;
        };
        remote.received_bytes.add(bytes.len() as u64);
        read.extend_from_slice(&bytes);
        loop {
            let decoded = match kind {
                StreamKind::Append => appends.decode(&mut read),
                StreamKind::Message => codec::decode(&mut read, MESSAGE_BYTES_MAX),
            };
            match decoded {
                Ok(Some(message)) if codec::is_link_heartbeat(&message) => {}
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(malformed) => return malformed.into(),
            }
        }
        if read.is_empty() && read.capacity() > BUFFER_BYTES_MAX {
            read = BytesMut::new();
        }
        if kind == StreamKind::Append {
            reorderer.arrange(&mut messages);
            gap_since = if reorderer.has_gap() {
                gap_since.or_else(|| Some(Instant::now()))
            } else {
                None
            };
        }
        messages
            .drain(..)
            .for_each(|message| local.receive(message));
    }
}
