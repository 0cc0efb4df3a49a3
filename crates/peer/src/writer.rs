//! Streams opened by other members, on which this one sends messages.
//!
//! A stream is a response body that drains a queue as fast as the connection takes it, and sends
//! heartbeats while idle. Only the newest stream of each kind gets messages. Those still queued
//! when a stream ends are reported as lost.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame};
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::codec::{self, AppendEncoder};
use super::queue::Receiver;
use super::remote::Remote;
use super::status::{Direction, OpenStream};
use super::stream_kind::StreamKind;
use etcd_core::raft::eraftpb::Message;

/// Maximum number of queued messages, as in etcd.
const WAITING_MAX: usize = 4096;
/// The shortest read timeout that the other member can have. Its settings may differ from this
/// member's.
const READ_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// Target size of the frames passed to the connection.
const PIECE_BYTES: usize = 64 << 10;

/// The response body of a stream.
pub(super) struct Writer {
    remote: Arc<Remote>,
    kind: StreamKind,
    messages: Receiver,
    appends: AppendEncoder,
    /// Output buffer, reused.
    encoded: BytesMut,
    heartbeats: Interval,
    _open: OpenStream,
}

impl Writer {
    /// Replaces the previous stream, which ends.
    pub(super) fn begin(remote: Arc<Remote>, kind: StreamKind) -> Self {
        let messages = remote.outlet(kind).renew(WAITING_MAX);
        if remote.is_closed() {
            // The member was removed in the meantime.
            remote.outlet(kind).close();
        }
        let _open = remote.status.open(Direction::Inbound);
        tracing::info!(
            "stream-writer-type" = %kind,
            "local-member-id" = %remote.local.settings.member_id,
            "remote-peer-id" = %remote.id,
            "established TCP streaming connection with remote peer"
        );
        // Three attempts before the other side gives up.
        let pause_max = remote.local.settings.http.pause_max;
        let mut heartbeats = interval(pause_max.min(READ_TIMEOUT_MIN) / 3);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            remote,
            kind,
            messages,
            appends: AppendEncoder::default(),
            encoded: BytesMut::new(),
            heartbeats,
            _open,
        }
    }

    fn encode(&mut self, message: &Message) {
        match self.kind {
            StreamKind::Append => self.appends.encode(message, &mut self.encoded),
            StreamKind::Message => codec::encode(message, &mut self.encoded),
        }
    }
}

impl Body for Writer {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        while self.encoded.len() < PIECE_BYTES {
            match self.messages.poll_next(context) {
                Poll::Ready(Some(message)) => self.encode(&message),
                Poll::Ready(None) if self.encoded.is_empty() => return Poll::Ready(None),
                Poll::Ready(None) => break,
                Poll::Pending if self.encoded.is_empty() => {
                    ready!(self.heartbeats.poll_tick(context));
                    self.encode(&codec::link_heartbeat());
                    break;
                }
                Poll::Pending => break,
            }
        }
        self.remote.sent_bytes.add(self.encoded.len() as u64);
        let piece = self.encoded.split().freeze();
        if piece.len() > 2 * PIECE_BYTES {
            // Don't keep the memory of an exceptionally large message.
            self.encoded = BytesMut::new();
        }
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if !self.messages.is_empty() {
            self.remote.lost();
        }
        if self.messages.is_closed() {
            return;
        }
        let reason = "connection closed";
        self.remote.status.deactivate("write", &self.kind, &reason);
        tracing::warn!(
            "stream-writer-type" = %self.kind,
            "local-member-id" = %self.remote.local.settings.member_id,
            "remote-peer-id" = %self.remote.id,
            "lost TCP streaming connection with remote peer"
        );
    }
}
