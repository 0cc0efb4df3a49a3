//! Reads all of the database and the log, at a limited share of one thread's time.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::node::error::Diagnosis;
use crate::node::observer::Observer;
use crate::node::repair::state::{RepairKind, RepairTracker};
use crate::node::storage::Storage;
use etcd_base::disk::RealDisk;
use etcd_base::types::BoxError;
use etcd_storage::store::{Store, StoreError, TreeScrub, database_path};
use etcd_storage::wal::CorruptSegment;

/// How long a view of a small database is kept: the file grows meanwhile.
const VIEW_MAX: Duration = Duration::from_secs(2);
/// Each view costs a checkpoint, so it is kept that much longer for each part of this size.
const VIEW_SCALE_BYTES: i64 = 1 << 30;

/// The pause after a step, as a multiple of its duration: in the background, and while a client
/// waits.
const BACKGROUND_PAUSES: u32 = 19;
const AWAITED_PAUSES: u32 = 1;

#[derive(Clone, Copy)]
struct Throttle<'a>(&'a RepairTracker);

impl Throttle<'_> {
    /// Runs a step on a blocking thread, and pauses.
    async fn step<S: Send + 'static, R: Send + 'static>(
        self,
        mut state: S,
        step: impl FnOnce(&mut S) -> R + Send + 'static,
    ) -> Result<(S, R), BoxError> {
        let (result, state, took) = tokio::task::spawn_blocking(move || {
            let began = Instant::now();
            (step(&mut state), state, began.elapsed())
        })
        .await?;
        let pauses = match self.0.waiting.load(Ordering::Relaxed) {
            0 => BACKGROUND_PAUSES,
            _ => AWAITED_PAUSES,
        };
        tokio::time::sleep(VIEW_MAX.min(took * pauses)).await;
        Ok((state, result))
    }
}

pub(super) struct Scrubber {
    pub(super) observer: Arc<Observer>,
    pub(super) storage: Arc<Storage>,
    pub(super) tracker: Arc<RepairTracker>,
    pub(super) member_dir: PathBuf,
    /// Whether corrupt blocks are rewritten from the page cache.
    pub(super) may_rewrite: bool,
}

impl Scrubber {
    /// Returns the number of bytes verified, and any corruption outside of values.
    pub(super) async fn database(&self) -> Result<(u64, Option<Diagnosis>), BoxError> {
        let member_dir = self.member_dir.clone();
        // Without its directory, a file system may have been unmounted.
        let is_deleted =
            move || member_dir.join("snap").is_dir() && !Store::exists(&RealDisk, &member_dir);
        if tokio::task::spawn_blocking(is_deleted).await? {
            let path = database_path(&self.member_dir);
            let cause = format!("{} has been deleted", path.display());
            return Ok((0, Some(Diagnosis::new(cause.clone(), cause))));
        }
        let corrupt_block = self.blocks().await?;
        let mut scrub = TreeScrub::default();
        let mut failures = 0;
        loop {
            let mut outcome = Ok(false);
            match self.storage.scrub_view().await? {
                Err(error) => outcome = Err(error),
                Ok(view) => {
                    let scale = 1 + self.observer.view().size_bytes / VIEW_SCALE_BYTES;
                    let deadline = Instant::now() + VIEW_MAX * scale as u32;
                    while matches!(outcome, Ok(false))
                        && Instant::now() < deadline
                        && let Some(view) = view.get()
                    {
                        (scrub, outcome) = Throttle(&self.tracker)
                            .step(scrub, move |scrub| scrub.step(&view))
                            .await?;
                        failures *= u32::from(outcome.is_err());
                    }
                }
            }
            match outcome {
                Ok(false) => {}
                Ok(true) => return Ok((scrub.bytes, corrupt_block.map(without_data))),
                // It may have read checksums while a checkpoint wrote them.
                Err(StoreError::Damaged { .. }) if failures == 0 => failures += 1,
                Err(error @ StoreError::Damaged { .. }) => {
                    return Ok((scrub.bytes, Some(error.into())));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the corruption that remains.
    async fn blocks(&self) -> Result<Option<StoreError>, BoxError> {
        let mut generation = self.observer.checkpoint_status.generation();
        let mut scrub = self
            .storage
            .with_store(|store| store.scrub_blocks())
            .await??;
        loop {
            // A replaced file only frees its space once it is closed.
            let current = self.observer.checkpoint_status.generation();
            if std::mem::replace(&mut generation, current) != current {
                scrub = self
                    .storage
                    .with_store(|store| store.scrub_blocks())
                    .await??;
            }
            let (is_suspect, rewritten);
            (scrub, is_suspect) = Throttle(&self.tracker)
                .step(scrub, |scrub| scrub.step())
                .await?;
            match is_suspect? {
                None => {
                    let mut unreadable = self.tracker.unreadable_blocks.lock();
                    unreadable.scrubbed(scrub.has_unreadable_blocks(), Instant::now());
                    return Ok(scrub.corruption());
                }
                Some(true) if self.may_rewrite => {}
                Some(_) => continue,
            }
            (rewritten, scrub) = self
                .storage
                .with_store(|store| (scrub.rewrite(store), scrub))
                .await?;
            if let count @ 1.. = rewritten? {
                let details = format!("rewrote {count} blocks of the database from the page cache");
                self.tracker.repaired(RepairKind::Block, &details);
            }
        }
    }

    /// Returns the number of bytes verified, and the first corrupt segment.
    pub(super) async fn log(&self) -> Result<(u64, Option<CorruptSegment>), BoxError> {
        let mut suspected = None;
        loop {
            let (mut scrub, mut corrupt) = (
                self.storage.with_wal(|wal| Ok(wal.scrub())).await??,
                Ok(None),
            );
            while !scrub.is_finished() && corrupt.is_ok() {
                (scrub, corrupt) = Throttle(&self.tracker)
                    .step(scrub, |scrub| scrub.step())
                    .await?;
            }
            // A segment may have been purged in the meantime, so only corruption that is found
            // twice counts.
            let corrupt = corrupt?;
            if corrupt.is_none() || corrupt == suspected {
                return Ok((scrub.bytes, corrupt));
            }
            suspected = corrupt;
        }
    }
}

/// The diagnosis for a corrupt block in a database whose data can all be read.
fn without_data(error: StoreError) -> Diagnosis {
    let cause = error.without_remedy();
    let message =
        format!("{cause}. No data is lost: check the disk, and run etcdctl defrag for a new file");
    Diagnosis::new(cause, message)
}
