//! `history`: prints the changes of keys as it reads them.

use std::io::{self, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::decode;
use super::get::PREFIX;
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY};
use crate::global::GlobalFlags;
use crate::past::{
    self, Connected, Interruption, Location, PastSource, REGISTRY, SNAPSHOT, Selection, Selector,
    non_empty, operation, shown_time,
};
use crate::print::{Format, eprint};
use crate::recovery_flags::{FROM, TIMELINE};
use etcd_archive::{ChangeCoverage, ChangeQuery, KeyChange, Moment, Period, at_millisecond};
use etcd_base::go::{escape_controls, quote};
use etcd_base::pb::KeyValueFields;
use etcd_base::terminal::TextOutput;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Flags, Invocation};

pub(super) static COMMAND: Command = Command {
    name: "history",
    usage: "<key> [options]",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Lists the changes of a key, with their times, users and values",
    long: "Lists the changes of a key or a prefix, oldest first, from the cluster's own history, an archive
(--from) or a snapshot file. Each has its revision, time, user, operation and value. The period that
the list covers is printed on standard error. `etcdctl restore` undoes changes.",
    examples: "  etcdctl history /app/color --diff
  etcdctl history /app/ --prefix --since \"10 minutes ago\"
  etcdctl history /registry/ --prefix --deleted --from s3://backups/etcd",
    flags: &[
        PREFIX,
        Flag::text("since", "first time or revision to list"),
        Flag::text("until", "last time or revision to list"),
        Flag::bool("deleted", "list only deletions"),
        Flag::bool("diff", "show how each value differs from the one before"),
        Flag::bool("keys-only", "show no values").excluding(&["diff"]),
        FROM,
        TIMELINE,
        IDENTITY,
        ALLOW_UNENCRYPTED,
        SNAPSHOT,
        REGISTRY.needing(&["prefix"]),
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Values {
    Hidden,
    Whole,
    Compared,
}

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "history needs one key, or a prefix with --prefix")?;
    let flags = &invocation.flags;
    let selector = Selector {
        key: invocation.args[0].clone().into(),
        is_prefix: flags.bool(PREFIX.name),
    };
    if selector.key.is_empty() && !selector.is_prefix {
        return Err(Failure::args(
            "the key is empty: add --prefix to list the changes of all keys",
        ));
    }
    let selection = Selection::new(vec![selector.clone()], &past::registry(flags)?);
    let (location, period, only_deleted) =
        (Location::of(flags)?, period(flags)?, flags.bool("deleted"));
    let values = match (flags.bool("keys-only"), flags.bool("diff")) {
        (true, _) => Values::Hidden,
        (false, true) => Values::Compared,
        (false, false) => Values::Whole,
    };
    let (spec, display) = invocation.spec().await?;
    let is_json = match display.format {
        Format::Simple => false,
        Format::Json => true,
        _ => return Err(display.unsupported()),
    };
    let connect = async || Connected::to(spec, &invocation).await;
    let source =
        PastSource::open(&invocation, &location, Interruption::EndsProcess, connect).await?;

    let mut out = TextOutput::lock();
    let (mut count, mut omitted) = (0_u64, false);
    let mut print = |change: KeyChange| {
        if only_deleted && change.pair.is_some() {
            return Ok(());
        }
        if !selection.contains(&change.key) {
            omitted = true;
            return Ok(());
        }
        count += 1;
        if is_json {
            let separator = if count == 1 { "{\"changes\":[" } else { "," };
            write!(out, "{separator}\n{}", json_of(&change, values))
        } else {
            write_text(&mut out, &change, values)
        }
    };
    let query = ChangeQuery {
        selects: &|key| selector.contains(key),
        period,
        needs_previous: values == Values::Compared,
    };
    let mut coverage = source
        .changes(&selection.selectors, query, None, &mut print)
        .await?;
    let is_compacted =
        location == Location::Cluster && coverage.periods.iter().any(|it| !it.has_start);
    coverage.periods.retain(|it| it.overlaps(period));
    let is_missed = coverage.periods.is_empty() && period != Period::default();
    if is_missed {
        let why = format!(
            "the {} has nothing of this period; {}",
            source.kind(),
            source.alternative()
        );
        coverage.fault.get_or_insert(why);
    }
    if is_json {
        let start = if count == 0 { "{\"changes\":[" } else { "" };
        let summary = summary(&coverage).to_string();
        writeln!(out, "{start}\n],{}", &summary[1..])?;
    }
    out.flush()?;
    if count == 0 && !is_missed {
        let what = if only_deleted { "deletion" } else { "change" };
        eprint(format_args!("Found no {what} of a {selector}."));
    }
    past::describe(&coverage).iter().for_each(eprint);
    if is_compacted && !is_missed {
        eprint(format_args!(
            "Earlier changes have been compacted: {}.",
            source.alternative()
        ));
    }
    if let Some(omission) = selection.omission().filter(|_| omitted) {
        eprint(format_args!("{omission}."));
    }
    past::require_whole(coverage)
}

fn period(flags: &Flags) -> Result<Period, Failure> {
    let end = |name, parse: fn(&str, &str) -> Result<Moment, Failure>| {
        let given = non_empty(flags, name)?;
        given.map(|_| parse(name, &flags.text(name))).transpose()
    };
    past::period(end("since", past::moment)?, end("until", past::period_end)?)
}

fn write_text(out: &mut impl Write, change: &KeyChange, values: Values) -> io::Result<()> {
    let time = shown_time(change.time).unwrap_or("-".to_owned());
    let user = Some(escape_controls(change.user.as_bytes())).filter(|it| !it.is_empty());
    let (revision, user, key) = (
        change.revision,
        user.unwrap_or("-".into()),
        quote(&change.key),
    );
    write!(
        out,
        "{revision}  {time}  {user}  {}  {key}",
        operation(change)
    )?;
    if let Some(lease) = change
        .pair
        .as_ref()
        .map(|it| it.lease)
        .filter(|it| *it != 0)
    {
        write!(out, " (lease {lease:016x})")?;
    }
    if let Some(lease) = change.ended_lease {
        write!(out, " (lease {lease:016x} ended)")?;
    }
    if change.is_discarded {
        write!(out, " (discarded by a restore of the cluster)")?;
    }
    writeln!(out)?;
    let [previous, value] =
        [&change.previous, &change.pair].map(|pair| pair.as_ref().map(|it| &it.value[..]));
    let text = match values {
        Values::Hidden => String::new(),
        Values::Whole => value.map(decode::value).unwrap_or_default(),
        Values::Compared => decode::difference(previous, value),
    };
    text.lines()
        .try_for_each(|line| writeln!(out, "    {line}"))
}

/// Keys and values are in base64, as in all of etcdctl's JSON.
fn json_of(change: &KeyChange, values: Values) -> serde_json::Value {
    let time = |time: i64| (time != 0).then(|| at_millisecond(time).to_string());
    let value =
        |pair: &Option<KeyValueFields>| json!(pair.as_ref().map(|it| STANDARD.encode(&it.value)));
    let mut entry = json!({
        "revision": change.revision,
        "time": time(change.time.latest),
        "earliest_time": time(change.time.earliest),
        "user": change.user,
        "operation": operation(change),
        "key": STANDARD.encode(&change.key),
        "lease": change.pair.as_ref().map(|it| it.lease).or(change.ended_lease).unwrap_or(0),
        "timeline": change.timeline.map(|id| id.selector()),
        "discarded": change.is_discarded,
    });
    if values != Values::Hidden {
        entry["value"] = value(&change.pair);
    }
    if values == Values::Compared {
        entry["previous_value"] = value(&change.previous);
    }
    entry
}

fn summary(coverage: &ChangeCoverage) -> serde_json::Value {
    let periods = coverage.periods.iter().map(|period| {
        json!({
            "first_revision": period.after_revision + 1,
            "last_revision": period.last_revision,
            "from": period.from.map(|time| time.to_string()),
            "to": period.to.map(|time| time.to_string()),
            "timeline": period.timeline.map(|id| id.selector()),
        })
    });
    json!({"covered": Vec::from_iter(periods), "error": coverage.fault})
}
