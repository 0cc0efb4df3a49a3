//! Receives snapshots from the leader.
//!
//! The sender and the index are checked before anything is written to disk. The sender gets its response once raft has
//! accepted the snapshot, so that the entries it sends next fit. `state` describes how the snapshot is installed.

use std::io;
use std::path::Path;
use std::time::Instant;

use bytes::Bytes;
use futures_util::StreamExt;
use tokio::sync::{mpsc, oneshot};

use crate::node::handle::NodeHandle;
use crate::peer::{SnapshotBody, SnapshotRefused};
use etcd_base::disk::{Access, Disk, RealDisk};
use etcd_base::pb::raftpb::Message;
use etcd_base::types::BoxError;
use etcd_platform::metrics;
use etcd_storage::bbolt;

/// Name of the file being received, in `member/snap`. etcd also removes files with this prefix.
const FILE: &str = "tmp-received";
/// Maximum number of pieces waiting to be written.
const PIECES_MAX: usize = 4;

/// A snapshot offered to this member.
pub(crate) struct Incoming {
    pub(crate) message: Message,
    pub(crate) database: SnapshotBody,
    pub(crate) reply: oneshot::Sender<Result<(), SnapshotRefused>>,
}

/// Receives one snapshot after the other.
pub(crate) async fn run(node: NodeHandle, mut incoming: mpsc::Receiver<Incoming>) {
    while let Some(snapshot) = incoming.recv().await {
        let taken = receive(&node, snapshot.message, snapshot.database).await;
        let _ = snapshot.reply.send(taken);
    }
}

pub(crate) async fn receive(
    node: &NodeHandle,
    message: Message,
    mut database: SnapshotBody,
) -> Result<(), SnapshotRefused> {
    let status = node.status();
    if message.from != status.leader {
        let reason = "the sender is not the leader that this member follows";
        return Err(SnapshotRefused::Rejected(reason.to_owned()));
    }
    if message.get_snapshot().get_metadata().index <= status.commit_index {
        // The leader learns from the next append how far this member is.
        return Ok(());
    }
    let path = node.shared.settings.member_dir.join("snap").join(FILE);
    let (sender, pieces) = mpsc::channel(PIECES_MAX);
    let node = node.clone();
    let taking = tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        let database = save(&path, pieces)?;
        node.take_snapshot(message, &database)?;
        let saved = &metrics::global().snap_db_save;
        saved.observe_duration(began.elapsed());
        Ok::<_, BoxError>(())
    });
    loop {
        let piece = match database.next().await {
            Some(Ok(piece)) if piece.is_empty() => continue,
            piece => piece,
        };
        // An empty piece marks the end of the file. A closed channel does not: this task may be cancelled.
        let is_last = !matches!(piece, Some(Ok(_)));
        let piece = piece.unwrap_or_else(|| Ok(Bytes::new()));
        if sender.send(piece).await.is_err() || is_last {
            break;
        }
    }
    let taken = taking.await.unwrap_or_else(|error| Err(error.into()));
    taken.map_err(|error| SnapshotRefused::NotSaved(error.to_string()))
}

/// Writes the file and opens it. Its name is removed at once, so that its space is freed when it is closed.
fn save(path: &Path, mut pieces: mpsc::Receiver<io::Result<Bytes>>) -> io::Result<bbolt::File> {
    let file = RealDisk.open(path, Access::Replace)?;
    let mut receive = || {
        let mut offset = 0;
        loop {
            let piece = pieces.blocking_recv();
            let piece = piece.unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()))?;
            if piece.is_empty() {
                return bbolt::File::open(&RealDisk, path).map_err(io::Error::other);
            }
            file.write_at(&piece, offset)?;
            offset += piece.len() as u64;
        }
    };
    let received = receive();
    RealDisk.remove_file(path)?;
    received
}
