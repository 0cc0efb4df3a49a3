//! Archives the log of one member, for as long as it stays connected and has a leader.
//!
//! Entries, barriers and snapshots come over one connection, so they are of one history. While a
//! snapshot is downloaded, the session records the digest of each entry, and names the snapshot
//! with that of its index once the log has reached it. A session that ends closes its open file, so
//! the next one continues from its tip.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

use super::collector::{Barrier, Closed, Collector, Tip};
use super::context::{ArchiverContext, SnapshotOrder};
use super::download::{Fetched, fetch};
use super::environment::Entries;
use super::error::{ArchiverError, MemberError};
use super::health::Activity;
use super::member::{SILENCE_MAX, Upstream};
use crate::clock::TOLERANCE_MILLISECONDS;
use crate::name::Name;
use crate::position::Digest;
use etcd_base::pb::archivepb::FollowResponse;

/// Time after which a change must be in the archive, less what it takes to get there.
const FILE_INTERVAL: Duration = Duration::from_secs(8);
/// Determines how precisely the time of an entry without a timestamp is known.
const BARRIER_INTERVAL: Duration = Duration::from_millis(500);
/// For how long barriers may fail, as they do during an election.
const LEADERLESS_MAX: Duration = Duration::from_secs(5);
/// Timeout for draining the last entries when the archiver stops.
const DRAIN_MAX: Duration = Duration::from_secs(2);
/// Larger files are compressed on another thread.
const INLINE_ENTRIES_BYTES_MAX: usize = 64 << 10;

/// A snapshot whose place in the log is yet to be proved.
struct Binding {
    order: SnapshotOrder,
    /// Digests of the entries from `first_index` on.
    first_index: u64,
    digests: Vec<Digest>,
    fetched: Option<Fetched>,
}

pub(super) struct LogSession<'a> {
    context: &'a ArchiverContext,
    upstream: Upstream,
    collector: Collector,
    closes_at: Instant,
    /// When the log last advanced or was current.
    progressed: Instant,
    binding: Option<Binding>,
}

impl<'a> LogSession<'a> {
    pub(super) fn new(
        context: &'a ArchiverContext,
        upstream: Upstream,
        collector: Collector,
    ) -> Self {
        Self {
            context,
            upstream,
            collector,
            closes_at: Instant::now() + FILE_INTERVAL,
            progressed: Instant::now(),
            binding: None,
        }
    }

    /// Runs until the archiver stops, the member fails or the timeline is cleared by maintenance.
    /// Returns where the log ends.
    pub(super) async fn run(
        mut self,
        orders: &mut mpsc::Receiver<SnapshotOrder>,
    ) -> (Tip, Result<(), ArchiverError>) {
        self.judge_clocks();
        let result = self.follow(orders).await;
        if self.collector.has_unarchived_progress() {
            self.close_file().await;
        }
        (self.collector.tip(), result)
    }

    async fn follow(
        &mut self,
        orders: &mut mpsc::Receiver<SnapshotOrder>,
    ) -> Result<(), ArchiverError> {
        let context = self.context;
        let first_index = self.collector.position().index + 1;
        let (_, mut entries) = self.upstream.follow(first_index).await?;
        let mut timeline = context.timeline.subscribe();
        let mut barrier = self.next_barrier();
        let mut download: Option<LocalBoxFuture<'static, Result<Fetched, ArchiverError>>> = None;
        let mut failing_since = None;
        loop {
            tokio::select! {
                biased;
                () = context.stop.cancelled() => {
                    // Only makes the last file more current.
                    let _ = timeout(DRAIN_MAX, self.drain(&mut entries)).await;
                    return Ok(());
                }
                _ = timeline.wait_for(Option::is_none).map(drop) => return Ok(()),
                () = sleep_until(self.closes_at) => {
                    let began = Instant::now();
                    self.close_file().await;
                    tokio::select! {
                        biased;
                        () = context.outbox.make_room() => {}
                        () = context.stop.cancelled() => {}
                    }
                    // The wait was not the member's fault.
                    self.progressed += began.elapsed();
                }
                result = &mut barrier => {
                    match result {
                        Ok(result) => {
                            failing_since = None;
                            self.add_barrier(result)?;
                        }
                        Err(cause) => {
                            if failing_since.get_or_insert_with(Instant::now).elapsed() >= LEADERLESS_MAX {
                                return Err(cause.into());
                            }
                        }
                    }
                    barrier = self.next_barrier();
                }
                Some(order) = orders.recv(), if self.binding.is_none() => download = Some(self.download(order)),
                fetched = async { download.as_mut()?.await.into() }, if download.is_some() => {
                    download = None;
                    let failure = self.fetched(fetched);
                    // Another member may have what is corrupt on this one.
                    if let Some(cause) = failure.filter(|_| context.environment.endpoints() > 1) {
                        return Err(cause);
                    }
                }
                response = entries.next() => self.add(response)?,
            }
            self.bind_snapshot();
        }
    }

    fn next_barrier(&self) -> LocalBoxFuture<'static, Result<Barrier, MemberError>> {
        let instant = Instant::now() + BARRIER_INTERVAL;
        let upstream = self.upstream.clone();
        Box::pin(async move {
            sleep_until(instant).await;
            upstream.barrier().await
        })
    }

    fn add_barrier(&mut self, barrier: Barrier) -> Result<(), MemberError> {
        if !self.collector.is_behind() {
            self.progressed = Instant::now();
        }
        if self.progressed.elapsed() > SILENCE_MAX {
            return Err(MemberError::Silent);
        }
        self.collector.add_barrier(barrier);
        self.context
            .health
            .works(Activity::Following, "streaming from a member again");
        self.judge_clocks();
        Ok(())
    }

    fn judge_clocks(&self) {
        let health = &self.context.health;
        let is_skewed = self.collector.last_barrier().observed.skew > TOLERANCE_MILLISECONDS;
        if !is_skewed && health.is_failing(Activity::Clocks) {
            self.context.wants_audit.set(true);
        }
        if is_skewed {
            health.fails(
                Activity::Clocks,
                "the clocks of the members and of this machine differ by more than a second, so changes can be restored by \
                 revision only: synchronise them",
            )
        } else {
            health.works(Activity::Clocks, "the clocks are synchronised again")
        }
    }

    fn add(
        &mut self,
        response: Option<Result<FollowResponse, MemberError>>,
    ) -> Result<(), MemberError> {
        let response = response.ok_or(MemberError::StreamEnded)??;
        self.progressed = Instant::now();
        let (binding, had_v2_change) = (&mut self.binding, self.collector.has_v2_change);
        let now = self.context.environment.now().as_millisecond();
        self.collector
            .add(response, (self.progressed, now), |position| {
                if let Some(binding) = binding {
                    binding.digests.push(position.digest);
                }
            })?;
        if self.collector.unknown_entry.is_some() {
            self.context.health.fails(
                Activity::Replaying,
                "the log has an entry that this release cannot replay, so later changes can be restored only from the next \
                 snapshot on: upgrade the archiver and etcdutl",
            );
        }
        if self.collector.has_v2_change && !had_v2_change {
            self.context.notice(
                "a client writes keys with etcd's v2 API, which no snapshot or restore includes: move that client to the v3 API",
            );
        }
        if self.collector.is_full() {
            self.closes_at = Instant::now();
        }
        Ok(())
    }

    /// Receives everything that has been committed by now.
    async fn drain(&mut self, entries: &mut Entries) -> Result<(), MemberError> {
        self.collector.add_barrier(self.upstream.barrier().await?);
        while self.collector.is_behind() && !self.collector.is_full() {
            self.add(entries.next().await)?;
        }
        Ok(())
    }

    async fn close_file(&mut self) {
        self.closes_at = Instant::now() + FILE_INTERVAL;
        if self.collector.has_unarchived_progress() {
            queue(self.context, self.collector.close()).await;
        }
    }

    fn download(
        &mut self,
        order: SnapshotOrder,
    ) -> LocalBoxFuture<'static, Result<Fetched, ArchiverError>> {
        let position = self.collector.position();
        self.binding = Some(Binding {
            order,
            first_index: position.index,
            digests: vec![position.digest],
            fetched: None,
        });
        fetch(self.context, &self.upstream)
    }

    /// Returns why the download has failed.
    fn fetched(
        &mut self,
        fetched: Option<Result<Fetched, ArchiverError>>,
    ) -> Option<ArchiverError> {
        let binding = self.binding.take()?;
        match fetched? {
            Ok(fetched) => {
                let fetched = Some(fetched);
                self.binding = Some(Binding { fetched, ..binding });
                None
            }
            Err(error) => {
                let error = Arc::new(error);
                let _ = binding
                    .order
                    .send(Err(ArchiverError::Download(error.clone())));
                Some(ArchiverError::Download(error))
            }
        }
    }

    /// Passes the snapshot to maintenance once the log has reached it.
    fn bind_snapshot(&mut self) {
        let last_index = self.collector.position().index;
        let is_reached = |binding: &mut Binding| {
            let fetched = binding.fetched.as_ref();
            fetched.is_some_and(|it| it.downloaded.index <= last_index)
        };
        let Some(Binding {
            order,
            first_index,
            digests,
            fetched: Some(fetched),
        }) = self.binding.take_if(is_reached)
        else {
            return;
        };
        let index = fetched.downloaded.index;
        let digest = index
            .checked_sub(first_index)
            .and_then(|at| digests.get(at as usize));
        let digest = digest.ok_or(ArchiverError::StaleSnapshot);
        let snapshot =
            digest.and_then(|digest| fetched.bind(self.context, &mut self.collector, *digest));
        self.collector.unknown_entry.take_if(|it| *it <= index);
        if snapshot.is_ok() && self.collector.unknown_entry.is_none() {
            let notice = "a snapshot follows the last unknown entry";
            self.context.health.works(Activity::Replaying, notice);
        }
        self.closes_at = Instant::now();
        let _ = order.send(snapshot);
    }
}

/// Compresses and encrypts a log file, and adds it to the upload queue.
pub(super) async fn queue(context: &ArchiverContext, closed: Closed) {
    let is_small = prost::Message::encoded_len(&closed.file) <= INLINE_ENTRIES_BYTES_MAX;
    let (encryption, current_at) = (context.encryption.clone(), closed.current_at);
    let sealing = move || closed.seal(encryption.as_ref());
    let sealed = if is_small {
        sealing()
    } else {
        let sealed = tokio::task::spawn_blocking(sealing).await;
        sealed.unwrap_or_else(|error| Err(error.into()))
    };
    match sealed {
        Ok((name, content)) => context.outbox.push(Name::Log(name), content, current_at),
        // The next audit finds the gap.
        Err(error) => context.health.fails(Activity::Queueing, error),
    }
}
