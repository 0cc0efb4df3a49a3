//! `backup`: shows what an archive can restore, and with which keys.

use serde_json::json;

use crate::archive_keys::ReaderKeys;
use crate::backup_location::{BackupLocation, FROM};
use crate::global::GlobalFlags;
use crate::print::json::push_value;
use crate::print::{Printable, Printed};
use etcd_archive::{Catalog, KeyId, KeyPeriod, RecoveryWindow, Timeline, local};
use etcd_base::go::HumanBytes;
use etcd_base::secrets::without_secrets;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Invocation};
use etcd_platform::logging::{Line, log};

pub(super) static COMMAND: Command = Command {
    name: "backup",
    short: "Lists and verifies archives written by `etcdctl snapshot archive`",
    children: &[
        &LIST,
        &crate::utl::verify::COMMAND,
        &crate::utl::retention::COMMAND,
        &crate::utl::backup_service::RUN,
        &crate::utl::backup_service::SETUP,
    ],
    beyond: true,
    ..Command::NEW
};

static LIST: Command = Command {
    name: "list",
    short: "Prints the timelines of an archive and their recovery points",
    flags: &[FROM],
    run: Some(|invocation| Box::pin(list(invocation))),
    ..Command::NEW
};

async fn list(invocation: Invocation) -> Result<(), Failure> {
    let display = invocation.display(false)?;
    let from = BackupLocation::of(&invocation)?;
    let keys = ReaderKeys::for_listing(&from.variables);
    let catalog = from.open(&keys).await?.catalog;
    // A conflict would shorten the recovery windows.
    if let Some((_, why)) = catalog
        .timelines
        .iter()
        .find_map(|it| it.unreadable.clone())
    {
        return Err(Failure::error(why));
    }
    if catalog.timelines.is_empty() {
        log(Line::warn(
            "no archive at this location: specify the directory that contains the timelines",
        ));
    }
    display.show(&CatalogListing(&catalog))?;
    for timeline in catalog.leftovers() {
        let directory = format!(
            "{}/{}/",
            without_secrets(&from.location).trim_end_matches('/'),
            timeline.id
        );
        log(Line::info(
            "this timeline of an earlier cluster expires only if the current cluster was restored in its place",
        )
        .display("size", HumanBytes(timeline.bytes))
        .display("last-written", local(timeline.ends().unwrap_or_default()))
        .with(
            "fix",
            format!(
                "once that cluster is gone and you no longer need its backups, delete {directory}"
            ),
        ));
    }
    Ok(())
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
        let period = |timeline: &Timeline, period: &KeyPeriod| {
            let ids = |ids: &[KeyId]| ids.iter().map(KeyId::to_string).collect::<Vec<_>>();
            let mut verified = period.keys.recovery_keys().to_vec();
            verified.retain(|id| self.0.verified.contains(id));
            json!({
                "from": period.from.to_string(),
                "to": period.to.to_string(),
                "archiveKey": period.keys.archive_key().to_string(),
                "recoveryKeys": ids(period.keys.recovery_keys()),
                "verifiedKeys": ids(&verified),
                "current": timeline.is_current(period),
            })
        };
        let history = |timeline: &Timeline| {
            let parent = timeline.parent().map(|(id, index, revision)| {
                json!({ "id": id.to_string(), "forkIndex": index, "forkRevision": revision })
            });
            let mut history = json!({
                "id": timeline.id.to_string(),
                "stretches": timeline.offered().iter().map(window).collect::<Vec<_>>(),
                "parent": parent,
                "bytes": timeline.bytes,
                "highestRevision": timeline.highest_revision(),
            });
            let keys: Vec<_> = timeline
                .key_periods()
                .iter()
                .map(|it| period(timeline, it))
                .collect();
            if !keys.is_empty() {
                history["keys"] = keys.into();
            }
            history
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
    for window in timeline.offered() {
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
    for period in timeline.key_periods() {
        row(
            period.from,
            period.to,
            None,
            &format!("with {}", period.keys.describe()),
        );
    }
    rows
}
