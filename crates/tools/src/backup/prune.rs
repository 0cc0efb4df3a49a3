//! Retention in the snapshots-only mode.

use std::path::Path;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::error::{BackupError, failed};
use super::log;
use etcd_archive::{Retention, TimelineId};

/// Deletes the expired snapshots beside the latest one. Returns a summary.
pub(super) fn prune(latest: &Path, retention: Retention) -> Result<String, BackupError> {
    let latest = std::path::absolute(latest)?;
    let directory = latest.parent().unwrap_or(&latest);
    let name = directory.file_name().and_then(|it| it.to_str());
    if name.and_then(TimelineId::parse).is_some() {
        return Err(BackupError::Timeline(directory.to_owned()));
    }
    let (times, names): (Vec<Timestamp>, Vec<String>) = snapshots(directory)?.into_iter().unzip();
    // Later names are from a clock that was ahead. They would take the place of real ones, so they
    // neither count nor are deleted.
    let position = names.iter().position(|it| directory.join(it) == latest);
    let past = position.map_or(names.len(), |it| {
        times.partition_point(|time| *time <= times[it])
    });
    let retained = retention.retained(&times[..past]);
    let mut removed = 0;
    for (index, name) in names[..past].iter().enumerate() {
        let path = directory.join(name);
        // The latest has just been verified, so it stays whatever the limits say.
        if !retained.contains(&index) && path != latest {
            std::fs::remove_file(&path).map_err(failed("remove", &path))?;
            log::info(format_args!(
                "deleted {}: expired under the retention of {retention}",
                path.display()
            ));
            removed += 1;
        }
    }
    Ok(format!(
        "{} snapshots kept, {removed} removed",
        names.len() - removed
    ))
}

/// The files `etcd-TIME-revREVISION.db` or `…-KEYS.db.age`, oldest first.
fn snapshots(directory: &Path) -> Result<Vec<(Timestamp, String)>, BackupError> {
    let unreadable = failed("open", directory);
    let mut snapshots = Vec::new();
    for entry in directory.read_dir().map_err(&unreadable)? {
        let entry = entry.map_err(&unreadable)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let stem = name
            .strip_prefix("etcd-")
            .and_then(|it| it.strip_suffix(".age").unwrap_or(it).strip_suffix(".db"));
        let Some((time, _)) = stem
            .filter(|it| !it.ends_with("-kept") && !it.contains("-kept-k"))
            .and_then(|it| it.split_once("Z-rev"))
        else {
            continue;
        };
        if entry.file_type().map_err(&unreadable)?.is_file() {
            let time = time
                .parse::<DateTime>()
                .and_then(|it| TimeZone::UTC.to_timestamp(it));
            let invalid = |_| BackupError::NameWithoutTime(name.clone());
            snapshots.push((time.map_err(invalid)?, name));
        }
    }
    snapshots.sort();
    Ok(snapshots)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Prunes a snapshot of Wednesday noon and, for each of these days before it, two in each of
    /// four hours. Returns the times of those that remain.
    fn remaining(days_before: &[i64], [hours, days, weeks]: [usize; 3]) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        let create = |time: &str| {
            let path = directory.path().join(format!("etcd-{time}00Z-rev1.db"));
            std::fs::write(&path, "").unwrap();
            path
        };
        for before in days_before {
            let day = jiff::civil::date(2026, 6, 17) - jiff::Span::new().days(*before);
            for hour in [0, 6, 12, 18] {
                create(&format!("{}T{hour:02}00", day.strftime("%Y%m%d")));
                create(&format!("{}T{hour:02}30", day.strftime("%Y%m%d")));
            }
        }
        prune(
            &create("20260617T1200"),
            Retention {
                hours,
                days,
                weeks,
                window_hours: 0,
            },
        )
        .unwrap();
        let remaining = snapshots(directory.path()).unwrap().into_iter();
        remaining.map(|(_, name)| name[9..18].to_owned()).collect()
    }

    #[test]
    fn the_newest_snapshot_of_each_period_remains() {
        assert_eq!(
            remaining(&[1, 2], [4, 0, 0]),
            ["0616T0630", "0616T1230", "0616T1830", "0617T1200"]
        );
        assert_eq!(
            remaining(&[1, 2, 3, 4], [0, 3, 0]),
            ["0615T1830", "0616T1830", "0617T1200"]
        );
        assert_eq!(
            remaining(&[7, 14, 21, 28], [0, 0, 4]),
            ["0527T1830", "0603T1830", "0610T1830", "0617T1200"]
        );
    }

    #[test]
    fn only_periods_with_a_snapshot_count() {
        assert_eq!(remaining(&[300, 400], [5, 5, 5]).len(), 6);
    }
}
