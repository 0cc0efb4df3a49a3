//! State shared by an archiver's tasks, which run on one thread.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::environment::{ArchiverEvent, Environment, Source};
use super::error::ArchiverError;
use super::health::Health;
use super::outbox::Outbox;
use crate::catalog::Catalog;
use crate::encryption::Encryption;
use crate::file_error::FileError;
use crate::name::{SnapshotName, TimelineId};
use crate::storage::{ScratchDirectory, Storage};

pub(super) struct ArchiverContext {
    pub(super) environment: Rc<dyn Environment>,
    /// Returns plaintext.
    pub(super) store: Arc<dyn Storage>,
    pub(super) encryption: Option<Encryption>,
    pub(super) compresses_snapshots: bool,
    pub(super) outbox: Outbox,
    pub(super) health: Rc<Health>,
    /// Where snapshots are downloaded to.
    pub(super) scratch: PathBuf,
    pub(super) stop: CancellationToken,
    /// The member that gets reports. The tailer sets it.
    pub(super) connected: RefCell<Option<Rc<dyn Source>>>,
    /// The timeline being written. The tailer sets it; maintenance clears it if another cluster
    /// writes there, too.
    pub(super) timeline: watch::Sender<Option<TimelineId>>,
    /// Set by the tailer, and cleared by maintenance. After a reconnect, another archiver may still
    /// be sending entries that were rolled back; after clocks were corrected, files may be dated
    /// wrongly.
    pub(super) wants_audit: Cell<bool>,
}

/// Asks the tailer for a snapshot that provably belongs to its timeline.
pub(super) type SnapshotOrder = oneshot::Sender<Result<LocalSnapshot, ArchiverError>>;

/// A snapshot that is yet to be uploaded.
pub(super) struct LocalSnapshot {
    pub(super) name: SnapshotName,
    pub(super) path: PathBuf,
    pub(super) _directory: ScratchDirectory,
}

impl ArchiverContext {
    pub(super) fn notice(&self, text: &str) {
        self.environment.notify(ArchiverEvent::Notice(text));
    }

    /// Checks the timelines selected by `is_checked` for conflicts.
    pub(super) async fn check_agreement(
        &self,
        catalog: &mut Catalog,
        is_checked: impl Fn(TimelineId) -> bool,
    ) -> Result<(), FileError> {
        let ids: Vec<_> = catalog.timelines.iter().map(|it| it.id).collect();
        for id in ids.into_iter().filter(|id| is_checked(*id)) {
            catalog.check_agreement(&*self.store, id).await?;
        }
        Ok(())
    }
}
