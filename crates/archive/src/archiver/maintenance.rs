//! Keeps a timeline restorable: checks that the store still has it, takes snapshots, and applies
//! retention.
//!
//! * A snapshot is uploaded only after the log up to its index, so nobody can continue the log with
//!   another history from before it.
//! * The timeline counts as restorable while the log after its latest snapshot reaches the last
//!   uploaded file. Otherwise a snapshot is due.
//! * Retention works on an audit's listing, and leaves timelines with a conflict alone. A file that
//!   cannot be read for that check suspends retention, but not snapshots.

use std::cell::Cell;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::context::{ArchiverContext, SnapshotOrder};
use super::environment::ArchiverEvent;
use super::error::ArchiverError;
use super::health::{Activity, PastInstant};
use super::pruning::Pruner;
use crate::encryption::Encryption;
use crate::file_error::FileError;
use crate::headroom::require_headroom;
use crate::name::{LogName, Name, SnapshotName, TimelineId};
use crate::policy::RetentionSettings;
use crate::storage::StorageError;
use crate::timeline::{Timeline, is_from_future};

const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval between checks of the latest snapshot and log file, and between listings.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const AUDIT_INTERVAL: Duration = Duration::from_secs(300);
const SNAPSHOT_PAUSE_MIN: Duration = Duration::from_secs(10);
const SNAPSHOT_PAUSE_MAX: Duration = Duration::from_secs(600);
/// The pauses before a snapshot is tried again, which may be gigabytes.
const SNAPSHOT_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(SNAPSHOT_PAUSE_MIN)
    .with_max_delay(SNAPSHOT_PAUSE_MAX)
    .without_max_times();
/// How long a snapshot waits for the log files before it.
const LOG_WAIT_MAX: Duration = Duration::from_secs(120);
/// Time after which an audit that is still under way is reported.
const AUDIT_MAX: Duration = Duration::from_secs(300);

pub(super) struct Maintenance<'a> {
    context: &'a ArchiverContext,
    orders: mpsc::Sender<SnapshotOrder>,
    /// `None`: nothing is deleted.
    pruner: Option<Pruner<'a>>,
    /// Whether the store has refused the last snapshot.
    has_upload_failed: Cell<bool>,
    /// Whether a snapshot that is exempt from retention was requested.
    keeps_next: bool,
    /// Whether it is yet to be checked that the latest state can be restored with this archiver's
    /// keys alone.
    may_have_new_keys: bool,
    /// The last log file of the archiver that ran here before.
    inherited: Option<LogName>,
}

/// What is known about the timeline being written.
struct TimelineState {
    id: TimelineId,
    /// The snapshot from which its latest point is restored.
    base: Option<SnapshotName>,
    audit_at: Instant,
    /// An additional audit, once the first files after a reconnect or a change of clocks are in the
    /// store.
    recheck_at: Option<Instant>,
    needs_snapshot: bool,
    is_pruned: bool,
    retry_at: Instant,
    retry_pauses: ExponentialBackoff,
}

impl<'a> Maintenance<'a> {
    pub(super) fn new(
        context: &'a ArchiverContext,
        orders: mpsc::Sender<SnapshotOrder>,
        retention: Option<RetentionSettings>,
    ) -> Self {
        Self {
            context,
            orders,
            pruner: retention.map(|it| Pruner::new(context, it)),
            has_upload_failed: Cell::new(false),
            keeps_next: false,
            may_have_new_keys: true,
            inherited: context.outbox.last(),
        }
    }

    /// Runs until the archiver stops. `keep` requests a snapshot that is exempt from retention.
    pub(super) async fn run(mut self, keep: &Notify) {
        let context = self.context;
        let mut timeline = context.timeline.subscribe();
        let mut tended: Option<TimelineState> = None;
        let mut next = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = context.stop.cancelled() => return,
                () = keep.notified() => {
                    self.keeps_next = true;
                    tended.iter_mut().for_each(|it| it.retry_at = Instant::now());
                }
                _ = timeline.changed() => {}
                () = sleep_until(next) => {}
            }
            next = Instant::now() + CHECK_INTERVAL;
            let Some(id) = *timeline.borrow_and_update() else {
                continue;
            };
            tended.take_if(|it| it.id != id);
            let tended = tended.get_or_insert_with(|| TimelineState {
                id,
                base: None,
                audit_at: Instant::now(),
                recheck_at: None,
                needs_snapshot: false,
                is_pruned: false,
                retry_at: Instant::now(),
                retry_pauses: SNAPSHOT_BACKOFF.build(),
            });
            if context.wants_audit.take() {
                tended.recheck_at = Some(next);
            }
            tended.audit_at = tended
                .audit_at
                .min(tended.recheck_at.unwrap_or(tended.audit_at));
            if self.check(tended).await && self.is_snapshot_due(tended) && self.save(tended).await {
                next = Instant::now();
            }
        }
    }

    /// Returns whether the store responds, without which a snapshot would be downloaded in vain.
    async fn check(&mut self, tended: &mut TimelineState) -> bool {
        let context = self.context;
        let is_slow = async {
            sleep(AUDIT_MAX).await;
            context.health.fails(
                Activity::Auditing,
                "the archive storage is slow or unreachable",
            );
            context.stop.cancelled().await;
        };
        let checking = async {
            if tended.audit_at <= Instant::now() || !self.has_latest_files(tended).await? {
                return self.audit(tended).await;
            }
            Ok(None)
        };
        let checked = tokio::select! {
            biased;
            () = context.stop.cancelled() => return false,
            checked = checking => checked,
            () = is_slow => return false,
        };
        match &checked {
            Ok(Some(unreadable)) => context.health.fails(Activity::Auditing, unreadable),
            Ok(None) => context
                .health
                .works(Activity::Auditing, "the archive storage is reachable again"),
            Err(cause) => {
                context.health.fails(Activity::Auditing, cause);
                context
                    .environment
                    .notify(ArchiverEvent::AttemptFailed(&cause.to_string()));
            }
        }
        checked.is_ok() && *context.timeline.borrow() == Some(tended.id)
    }

    /// Notices an emptied or replaced location without a listing.
    async fn has_latest_files(&self, tended: &TimelineState) -> Result<bool, StorageError> {
        if tended.base.is_some() && self.context.health.is_restorable.get() == Some(false) {
            return Ok(false);
        }
        let log = self.context.outbox.last_sent();
        let log = log.filter(|log| log.timeline == tended.id && tended.base.is_some());
        let names = tended.base.map(Name::Snapshot).into_iter();
        for name in names.chain(log.map(Name::Log)) {
            match self.context.store.size(&name.to_string()).await {
                Ok(bytes) if name.bytes().is_none_or(|written| written == bytes) => {}
                Ok(_) | Err(StorageError::Missing(_)) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Finds out from a listing whether the latest point can be restored. Returns why a file could
    /// not be checked for conflicts.
    async fn audit(
        &mut self,
        tended: &mut TimelineState,
    ) -> Result<Option<FileError>, ArchiverError> {
        let context = self.context;
        let id = tended.id;
        let health = &context.health;
        let began = Instant::now();
        // Before the listing, which need not have later files.
        let sent = context.outbox.last_sent().filter(|log| log.timeline == id);
        let sent_index = sent.map_or(0, |log| log.last_index);
        let mut catalog = context.outbox.list().await?;
        // After the listing, so that a failed one does not use it up.
        let is_recheck = tended.recheck_at.take_if(|at| *at <= began).is_some();
        let mut checked = context.check_agreement(&mut catalog, |it| it == id).await;
        if let Some(pruner) = &mut self.pruner {
            let may_be_full = self.has_upload_failed.get() || health.is_failing(Activity::Sending);
            tended.is_pruned &= !pruner.update(&catalog, id, may_be_full).await;
        }
        if checked.is_ok() && !tended.is_pruned {
            checked = context.check_agreement(&mut catalog, |it| it != id).await;
        }
        tended.audit_at = match checked {
            Ok(()) => Instant::now() + AUDIT_INTERVAL,
            Err(_) => began,
        };
        let timeline = catalog.timeline(id);
        if let Some(index) = timeline.and_then(|timeline| timeline.conflict) {
            context.environment.notify(ArchiverEvent::Lost(&format!(
                "another cluster has written to timeline {id}, so its entries after {index} cannot be restored. Use a \
                 separate location for each cluster"
            )));
            health.is_restorable.set(Some(false));
            context
                .timeline
                .send_if_modified(|own| own.take_if(|own| *own == id).is_some());
            return Ok(None);
        }
        // Once the clocks agree, a snapshot that they dated wrongly does not count.
        let now = (!health.is_failing(Activity::Clocks)).then(|| context.environment.now());
        let base = timeline.and_then(|timeline| {
            let leads_on = |snapshot: &&SnapshotName| timeline.reach(snapshot) >= sent_index;
            let latest = timeline.snapshots.last().filter(leads_on)?;
            let mut snapshots = timeline.snapshots.iter();
            let dated = snapshots.rfind(|it| now.is_none_or(|now| !is_from_future(it, now)));
            let dated = dated.filter(leads_on);
            tended.needs_snapshot |= dated.is_none();
            Some(*dated.unwrap_or(latest))
        });
        let keys = context.encryption.as_ref().map(Encryption::keys);
        // Only once: while a rotation is in progress, two archivers would take turns forever.
        if std::mem::take(&mut self.may_have_new_keys) {
            let logs = timeline.iter().flat_map(|it| &it.logs);
            let needed = logs.filter(|log| base.is_some_and(|base| log.last_index > base.index));
            let needed = needed.chain(&self.inherited).map(|log| log.keys);
            tended.needs_snapshot |= needed.chain(base.map(|it| it.keys)).any(|it| it != keys);
        }
        // Beside an archiver with other keys, this one's must still restore the latest state alone.
        if let (Some(own), Some(base)) = (
            timeline.and_then(|it| it.restricted(|other| other == keys)),
            base,
        ) {
            let is_recent = |it: &&SnapshotName| {
                it.index >= base.index
                    || base.time.duration_since(it.time).as_secs()
                        < SNAPSHOT_INTERVAL.as_secs().cast_signed()
            };
            let latest = own.snapshots.last().filter(is_recent);
            tended.needs_snapshot |= sent.is_some_and(|it| it.keys == keys)
                && latest.is_none_or(|it| own.reach(it) < sent_index);
        }
        let is_verified = |id| catalog.verified.contains(id);
        let is_unverified = keys
            .as_ref()
            .is_some_and(|it| !it.recovery_keys().iter().any(is_verified));
        health.is_recovery_key_unverified.set(is_unverified);
        if let (true, Some(timeline), Some(now)) = (is_recheck, timeline, now) {
            // Only a new snapshot ends a period of uncertainty that reaches into the future.
            let mut doubts = timeline.doubts();
            tended.needs_snapshot |= doubts.any(|it| it.to.as_second() > now.as_second() + 60);
        }
        if base.is_none() && tended.base.is_some() {
            let cause = format!(
                "files of timeline {id} were deleted or damaged, so a new snapshot is needed"
            );
            health.fails(Activity::Snapshot, cause);
        }
        if health.sent.get().is_none() {
            let tip = timeline.and_then(Timeline::tip);
            let past = |tip: LogName| PastInstant::of(tip.time, context.environment.now());
            health.sent.set(tip.map(past));
        }
        self.set_base(tended, base);
        if checked.is_ok()
            && !std::mem::replace(&mut tended.is_pruned, true)
            && let Some(pruner) = &mut self.pruner
            && pruner.prune(&catalog, id).await
        {
            // There may be room for a snapshot now.
            tended.retry_at = Instant::now();
        }
        Ok(checked.err())
    }

    fn set_base(&self, tended: &mut TimelineState, base: Option<SnapshotName>) {
        let (environment, health) = (&self.context.environment, &self.context.health);
        if *self.context.timeline.borrow() != Some(tended.id) {
            return;
        }
        if base.is_some() && base != tended.base {
            health.works(Activity::Snapshot, "the timeline has a snapshot again");
            environment.notify(ArchiverEvent::Ready);
        }
        if base != tended.base || base.is_none() {
            let past = |base: SnapshotName| PastInstant::of(base.time, environment.now());
            health.snapshot.set(base.map(past));
        }
        health.is_restorable.set(Some(base.is_some()));
        tended.base = base;
    }

    fn is_snapshot_due(&self, tended: &TimelineState) -> bool {
        // Nothing proves that a log of format 1 has no splice.
        let has_base = tended.base.is_some_and(|base| base.proof.is_some());
        let age = self.context.health.snapshot.get().map(PastInstant::age);
        let is_recent = has_base && age.is_some_and(|age| age < SNAPSHOT_INTERVAL);
        (self.keeps_next || tended.needs_snapshot || !is_recent)
            && tended.retry_at <= Instant::now()
    }

    /// Returns whether an audit is due at once.
    async fn save(&mut self, tended: &mut TimelineState) -> bool {
        let context = self.context;
        match self.take_snapshot(tended.id, tended.base).await {
            Ok(None) => false,
            Ok(Some(name)) => {
                self.keeps_next = false;
                tended.needs_snapshot = false;
                self.set_base(tended, Some(name));
                context.environment.notify(ArchiverEvent::Saved(&name));
                tended.audit_at = Instant::now();
                tended.is_pruned = false;
                tended.retry_pauses = SNAPSHOT_BACKOFF.build();
                true
            }
            Err(_) if context.stop.is_cancelled() => false,
            Err(cause) => {
                context.health.fails(Activity::Snapshot, &cause);
                context
                    .environment
                    .notify(ArchiverEvent::AttemptFailed(&cause.to_string()));
                let pause = tended.retry_pauses.next().unwrap_or(SNAPSHOT_PAUSE_MAX);
                tended.retry_at = Instant::now() + pause;
                // A shorter retention may be waiting for this snapshot, and the snapshot for room.
                let is_first_failure = pause == SNAPSHOT_PAUSE_MIN;
                if is_first_failure {
                    tended.audit_at = Instant::now();
                }
                is_first_failure
            }
        }
    }

    /// `None`: the tailer has moved to another member or timeline.
    async fn take_snapshot(
        &self,
        id: TimelineId,
        base: Option<SnapshotName>,
    ) -> Result<Option<SnapshotName>, ArchiverError> {
        let context = self.context;
        let (order, fetched) = oneshot::channel();
        let fetching = async {
            self.orders.send(order).await.ok()?;
            fetched.await.ok()
        };
        let mut timeline = context.timeline.subscribe();
        let fetched = tokio::select! {
            biased;
            () = context.stop.cancelled() => None,
            _ = timeline.changed() => None,
            fetched = fetching => fetched,
        };
        // The local copy may lack room because the archive is on the same disk.
        if matches!(fetched, Some(Err(_))) {
            let bytes = base.and_then(|it| Name::Snapshot(it).bytes()).unwrap_or(0);
            self.has_upload_failed
                .set(require_headroom(context.environment.shared_disk().await, 2 * bytes).is_err());
        }
        let Some(local) = fetched.transpose()?.filter(|it| it.name.timeline == id) else {
            return Ok(None);
        };
        let name = SnapshotName {
            is_kept: self.keeps_next,
            ..local.name
        };
        let bytes = Name::Snapshot(name).bytes().unwrap_or(0);
        let require_room =
            async || require_headroom(context.environment.shared_disk().await, bytes);
        // Also before the wait: the log may lack room too, and meanwhile no audit can apply a
        // shorter retention.
        require_room()
            .await
            .inspect_err(|_| self.has_upload_failed.set(true))?;
        // Otherwise the log could be continued from before the snapshot, with another history.
        let sent = timeout(LOG_WAIT_MAX, context.outbox.sent_up_to(id, name.index));
        if !matches!(context.stop.run_until_cancelled(sent).await, Some(Ok(()))) {
            return Err(ArchiverError::LogNotUploaded);
        }
        let upload = async || -> Result<(), ArchiverError> {
            require_room().await?;
            let path = name.to_string();
            Ok(context
                .store
                .upload(&path, &local.path, &context.stop)
                .await?)
        };
        let uploaded = upload().await;
        self.has_upload_failed.set(uploaded.is_err());
        uploaded?;
        Ok(Some(name))
    }
}
