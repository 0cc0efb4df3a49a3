//! Receives snapshots from the leader.
//!
//! The sender and the index are checked before anything is written to disk. The sender gets its
//! response once raft has accepted the snapshot, so that the entries it sends next fit. `state`
//! describes how the snapshot is installed.

use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinError;

use crate::node::error::{NodeError, StartError, failed};
use crate::node::messages::RaftInput;
use crate::node::observer::{Observer, Status};
use crate::node::queue::Sender;
use crate::node::settings::Settings;
use crate::node::snap_files;
use crate::node::startup::state::Received;
use crate::node::v2_keys::ReceivedV2Keys;
use etcd_base::disk::{Access, Disk, RealDisk, capacity, open_file, parent_of};
use etcd_base::pb::raftpb::Message;
use etcd_base::types::BoxError;
use etcd_peer::{Peers, SnapshotBody, SnapshotRejected};
use etcd_platform::logging::{HumanBytes, message_id};
use etcd_platform::metrics;
use etcd_storage::bbolt;
use etcd_storage::store::{ImportSource, Importer, STREAM_MAGIC, StreamReader, Values};

/// Name of the file being received, in `member/snap`. etcd also removes files with this prefix.
const FILE: &str = "tmp-received";
/// Maximum number of pieces waiting to be written.
const PIECES_MAX: usize = 16;
const BUFFER_BYTES: usize = 1 << 20;

/// A snapshot offered to this member.
pub(crate) struct Incoming {
    pub(crate) message: Message,
    pub(crate) database: SnapshotBody,
    pub(crate) responder: oneshot::Sender<Result<(), SnapshotRejected>>,
}

#[derive(Clone)]
pub(crate) struct SnapshotReceiver {
    pub(crate) observer: Arc<Observer>,
    pub(crate) peers: Peers,
    pub(crate) raft: Sender<RaftInput>,
    pub(crate) importer: Importer,
    pub(crate) values: Arc<Values>,
    pub(crate) v2_keys: Arc<ReceivedV2Keys>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) settings: Arc<Settings>,
}

impl SnapshotReceiver {
    /// Receives one snapshot after the other.
    pub(crate) async fn run(self, mut incoming: mpsc::Receiver<Incoming>) {
        while let Some(snapshot) = incoming.recv().await {
            let taken = self.receive(snapshot.message, snapshot.database).await;
            let _ = snapshot.responder.send(taken);
        }
    }

    pub(crate) async fn receive(
        &self,
        message: Message,
        database: SnapshotBody,
    ) -> Result<(), SnapshotRejected> {
        if !is_needed(self.observer.status(), &message)? {
            // The leader learns from the next append how far this member is.
            return Ok(());
        }
        let path = self.snap_dir().join(FILE);
        let receiver = self.clone();
        let taken = read_blocking(database, move |mut input| {
            let began = Instant::now();
            let mut magic = [0; STREAM_MAGIC.len()];
            input.read_exact(&mut magic)?;
            receiver.warn_of_space(parent_of(&path), magic == STREAM_MAGIC);
            let input = Read::chain(io::Cursor::new(magic), input);
            if magic == STREAM_MAGIC {
                receiver.take_snapshot(message, StreamReader::open(input)?)?
            } else {
                receiver.take_snapshot(message, &save(&path, input)?)?
            }
            let saved = &metrics::global().snap_db_save;
            saved.observe_duration(began.elapsed());
            Ok::<_, BoxError>(())
        });
        let taken = taken.await.unwrap_or_else(|error| Err(error.into()));
        taken.map_err(|error| SnapshotRejected::NotSaved(error.to_string()))
    }

    /// Replaces this member's state by the leader's, received as a database file with `message`.
    /// Blocks until raft has accepted it, or found that this member is not behind it.
    fn take_snapshot<'a>(
        &self,
        message: Message,
        database: impl Into<ImportSource<'a>>,
    ) -> Result<(), StartError> {
        let (input, response) = self.import_snapshot(message, database.into())?;
        // If the raft thread has ended, there is no response.
        let _ = self.raft.send(input);
        let rejected = response.blocking_recv();
        if let Some(received) = rejected.map_err(|_| failed(NodeError::Stopped))? {
            received.discard();
        }
        Ok(())
    }

    /// Returns the input for raft, and the receiver of the snapshot if raft does not need it.
    pub(crate) fn import_snapshot(
        &self,
        mut message: Message,
        database: ImportSource<'_>,
    ) -> Result<(RaftInput, oneshot::Receiver<Option<Box<Received>>>), StartError> {
        // The import would overwrite a file that the WAL may depend on.
        if self.is_installing_snapshot() {
            return Err(failed("the previous snapshot is not installed yet"));
        }
        let received = Received::import(
            &self.importer,
            database,
            message.get_snapshot(),
            &self.settings,
            &self.values,
        )?;
        self.v2_keys.follow_snapshot(message.get_snapshot());
        // Raft's configuration has no other source than the membership.
        message
            .mut_snapshot()
            .mut_metadata()
            .set_conf_state(received.conf_state());
        snap_files::write(
            &*self.disk,
            &self.snap_dir(),
            received.applied(),
            received.conf_state(),
            &received.membership(),
        );
        let (rejected, response) = oneshot::channel();
        let input = RaftInput::Snapshot {
            message: Box::new(message),
            received: Box::new(received),
            rejected,
        };
        Ok((input, response))
    }

    pub(crate) fn is_installing_snapshot(&self) -> bool {
        self.observer.raft_status.snapshot_index() > self.observer.published.applied_index()
    }

    /// The transfer continues: the size is an estimate, and the file system may compress.
    fn warn_of_space(&self, directory: &Path, is_native: bool) {
        let announced = self
            .peers
            .incoming_snapshot()
            .and_then(|it| it.expected_bytes());
        let bytes = announced.unwrap_or(self.observer.view().size_bytes.unsigned_abs());
        // A bbolt file is saved before it is imported.
        let needed = bytes.saturating_mul(if is_native { 1 } else { 2 });
        if let Ok(disk) = capacity(directory)
            && disk.total_bytes > 0
            && disk.free_bytes < needed
        {
            tracing::error!(
                message_id = message_id::DISK_FULL,
                needed = %HumanBytes(needed),
                free = %HumanBytes(disk.free_bytes),
                fix = "free space or enlarge the file system",
                "the disk has no room for the leader's snapshot"
            );
        }
    }

    fn snap_dir(&self) -> PathBuf {
        self.settings.member_dir.join("snap")
    }
}

pub(crate) fn is_needed(status: Status, message: &Message) -> Result<bool, SnapshotRejected> {
    if message.from != status.leader {
        let reason = "the sender is not the leader that this member follows";
        return Err(SnapshotRejected::Rejected(reason.to_owned()));
    }
    Ok(message.get_snapshot().get_metadata().index > status.commit_index)
}

/// Writes a bbolt file and opens it. Its name is removed at once, so that its space is freed when
/// it is closed.
fn save(path: &Path, mut input: impl Read) -> io::Result<bbolt::File> {
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, open_file(path, Access::Replace)?);
    let received = io::copy(&mut input, &mut file)
        .and_then(|_| file.flush())
        .and_then(|()| bbolt::File::open(&RealDisk, path).map_err(io::Error::other));
    RealDisk.remove_file(path)?;
    received
}

/// Runs `read` on a blocking thread, with a body as its input.
pub(crate) async fn read_blocking<R: Send + 'static>(
    mut body: impl Stream<Item = io::Result<Bytes>> + Unpin,
    read: impl FnOnce(BodyReader) -> R + Send + 'static,
) -> Result<R, JoinError> {
    let (sender, pieces) = mpsc::channel(PIECES_MAX);
    let reader = BodyReader {
        pieces,
        piece: Some(Bytes::new()),
    };
    let reading = tokio::task::spawn_blocking(move || read(reader));
    loop {
        let piece = tokio::select! {
            piece = body.next() => piece.transpose(),
            () = sender.closed() => break,
        };
        let is_last = !matches!(piece, Ok(Some(_)));
        if sender.send(piece).await.is_err() || is_last {
            break;
        }
    }
    drop(sender);
    reading.await
}

pub(crate) struct BodyReader {
    /// `None` marks the end. A closed channel does not: the sending task may have been cancelled.
    pieces: mpsc::Receiver<io::Result<Option<Bytes>>>,
    piece: Option<Bytes>,
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.as_ref().is_some_and(Bytes::is_empty) {
            let next = self.pieces.blocking_recv();
            self.piece = next.unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()))?;
        }
        let piece = self.piece.as_mut();
        piece.map_or(Ok(0), |piece| piece.reader().read(buffer))
    }
}
