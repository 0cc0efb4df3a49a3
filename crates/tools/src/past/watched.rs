//! The changes in a cluster's own history.
//!
//! A watch delivers them, so upstream etcd and proxies serve them too. This server adds their times
//! and users.

use std::collections::VecDeque;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::{Instant, timeout};

use super::cluster::{Connected, Readable, is_unimplemented};
use super::lookup::{add_from, no_times, search};
use super::selection::Selector;
use etcd_archive::{
    ChangeQuery, ChangeSink, CoveredPeriod, KeyChange, Moment, Period, TimeBounds, at_millisecond,
};
use etcd_base::pb::etcdserverpb::{RangeRequest, StatusRequest, WatchCreateRequest};
use etcd_base::pb::inspectpb::{ChangeTime, ChangeTimesRequest};
use etcd_base::pb::{Event, EventFields, EventType, KeyValue};
use etcd_cli::exit::Failure;
use etcd_client::{Error, text};

/// A server ignores a request for progress while the watch lags, so it is repeated, ever less
/// often.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
/// A server sends its history faster than it is printed.
const READ_AHEAD_BYTES: usize = 4 << 20;
/// Upstream etcd reads its whole history before the first response.
const SILENCE_MIN: Duration = Duration::from_secs(60);

/// The part of a period that lies between a compaction and a revision. Times count as no bounds.
pub(super) fn by_revisions(period: Period, compacted: i64, current: i64) -> CoveredPeriod {
    let (oldest, mut covered) = (compacted.max(1), CoveredPeriod::default());
    (covered.after_revision, covered.has_start) = match period.since {
        Some(Moment::Revision(first)) => (oldest.max(first - 1), oldest < first.max(2)),
        _ => (oldest, oldest == 1),
    };
    (covered.last_revision, covered.has_end) = match period.until {
        Some(Moment::Revision(last)) => (current.min(last), last <= current),
        _ => (current, true),
    };
    covered
}

/// Reads the selectors one after the other, up to the same revision.
pub(super) async fn changes(
    cluster: &Connected,
    selectors: &[Selector],
    query: ChangeQuery<'_>,
    sink: ChangeSink<'_>,
) -> Result<CoveredPeriod, Failure> {
    require_exact_progress(cluster).await?;
    let (now, mut current) = (Timestamp::now(), None);
    let mut whole: Option<CoveredPeriod> = None;
    for selector in selectors {
        // Unlike a watch, a read tells the revision of the quorum.
        let range = RangeRequest {
            count_only: true,
            ..selector.request()
        };
        let header = cluster.range(range.clone()).await?.header;
        let current = *current.get_or_insert(header.unwrap_or_default().revision);
        let mut reading = Reading {
            cluster,
            range,
            query,
            covered: by_revisions(query.period, 0, current),
            times: VecDeque::new(),
            timed_until: 0,
        };
        reading.run(sink).await?;
        let mut covered = reading.covered;
        covered.to = match query.period.until {
            Some(Moment::Time(until)) => Some(at_millisecond(until).min(now)),
            _ => (covered.last_revision == current).then_some(now),
        };
        covered.has_start &= whole.is_none_or(|it| it.has_start);
        whole = Some(covered);
    }
    Ok(whole.unwrap_or_default())
}

/// Earlier versions of etcd report progress before they have sent the changes. A server that does
/// not tell a user its version is newer.
async fn require_exact_progress(cluster: &Connected) -> Result<(), Failure> {
    let status = cluster.client.status(StatusRequest {}, cluster.deadline());
    let version = match status.await {
        Ok(status) => status.version,
        Err(error) if error.is(text::PERMISSION_DENIED) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    match semver::Version::parse(&version).map(|it| (it.major, it.minor, it.patch)) {
        Ok((3, ..4, _) | (3, 4, ..31) | (3, 5, ..13)) => Err(Failure::error(format!(
            "etcd {version} does not tell where its history ends: upgrade it to 3.4.31, 3.5.13 or later, or {}",
            add_from()
        ))),
        _ => Ok(()),
    }
}

/// The reading of one range.
struct Reading<'a> {
    cluster: &'a Connected,
    range: RangeRequest,
    query: ChangeQuery<'a>,
    covered: CoveredPeriod,
    /// The times of the next changes, which are complete up to `timed_until`.
    times: VecDeque<ChangeTime>,
    timed_until: i64,
}

impl Reading<'_> {
    async fn run(&mut self, sink: ChangeSink<'_>) -> Result<(), Failure> {
        let mut has_start = self.covered.has_start;
        if let Some(Moment::Time(since)) = self.query.period.since {
            match search(self.cluster, std::slice::from_ref(&self.range), since - 1).await {
                Ok(found) => self.covered.after_revision = found.revision.max(1),
                Err(error) if error.is(text::COMPACTED) => has_start = false,
                Err(error) if is_unimplemented(&error) => return Err(no_times()),
                Err(error) => return Err(error.into()),
            }
        }
        self.covered.has_start = has_start;
        // A change at the revision of a compaction has lost its previous value.
        while !self.is_readable(self.covered.after_revision).await? {
            self.covered.has_start = false;
            self.covered.after_revision = self.compact_revision().await?;
        }
        self.covered.from = self.fetch_times(self.covered.after_revision + 1).await?;
        if let Some(Moment::Time(since)) = self.query.period.since
            && self.covered.has_start
        {
            self.covered.from = Some(at_millisecond(since));
        }
        if self.covered.after_revision < self.covered.last_revision {
            self.watch(sink).await?;
        }
        Ok(())
    }

    async fn is_readable(&self, revision: i64) -> Result<bool, Error> {
        let request = RangeRequest {
            key: self.range.key.clone(),
            revision,
            count_only: true,
            ..RangeRequest::default()
        };
        match self.cluster.range(request).await {
            Err(error) if error.is(text::COMPACTED) => Ok(false),
            Err(error) if !error.is(text::FUTURE_REVISION) => Err(error),
            _ => Ok(true),
        }
    }

    fn request(&self, start_revision: i64) -> WatchCreateRequest {
        WatchCreateRequest {
            key: self.range.key.clone(),
            range_end: self.range.range_end.clone(),
            start_revision,
            prev_kv: self.query.needs_previous,
            ..WatchCreateRequest::default()
        }
    }

    /// Only the end of a watch on compacted revisions tells it.
    async fn compact_revision(&self) -> Result<i64, Failure> {
        let mut watcher = self.cluster.client.watch(self.request(1)).await;
        let response = timeout(self.silence_max(), watcher.next()).await;
        match response.ok().flatten() {
            Some(response) if response.compact_revision > 0 => Ok(response.compact_revision),
            response => Err(response
                .as_ref()
                .and_then(Error::of_watch)
                .map_or_else(silent, Failure::from)),
        }
    }

    fn silence_max(&self) -> Duration {
        self.cluster.timeout.max(SILENCE_MIN)
    }

    /// Returns the time from which on no change precedes the revision.
    async fn fetch_times(&mut self, start_revision: i64) -> Result<Option<Timestamp>, Failure> {
        let request = ChangeTimesRequest {
            key: self.range.key.clone(),
            range_end: self.range.range_end.clone(),
            start_revision,
        };
        let deadline = Instant::now().checked_add(self.silence_max());
        match self.cluster.client.change_times(request, deadline).await {
            Ok(found) => {
                (self.times, self.timed_until) = (found.changes.into(), found.last_revision);
                Ok((found.start_time != 0).then(|| at_millisecond(found.start_time)))
            }
            Err(error) if is_unimplemented(&error) && self.query.period.has_times() => {
                Err(no_times())
            }
            Err(error) if is_unimplemented(&error) => {
                self.timed_until = i64::MAX;
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn watch(&mut self, sink: ChangeSink<'_>) -> Result<(), Failure> {
        let stream = self.cluster.client.watch_stream(false);
        let request = self.request(self.covered.after_revision + 1);
        let mut watcher = stream.watch_within(request, READ_AHEAD_BYTES).await;
        let (mut heard, mut read_revision) = (Instant::now(), self.covered.after_revision);
        while read_revision < self.covered.last_revision {
            let Ok(response) =
                timeout(PROGRESS_INTERVAL.max(heard.elapsed() / 4), watcher.next()).await
            else {
                if heard.elapsed() > self.silence_max() {
                    return Err(silent());
                }
                stream.request_progress().await;
                continue;
            };
            let response = response.ok_or_else(silent)?;
            match Error::of_watch(&response) {
                Some(error) if error.is(text::COMPACTED) => return Err(overtaken()),
                Some(error) => return Err(error.into()),
                None if response.is_progress() => {
                    read_revision = response.header.unwrap_or_default().revision;
                }
                None => {}
            }
            for event in response.events {
                let change = self.change_of(event).await?;
                read_revision = change.revision;
                if self.query.period.ends_before(change.revision, change.time) {
                    self.covered.last_revision = self.covered.last_revision.min(read_revision - 1);
                }
                if read_revision > self.covered.last_revision {
                    break;
                }
                let is_early = self.query.period.begins_after(change.revision, change.time);
                if !is_early && (self.query.selects)(&change.key) {
                    sink(change)?;
                }
            }
            heard = Instant::now();
        }
        Ok(())
    }

    async fn change_of(&mut self, event: Event) -> Result<KeyChange, Failure> {
        let EventFields {
            r#type,
            kv,
            prev_kv,
        } = event.into_fields();
        let pair = kv.map(KeyValue::into_fields).unwrap_or_default();
        let (revision, is_put) = (pair.mod_revision, r#type == EventType::Put as i32);
        if self.query.needs_previous && prev_kv.is_none() && pair.version != 1 {
            return Err(overtaken());
        }
        if revision > self.timed_until && revision <= self.covered.last_revision {
            self.fetch_times(revision).await?;
        }
        while self
            .times
            .pop_front_if(|it| it.revision < revision)
            .is_some()
        {}
        let known = self.times.front().filter(|it| it.revision == revision);
        let ChangeTime {
            earliest,
            latest,
            user,
            ended_lease,
            ..
        } = known.cloned().unwrap_or_default();
        Ok(KeyChange {
            revision,
            key: pair.key.clone(),
            pair: is_put.then_some(pair),
            previous: prev_kv.map(KeyValue::into_fields),
            time: TimeBounds { earliest, latest },
            user,
            ended_lease: (ended_lease != 0).then_some(ended_lease),
            ..KeyChange::default()
        })
    }
}

fn overtaken() -> Failure {
    Failure::error(format!(
        "the history was compacted while it was read: repeat the command, or {}",
        add_from()
    ))
}

fn silent() -> Failure {
    Failure::error(
        "the server has stopped sending its history: connect to a member instead of a proxy, check the cluster's health, or raise --command-timeout",
    )
}
