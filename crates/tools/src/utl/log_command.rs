//! `log`: prints who changed a key, and when, from the log in an archive or in a member's data
//! directory. It is the offline form of `etcdctl history`, without values.
//!
//! A replay requires the preceding state, which a member has only if its WAL reaches back to the
//! cluster's bootstrap. Otherwise only the requests are shown.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use jiff::Timestamp;
use serde_json::json;

use super::requested_changes::RequestedChanges;
use super::wal_reader::MemberLog;
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY};
use crate::backup_location::{BackupLocation, FROM};
use crate::global::GlobalFlags;
use crate::past::{self, Interruption, PastSource, Selector};
use crate::print::{Display, Format, Printable, eprint};
use crate::recovery_flags;
use etcd_archive::{
    ArchivedEntry, ChangeCoverage, ChangeQuery, KeyChange, ListsChanges, Period, Replay,
    TimeBounds, TimelineId, at_millisecond, local,
};
use etcd_base::go::escape_controls;
use etcd_base::terminal::TextOutput;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_core::machine::Request;
use etcd_platform::logging::{Line, log};

pub(super) static COMMAND: Command = Command {
    name: "log",
    short: "Prints who changed a key, and when, from an archive or a member's WAL",
    flags: &[
        FROM,
        recovery_flags::TIMELINE.excluding(&["data-dir", "wal-dir"]),
        IDENTITY,
        ALLOW_UNENCRYPTED,
        Flag::text(
            "data-dir",
            "data directory of a running or stopped member (instead of --from)",
        ),
        Flag::text(
            "wal-dir",
            "WAL directory (default: inside the data directory)",
        ),
        Flag::text("key", "required: key whose changes to show"),
        Flag::bool("prefix", "match all keys with the prefix --key"),
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

/// A change of a key.
struct Changed {
    /// `None`: the change was requested, and perhaps rejected.
    revision: Option<i64>,
    key: Bytes,
    /// `None`: from a member's own log.
    timeline: Option<TimelineId>,
    /// `None`: upstream etcd does not record it.
    time: Option<Timestamp>,
    /// Empty without authentication.
    user: String,
    operation: String,
    is_discarded: bool,
}

async fn run(invocation: Invocation) -> Result<(), Failure> {
    invocation.require_flags(&["key"])?;
    let flags = &invocation.flags;
    let wal_dir = match (flags.text("data-dir"), flags.text("wal-dir")) {
        (data_dir, wal_dir) if data_dir.is_empty() && wal_dir.is_empty() => None,
        (data_dir, wal_dir) if wal_dir.is_empty() => Some(Path::new(&data_dir).join("member/wal")),
        (_, wal_dir) => Some(PathBuf::from(wal_dir)),
    };
    let either = "specify either an archive with --from, or a member with --data-dir";
    let names_source = ["from", "data-dir", "wal-dir"]
        .iter()
        .any(|name| flags.is_given(name));
    if names_source && wal_dir.is_some() == flags.is_given("from") {
        return Err(invocation.misused(either));
    }
    if wal_dir.is_some()
        && (flags.is_given(IDENTITY.name) || flags.is_given(ALLOW_UNENCRYPTED.name))
    {
        return Err(invocation.misused("--identity and --allow-unencrypted require --from"));
    }
    let mut listing = Listing::new(invocation.display(false)?)?;
    let selector = Selector {
        key: flags.bytes("key").into(),
        is_prefix: flags.bool("prefix"),
    };
    let query = ChangeQuery {
        selects: &|key| selector.contains(key),
        period: Period::default(),
        needs_previous: false,
    };
    let coverage = match wal_dir {
        Some(wal_dir) => {
            read_member(&wal_dir, &selector, query, &mut listing)?;
            None
        }
        None => {
            let from = BackupLocation::given_or_configured(&invocation)
                .map_err(|why| invocation.misused(&format!("{either}: {why}")))?;
            let source = PastSource::archive(&invocation, &from, Interruption::EndsProcess).await?;
            let mut add = |change: KeyChange| listing.add(Changed::of(change));
            Some(source.changes(&[], query, None, &mut add).await?)
        }
    };
    listing.finish(&selector, coverage)
}

fn read_member(
    wal_dir: &Path,
    selector: &Selector,
    query: ChangeQuery<'_>,
    listing: &mut Listing,
) -> Result<(), Failure> {
    let mut member = MemberLog::open(wal_dir).map_err(Failure::error)?;
    let scratch = past::scratch(Interruption::EndsProcess)?;
    let state = scratch.path().join("state");
    let replay = member
        .starts_at_bootstrap
        .then(|| Replay::begin_empty(&state));
    let mut replay = replay.transpose().map_err(Failure::error)?;
    let (mut requested, mut time, mut uncertain) = (RequestedChanges::new(selector), None, 0_u64);
    // Printed at the end, because the member may delete files while a pager holds the output back.
    let (mut entries, mut found) = (VecDeque::new(), Vec::new());
    loop {
        if entries.is_empty() {
            entries = member.read().map_err(Failure::error)?.into();
        }
        let Some(entry) = entries.pop_front() else {
            break;
        };
        let is_certain = entry.index <= member.last_certain;
        let archived = ArchivedEntry {
            request: Request::of_entry(&entry),
            entry,
            time: TimeBounds::default(),
        };
        // An entry without a time gets that of the one before.
        time = known(archived.stamp()).or(time);
        let changes = match (&mut replay, &archived.request) {
            (Some(replay), _) => {
                let changes = replay
                    .changes_of(archived, &query)
                    .map_err(Failure::error)?;
                Vec::from_iter(changes.into_iter().map(Changed::of))
            }
            (None, Some(request)) => {
                let asked = requested.of(&request.command).into_iter();
                Vec::from_iter(asked.map(|(key, operation)| Changed {
                    revision: None,
                    key,
                    timeline: None,
                    time,
                    user: request.author().to_owned(),
                    operation,
                    is_discarded: false,
                }))
            }
            (None, None) => continue,
        };
        for changed in changes {
            uncertain += u64::from(!is_certain);
            // A slice would keep the whole entry in memory.
            let key = Bytes::copy_from_slice(&changed.key);
            found.push(Changed {
                time,
                key,
                ..changed
            });
        }
    }
    found.into_iter().try_for_each(|it| listing.add(it))?;
    listing.out.flush()?;
    if !member.starts_at_bootstrap {
        log(Line::warn(
            "the WAL does not reach back to the cluster's bootstrap, so it shows only requests, which may have failed",
        ));
    }
    if uncertain > 0 {
        log(Line::warn(
            "the latest changes may be uncommitted: this member has not confirmed that they were replicated",
        )
        .with("changes", uncertain));
    }
    Ok(())
}

fn known(milliseconds: i64) -> Option<Timestamp> {
    (milliseconds > 0).then(|| at_millisecond(milliseconds))
}

impl Changed {
    fn of(change: KeyChange) -> Self {
        Self {
            revision: Some(change.revision),
            timeline: change.timeline,
            time: known(change.time.latest),
            operation: match change.ended_lease {
                Some(lease) => RequestedChanges::ended_with(lease),
                None => past::operation(&change).to_owned(),
            },
            is_discarded: change.is_discarded,
            key: change.key,
            user: change.user,
        }
    }

    fn row(&self) -> Vec<String> {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let user = escape_controls(self.user.as_bytes()).into_owned();
        vec![
            or_dash(self.revision.map(|revision| revision.to_string())),
            or_dash(self.time.map(local)),
            or_dash(Some(user).filter(|user| !user.is_empty())),
            self.operation.clone(),
            escape_controls(&self.key).into_owned(),
        ]
    }
}

/// Prints changes as they arrive. Only a table is kept, because it needs the widths of all rows.
struct Listing {
    display: Display,
    out: TextOutput,
    rows: Vec<Vec<String>>,
    count: u64,
    /// The first and the last revision of each timeline that a restore has discarded.
    discarded: Vec<(Option<TimelineId>, Option<i64>, Option<i64>)>,
}

impl Listing {
    fn new(display: Display) -> Result<Self, Failure> {
        if matches!(display.format, Format::Fields | Format::Protobuf) {
            return Err(display.unsupported());
        }
        Ok(Self {
            display,
            out: TextOutput::lock(),
            rows: Vec::new(),
            count: 0,
            discarded: Vec::new(),
        })
    }

    fn add(&mut self, changed: Changed) -> io::Result<()> {
        self.count += 1;
        match self.discarded.last_mut() {
            _ if !changed.is_discarded => {}
            Some((timeline, _, last)) if *timeline == changed.timeline => *last = changed.revision,
            _ => self
                .discarded
                .push((changed.timeline, changed.revision, changed.revision)),
        }
        match self.display.format {
            Format::Table => Ok(self.rows.push(changed.row())),
            Format::Json => {
                let entry = json!({
                    "revision": changed.revision,
                    "key": String::from_utf8_lossy(&changed.key),
                    "time": changed.time.map(|time| time.to_string()),
                    "user": changed.user,
                    "operation": changed.operation,
                    "timeline": changed.timeline.map(|id| id.to_string()),
                    "discarded": changed.is_discarded,
                });
                write!(
                    self.out,
                    "{}{entry}",
                    if self.count == 1 { '[' } else { ',' }
                )
            }
            _ => writeln!(self.out, "{}", changed.row().join(", ")),
        }
    }

    /// `coverage`: that of an archive.
    fn finish(
        mut self,
        selector: &Selector,
        coverage: Option<ChangeCoverage>,
    ) -> Result<(), Failure> {
        match self.display.format {
            Format::Table => self.display.show(&self)?,
            Format::Json => writeln!(self.out, "{}]", if self.count == 0 { "[" } else { "" })?,
            _ => {}
        }
        self.out.flush()?;
        if self.count == 0 {
            eprint(format_args!("Found no change of a {selector}."));
        }
        // The rows have no column for it, because scripts parse them.
        for (_, first, last) in &self.discarded {
            let [first, last] = [first, last].map(|revision| revision.unwrap_or_default());
            eprint(format_args!(
                "A restore of the cluster has discarded the changes of revisions {first} to {last}."
            ));
        }
        let Some(coverage) = coverage else {
            return Ok(());
        };
        past::describe(&coverage).iter().for_each(eprint);
        past::require_whole(coverage)
    }
}

impl Printable for Listing {
    fn titles(&self) -> &'static [&'static str] {
        &["revision", "time", "user", "operation", "key"]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        self.rows.clone()
    }
}
