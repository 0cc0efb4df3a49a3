//! Fails over between members, and archives the log of one that has a leader.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use jiff::Timestamp;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::collector::{Collector, Tip};
use super::context::{ArchiverContext, SnapshotOrder};
use super::environment::ArchiverEvent;
use super::error::{ArchiverError, MemberError};
use super::health::{Activity, PastInstant};
use super::member::Upstream;
use super::resume::{Discontinuity, Resumption};
use super::session::LogSession;
use super::snapshot_session;
use crate::catalog::Catalog;
use crate::name::TimelineId;
use etcd_base::mutation::{Mutation, is_mutated};

const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The pauses between rounds in which every endpoint has failed.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(500))
    .with_max_delay(PAUSE_MAX)
    .without_max_times();
/// A session that lasted this long was no failed attempt.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// How long a new timeline waits for the files of the old one. A full store may take none before
/// retention has run.
const DRAIN_MAX: Duration = Duration::from_secs(10);
/// Time after which a store that has not responded is reported.
const LISTING_MAX: Duration = Duration::from_secs(60);
/// How long an archiver that knows where to resume waits for the store's listing.
const OPTIONAL_LISTING_MAX: Duration = Duration::from_secs(20);
/// A timeline that gets no file for this long has no archiver.
const QUIET_MAX: Duration = Duration::from_secs(30);
/// How long a growing timeline is waited for. It may be a clone's, which never reaches the member's
/// log.
const CATCH_UP_MAX: Duration = Duration::from_secs(300);

/// A wait for another archiver, whose timeline ends before the members' logs begin.
struct CatchUp {
    began: Instant,
    /// The time in the name of its last file.
    ends: Timestamp,
    quiet_at: Instant,
}

pub(super) struct Tailer<'a> {
    context: &'a ArchiverContext,
    orders: mpsc::Receiver<SnapshotOrder>,
    /// Where this archiver's log ends, if it may be continued.
    tip: Option<Tip>,
    /// The timeline it wrote last.
    before: Option<TimelineId>,
    /// The timeline whose digest key is in the spool.
    saved_key_of: Option<TimelineId>,
    has_followed: bool,
    /// Attempts since a member's log first failed to go back far enough.
    attempts_with_gap: Option<usize>,
    catch_up: Option<CatchUp>,
}

impl<'a> Tailer<'a> {
    pub(super) async fn new(
        context: &'a ArchiverContext,
        orders: mpsc::Receiver<SnapshotOrder>,
    ) -> Self {
        let last = context.outbox.last();
        let tip = async { Tip::of(&last?, context.outbox.digest_key_of(last?).await?) };
        Self {
            context,
            orders,
            tip: tip.await,
            before: last.map(|log| log.timeline),
            saved_key_of: None,
            has_followed: false,
            attempts_with_gap: None,
            catch_up: None,
        }
    }

    pub(super) async fn run(mut self) {
        let context = self.context;
        let endpoints = context.environment.endpoints().max(1);
        let mut pauses = BACKOFF.build();
        let mut failures = 0;
        for endpoint in (0..endpoints).cycle() {
            let began = Instant::now();
            let result = self.follow(endpoint).await;
            self.attempts_with_gap = self.attempts_with_gap.map(|count| count + 1);
            if context.stop.is_cancelled() {
                return;
            }
            if began.elapsed() > STABLE_AFTER {
                pauses = BACKOFF.build();
            }
            let Err(cause) = result else { continue };
            context.health.fails(Activity::Following, &cause);
            failures += 1;
            if failures % endpoints == 0 {
                context
                    .environment
                    .notify(ArchiverEvent::AttemptFailed(&cause.to_string()));
                let pause = sleep(pauses.next().unwrap_or(PAUSE_MAX));
                context.stop.run_until_cancelled(pause).await;
            }
        }
    }

    async fn follow(&mut self, endpoint: usize) -> Result<(), ArchiverError> {
        let context = self.context;
        let resumed = context
            .stop
            .run_until_cancelled(Box::pin(self.resume(endpoint)))
            .await;
        let Some((upstream, collector)) = resumed.transpose()?.flatten() else {
            return Ok(());
        };
        let (id, digest_key) = (collector.tip().timeline, collector.tip().digest_key);
        if self.saved_key_of.replace(id) != Some(id) {
            context.outbox.save_digest_key(id, digest_key).await;
        }
        (self.before, self.attempts_with_gap, self.catch_up) = (Some(id), None, None);
        let known = context.timeline.borrow().to_owned();
        if known != Some(id) {
            context.timeline.send_replace(Some(id));
            if known.is_some() {
                context.health.is_restorable.set(Some(false));
            }
        }
        context.wants_audit.set(true);
        let (tip, result) = if upstream.wal_error().is_some() {
            snapshot_session::run(context, upstream, collector, &mut self.orders).await
        } else {
            let session = LogSession::new(context, upstream, collector);
            Box::pin(session.run(&mut self.orders)).await
        };
        (self.tip, self.has_followed) = (Some(tip), true);
        result
    }

    /// `None`: the next member is to be asked.
    async fn resume(
        &mut self,
        endpoint: usize,
    ) -> Result<Option<(Upstream, Collector)>, ArchiverError> {
        let context = self.context;
        let source = context.environment.connect(endpoint).await;
        let source = source.map_err(MemberError::Call)?;
        context.connected.replace(Some(source.clone()));
        let upstream = Upstream::open(source, context.environment.clone()).await?;
        if let Some(error) = upstream.wal_error() {
            let cause = format!(
                "{error}. Only hourly snapshots are saved until that is corrected: `etcd archiver setup` finds the directory again"
            );
            context.health.fails(Activity::Following, cause);
        }
        let resumption = Resumption::new(context, &upstream).await?;
        if self.has_followed && context.timeline.borrow().is_none() {
            // Maintenance has found another cluster in the timeline.
            self.tip = None;
        }
        let mut own = Discontinuity::NoTimeline;
        if let Some(tip) = self.tip {
            match self.resume_own(&resumption, tip).await? {
                Ok(collector) => return Ok(Some((upstream, collector))),
                Err(reason) => own = reason,
            }
        }
        let _ = timeout(DRAIN_MAX, context.outbox.drained()).await;
        let is_slow = async {
            sleep(LISTING_MAX).await;
            context.health.fails(
                Activity::Following,
                "the archive storage is slow or unreachable",
            );
            std::future::pending().await
        };
        let catalog = tokio::select! {
            biased;
            catalog = resumption.catalog() => catalog?,
            never = is_slow => never,
        };
        // Files of its own that the store lacks would contradict a continuation from before them.
        let is_other = |id| self.tip.is_none_or(|tip| tip.timeline != id);
        let reason = match resumption.stored(&catalog, is_other).await? {
            Ok(collector) => {
                resumption.replace_snapshot_only(&catalog, self.before, collector.tip().timeline);
                return Ok(Some((upstream, collector)));
            }
            Err(_) if own != Discontinuity::NoTimeline => own,
            Err(reason) => reason,
        };
        if reason == Discontinuity::Gap {
            let attempts = *self.attempts_with_gap.get_or_insert(0);
            if attempts + 1 < context.environment.endpoints() {
                return Ok(None);
            }
            if self.is_catching_up(resumption.last_archived(&catalog)) {
                sleep(PAUSE_MAX).await;
                return Ok(None);
            }
        }
        let collector = resumption.start(&catalog, self.before, reason).await?;
        Ok(Some((upstream, collector)))
    }

    /// Whether another archiver may yet bring a timeline up to the member's log, as after this host
    /// has joined by a snapshot.
    fn is_catching_up(&mut self, ends: Option<Timestamp>) -> bool {
        let Some(ends) = ends.filter(|_| !is_mutated(Mutation::ForkGrowingTimeline)) else {
            return false;
        };
        let (context, now) = (self.context, Instant::now());
        let is_new = self.catch_up.is_none();
        let wait = self.catch_up.get_or_insert_with(|| {
            let age = PastInstant::of(ends, context.environment.now()).age();
            CatchUp {
                began: now,
                ends,
                quiet_at: now + QUIET_MAX.saturating_sub(age),
            }
        });
        if wait.ends != ends {
            (wait.ends, wait.quiet_at) = (ends, now + QUIET_MAX);
        }
        let is_waiting = now < wait.quiet_at.min(wait.began + CATCH_UP_MAX);
        if is_waiting && is_new {
            context.notice("the archive ends before the member's log begins: waiting for another archiver to catch up");
        }
        is_waiting
    }

    /// Continues the timeline that this archiver has written, if need be without the store.
    async fn resume_own(
        &self,
        resumption: &Resumption<'_>,
        tip: Tip,
    ) -> Result<Result<Collector, Discontinuity>, ArchiverError> {
        let context = self.context;
        // Another archiver may have come further, in a history that has been rolled back since.
        let is_overtaken = |catalog: &Catalog| {
            let timeline = catalog.timeline(tip.timeline);
            timeline.is_some_and(|it| it.last_index() > tip.position.index)
        };
        let sent = context
            .outbox
            .last_sent()
            .filter(|log| log.timeline == tip.timeline);
        // Without a listing, an earlier upload is the only sign that the location works.
        let mut has_snapshot = sent.is_some();
        if !context.health.is_failing(Activity::Sending)
            && let Ok(Ok(catalog)) = timeout(OPTIONAL_LISTING_MAX, resumption.catalog()).await
        {
            if is_overtaken(&catalog) {
                return resumption.stored(&catalog, |id| id == tip.timeline).await;
            }
            let timeline = catalog.timeline(tip.timeline);
            has_snapshot = timeline.is_some_and(|it| !it.snapshots.is_empty());
            // The location is new, perhaps because a key has leaked, so it gets a new digest key.
            if sent.is_some_and(|log| log.keys.is_some()) && timeline.is_none() {
                return Ok(Err(Discontinuity::NoTimeline));
            }
        }
        let resumed = resumption.check(tip).await?;
        if resumed.is_ok() && has_snapshot && !context.outbox.is_location_mixed() {
            context.environment.notify(ArchiverEvent::Ready);
        }
        Ok(resumed)
    }
}
