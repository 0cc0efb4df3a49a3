//! Methods of generated messages.

use super::etcdserverpb::WatchResponse;
use super::inspectpb::{Backup, Usage};

impl WatchResponse {
    /// Whether it only reports progress.
    pub fn is_progress(&self) -> bool {
        self.events.is_empty()
            && !self.canceled
            && self.compact_revision == 0
            && self.header.is_some_and(|header| header.revision != 0)
    }
}

impl Usage {
    pub fn add(&mut self, other: Self) {
        self.keys += other.keys;
        self.live_bytes += other.live_bytes;
        self.history_bytes += other.history_bytes;
        self.changes += other.changes;
    }

    pub fn subtract(&mut self, other: Self) {
        self.keys -= other.keys;
        self.live_bytes -= other.live_bytes;
        self.history_bytes -= other.history_bytes;
        self.changes -= other.changes;
    }
}

impl Backup {
    /// For users who may not read all keys: an error may name the location where all of them are stored.
    pub fn conceal_error(&mut self) {
        if !self.error.is_empty() {
            self.error = "(the error is only shown to users who may read all keys)".to_owned();
        }
    }
}
