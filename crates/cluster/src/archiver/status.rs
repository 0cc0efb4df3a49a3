//! `etcd archiver status`: what the archive of this host can restore, and whether it is current.

use std::path::Path;

use serde_json::{Value, json};

use super::units::{ARCHIVER, STATE_DIRECTORY};
use crate::backup::{self, archiving};
use crate::data;
use crate::host::service::property;
use crate::host::{Host, Outcome};
use etcd_archive::{Catalog, Overview, WindowGap, local};
use etcd_base::disk::RealDisk;
use etcd_base::secrets::without_secrets;
use etcd_base::types::ClusterId;
use etcd_doctor::CONTINUOUS_MILLISECONDS_MAX;
use etcd_storage::wal;
use etcd_tools::archive_keys::ReaderKeys;
use etcd_tools::backup::{WAL_VARIABLE, last_verification};
use etcd_tools::recovery_flags::{age, open_location};

pub(crate) async fn run(host: &Host) -> Outcome {
    let report = &host.report;
    super::require_root(host)?;
    let location = host.backup_location()?;
    let location = location.ok_or("this host has no archive: run etcd archiver setup")?;
    let wal_dir = host.backup_setting(WAL_VARIABLE)?;
    let (unit, state) = match wal_dir {
        Some(_) => (ARCHIVER, STATE_DIRECTORY),
        None => (backup::ARCHIVER, archiving::STATE_DIRECTORY),
    };
    report.line(format_args!("location: {location}"));
    report.field("location", without_secrets(&location));
    let activity = match &*property(unit, "ActiveState").await? {
        "active" => property(unit, "StatusText").await?,
        other => other.to_owned(),
    };
    report.line(format_args!("{unit}: {activity}"));
    report.field("archiver", activity);

    let verification = last_verification(&host.path(state), &location);
    report.line(match &verification {
        None => "last verification: never".to_owned(),
        Some((time, None)) => format!("last verification: {}, passed", local(*time)),
        Some((time, Some(error))) => {
            format!("last verification: {}, failed: {error}", local(*time))
        }
    });
    let as_json = |(time, error): &(_, _)| json!({ "time": format!("{time}"), "error": error });
    report.field("verification", verification.as_ref().map(as_json));

    report.field("window", Value::Null);
    host.require_known_location(state, &location).await?;
    let catalog = list(host, &location).await?;
    let overview = overview(
        &catalog,
        cluster_id(host, wal_dir.as_deref().map(Path::new)),
    );
    let remedy = format!("see journalctl -u {unit}");
    let overview = overview
        .ok_or_else(|| format!("the archive has no recovery point of this cluster: {remedy}"))?;
    show(host, &overview);
    let lag = jiff::Timestamp::now().duration_since(overview.to);
    if lag.as_millis().unsigned_abs() > CONTINUOUS_MILLISECONDS_MAX.into() {
        if lag.is_negative() {
            return Err("the archive ends in the future: correct the clocks of the hosts".into());
        }
        let age = age(overview.to);
        return Err(format!("the archive is stale, because it ended {age} ago: {remedy}").into());
    }
    match verification {
        Some((_, Some(_))) => Err("the last verification has failed: remove the cause, and run etcdutl backup verify --all".into()),
        _ => Ok(()),
    }
}

/// Unlike a plain listing, this leaves out what two clusters have written to one timeline.
async fn list(host: &Host, location: &str) -> Outcome<Catalog> {
    let variables = host.backup_variables()?;
    let keys = ReaderKeys::for_listing(&variables);
    let opening = Box::pin(open_location(location, &variables, &keys));
    let opened = tokio::time::timeout(host.timeout(), opening).await;
    let opened = opened.map_err(
        |_| "the archive cannot be listed in time: check its storage, or raise --timeout",
    )?;
    Ok(opened.map_err(|it| it.message.unwrap_or_default())?.catalog)
}

/// `None`: the member's data cannot be read, as in the middle of a restore.
fn cluster_id(host: &Host, wal_dir: Option<&Path>) -> Option<ClusterId> {
    let metadata = match wal_dir {
        Some(wal_dir) => wal::metadata(&RealDisk, wal_dir).ok(),
        None => data::metadata(&host.service_config().ok()?.config),
    };
    Some(metadata?.cluster_id)
}

/// A timeline that has just begun has no snapshot yet, so the one with the latest point counts.
fn overview(catalog: &Catalog, cluster_id: Option<ClusterId>) -> Option<Overview> {
    let ids = catalog.timelines.iter().map(|it| it.id);
    let own = ids.filter(|id| cluster_id.is_none_or(|it| it == id.cluster_id));
    own.filter_map(|id| catalog.overview(id))
        .max_by_key(|it| it.to)
}

fn show(host: &Host, overview: &Overview) {
    let Overview {
        from,
        to,
        gaps,
        retention,
    } = overview;
    let report = &host.report;
    report.line(format_args!("retention: {retention}"));
    report.line(format_args!("window: {} to {}", local(*from), local(*to)));
    if gaps.is_empty() {
        report.line("gaps: none");
    }
    for gap in gaps {
        let what = if gap.has_revisions {
            "by revision only"
        } else {
            "not archived"
        };
        report.line(format_args!(
            "gap: {} to {}, {what}",
            local(gap.from),
            local(gap.to)
        ));
    }
    let gap = |it: &WindowGap| json!({ "from": it.from.to_string(), "to": it.to.to_string(), "has_revisions": it.has_revisions });
    let gaps = Vec::from_iter(gaps.iter().map(gap));
    report.field(
        "window",
        json!({ "from": from.to_string(), "to": to.to_string(), "gaps": gaps }),
    );
}
