//! The words for a change, and for the periods that a list of changes covers.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use etcd_archive::{ChangeCoverage, CoveredPeriod, KeyChange, TimeBounds, at_millisecond, local};
use etcd_cli::counted;
use etcd_cli::exit::Failure;

/// Bounds that are no further apart are shown as one time.
const EXACT_MILLISECONDS: i64 = 2000;

/// Formats a local time with milliseconds, as `--at` reads it.
pub(crate) fn exact_time(time: Timestamp) -> String {
    let zoned = time.to_zoned_datetime(TimeZone::system());
    zoned.strftime("%Y-%m-%d %H:%M:%S%.3f%:z").to_string()
}

/// The time of a change, no more precise than it is known. `None`: it is unknown.
pub(crate) fn shown_time(TimeBounds { earliest, latest }: TimeBounds) -> Option<String> {
    let [from, to] = [earliest, latest].map(|time| local(at_millisecond(time)));
    match (earliest, latest) {
        (0, 0) => None,
        (0, _) => Some(format!("{to} or earlier")),
        (_, 0) => Some(format!("{from} or later")),
        _ if latest - earliest <= EXACT_MILLISECONDS => Some(to),
        _ => Some(format!("{from}..{to}")),
    }
}

pub(crate) fn operation(change: &KeyChange) -> &'static str {
    match &change.pair {
        None => "delete",
        Some(pair) if pair.version == 1 => "create",
        Some(_) => "put",
    }
}

pub(crate) fn describe_period(period: &CoveredPeriod) -> String {
    let (after, last) = (period.after_revision, period.last_revision);
    let revisions = if after < last {
        format!("revisions {} to {last}", after + 1)
    } else {
        format!("no revision after {after}")
    };
    match (period.from.map(local), period.to.map(local)) {
        _ if period.from > period.to => revisions,
        (Some(from), Some(to)) => format!("{revisions}, from {from} to {to}"),
        (None, Some(to)) => format!("{revisions}, until {to}"),
        _ => revisions,
    }
}

/// One sentence for each period, and one about what precedes them.
pub(crate) fn describe(coverage: &ChangeCoverage) -> Vec<String> {
    let (periods, mut lines) = (&coverage.periods, Vec::new());
    for (at, period) in periods.iter().enumerate() {
        let mut line = format!("This covers {}", describe_period(period));
        let has_others = periods.iter().any(|it| it.timeline != period.timeline);
        if let Some(timeline) = period.timeline.filter(|_| has_others) {
            line += &format!(", in --timeline={}", timeline.selector());
        }
        let before = periods[..at].last();
        if before.is_some_and(|it| {
            it.timeline == period.timeline && it.last_revision < period.after_revision
        }) {
            line += ", after a gap whose changes are missing";
        }
        lines.push(line + ".");
    }
    if periods.is_empty() {
        lines.push("The source has no log of changes for this period.".to_owned());
    }
    lines.extend(coverage.uncertain.map(|(from, to)| {
        format!(
            "The times of changes between {} and {} are uncertain.",
            local(from),
            local(to)
        )
    }));
    if let Some(oldest) = coverage.snapshots.first() {
        lines.push(format!(
            "No log follows {}, the oldest with revision {} of {}, so the changes between those and a covered period are not shown. \
             `etcdutl backup list` lists the snapshots, and `etcdctl get --from` reads them.",
            counted(coverage.snapshots.len(), "snapshot"),
            oldest.revision,
            local(oldest.time),
        ));
    }
    lines
}

/// Fails if the source lacks changes that it should have.
pub(crate) fn require_whole(coverage: ChangeCoverage) -> Result<(), Failure> {
    let failure = |why| Failure::error(format!("further changes may be missing: {why}"));
    coverage.fault.map(failure).map_or(Ok(()), Err)
}
