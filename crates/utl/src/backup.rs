//! `backup`: shows what an archive can restore, and verifies that it does.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;

use etcd_archive::{self as archive, Catalog, RecoveryWindow, Timeline, local};
use etcd_base::go::GoDuration;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_ctl::GlobalFlags;
use etcd_ctl::log::log;
use etcd_ctl::print::json::push_value;
use etcd_ctl::print::{Printable, Printed, say};
use etcd_ctl::{progress, recovery_flags};
use etcd_platform::logging::Line;

pub(super) static COMMAND: Command = Command {
    name: "backup",
    short: "Lists and verifies archives written by `etcdctl snapshot archive`",
    children: &[&LIST, &VERIFY, &crate::prune::COMMAND],
    beyond: true,
    ..Command::NEW
};

static LIST: Command = Command {
    name: "list",
    short: "Prints the timelines of an archive and their recovery points",
    flags: &[recovery_flags::FROM],
    run: Some(|invocation| Box::pin(list(invocation))),
    ..Command::NEW
};

static VERIFY: Command = Command {
    name: "verify",
    short: "Restores the latest state to a temporary directory and compares it with the cluster's hashes",
    flags: &[
        recovery_flags::FROM,
        recovery_flags::TIMELINE,
        SCRATCH,
        MAX_AGE,
    ],
    run: Some(|invocation| Box::pin(verify(invocation))),
    ..Command::NEW
};

const SCRATCH: Flag = Flag::text(
    "scratch-dir",
    "directory for the temporary restore; needs as much free space as the database (default: $TMPDIR)",
);
const MAX_AGE: Flag = Flag::duration(
    "max-age",
    "fail if the latest recovery point is older than this",
);

async fn list(invocation: Invocation) -> Result<(), Failure> {
    let display = invocation.display(false)?;
    let catalog = recovery_flags::open(&invocation).await?.catalog;
    if catalog.timelines.is_empty() {
        log(Line::warn(
            "no archive at this location: specify the directory that contains the timelines",
        ));
    }
    display.show(&CatalogListing(&catalog))
}

/// What a restore accepts.
fn offered(timeline: &Timeline) -> Vec<RecoveryWindow> {
    if timeline.is_mixed() {
        Vec::new()
    } else {
        timeline.windows()
    }
}

struct CatalogListing<'a>(&'a Catalog);

impl Printable for CatalogListing<'_> {
    fn json(&self, out: &mut String, _: bool) -> Printed {
        let window = |window: &RecoveryWindow| {
            let uncertain = window.uncertain.iter();
            let uncertain = uncertain
                .map(|(from, to)| json!({ "from": from.to_string(), "to": to.to_string() }));
            json!({
                "from": window.first_time.to_string(),
                "to": window.last_time.to_string(),
                "firstRevision": window.first.revision,
                "firstIndex": window.first.index,
                "lastIndex": window.last_index,
                "uncertain": uncertain.collect::<Vec<_>>(),
            })
        };
        let history = |timeline: &Timeline| {
            let parent = timeline.parent().map(|(id, index, revision)| {
                json!({ "id": id.to_string(), "forkIndex": index, "forkRevision": revision })
            });
            json!({
                "id": timeline.id.to_string(),
                "stretches": offered(timeline).iter().map(window).collect::<Vec<_>>(),
                "parent": parent,
                "highestRevision": timeline.highest_revision(),
            })
        };
        let histories: Vec<_> = self.0.timelines.iter().map(history).collect();
        let unusable = self.0.unusable.iter();
        let unusable: Vec<_> = unusable
            .map(|(path, reason)| json!({ "path": path, "reason": reason }))
            .collect();
        push_value(
            out,
            &json!({ "histories": histories, "unusable": unusable }),
        )
    }

    fn titles(&self) -> &'static [&'static str] {
        &["history", "from", "to", "first revision", "can be restored"]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        self.0.timelines.iter().flat_map(rows).collect()
    }
}

const BY_REVISION: &str = "by revision only: the times of changes are uncertain";

fn rows(timeline: &Timeline) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    let mut row = |from, to, revision: Option<i64>, what: &str| {
        let revision = revision.map_or_else(|| "-".to_owned(), |it| it.to_string());
        let id = timeline.id.to_string();
        rows.push(vec![id, local(from), local(to), revision, what.to_owned()]);
    };
    let gap = |first, last| format!("no: entries {first} to {last} are missing");
    let mut before: Option<RecoveryWindow> = None;
    for window in offered(timeline) {
        let first = window.first;
        if let Some(before) = before {
            row(
                before.last_time,
                window.first_time,
                None,
                &gap(before.last_index + 1, first.index),
            );
        }
        let what = if window.last_time == window.first_time && window.last_index == first.index {
            "this snapshot"
        } else {
            "every moment"
        };
        let (mut from, mut revision) = (window.first_time, Some(first.revision));
        for &(begins, ends) in &window.uncertain {
            row(from, begins, revision.take(), what);
            row(begins, ends, None, BY_REVISION);
            from = ends;
        }
        row(from, window.last_time, revision, what);
        if window.logged_until > window.last_time {
            row(window.last_time, window.logged_until, None, BY_REVISION);
        }
        before = Some(window);
    }
    let ends = timeline.ends().unwrap_or_default();
    match before {
        Some(last) if last.last_index < timeline.last_index() => {
            row(
                last.last_time,
                ends,
                None,
                &gap(last.last_index + 1, timeline.last_index()),
            );
        }
        None if timeline.is_mixed() => row(ends, ends, None, "no: it mixes two histories"),
        None if timeline.ends().is_some() => row(ends, ends, None, "no: it has no usable snapshot"),
        _ => {}
    }
    rows
}

async fn verify(invocation: Invocation) -> Result<(), Failure> {
    // Before the restore, which may take longer than the limit.
    let now = Timestamp::now();
    let archive = recovery_flags::open(&invocation).await?;
    let flags = &invocation.flags;
    let scratch = match flags.text("scratch-dir").as_str() {
        "" => tempfile::tempdir(),
        directory => tempfile::tempdir_in(directory),
    }?;
    let shown = progress::spinner("restoring");
    let verified = archive::verify(
        &archive,
        recovery_flags::selector(&invocation),
        scratch.path(),
    )
    .await;
    let verified = verified.map_err(Failure::error)?;
    drop(shown);
    let age = Duration::try_from(now.duration_since(verified.time)).unwrap_or_default();
    if flags.is_given("max-age") && age > flags.duration("max-age") {
        return Err(Failure::error(format!(
            "the latest recovery point, {}, is {} old: is the archiver running? See `journalctl -u etcd-backup`",
            local(verified.time),
            GoDuration::from(Duration::from_secs(age.as_secs()))
        )));
    }
    say(format!(
        "restored revision {} of {}; {} of the cluster's hashes compared, all equal",
        verified.revision,
        local(verified.time),
        verified.hashes
    ))
}
