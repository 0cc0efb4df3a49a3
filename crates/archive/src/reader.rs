//! Reads a timeline's log in order, prefetching on a separate thread, and verifies that each file
//! continues the previous one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::file_error::{Defect, FileError};
use super::log_file::DecodedLog;
use super::name::{LogName, SnapshotName};
use super::position::Digest;
use super::storage::{Storage, StorageError};
use super::timeline::Timeline;

/// Maximum concurrent requests: a store has high latency, but serves many requests in parallel.
const REQUESTS_MAX: usize = 8;
/// Maximum number of prefetched, decoded files.
const DECODED_MAX: usize = 2;

/// The next piece of a log.
#[derive(Debug)]
pub(super) enum LogReadResult {
    /// A file, without the entries that came before.
    Log(DecodedLog),
    /// A file that is skipped. Another archiver's file may have the same entries.
    Lost(Arc<FileError>),
    /// A file with the next entry could not be fetched, or its key is missing. Nothing follows.
    Unavailable(Arc<FileError>),
    /// No usable file has the next entry. Nothing follows.
    End,
}

/// Reads the log after a snapshot, to its end or to the first gap.
pub(super) fn read(
    storage: Arc<dyn Storage>,
    timeline: Timeline,
    after: &SnapshotName,
) -> std::io::Result<Receiver<LogReadResult>> {
    let (sender, pieces) = sync_channel(DECODED_MAX);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let reading = Reading {
        storage,
        path: timeline.path_after(after.index).into(),
        timeline,
        requested: VecDeque::new(),
        index: after.index,
        digest: after.proof.map(|(digest, _)| digest),
        term: 0,
        floor: 0,
        unfetched: Vec::new(),
    };
    let thread = std::thread::Builder::new().name("archive".to_owned());
    thread
        .spawn(move || runtime.block_on(reading.run(&sender)))
        .map_err(etcd_base::threads::cannot_start)?;
    Ok(pieces)
}

struct Reading {
    storage: Arc<dyn Storage>,
    timeline: Timeline,
    /// Files that are yet to be requested.
    path: VecDeque<LogName>,
    requested: VecDeque<(LogName, JoinHandle<Result<Bytes, StorageError>>)>,
    /// The last entry that was passed on, and what is known of it.
    index: u64,
    digest: Option<Digest>,
    term: u64,
    floor: i64,
    /// The last entry of each skipped file that may be intact, and its error. The log does not end
    /// before that entry.
    unfetched: Vec<(u64, Arc<FileError>)>,
}

impl Reading {
    /// Runs until the end, or until the receiver is dropped.
    async fn run(mut self, pieces: &SyncSender<LogReadResult>) {
        loop {
            self.request();
            let Some((name, content)) = self.requested.pop_front() else {
                let needed = self.unfetched.iter().find(|(last, _)| *last > self.index);
                let _ = pieces.send(match needed {
                    Some((_, error)) => LogReadResult::Unavailable(error.clone()),
                    None => LogReadResult::End,
                });
                return;
            };
            let content = content.await;
            let content = content
                .map_err(|error| StorageError::Unavailable(std::io::Error::other(error).into()));
            let content = content
                .flatten()
                .map_err(|error| FileError::of(&name, error));
            let log = content.and_then(|content| DecodedLog::decode(name, &content, self.floor));
            let piece = match log.and_then(|log| self.join(log)) {
                Ok(log) => LogReadResult::Log(log),
                Err(error @ FileError::Lost { .. }) => {
                    self.skip(name);
                    LogReadResult::Lost(Arc::new(error))
                }
                Err(error @ FileError::MissingKey { .. }) => {
                    let _ = pieces.send(LogReadResult::Unavailable(Arc::new(error)));
                    return;
                }
                Err(unavailable) => {
                    let error = Arc::new(unavailable);
                    self.skip(name);
                    self.unfetched.push((name.last_index, error.clone()));
                    if self.path.is_empty() {
                        continue;
                    }
                    LogReadResult::Lost(error)
                }
            };
            if pieces.send(piece).is_err() {
                return;
            }
        }
    }

    /// Continues with the other files that have the next entry.
    fn skip(&mut self, name: LogName) {
        self.timeline.logs.retain(|log| *log != name);
        self.requested.clear();
        self.path = self.timeline.path_after(self.index).into();
    }

    /// Moves to the end of a file, unless it is of another history.
    fn join(&mut self, mut log: DecodedLog) -> Result<DecodedLog, FileError> {
        let (before, after) = log.split_after(self.index);
        let theirs = log.digest_at(self.index, None);
        let differs = self.digest.zip(theirs).is_some_and(|(a, b)| a != b);
        // All that format 1 can show where files do not overlap.
        let goes_back = after
            .first()
            .is_some_and(|next| next.entry.term < self.term);
        if differs || goes_back {
            return Err(FileError::lost(
                &log.name,
                Defect::DoesNotContinue(self.index),
            ));
        }
        let known = self.digest.filter(|_| before.is_empty());
        let skipped = before.len();
        self.index = log.name.last_index;
        self.digest = log.digest_at(self.index, known);
        if let Some(last) = log.entries.last() {
            self.term = last.entry.term;
            self.floor = last.time.earliest;
        }
        log.entries.drain(..skipped);
        Ok(log)
    }

    fn request(&mut self) {
        while self.requested.len() < REQUESTS_MAX
            && let Some(log) = self.path.pop_front()
        {
            let storage = self.storage.clone();
            let content = async move { storage.get(&log.to_string()).await };
            self.requested.push_back((log, tokio::spawn(content)));
        }
    }
}
