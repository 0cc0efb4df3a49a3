//! The flags that select a recovery target in an archive, for all commands that read one.

use std::path::Path;
use std::sync::Arc;

use jiff::Zoned;
use parking_lot::Mutex;

use super::print::complain;
use etcd_archive::{Archive, Recovered, Replay, Target, Wanted, local, parse_time, storage};
use etcd_cli::exit::Failure;
use etcd_cli::{Flag, Invocation};
use etcd_platform::logging::{Line, console_line};

pub const FROM: Flag = Flag::text(
    "from",
    "archive location: a directory, s3://bucket/directory, gs://… or az://…",
)
.beyond();
pub const CHAIN: Flag = Flag::text(
    "chain",
    "cluster or timeline in the archive, if ambiguous: see `etcdutl backup list`",
)
.beyond();
pub const AT: Flag = Flag::text(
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
pub const ACCEPT_EARLIER: Flag = Flag::bool(
    "accept-earlier",
    "if the archive does not cover the target, restore the nearest earlier point instead of failing",
)
.beyond();

fn log(line: Line) {
    complain(console_line(&line).trim_end());
}

/// Opens the archive that `--from` names.
pub async fn open(invocation: &Invocation) -> Result<Archive, Failure> {
    invocation.require_flags(&["from"])?;
    open_location(&invocation.flags.text("from")).await
}

pub async fn open_location(location: &str) -> Result<Archive, Failure> {
    let last = Mutex::new(String::new());
    let notice = Arc::new(move |cause: &str| {
        if std::mem::replace(&mut *last.lock(), cause.to_owned()) != cause {
            log(
                Line::warn("a request to the archive storage failed; retrying")
                    .with("error", cause),
            );
        }
    });
    let storage = storage::open(location, notice).map_err(Failure::error)?;
    let warn = |reason: &str| log(Line::warn("skipped a file").with("reason", reason));
    Archive::open(storage, warn).await.map_err(Failure::error)
}

/// The value of `--chain`.
pub fn chain(invocation: &Invocation) -> Option<String> {
    Some(invocation.flags.text("chain")).filter(|chain| !chain.is_empty())
}

/// What the flags ask for. An empty value, as of a variable that is not set, never means the latest state.
pub fn wanted(invocation: &Invocation) -> Result<Wanted, Failure> {
    let flags = &invocation.flags;
    let number = |name: &str| match i64::try_from(flags.uint(name)) {
        Ok(0) => Err(Failure::args(format!(
            "--{name} must be at least 1; leave it out to restore the latest state"
        ))),
        number => Ok(number.unwrap_or(i64::MAX)),
    };
    let target = match ["at", "revision", "index"].map(|name| flags.is_given(name)) {
        [false, false, false] => Target::Latest,
        [true, false, false] if flags.text("at").trim().is_empty() => {
            return Err(Failure::args(
                "--at is empty; leave it out to restore the latest state",
            ));
        }
        [true, false, false] => {
            Target::Time(parse_time(&flags.text("at"), &Zoned::now()).map_err(Failure::args)?)
        }
        [false, true, false] => Target::Revision(number("revision")?),
        [false, false, true] => Target::Index(number("index")?.unsigned_abs()),
        _ => {
            return Err(Failure::args(
                "--at, --revision and --index are mutually exclusive",
            ));
        }
    };
    Ok(Wanted {
        target,
        chain: chain(invocation),
        accepts_earlier: flags.bool("accept-earlier"),
    })
}

/// Finds a state, and says which one it is. Needs the directory for itself.
pub async fn find(
    archive: &Archive,
    wanted: &Wanted,
    scratch: &Path,
) -> Result<Recovered<Replay>, Failure> {
    let found = archive.recover::<Replay>(wanted, scratch).await;
    let found = found.map_err(Failure::error)?;
    if let Some(reason) = &found.shortfall {
        log(Line::warn("restoring an earlier state than the target")
            .with("reason", reason.as_str()));
    }
    if found.is_unproved {
        log(Line::warn(
            "these log files use archive format 1, which cannot prove that they belong to the same history: `etcdutl \
             backup verify` compares them with the cluster's hashes",
        ));
    }
    log(Line::info("found the state in the archive")
        .display("time", local(found.time))
        .with("revision", found.state.revision())
        .display("snapshot", found.snapshot));
    Ok(found)
}

/// The state that the flags name.
pub(crate) async fn recover(invocation: &Invocation, scratch: &Path) -> Result<Replay, Failure> {
    let wanted = wanted(invocation)?;
    Ok(find(&open(invocation).await?, &wanted, scratch)
        .await?
        .state)
}
