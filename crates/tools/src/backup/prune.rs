//! Retention in the snapshots-only mode. The backup script of earlier releases calls it as
//! `backup prune`.

use std::path::Path;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::print::{eprint, say};
use etcd_archive::{Retention, TimelineId};
use etcd_base::go::path_error;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};

pub(super) static COMMAND: Command = Command {
    name: "prune",
    usage: "<latest snapshot>",
    short: "Deletes the expired snapshots in the directory of a snapshot",
    flags: &[
        Flag::uint("keep-hourly", "number of hours"),
        Flag::uint("keep-daily", "number of days"),
        Flag::uint("keep-weekly", "number of weeks"),
    ],
    run: Some(|invocation| Box::pin(async move { run(&invocation) })),
    hidden: true,
    beyond: true,
    ..Command::NEW
};

fn run(invocation: &Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "backup prune requires exactly one argument")?;
    invocation.require_flags(&["keep-hourly", "keep-daily", "keep-weekly"])?;
    let count = |name| usize::try_from(invocation.flags.uint(name)).unwrap_or(usize::MAX);
    let retention = Retention {
        hours: count("keep-hourly"),
        days: count("keep-daily"),
        weeks: count("keep-weekly"),
    };
    say(prune(invocation.text(0).as_ref(), retention)?)
}

/// Deletes the expired snapshots beside the latest one. Returns a summary.
pub(super) fn prune(latest: &Path, retention: Retention) -> Result<String, Failure> {
    let latest = std::path::absolute(latest)?;
    let directory = latest.parent().unwrap_or(&latest);
    let name = directory.file_name().and_then(|it| it.to_str());
    if name.and_then(TimelineId::parse).is_some() {
        return Err(Failure::error(format!(
            "{} is a timeline of an archive, which only its archivers prune: see etcdutl backup retention",
            directory.display()
        )));
    }
    let (times, names): (Vec<Timestamp>, Vec<String>) = snapshots(directory)?.into_iter().unzip();
    // Later names are from a clock that was ahead. They would take the place of real ones, so they
    // neither count nor are deleted.
    let position = names.iter().position(|it| directory.join(it) == latest);
    let past = position.map_or(names.len(), |it| {
        times.partition_point(|time| *time <= times[it])
    });
    let (retained, mut removed) = (retention.retained(&times[..past]), 0);
    for (index, name) in names[..past].iter().enumerate() {
        let path = directory.join(name);
        // The latest has just been verified, so it stays whatever the limits say.
        if !retained.contains(&index) && path != latest {
            std::fs::remove_file(&path)
                .map_err(|error| Failure::error(path_error("remove", &path, &error)))?;
            eprint(format_args!(
                "etcd-backup: deleted {}: expired under the retention of {retention}",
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
fn snapshots(directory: &Path) -> Result<Vec<(Timestamp, String)>, Failure> {
    let unreadable = |error| Failure::error(path_error("open", directory, &error));
    let mut snapshots = Vec::new();
    for entry in directory.read_dir().map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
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
        if entry.file_type().map_err(unreadable)?.is_file() {
            let time = time
                .parse::<DateTime>()
                .and_then(|it| TimeZone::UTC.to_timestamp(it));
            let invalid = |_| {
                Failure::error(format!(
                    "{name} has no valid time: rename it to end with -kept.db"
                ))
            };
            snapshots.push((time.map_err(invalid)?, name));
        }
    }
    snapshots.sort();
    Ok(snapshots)
}
