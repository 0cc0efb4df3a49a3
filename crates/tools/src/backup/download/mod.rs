//! Receives a snapshot of one member into a file.
//!
//! The file appears under its final name only once it is complete, verified and synced to disk.
//! Connecting has a timeout; the transfer has none, but must make progress.

mod destination;
mod writer;

use self::destination::{Destination, DestinationError};
use self::writer::{ChecksumError, DownloadWriter, QUEUED_CHUNKS};
use crate::progress;
use bytes::Bytes;
use etcd_base::go::{GoDuration, HumanBytes, os_error_text};
use etcd_base::pb::etcdserverpb::SnapshotResponse;
use etcd_base::types::BoxError;
use etcd_client::{Client, ClientConfig, Deadline, Error, within};
use etcd_platform::logging::{Line, Logger};
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

/// Longest time without a message from the server, which may first have to write a checkpoint of
/// gigabytes.
const STALL_MAX: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, thiserror::Error)]
pub(crate) enum DownloadError {
    #[error("snapshot must be requested to one selected node, not multiple [{}]", .0.join(" "))]
    SeveralEndpoints(Vec<String>),
    #[error(transparent)]
    Client(#[from] Error),
    #[error(
        "the server sent nothing for {} minutes: see its log, then try again",
        STALL_MAX.as_secs() / 60
    )]
    Stalled,
    /// The caller has no room for a snapshot of this size.
    #[error(transparent)]
    NotAdmitted(BoxError),
    #[error(transparent)]
    Destination(#[from] DestinationError),
    #[error("{}", os_error_text(.0))]
    Write(std::io::Error),
    /// The transfer had begun.
    #[error("could not write snapshot: {0}")]
    Broken(Box<Self>),
    #[error(transparent)]
    Checksum(#[from] ChecksumError),
}

pub(crate) struct Saved {
    /// Whether the snapshot itself went to standard output.
    pub(crate) is_stdout: bool,
    /// The storage version of the server, if it reports one.
    pub(crate) version: String,
    /// When its first bytes arrived.
    pub(super) began: tokio::time::Instant,
}

/// Saves a snapshot of the only endpoint.
pub(crate) async fn download(
    config: ClientConfig,
    deadline: Deadline,
    path: impl AsRef<Path>,
) -> Result<Saved, DownloadError> {
    if config.endpoints.len() != 1 {
        return Err(DownloadError::SeveralEndpoints(config.endpoints));
    }
    let client = Client::connect(config).await?;
    download_with(&client, deadline, path.as_ref(), |_| Ok(())).await
}

/// Saves a snapshot through a client that has one endpoint. `admit` gets its size before anything
/// is written.
pub(super) async fn download_with(
    client: &Client,
    deadline: Deadline,
    path: &Path,
    admit: impl FnOnce(u64) -> Result<(), BoxError>,
) -> Result<Saved, DownloadError> {
    let endpoint = client.endpoints().join(" ");
    let (destination, file) = Destination::open(path)?;
    let log = Logger::json();
    let is_stdout = match &destination {
        Destination::File { path, part, .. } => {
            if path.is_symlink() {
                let line = Line::warn("replacing a symbolic link; its target is not changed");
                log.log(line.display("path", path.display()));
            }
            log.log(Line::info("created temporary db file").display("path", part.display()));
            false
        }
        Destination::Descriptor => false,
        Destination::Stream { is_stdout } => *is_stdout,
    };
    if deadline.is_none() {
        client.connected().await?;
    }
    let start = Instant::now();
    let (mut stream, first) = open(client, deadline).await?;
    let began = tokio::time::Instant::now();
    let bytes = (first.remaining_bytes).saturating_add(first.blob.len() as u64);
    admit(bytes).map_err(DownloadError::NotAdmitted)?;
    destination.begin(&file)?;
    log.log(Line::info("fetching snapshot").with("endpoint", endpoint.as_str()));
    let version = first.version.clone();
    let copied = copy(client, &mut stream, first, file, deadline).await;
    let writer = copied.map_err(|cause| DownloadError::Broken(cause.into()))?;
    let (file, size) = writer.verified()?;
    destination.finish(&file)?;
    let line = Line::info("fetched snapshot")
        .with("endpoint", endpoint)
        .display("size", HumanBytes(size))
        .display("took", GoDuration::from(start.elapsed()))
        .with("etcd-version", version.as_str());
    log.log(line);
    log.log(Line::info("saved").display("path", path.display()));
    Ok(Saved {
        is_stdout,
        version,
        began,
    })
}

/// Opens the stream and receives the first message.
async fn open(
    client: &Client,
    deadline: Deadline,
) -> Result<(Streaming<SnapshotResponse>, SnapshotResponse), DownloadError> {
    let opened = step(None, client.snapshot(deadline)).await?;
    if let Err(status) = &opened
        && status.code() == Code::DeadlineExceeded
    {
        // No connection was established in time.
        let line = Line::error("streamer failed to create ClientStream");
        client
            .logger()
            .log(line.display("error", Error::rpc(status)));
        return Err(Error::DeadlineExceeded.into());
    }
    let line = Line::info("opened snapshot stream; downloading");
    client.logger().log(line);
    let first = async {
        let mut stream = opened?;
        let first = stream.message().await?;
        let first = first.ok_or_else(|| Status::unknown("EOF"))?;
        Ok::<_, Status>((stream, first))
    };
    step(deadline, first).await?.map_err(|status| {
        log_broken(client, &status);
        Error::rpc(&status).into()
    })
}

async fn copy(
    client: &Client,
    stream: &mut Streaming<SnapshotResponse>,
    first: SnapshotResponse,
    file: File,
    deadline: Deadline,
) -> Result<DownloadWriter, DownloadError> {
    // `remaining_bytes` does not include the chunk it comes with.
    let bar = progress::bytes(first.remaining_bytes + first.blob.len() as u64);
    let (chunks, queue) = mpsc::channel::<Bytes>(QUEUED_CHUNKS);
    // A slow reader of a pipe must not keep this thread from responding to the server's pings.
    let writer = tokio::task::spawn_blocking(|| DownloadWriter::drain(queue, file));
    let mut next = Some(first);
    while let Some(chunk) = next {
        bar.add(chunk.blob.len() as u64);
        if chunks.send(chunk.blob).await.is_err() {
            // The writer has failed, and reports why.
            break;
        }
        next = step(deadline, stream.message()).await?.map_err(|status| {
            log_broken(client, &status);
            Error::from_status(&status, false)
        })?;
    }
    drop(chunks);
    let writer = writer.await.unwrap_or_else(|panic| Err(panic.into()));
    let writer = writer.map_err(DownloadError::Write)?;
    drop(bar);
    let line = Line::info("completed snapshot read; closing");
    client.logger().log(line);
    Ok(writer)
}

/// Waits for the server's next step. However long the whole snapshot takes, each step must come at
/// some point.
async fn step<T>(deadline: Deadline, work: impl Future<Output = T>) -> Result<T, DownloadError> {
    let work = tokio::time::timeout(STALL_MAX, work);
    let done = within(deadline, work).await?;
    done.map_err(|_| DownloadError::Stalled)
}

fn log_broken(client: &Client, status: &Status) {
    let line = Line::warn("failed to receive from snapshot stream; closing");
    client
        .logger()
        .log(line.display("error", Error::rpc(status)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_transfer_times_out_only_when_it_stalls() {
        for _ in 0..100 {
            let minute = tokio::time::sleep(Duration::from_secs(60));
            step(None, minute).await.unwrap();
        }
        let stalled = step(None, std::future::pending::<()>()).await;
        let text = "the server sent nothing for 5 minutes: see its log, then try again";
        assert_eq!(stalled.unwrap_err().to_string(), text);
        let soon = Some(tokio::time::Instant::now() + Duration::from_secs(1));
        let expired = step(soon, std::future::pending::<()>()).await;
        assert_eq!(
            expired.unwrap_err().to_string(),
            "context deadline exceeded"
        );
    }
}
