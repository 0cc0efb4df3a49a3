//! `backup retention`: shows an archive's retention policy, and shortens it.

use std::collections::{BTreeMap, BTreeSet};

use crate::archive_keys::ReaderKeys;
use crate::backup_location::{BackupLocation, FROM};
use crate::print::say;
use etcd_archive::{Retention, RetentionRecord, describe, loss, policy_of};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};

const LIMITS: [&str; 3] = ["keep-hourly", "keep-daily", "keep-weekly"];

pub(super) static COMMAND: Command = Command {
    name: "retention",
    short: "Shows the retention of an archive, or shortens it",
    long: "Shows the retention of an archive, or shortens it.

Each archiver records its settings in the archive, and the longest applies. To change it, set
ETCD_BACKUP_WINDOW or ETCD_BACKUP_KEEP_* on every host that archives. The flags shorten the records
of all hosts, including those that are gone, and delete the files that expire. A running archiver with a
longer setting or default records it again within 5 minutes, which brings no file back.",
    examples: "  # List the files that 8 weeks would no longer keep
  etcdutl backup retention --keep-weekly=8 --dry-run",
    flags: &[
        FROM,
        Flag::duration("window", "keep every change for at most this long"),
        Flag::uint(
            "keep-hourly",
            "retain at most this many hourly snapshots, and their changes unless the window is longer",
        ),
        Flag::uint("keep-daily", "retain at most this many daily snapshots"),
        Flag::uint("keep-weekly", "retain at most this many weekly snapshots"),
        Flag::bool(
            "dry-run",
            "list the files that would expire, and change nothing",
        ),
    ],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(0..=0, "pass the location with --from")?;
    let (flags, from) = (&invocation.flags, BackupLocation::of(&invocation)?);
    let has_limit = flags.is_given("window") || LIMITS.iter().any(|name| flags.is_given(name));
    if flags.bool("dry-run") && !has_limit {
        return Err(Failure::args(
            "--dry-run requires --window, --keep-hourly, --keep-daily or --keep-weekly",
        ));
    }
    let archive = from.open(&ReaderKeys::for_listing(&from.variables)).await?;
    let records = &archive.catalog.retention;
    let policy = policy_of(records).ok_or_else(|| {
        Failure::error("this location has no retention records: check the path, or start an archiver, which then records its settings")
    })?;
    say(format_args!("The archive keeps {policy}:"))?;
    for record in records {
        say(format_args!("  {}: {}", record.owner, record.retention))?;
    }
    if !has_limit {
        return Ok(());
    }
    let [hours, days, weeks] = LIMITS.map(|name| {
        flags
            .is_given(name)
            .then(|| usize::try_from(flags.uint(name)).unwrap_or(usize::MAX))
    });
    let shorter = Retention {
        hours: hours.unwrap_or(policy.hours),
        days: days.unwrap_or(policy.days),
        weeks: weeks.unwrap_or(policy.weeks),
        window_hours: if flags.is_given("window") {
            Retention::hours_of(flags.duration("window"))
        } else {
            policy.window_hours
        },
    };
    if flags.is_given("window") && shorter.window_hours < shorter.hours {
        return Err(Failure::args(
            "the window includes the hourly snapshots: shorten those too, with --keep-hourly",
        ));
    }
    let shorter = shorter.simplified();
    if shorter.longest(policy) != policy {
        return Err(Failure::args(
            "this command only shortens the retention: to extend it, set ETCD_BACKUP_WINDOW or ETCD_BACKUP_KEEP_* on a host that archives",
        ));
    }
    if [shorter.hours, shorter.days, shorter.weeks] == [0; 3] {
        return Err(Failure::args("all limits are 0, nothing would be kept"));
    }
    let timelines = &archive.catalog.timelines;
    if let Some((_, why)) = timelines.iter().find_map(|it| it.unreadable.clone()) {
        return Err(Failure::error(why));
    }
    // A timeline with only snapshots can be newer than the one that has the log.
    let newest: BTreeMap<_, _> = timelines
        .iter()
        .map(|it| ((it.id.cluster_id, it.is_snapshot_only()), it.id))
        .collect();
    let mut seen = BTreeSet::new();
    let lost = newest.into_values();
    let lost = lost.flat_map(|id| loss(&archive.catalog, id, policy, shorter));
    let lost = Vec::from_iter(lost.filter(|name| seen.insert(name.to_string())));
    say(format_args!(
        "With {shorter}, {}",
        if lost.is_empty() {
            "no further file expires now."
        } else {
            "these files expire:"
        }
    ))?;
    for files in describe(&lost) {
        say(format_args!("  {files}"))?;
    }
    if flags.bool("dry-run") {
        return say("Nothing was changed.");
    }
    // First, because a full store may take no record.
    archive
        .storage
        .delete(&lost)
        .await
        .map_err(Failure::error)?;
    let mut owners = Vec::new();
    for record in records
        .iter()
        .filter(|it| it.retention.longest(shorter) != shorter)
    {
        let shortened = RetentionRecord {
            retention: record.retention.shortest(shorter),
            ..record.clone()
        };
        shortened
            .write(&*archive.storage)
            .await
            .map_err(Failure::error)?;
        archive
            .storage
            .delete(&[record.to_string()])
            .await
            .map_err(Failure::error)?;
        owners.push(&*record.owner);
    }
    if owners.is_empty() {
        return say("Nothing was changed.");
    }
    say(format_args!(
        "Deleted {}, and shortened the records of {}. If one of them still archives, set ETCD_BACKUP_WINDOW or ETCD_BACKUP_KEEP_* there too, or it restores its record.",
        etcd_cli::counted(lost.len(), "file"),
        owners.join(", ")
    ))
}
