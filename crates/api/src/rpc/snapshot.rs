//! Maintenance.Snapshot: streams a database file followed by its checksum.

use std::sync::Arc;
use std::time::Instant;

use aws_lc_rs::digest;
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use tonic::Status;

use super::services::Services;
use super::status;
use etcd_base::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use etcd_http::grpc::Context;
use etcd_member::node::FrozenView;
use etcd_platform::logging::{GoDuration, HumanBytes};
use etcd_platform::metrics::{self, Gauge, GaugeGuard};
use etcd_storage::store::Snapshot;

/// Size of the chunks in which the file is sent.
const PIECE_BYTES: usize = 32 * 1024;

type StreamItem = Result<SnapshotResponse, Status>;

impl Services {
    pub(super) async fn snapshot(
        self: &Arc<Self>,
        context: &Context,
        _: SnapshotRequest,
    ) -> Result<impl Stream<Item = StreamItem> + Send + use<>, Status> {
        self.check_stream(context, true)?;
        self.caller(context).await?;
        let read = self.node.begin_streamed_read(&context.meter).await?;
        let view = self.node.storage.freeze(context.remote).await?;
        let mut sending = Sending {
            view,
            snapshot: Snapshot::default(),
            version: self.storage_version(),
            rest: BytesMut::new(),
            total_bytes: None,
            remaining_bytes: 0,
            digest: digest::Context::new(&digest::SHA256),
            began: Instant::now(),
            over: false,
            _open: GaugeGuard::begin(&metrics::global().open_read_transactions),
        };
        let responses = read.results(move || sending.step());
        Ok(responses.flat_map(|responses| {
            let responses = responses.unwrap_or_else(|error| vec![Err(error.into())]);
            futures_util::stream::iter(responses)
        }))
    }
}

/// A snapshot being sent.
struct Sending {
    view: Arc<FrozenView>,
    snapshot: Snapshot,
    version: String,
    /// Data not yet part of a message.
    rest: BytesMut,
    /// Size of the file, once planned.
    total_bytes: Option<u64>,
    /// Size of the data not yet part of a message.
    remaining_bytes: u64,
    digest: digest::Context,
    began: Instant,
    over: bool,
    _open: GaugeGuard<&'static Gauge>,
}

impl Sending {
    /// The next messages, possibly none yet; `None` at the end.
    fn step(&mut self) -> Option<Vec<StreamItem>> {
        if self.over {
            return None;
        }
        let responses = self.try_step();
        Some(responses.unwrap_or_else(|error| {
            self.over = true;
            vec![Err(error)]
        }))
    }

    fn try_step(&mut self) -> Result<Vec<StreamItem>, Status> {
        let frozen = self.view.get().ok_or_else(status::snapshot_too_slow)?;
        if self.total_bytes.is_none() {
            let planned = self.snapshot.plan(&frozen);
            self.total_bytes = planned.map_err(|error| status::failed(&error))?;
            self.remaining_bytes = self.total_bytes.unwrap_or(0);
            if let Some(total_bytes) = self.total_bytes {
                tracing::info!(
                    "total-bytes" = total_bytes,
                    size = %HumanBytes(total_bytes),
                    "storage-version" = self.version,
                    "sending database snapshot to client"
                );
            }
            return Ok(Vec::new());
        }
        let written = self.snapshot.write(&frozen);
        let written = written.map_err(|error| status::failed(&error))?;
        let mut responses = Vec::with_capacity(written.len() / PIECE_BYTES + 1);
        if written.is_empty() {
            self.over = true;
            self.finish(&mut responses);
            return Ok(responses);
        }
        let mut written = Bytes::from(written);
        while self.rest.len() + written.len() >= PIECE_BYTES {
            let mut piece = written.split_to(PIECE_BYTES - self.rest.len());
            if !self.rest.is_empty() {
                self.rest.extend_from_slice(&piece);
                piece = self.rest.split().freeze();
            }
            responses.push(Ok(self.response(piece)));
        }
        self.rest.extend_from_slice(&written);
        Ok(responses)
    }

    fn response(&mut self, piece: Bytes) -> SnapshotResponse {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(piece.len() as u64);
        self.digest.update(&piece);
        self.message(piece)
    }

    fn message(&self, blob: Bytes) -> SnapshotResponse {
        SnapshotResponse {
            header: None,
            remaining_bytes: self.remaining_bytes,
            blob,
            version: self.version.clone(),
        }
    }

    /// Sends the remaining data and the checksum.
    fn finish(&mut self, responses: &mut Vec<StreamItem>) {
        let rest = self.rest.split().freeze();
        if !rest.is_empty() {
            responses.push(Ok(self.response(rest)));
        }
        let total_bytes = self.total_bytes.unwrap_or(0);
        let checksum = Bytes::copy_from_slice(self.digest.clone().finish().as_ref());
        tracing::info!(
            "total-bytes" = total_bytes,
            "checksum-size" = checksum.len(),
            "sending database sha256 checksum to client"
        );
        responses.push(Ok(self.message(checksum)));
        let took = self.began.elapsed();
        metrics::global().backend_snapshot.observe_duration(took);
        tracing::info!(
            "total-bytes" = total_bytes,
            size = %HumanBytes(total_bytes),
            took = %GoDuration::from(took),
            "storage-version" = self.version,
            "successfully sent database snapshot to client"
        );
    }
}
