//! Reads log files in order, on a thread of its own and ahead of their user.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::catalog::Chain;
use super::log_file::{ArchivedEntry, entries, unpack};
use super::name::LogName;
use super::place::Place;
use crate::pb::archivepb::KnownHash;

/// Files requested at once: a network file system may take long to answer, but answers many requests together.
const REQUESTS_MAX: usize = 8;
/// Files that wait, decoded, until they are used.
const DECODED_MAX: usize = 2;

/// The next piece of a log.
#[derive(Debug)]
pub enum Piece {
    /// Entries that follow those before, and hashes that the cluster had in that time.
    Entries(Vec<ArchivedEntry>, Vec<KnownHash>),
    /// A file that cannot be used, with the reason.
    Unusable(String),
    /// No usable file has the next entry.
    End {
        next_index: u64,
        /// Whether there are later ones.
        is_gap: bool,
    },
}

/// Reads the log from an entry on, to its end or to the first gap.
pub fn read(place: Place, chain: Chain, next_index: u64) -> std::io::Result<Receiver<Piece>> {
    let (sender, pieces) = sync_channel(DECODED_MAX);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let thread = std::thread::Builder::new().name("archive".to_owned());
    thread.spawn(move || {
        let reading = Reading {
            place,
            chain,
            next_index,
            requested: VecDeque::new(),
            unusable: Vec::new(),
        };
        runtime.block_on(reading.run(&sender));
    })?;
    Ok(pieces)
}

struct Reading {
    place: Place,
    chain: Chain,
    next_index: u64,
    /// Files on their way, each with the entry after the one before.
    requested: VecDeque<(LogName, JoinHandle<Result<Bytes, String>>)>,
    unusable: Vec<LogName>,
}

impl Reading {
    /// Runs until the end, or until nobody listens any more.
    async fn run(mut self, pieces: &SyncSender<Piece>) {
        loop {
            self.request();
            let Some((log, content)) = self.requested.pop_front() else {
                let is_gap = |log: &LogName| log.first_index > self.next_index;
                let _ = pieces.send(Piece::End {
                    next_index: self.next_index,
                    is_gap: self.chain.logs.iter().any(is_gap),
                });
                return;
            };
            let content = content.await.unwrap_or_else(|error| Err(error.to_string()));
            let decoded = content.and_then(|content| {
                let file = unpack(&log, &content)?;
                Ok((entries(&file)?, file.hashes))
            });
            let piece = match decoded {
                Ok((mut entries, hashes)) => {
                    entries.retain(|archived| archived.entry.index >= self.next_index);
                    self.next_index = log.last_index + 1;
                    Piece::Entries(entries, hashes)
                }
                Err(why) => {
                    // Another archiver may have written the same entries.
                    self.unusable.push(log);
                    self.requested.clear();
                    Piece::Unusable(format!("{log}: {why}"))
                }
            };
            if pieces.send(piece).is_err() {
                return;
            }
        }
    }

    fn request(&mut self) {
        while self.requested.len() < REQUESTS_MAX {
            let last = self.requested.back();
            let next_index = last.map_or(self.next_index, |(log, _)| log.last_index + 1);
            let mut logs = self.chain.logs_with(next_index).into_iter();
            let Some(log) = logs.find(|log| !self.unusable.contains(log)) else {
                return;
            };
            let place = self.place.clone();
            let content = async move { place.get(&log.to_string()).await };
            self.requested.push_back((log, tokio::spawn(content)));
        }
    }
}
