//! Sends snapshots: a message followed by a database.
//!
//! The response comes only after the import, so a transfer has no deadline: it fails when neither
//! the bytes sent nor the progress in the member's probe responses grow. Raft learns the outcome
//! exactly once, even if the task is cancelled.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use futures_util::{Stream, StreamExt, TryStreamExt};
use http::StatusCode;
use http_body::Frame;
use http_body_util::StreamBody;

use super::codec;
use super::handshake::{PeerError, RESPONSE_BYTES_MAX, SNAPSHOT_BYTES, SNAPSHOT_PROGRESS};
use super::post::request;
use super::probe;
use super::remote::Remote;
use super::transfer::Transfer;
use etcd_base::go::HumanBytes;
use etcd_core::raft::eraftpb::Message;
use etcd_platform::metrics::{self, GaugeGuard};
use etcd_platform::net::Url;

pub(super) const PATH: &str = "/raft/snapshot";
/// For the native format. etcd must never be sent that: it would install it without a check.
pub(super) const NATIVE_PATH: &str = "/raft/snapshot/native";
/// A transfer fails after this time in which the member neither takes data nor reports progress
/// with its import.
const SNAPSHOT_STALL_MAX: Duration = Duration::from_secs(300);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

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

/// Reports the outcome of a transfer to raft in any case, which sends nothing else to this member
/// until then.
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
    bytes: u64,
    database: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) {
    // Created here because the task may be dropped before it runs.
    let outcome = DeliveryReport {
        remote: remote.clone(),
        is_delivered: false,
    };
    remote.spawn(async move {
        let mut outcome = outcome;
        outcome.is_delivered = transfer(&outcome.remote, path, &message, bytes, database).await;
    });
}

async fn transfer(
    remote: &Remote,
    path: &'static str,
    message: &Message,
    expected_bytes: u64,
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
    let transfer = Arc::new(Transfer::begin(Some(expected_bytes)));
    *remote.outgoing_snapshot.lock() = Arc::downgrade(&transfer);
    let outcome = post(remote, path, message, expected_bytes, database, &transfer).await;
    let bytes = transfer.bytes();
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
    expected_bytes: u64,
    database: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    transfer: &Arc<Transfer>,
) -> Result<(), PeerError> {
    let url = remote.url();
    let mut head = BytesMut::new();
    codec::encode(message, &mut head);
    let pieces = stream::iter([Ok(head.freeze())]).chain(database);
    let body = StreamBody::new(transfer.count(pieces).map_ok(Frame::data));
    let mut request = request(remote, path, "application/octet-stream", body);
    request
        .headers_mut()
        .insert(SNAPSHOT_BYTES, expected_bytes.into());
    let responded = async {
        let response = remote.local.snapshots.send(&url, request).await?;
        match response.status() {
            StatusCode::NO_CONTENT => Ok(()),
            _ => Err(PeerError::read(response, remote.local.settings.cluster_id).await),
        }
    };
    let outcome = tokio::select! {
        outcome = responded => outcome,
        error = stall(|| transfer.bytes(), || reported_progress(remote, &url)) => Err(error.into()),
    };
    outcome.inspect_err(|failure| remote.failed(&url, failure))
}

/// `None` from upstream etcd.
pub(super) async fn reported_progress(remote: &Remote, url: &Url) -> Option<u64> {
    let response = remote.local.posts.get(url, probe::PATH, RESPONSE_BYTES_MAX);
    let response = tokio::time::timeout(PROGRESS_INTERVAL, response)
        .await
        .ok()?
        .ok()?;
    response
        .headers()
        .get(SNAPSHOT_PROGRESS)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

/// Ends once neither number has grown for [`SNAPSHOT_STALL_MAX`].
async fn stall<F: Future<Output = Option<u64>>>(
    sent_bytes: impl Fn() -> u64,
    reported: impl Fn() -> F,
) -> io::Error {
    let (mut seen, mut since) = ((0, None), tokio::time::Instant::now());
    while since.elapsed() < SNAPSHOT_STALL_MAX {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let now = (sent_bytes(), reported().await.max(seen.1));
        if now != seen {
            (seen, since) = (now, tokio::time::Instant::now());
        }
    }
    let text = "the member makes no progress with the snapshot: see its log, and check its disk";
    io::Error::new(io::ErrorKind::TimedOut, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_transfer_only_times_out_without_progress() {
        for (sending, importing, timeout) in [(0, 0, 300), (1000, 0, 1300), (1000, 5000, 5300)] {
            let began = tokio::time::Instant::now();
            let seconds = || began.elapsed().as_secs();
            // Every other probe fails.
            let reported = || async move {
                (importing > 0 && seconds() % 20 == 0).then(|| seconds().min(importing))
            };
            stall(|| seconds().min(sending), reported).await;
            assert_eq!(seconds(), timeout);
        }
    }
}
