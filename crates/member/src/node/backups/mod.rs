//! Backup health: what archivers have reported to any member of the cluster.
//!
//! An archiver reports to one member. Members poll each other and keep the latest report of each
//! archiver ([`BackupTable`]), so a member that is new or was down learns of an archiver that died
//! long ago. Each keeps a copy in a file (`file`).
//!
//! Deliberately absent: the raft log and the key space, where reports would fill the archive that
//! they are about, and which members of etcd share.

mod file;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::node::clock::{Clock, Timed};
use crate::node::settings::{Identity, Settings};
use etcd_base::disk::RealDisk;
pub use etcd_core::backups::{BackupTable, RejectedReport};

/// Routine reports are saved at most this often, and a failed save is retried after it.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// This member's copy of the table.
pub(crate) struct Backups {
    member_dir: PathBuf,
    current: Timed<TimedTable>,
    /// The table as last saved.
    saved: Timed<TimedTable>,
    changed: Notify,
}

/// A table, and the time on the member's clock to which its ages refer.
struct TimedTable(BackupTable, u64);

impl TimedTable {
    fn at(&mut self, now: u64) -> &mut BackupTable {
        self.0.age(now.saturating_sub(self.1));
        self.1 = self.1.max(now);
        &mut self.0
    }
}

impl Backups {
    /// Reads the file.
    pub(crate) fn open(settings: &Settings, identity: &Identity, clock: Clock) -> Self {
        let member_dir = settings.member_dir.clone();
        let saved = file::load(&RealDisk, &member_dir, Timestamp::now()).unwrap_or_else(|error| {
            tracing::warn!(
                path = %member_dir.join(file::NAME).display(),
                %error,
                "failed to read the state of backups; it is unknown until an archiver or another member reports it"
            );
            BackupTable::default()
        });
        let mut current = saved.clone();
        // A restore leaves no file, but one from an archive proves that the cluster had an
        // archiver.
        if identity.origin.is_some() {
            current.expect_archiver();
        }
        let now = clock.now_milliseconds();
        Self {
            member_dir,
            current: Timed::new(clock, TimedTable(current, now)),
            saved: Timed::new(clock, TimedTable(saved, now)),
            changed: Notify::new(),
        }
    }

    pub(crate) fn table(&self) -> BackupTable {
        self.current.with(|table, now| table.at(now).clone())
    }

    pub(crate) fn change<R>(&self, change: impl FnOnce(&mut BackupTable) -> R) -> R {
        let result = self.current.with(|table, now| change(table.at(now)));
        self.changed.notify_one();
        result
    }

    /// Keeps the file up to date. Nothing waits for it, and a failure does not stop the member.
    pub(crate) async fn keep_saved(&self) {
        let mut due = Instant::now();
        let mut is_failing = false;
        loop {
            let (table, now) = self.current.with(|table, now| (table.at(now).clone(), now));
            let saved = self.saved.with(|saved, _| saved.at(now).clone());
            if table.has_same_reports(&saved) {
                self.changed.notified().await;
                continue;
            }
            if Instant::now() < due && (is_failing || table.is_routine_update_of(&saved)) {
                let _ = timeout_at(due, self.changed.notified()).await;
                continue;
            }
            let (dir, copy, time) = (self.member_dir.clone(), table.clone(), Timestamp::now());
            let saving =
                tokio::task::spawn_blocking(move || file::save(&RealDisk, &dir, &copy, time));
            // The runtime is shutting down.
            let Ok(result) = saving.await else { return };
            match &result {
                Ok(()) => self.saved.with(|saved, _| *saved = TimedTable(table, now)),
                Err(_) if is_failing => {}
                Err(error) => tracing::warn!(
                    path = %self.member_dir.join(file::NAME).display(),
                    %error,
                    "failed to save the state of backups; retrying every minute"
                ),
            }
            is_failing = result.is_err();
            due = Instant::now() + SAVE_INTERVAL;
        }
    }
}
