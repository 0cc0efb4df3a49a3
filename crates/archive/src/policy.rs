//! An archive's retention policy: the longest retention that any of its archivers has recorded
//! there (ADR 59).
//!
//! A record is a file beside the timelines, `retention-OWNER-24h-7d-5w.txt`. It is empty, so that a
//! full disk still takes it.

use std::collections::{BTreeMap, BTreeSet};

use super::catalog::Catalog;
use super::name::{Name, TimelineId};
use super::retention_record::{Retention, RetentionRecord, plain_name, short_hash};
use super::storage::{Storage, StorageError};

/// The owner of the retention that an archive had before it had records. Operators see this owner
/// in `etcdutl backup retention`, and shorten its record like any other.
pub(super) const INHERITED: &str = "earlier.release";

/// The retention that an archiver is configured with. `None`: the operator has not set it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionSettings {
    /// See [`Self::owner`].
    pub owner: String,
    pub hours: Option<usize>,
    pub days: Option<usize>,
    pub weeks: Option<usize>,
    pub window_hours: Option<usize>,
}

impl RetentionSettings {
    /// A name for an archiver: `NAME.MACHINE.INSTANCE`. The last two are hashes.
    pub fn owner(host_name: &str, machine: &[u8], instance: &[u8]) -> String {
        let machine = short_hash(&[host_name.as_bytes(), machine].concat());
        format!(
            "{}.{machine}.{}",
            plain_name(host_name),
            short_hash(instance)
        )
    }

    /// Whether the archiver has no state directory, like one that is run by hand.
    pub(super) fn is_stateless(&self) -> bool {
        is_stateless(&self.owner)
    }

    /// What it asks for, given its `earlier` record: only a setting shortens that, never a default.
    pub(super) fn record(&self, earlier: Option<Retention>) -> RetentionRecord {
        let unset = earlier.map_or(Retention::DEFAULT, |it| it.longest(Retention::DEFAULT));
        RetentionRecord {
            owner: self.owner.clone(),
            retention: Retention {
                hours: self.hours.unwrap_or(unset.hours),
                days: self.days.unwrap_or(unset.days),
                weeks: self.weeks.unwrap_or(unset.weeks),
                window_hours: (self.window_hours)
                    .unwrap_or(earlier.map_or(0, |it| it.window_hours)),
            }
            .simplified(),
        }
    }
}

impl RetentionRecord {
    pub async fn write(&self, storage: &dyn Storage) -> Result<(), StorageError> {
        storage.put(&self.to_string(), bytes::Bytes::new()).await
    }
}

fn is_stateless(owner: &str) -> bool {
    owner.ends_with(&format!(".{}", short_hash(b"")))
}

/// The records of `known` that are gone without a successor. Archivers and operators only replace
/// records, so a lifecycle rule has expired these.
pub(super) fn expired(known: &[RetentionRecord], catalog: &Catalog) -> Vec<RetentionRecord> {
    let is_new_location = catalog.timelines.iter().all(|it| it.snapshots.is_empty());
    let has_successor = |old: &RetentionRecord| {
        catalog.retention.iter().any(|it| {
            it.owner == old.owner
                || is_stateless(&it.owner) && it.is_of_host_of(&old.owner) && !known.contains(it)
        })
    };
    known
        .iter()
        .filter(|it| !is_new_location && !has_successor(it))
        .cloned()
        .collect()
}

/// The policy that results from records; `None`: there are none.
pub fn policy_of<'a>(records: impl IntoIterator<Item = &'a RetentionRecord>) -> Option<Retention> {
    let retentions = records.into_iter().map(|it| it.retention);
    retentions.reduce(Retention::longest)
}

/// A record for the retention that an archive's snapshots show, if that is longer than `least`: the
/// archives of earlier releases have no records, and records may be lost.
pub(super) fn inherited(
    catalog: &Catalog,
    own: TimelineId,
    least: Retention,
) -> Option<RetentionRecord> {
    // An earlier cluster's timelines stay as its last archiver has left them.
    let mut clusters = BTreeMap::<_, Vec<_>>::new();
    for timeline in catalog.family(own) {
        let times = timeline
            .snapshots
            .iter()
            .filter(|it| !it.is_kept)
            .map(|it| it.time);
        clusters
            .entry(timeline.id.cluster_id)
            .or_default()
            .extend(times);
    }
    let retention = clusters.into_values().fold(least, Retention::extended_to);
    let logs = catalog.timeline(own).into_iter();
    let retention = logs.fold(retention, Retention::extended_to_log_of);
    (retention != least).then(|| RetentionRecord {
        owner: INHERITED.to_owned(),
        retention,
    })
}

/// The files that a timeline and its predecessors lose by a change of the policy.
pub fn loss(catalog: &Catalog, id: TimelineId, from: Retention, to: Retention) -> Vec<String> {
    let obsolete = |retention: Retention| BTreeSet::from_iter(retention.obsolete(catalog, id));
    obsolete(to).difference(&obsolete(from)).cloned().collect()
}

/// A line for each snapshot among these files, and one for the log files of each timeline.
pub fn describe(paths: &[String]) -> Vec<String> {
    let (mut lines, mut logs) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for path in paths {
        match Name::parse(path) {
            Some(Name::Log(log)) => logs.entry(log.timeline).or_default().push(log.time),
            _ => lines.push(path.clone()),
        }
    }
    for (timeline, times) in logs {
        let [from, to] = [times.iter().min(), times.iter().max()]
            .map(|it| crate::local(it.copied().unwrap_or_default()));
        let files = if times.len() == 1 { "file" } else { "files" };
        lines.push(format!(
            "{} log {files} of {timeline}, from {from} to {to}",
            times.len()
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::retention::tests::{archive, left, own};

    #[test]
    fn only_a_setting_shortens_a_record() {
        let settings = RetentionSettings {
            owner: RetentionSettings::owner("db-1/é", b"id", b""),
            hours: Some(2),
            days: None,
            weeks: None,
            window_hours: None,
        };
        let record = settings.record(Some(Retention {
            hours: 48,
            days: 1,
            weeks: 60,
            window_hours: 0,
        }));
        assert_eq!(
            record.retention,
            Retention {
                hours: 2,
                days: 7,
                weeks: 60,
                window_hours: 0
            }
        );
        assert!(
            record.to_string().starts_with("retention-db-1."),
            "{record}"
        );
        let is_of =
            |machine| record.is_of_host_of(&RetentionSettings::owner("db-1/é", machine, b"other"));
        assert!(is_of(b"id") && !is_of(b"no"));
        let service = RetentionSettings {
            owner: RetentionSettings::owner("db-1/é", b"id", b"/var/lib/etcd-backup"),
            ..settings
        };
        assert!(settings.is_stateless() && !service.is_stateless());
        assert_eq!(RetentionRecord::parse(&record.to_string()), Some(record));
        for path in [
            "retention-a-1h-2d.txt",
            "retention-a-01h-2d-3w.txt",
            "retention-a/b-1h-2d-3w.txt",
        ] {
            assert_eq!(RetentionRecord::parse(path), None, "{path}");
        }
    }

    #[test]
    fn an_archive_without_records_keeps_the_retention_that_its_snapshots_show() {
        let files = archive(
            (0..70 * 7)
                .map(|day| day * 24)
                .chain(70 * 7 * 24..71 * 7 * 24 + 5),
        );
        let retention = |[hours, days, weeks]: [usize; 3]| Retention {
            hours,
            days,
            weeks,
            window_hours: 0,
        };
        for (earlier, expected) in [
            ([24, 7, 5], None),
            ([2, 3, 1], None),
            ([24, 7, 60], Some([24, 7, 60])),
            ([2, 3, 20], Some([24, 7, 20])),
            ([48, 30, 8], Some([48, 31, 8])),
        ] {
            let found = inherited(&left(&files, retention(earlier)), own(), Retention::DEFAULT);
            assert_eq!(
                found.map(|it| it.retention),
                expected.map(retention),
                "{earlier:?}"
            );
        }
    }
}
