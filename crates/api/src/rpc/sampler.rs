//! Samples the member every few seconds: recent metrics for the console's charts, and revision
//! timestamps. Together they use less than 75 kB.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::revision_times::{RevisionTime, Times, Unwritten};
use etcd_base::disk::{Access, Disk, DiskFile, RealDisk};
use etcd_base::pb::inspectpb::Sample;
use etcd_core::machine::Published;
use etcd_member::node::NodeHandle;
use etcd_platform::metrics;

const INTERVAL: Duration = Duration::from_secs(5);
/// Enough samples for ten minutes.
const SAMPLES_MAX: usize = 120;
/// The file of revision timestamps, in the member's directory.
const FILE: &str = "times";

#[derive(Default)]
pub(super) struct Sampler(Mutex<Samples>);

#[derive(Default)]
struct Samples {
    samples: VecDeque<(Sample, RevisionTime)>,
    times: Times,
}

impl Sampler {
    /// Samples until `end`. Revision timestamps are persisted in `member_dir`.
    pub(super) async fn run(&self, node: &NodeHandle, member_dir: &Path, end: &CancellationToken) {
        let counted = || {
            let all = metrics::global();
            let mark = present(&node.view());
            (all.grpc.unary_started(), mark, all.wal_fsync.snapshot())
        };
        let path = member_dir.join(FILE);
        let forgets = |error: io::Error| {
            let path = path.display();
            tracing::warn!(%path, %error, "cannot persist revision timestamps; they will be lost at the next restart");
        };
        let mut before = counted();
        // Changes since the last sample may be much older than this process.
        before.1.time = 0;
        let mut file = match open(&path, before.1) {
            Ok((file, times)) => {
                self.0.lock().times = times;
                Some(file)
            }
            Err(error) => {
                forgets(error);
                None
            }
        };
        let mut note = self.0.lock().times.note(before.1);
        let mut is_final = false;
        loop {
            if let (Some(open), Some(note)) = (&file, note) {
                let open = open.clone();
                let written = tokio::task::spawn_blocking(move || note.write(&*open));
                if let Ok(Err(error)) = written.await {
                    forgets(error);
                    file = None;
                }
            }
            if is_final {
                return;
            }
            // Take a final sample at shutdown.
            is_final = tokio::time::timeout(INTERVAL, end.cancelled())
                .await
                .is_ok();
            let mut now = counted();
            if now.1.time == 0 && now.1.revision > before.1.revision {
                // Proposed by a member of upstream etcd, which records no time.
                now.1.time = now_milliseconds();
            }
            let per_second = |count: u64| (count / INTERVAL.as_secs()) as u32;
            let fsync_seconds = now.2.quantile_since(&before.2, 0.99).unwrap_or_default();
            let sample = Sample {
                time: now_milliseconds(),
                requests_per_second: per_second(now.0.saturating_sub(before.0)),
                changes_per_second: per_second(now.1.revision.abs_diff(before.1.revision)),
                watches: u32::try_from(metrics::global().watchers.get()).unwrap_or(0),
                fsync_microseconds: (fsync_seconds * 1e6) as u32,
            };
            note = self.0.lock().add(sample, now.1);
            before = now;
        }
    }

    /// The samples taken after a time.
    pub(super) fn samples(&self, after: i64) -> Vec<Sample> {
        let noted = self.0.lock();
        let samples = noted.samples.iter().map(|(sample, _)| *sample);
        samples.filter(|sample| sample.time > after).collect()
    }

    /// When a revision was written, in milliseconds since 1970; 0 if that is no longer known.
    /// `latest` is the current one.
    pub(super) fn time_of(&self, revision: i64, latest: i64) -> i64 {
        let now = RevisionTime {
            revision: latest,
            time: now_milliseconds(),
            ..RevisionTime::default()
        };
        self.0.lock().time_of(revision, now)
    }

    /// All recorded timestamps, in order.
    pub(super) fn marks(&self) -> Vec<RevisionTime> {
        let noted = self.0.lock();
        let samples = noted.samples.iter().map(|(_, mark)| *mark);
        let mut marks: Vec<_> = noted.times.iter().chain(samples).collect();
        marks.sort_by_key(|mark| (mark.revision, mark.index));
        marks
    }
}

/// The revision and timestamp of a view that was just taken.
pub(super) fn present(view: &Published) -> RevisionTime {
    RevisionTime {
        revision: view.mvcc.revision(),
        time: view.time_milliseconds as i64,
        index: view.applied_index,
        observed: now_milliseconds(),
    }
}

fn open(path: &Path, now: RevisionTime) -> io::Result<(Arc<dyn DiskFile>, Times)> {
    let file = RealDisk.open(path, Access::Create)?;
    let times = Times::read(&*file, now)?;
    Ok((file.into(), times))
}

impl Samples {
    /// Returns what [`Times::note`] does.
    fn add(&mut self, sample: Sample, mark: RevisionTime) -> Option<Unwritten> {
        if self.samples.capacity() == 0 {
            self.samples.reserve_exact(SAMPLES_MAX);
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((sample, mark));
        self.times.note(mark)
    }

    /// The earliest recorded time at which the revision existed.
    fn time_of(&self, revision: i64, now: RevisionTime) -> i64 {
        let samples = self.samples.iter().map(|(_, mark)| *mark);
        let first = samples.clone().next().map_or(i64::MAX, |it| it.revision);
        let times = self.times.iter().filter(|mark| mark.revision < first);
        let mut all = times.chain(samples).chain([now]);
        // What was there at the first sample may be much older.
        let is_known = all.next().is_some_and(|it| revision > it.revision);
        let noted = all.find(|mark| is_known && mark.revision >= revision);
        noted.map_or(0, |mark| mark.time)
    }
}

fn now_milliseconds() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_of_timestamps_and_ten_minutes_of_metrics_fit_into_75_kb() {
        let mut noted = Samples::default();
        let at = |time: i64| RevisionTime {
            revision: time / 1_000,
            time,
            ..RevisionTime::default()
        };
        for time in (1..20_000).map(|tick| tick * 5_000) {
            let sample = Sample {
                time,
                ..Sample::default()
            };
            noted.add(sample, at(time));
        }
        let bytes = noted.samples.capacity() * size_of::<(Sample, RevisionTime)>()
            + noted.times.heap_bytes();
        assert!(bytes < 75_000, "{bytes}");
        let now = at(100_000_000);
        for age in [0, 3, 400, 4_000, 80_000] {
            let revision = now.revision - age;
            let off = noted.time_of(revision, now) - revision * 1_000;
            let off_max = if age < 600 { 5_000 } else { 60_000 };
            assert!((0..=off_max).contains(&off), "{age}: {off}");
        }
        assert_eq!(noted.time_of(1_000, now), 0, "more than a day ago");
        assert_eq!(Samples::default().time_of(7, at(9_000)), 0);
    }
}
