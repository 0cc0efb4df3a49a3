//! Sends snapshots: a message followed by a database.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use futures_util::{Stream, StreamExt, TryStreamExt};
use http::StatusCode;
use http_body::Frame;
use http_body_util::StreamBody;

use super::codec;
use super::handshake::{PeerError, RESPONSE_BYTES_MAX};
use super::post::request;
use super::remote::Remote;
use etcd_base::go::HumanBytes;
use etcd_core::raft::eraftpb::Message;
use etcd_platform::metrics::{self, GaugeGuard};

pub(super) const PATH: &str = "/raft/snapshot";
/// For the native format. etcd must never be sent that: it would install it without a check.
pub(super) const NATIVE_PATH: &str = "/raft/snapshot/native";

/// Members that know the path reject the method, others the path.
pub(super) async fn accepts_native(remote: &Remote) -> bool {
    let url = remote.url();
    let response = remote
        .local
        .posts
        .get(&url, NATIVE_PATH, RESPONSE_BYTES_MAX);
    let status = response.await.map(|response| response.status());
    status.is_ok_and(|status| status == StatusCode::METHOD_NOT_ALLOWED)
}

/// Reports the outcome of a transfer to raft in any case, which sends nothing else to this member until then.
struct DeliveryReport {
    remote: Arc<Remote>,
    is_delivered: bool,
}

impl Drop for DeliveryReport {
    fn drop(&mut self) {
        let receiver = &self.remote.local.receiver;
        receiver.snapshot_sent(self.remote.id, self.is_delivered);
    }
}

pub(super) fn send(
    remote: &Arc<Remote>,
    path: &'static str,
    message: Message,
    database: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) {
    // Created here because the task may be dropped before it runs.
    let outcome = DeliveryReport {
        remote: remote.clone(),
        is_delivered: false,
    };
    remote.spawn(async move {
        let mut outcome = outcome;
        outcome.is_delivered = transfer(&outcome.remote, path, &message, database).await;
    });
}

async fn transfer(
    remote: &Remote,
    path: &'static str,
    message: &Message,
    database: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> bool {
    let index = message.get_snapshot().get_metadata().index;
    let id = remote.id.to_string();
    let metrics = metrics::global();
    let _under_way = GaugeGuard::begin(metrics.snapshot_send_inflights.with(&[&id]));
    tracing::info!(
        "snapshot-index" = index,
        "remote-peer-id" = id,
        "sending database snapshot"
    );
    let begun = Instant::now();
    let sent_bytes = Arc::new(AtomicU64::new(0));
    let outcome = post(remote, path, message, database, sent_bytes.clone()).await;
    let bytes = sent_bytes.load(Ordering::Relaxed);
    match &outcome {
        Ok(()) => {
            remote.status.activate();
            remote.sent_bytes.add(bytes);
            metrics.snapshot_send_success.with(&[&id]).inc();
            let duration = metrics.snapshot_send.with(&[&id]);
            duration.observe_duration(begun.elapsed());
            tracing::info!(
                "snapshot-index" = index,
                "remote-peer-id" = id,
                bytes,
                size = %HumanBytes(bytes),
                "sent database snapshot"
            );
        }
        Err(failure) => {
            metrics.snapshot_send_failures.with(&[&id]).inc();
            tracing::warn!(
                "snapshot-index" = index,
                "remote-peer-id" = id,
                bytes,
                size = %HumanBytes(bytes),
                error = %failure,
                "failed to send database snapshot"
            );
            remote.status.deactivate("post", &"sendMsgSnap", failure);
            remote.lost();
        }
    }
    outcome.is_ok()
}

async fn post(
    remote: &Remote,
    path: &'static str,
    message: &Message,
    database: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    sent_bytes: Arc<AtomicU64>,
) -> Result<(), PeerError> {
    let url = remote.url();
    let mut head = BytesMut::new();
    codec::encode(message, &mut head);
    let pieces = stream::iter([Ok(head.freeze())]).chain(database);
    let pieces = pieces.map_ok(move |piece| {
        sent_bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
        Frame::data(piece)
    });
    let body = StreamBody::new(pieces);
    let request = request(remote, path, "application/octet-stream", body);
    let sent = remote.local.snapshots.send(&url, request).await;
    let outcome = match sent {
        Ok(response) if response.status() == StatusCode::NO_CONTENT => return Ok(()),
        Ok(response) => PeerError::read(response).await,
        Err(error) => error.into(),
    };
    remote.failed(&url, &outcome);
    Err(outcome)
}
