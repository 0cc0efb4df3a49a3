//! Asks a member which revision of its history corresponds to a time.

use std::fmt::Write as _;

use jiff::Timestamp;

use super::cluster::{Connected, Readable, is_unimplemented};
use super::coverage::exact_time;
use crate::backup_location::BackupLocation;
use crate::progress;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_base::pb::inspectpb::{KeySpan, RevisionAtRequest, RevisionAtResponse, UndecidedChange};
use etcd_cli::exit::Failure;
use etcd_client::{Error, text};
use etcd_platform::diagnostic::shell_word;

/// The advice for what the cluster's history lacks.
pub(super) fn add_from() -> String {
    match BackupLocation::configured() {
        Ok(archive) => format!(
            "add --from {} to read this host's archive",
            shell_word(&archive.location)
        ),
        Err(_) => "add --from with an archive or a snapshot file".to_owned(),
    }
}

pub(super) fn no_times() -> Failure {
    Failure::error(format!(
        "this server cannot map a time to a revision: name a revision, or {}",
        add_from()
    ))
}

/// `time`: in milliseconds since 1970.
pub(super) async fn search(
    cluster: &Connected,
    ranges: &[RangeRequest],
    time: i64,
) -> Result<RevisionAtResponse, Error> {
    let spans = ranges.iter().map(|range| KeySpan {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
    });
    let spans = spans.collect();
    let request = RevisionAtRequest { spans, time };
    cluster
        .client
        .revision_at(request, cluster.deadline())
        .await
}

/// A proxy with a namespace may rewrite the keys of reads but not those of the search for a time.
async fn expect_keys(
    cluster: &Connected,
    ranges: &[RangeRequest],
    found: &RevisionAtResponse,
) -> Result<(), Failure> {
    let mut keys = 0;
    for range in ranges {
        let count = RangeRequest {
            key: range.key.clone(),
            range_end: range.range_end.clone(),
            revision: found.revision,
            count_only: true,
            ..RangeRequest::default()
        };
        keys += cluster.range(count).await?.count;
    }
    if keys == found.keys {
        Ok(())
    } else {
        Err(Failure::error(
            "the time lookup and the read cover different keys, as with a namespaced proxy: connect to a member \
             instead of a proxy, or name a revision",
        ))
    }
}

/// Fails unless the revision is exact for these ranges. `flag`: the one that takes a revision.
pub(super) async fn revision_at(
    cluster: &Connected,
    ranges: &[RangeRequest],
    time: Timestamp,
    flag: &str,
) -> Result<i64, Failure> {
    let _shown = progress::spinner("looking up the revision");
    let shown = exact_time(time);
    let found = search(cluster, ranges, time.as_millisecond());
    let found = found.await.map_err(|error| match error {
        error if error.is(text::COMPACTED) => {
            Failure::error(format!("the state at {shown} has been compacted: {}", add_from()))
        }
        error if is_unimplemented(&error) => no_times(),
        Error::DeadlineExceeded => Failure::error(
            "looking up the revision timed out: check the cluster's health, or raise --command-timeout",
        ),
        error => error.into(),
    })?;
    if found.undecided.is_empty() {
        expect_keys(cluster, ranges, &found).await?;
        return Ok(found.revision);
    }
    let mut message = format!(
        "cannot determine which of these changes came before {shown}: choose a revision, or {}\n  \
         --{flag} {}: the state before all of them",
        add_from(),
        found.revision
    );
    for change in &found.undecided {
        let _ = write!(
            message,
            "\n  --{flag} {}: {}",
            change.revision,
            when(change)
        );
    }
    if found.has_more {
        message.push_str("\n  and later ones");
    }
    Err(Failure::error(message))
}

fn when(change: &UndecidedChange) -> String {
    let known = |time| Timestamp::from_millisecond(time).ok().filter(|_| time != 0);
    match (
        known(change.earliest).map(exact_time),
        known(change.latest).map(exact_time),
    ) {
        (Some(earliest), Some(latest)) if earliest == latest => format!("changed at {latest}"),
        (Some(earliest), Some(latest)) => format!("changed between {earliest} and {latest}"),
        (Some(earliest), None) => format!("changed at {earliest} or later"),
        (None, Some(latest)) => format!("changed at {latest} or earlier"),
        (None, None) => "changed at an unknown time".to_owned(),
    }
}
