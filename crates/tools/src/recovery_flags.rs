//! The flags that select a recovery target in an archive, for all commands that read one.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::{Timestamp, ZonedDateTime};
use parking_lot::Mutex;

use super::archive_keys::ReaderKeys;
use etcd_archive::{
    Archive, Recovered, RecoveryOptions, Replay, Target, local, parse_time, storage,
};
use etcd_base::go::GoDuration;
use etcd_cli::exit::Failure;
use etcd_cli::{Flag, Invocation};
use etcd_platform::logging::{Line, log};

pub const FROM: Flag = Flag::text(
    "from",
    "archive location: a directory, s3://bucket/directory, gs://… or az://…",
)
.beyond();
pub(crate) const TIMELINE: Flag = Flag::text(
    "timeline",
    "cluster or timeline in the archive, if ambiguous: see `etcdutl backup list` (alias: --chain)",
)
.alias("chain")
.beyond();
pub(crate) const AT: Flag = Flag::text(
    "at",
    "recovery target time, such as \"2026-12-23 10:15:30\" or \"10 minutes ago\"",
)
.beyond();
pub const REVISION: Flag = Flag::uint("revision", "recovery target revision (inclusive)").beyond();
pub const INDEX: Flag = Flag::uint(
    "index",
    "recovery target raft index (inclusive), as printed for restoring the other members",
)
.beyond();
pub(crate) const ACCEPT_EARLIER: Flag = Flag::bool(
    "accept-earlier",
    "if the archive does not cover the target, use the nearest earlier point instead of failing",
)
.beyond();

/// `variables` apply unless the process has its own.
pub async fn open_location(
    location: &str,
    variables: &[(String, String)],
    keys: &ReaderKeys,
) -> Result<Archive, Failure> {
    let last = Mutex::new(String::new());
    let notice = Arc::new(move |cause: &str| {
        if std::mem::replace(&mut *last.lock(), cause.to_owned()) != cause {
            log(
                Line::warn("a request to the archive storage failed; retrying")
                    .with("error", cause),
            );
        }
    });
    let storage = storage::open(location, variables, notice).map_err(Failure::error)?;
    let warn = |reason: &str| log(Line::warn("skipped a file").with("reason", reason));
    let archive = Archive::open(storage, keys.keyring(), warn).await;
    let archive = archive.map_err(Failure::error)?;
    keys.check(&archive.catalog).map_err(Failure::error)?;
    Ok(archive)
}

/// How long ago a time was, in whole seconds.
pub fn age(time: Timestamp) -> GoDuration {
    let seconds = Timestamp::now().duration_since(time).as_secs();
    Duration::from_secs(seconds.max(0).unsigned_abs()).into()
}

/// The value of `--timeline`.
pub fn selector(invocation: &Invocation) -> Option<String> {
    Some(invocation.flags.text("timeline")).filter(|selector| !selector.is_empty())
}

/// The target that `--at`, `--revision` and `--index` name. An empty value, as of a variable that
/// is not set, never means the latest state.
pub fn target(
    at: Option<&str>,
    revision: Option<u64>,
    index: Option<u64>,
) -> Result<Target, Failure> {
    let number = |name: &str, value: u64| match i64::try_from(value) {
        Ok(0) => Err(Failure::args(format!(
            "--{name} must be at least 1; leave it out to restore the latest state"
        ))),
        number => Ok(number.unwrap_or(i64::MAX)),
    };
    match (at, revision, index) {
        (None, None, None) => Ok(Target::Latest),
        (Some(at), None, None) if at.trim().is_empty() => Err(Failure::args(
            "--at is empty; leave it out to restore the latest state",
        )),
        (Some(at), None, None) => parse_time(at, &ZonedDateTime::now())
            .map(Target::Time)
            .map_err(Failure::args),
        (None, Some(revision), None) => number("revision", revision).map(Target::Revision),
        (None, None, Some(index)) => Ok(Target::Index(number("index", index)?.unsigned_abs())),
        _ => Err(Failure::args(
            "--at, --revision and --index are mutually exclusive",
        )),
    }
}

/// The recovery options that the flags select.
pub fn wanted(invocation: &Invocation) -> Result<RecoveryOptions, Failure> {
    let flags = &invocation.flags;
    let number = |name| flags.is_given(name).then(|| flags.uint(name));
    let at = flags.is_given("at").then(|| flags.text("at"));
    let target = target(at.as_deref(), number("revision"), number("index"))?;
    Ok(RecoveryOptions {
        target,
        selector: selector(invocation),
        accepts_earlier: flags.bool("accept-earlier"),
    })
}

/// Finds a state, and reports which one it is. Needs the directory for itself.
pub async fn find(
    archive: &Archive,
    wanted: &RecoveryOptions,
    scratch: &Path,
) -> Result<Recovered<Replay>, Failure> {
    let found = archive.recover::<Replay>(wanted, scratch).await;
    let found = found.map_err(Failure::error)?;
    if let Some(reason) = &found.shortfall {
        log(Line::warn("restoring an earlier state than the target").display("reason", reason));
    }
    if found.is_unproved {
        log(Line::warn(
            "these log files use archive format 1, which cannot prove that they belong to the same timeline: `etcdutl \
             backup verify` compares them with the cluster's hashes",
        ));
    }
    log(Line::info("found the state in the archive")
        .display("time", local(found.time))
        .with("revision", found.state.revision())
        .display("snapshot", found.snapshot)
        .display("age", age(found.time)));
    Ok(found)
}
