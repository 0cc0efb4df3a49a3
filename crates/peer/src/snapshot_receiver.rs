//! Receives snapshots: a message followed by a database.

use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use futures_util::{StreamExt, TryStreamExt};
use http::StatusCode;

use super::codec::{self, Malformed, SNAPSHOT_MESSAGE_BYTES_MAX};
use super::peers::Peers;
use super::receiver::{SnapshotBody, SnapshotRejected};
use super::rejection::{Rejection, WRONG_TYPE};
use super::transfer::Transfer;
use etcd_base::go::{GoDuration, HumanBytes};
use etcd_base::types::MemberId;
use etcd_core::raft::eraftpb::{Message, MessageType};
use etcd_platform::metrics::{self, GaugeGuard};

/// Receives a snapshot. The response is sent after raft has accepted it.
pub(super) async fn receive(
    peers: &Peers,
    mut body: SnapshotBody,
    expected_bytes: Option<u64>,
) -> Result<(), Rejection> {
    let begun = Instant::now();
    let (message, first) = read_message(&mut body).await.map_err(|error| Rejection {
        status: StatusCode::BAD_REQUEST,
        response: format!("failed to decode raft message ({error})").into(),
        line: "failed to decode Raft message",
    })?;
    if message.msg_type != MessageType::MsgSnapshot as i32 {
        return Err(WRONG_TYPE);
    }
    peers.check_route(&message)?;
    let local = peers.local();
    let index = message.get_snapshot().get_metadata().index;
    let from = MemberId(message.from).to_string();
    let metrics = metrics::global();
    let _under_way = GaugeGuard::begin(metrics.snapshot_receive_inflights.with(&[&from]));
    tracing::info!(
        "local-member-id" = %local.settings.member_id,
        "remote-snapshot-sender-id" = from,
        "incoming-snapshot-index" = index,
        "receiving database snapshot"
    );
    let received = metrics.peer_received_bytes.with(&[&from]);
    let transfer = Arc::new(Transfer::begin(expected_bytes));
    let (shown, shared) = (Arc::downgrade(&transfer), local.clone());
    // Only once it is read: a snapshot that is rejected must not hide the one in progress.
    let first = stream::once(async move {
        *shared.incoming_snapshot.lock() = shown;
        Ok(first)
    });
    let database = transfer.count(first.chain(body));
    let database = database.inspect_ok(move |piece| received.add(piece.len() as u64));
    let taken = local.receiver.snapshot(message, database.boxed()).await;
    if let Err(rejected) = taken {
        metrics.snapshot_receive_failures.with(&[&from]).inc();
        let (response, line) = match rejected {
            SnapshotRejected::NotSaved(reason) => (
                format!("failed to save KV snapshot ({reason})"),
                "failed to save incoming database snapshot",
            ),
            SnapshotRejected::Rejected(reason) => (
                format!("failed to process raft message ({reason})"),
                "failed to process Raft message",
            ),
        };
        return Err(Rejection {
            status: StatusCode::INTERNAL_SERVER_ERROR,
            response: response.into(),
            line,
        });
    }
    metrics.snapshot_receive_success.with(&[&from]).inc();
    let duration = metrics.snapshot_receive.with(&[&from]);
    duration.observe_duration(begun.elapsed());
    let bytes = transfer.bytes();
    tracing::info!(
        "local-member-id" = %local.settings.member_id,
        "remote-snapshot-sender-id" = from,
        "incoming-snapshot-index" = index,
        "incoming-snapshot-size-bytes" = bytes,
        "incoming-snapshot-size" = %HumanBytes(bytes),
        "download-took" = %GoDuration::from(begun.elapsed()),
        "received and saved database snapshot"
    );
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum NoMessage {
    #[error("unexpected EOF")]
    Ended,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// Reads the message in front of a database. Also returns the first bytes of the database.
async fn read_message(body: &mut SnapshotBody) -> Result<(Message, Bytes), NoMessage> {
    let mut read = BytesMut::new();
    loop {
        let decoded = codec::decode(&mut read, SNAPSHOT_MESSAGE_BYTES_MAX);
        if let Some(message) = decoded? {
            return Ok((message, read.freeze()));
        }
        match body.next().await {
            None => return Err(NoMessage::Ended),
            Some(piece) => read.extend_from_slice(&piece?),
        }
    }
}
