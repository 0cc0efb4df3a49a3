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
    /// For users who may not read all keys: hides the location where all of them are stored, and
    /// errors, which may name it.
    pub fn conceal_error(&mut self) {
        let verification_error = self.details.as_mut().map(|details| {
            details.location.clear();
            &mut details.verification_error
        });
        for error in verification_error.into_iter().chain([&mut self.error]) {
            if !error.is_empty() {
                *error = "(the error is only shown to users who may read all keys)".to_owned();
            }
        }
    }

    /// A continuous archiver reports every 5 s.
    pub const SILENCE_MILLISECONDS_MAX: u64 = 30 * 1000;

    /// Whether its reports keep coming. Snapshots are hourly.
    pub fn is_running(&self) -> bool {
        let silence_max = if self.is_snapshot_only {
            2 * 3600 * 1000
        } else {
            Self::SILENCE_MILLISECONDS_MAX
        };
        self.version > 0 && !self.is_forgotten && self.report_age_milliseconds <= silence_max
    }

    /// The keys of its new files, then those of another archiver on the same host that encrypts.
    /// Empty: none, or not reported.
    pub fn key_sets(&self) -> impl Iterator<Item = &str> {
        self.details.iter().flat_map(|it| it.keys.split(' '))
    }

    /// Whether it reports this location, or none.
    pub fn may_be_at(&self, location: &str) -> bool {
        let own = self
            .details
            .as_ref()
            .map(|it| it.location.trim_end_matches('/'));
        own.is_none_or(|own| own == location.trim_end_matches('/'))
    }

    /// `None`: unknown.
    pub fn is_encrypted(&self) -> Option<bool> {
        let stated = self.details.as_ref().map(|it| it.is_encrypted);
        stated.or(self.is_recovery_key_unverified.then_some(true))
    }

    pub fn verification_age_milliseconds(&self) -> Option<u64> {
        self.details.as_ref()?.verification_age_milliseconds
    }

    /// Why the last verification failed, if it did.
    pub fn verification_error(&self) -> Option<&str> {
        Some(&*self.details.as_ref()?.verification_error).filter(|it| !it.is_empty())
    }
}
