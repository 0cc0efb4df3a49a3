//! The flags that name a source, and moments in it. They are checked before anything is read.

use std::path::{Path, PathBuf};

use jiff::ZonedDateTime;

use super::registry::Registry;
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY};
use crate::recovery_flags::{ACCEPT_EARLIER, AT, FROM, TIMELINE};
use etcd_archive::{Moment, Period, Target, parse_time};
use etcd_cli::exit::Failure;
use etcd_cli::{Flag, Flags};

pub(crate) const SNAPSHOT: Flag = Flag::text("snapshot", "read from this snapshot file");
pub(crate) const REGISTRY: Flag =
    Flag::text("kubernetes-prefix", "the --etcd-prefix of kube-apiserver").or("/registry");

/// Where the past is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Cluster,
    Snapshot(PathBuf),
    Archive,
}

/// The value of a flag, if it is given.
pub(crate) fn non_empty(flags: &Flags, name: &str) -> Result<Option<Vec<u8>>, Failure> {
    match flags.is_given(name).then(|| flags.bytes(name)) {
        Some(value) if value.is_empty() => Err(Failure::args(format!(
            "--{name} is empty: is a shell variable not set?"
        ))),
        value => Ok(value),
    }
}

fn text(flags: &Flags, name: &str) -> Result<Option<String>, Failure> {
    Ok(non_empty(flags, name)?.map(|_| flags.text(name)))
}

pub(crate) fn registry(flags: &Flags) -> Result<Registry, Failure> {
    non_empty(flags, REGISTRY.name)?;
    Ok(Registry::new(&flags.text(REGISTRY.name)))
}

impl Location {
    pub(crate) fn of(flags: &Flags) -> Result<Self, Failure> {
        non_empty(flags, TIMELINE.name)?;
        let location = match (text(flags, SNAPSHOT.name)?, text(flags, FROM.name)?) {
            (Some(_), Some(_)) => {
                return Err(Failure::args(
                    "--from and --snapshot are mutually exclusive",
                ));
            }
            (Some(path), None) => Self::Snapshot(path.into()),
            (None, Some(path)) if Path::new(&path).is_file() => Self::Snapshot(path.into()),
            (None, Some(_)) => Self::Archive,
            (None, None) => Self::Cluster,
        };
        let given = |names: [&'static str; 2]| names.into_iter().find(|name| flags.is_given(name));
        if let Some(name) = given([TIMELINE.name, ACCEPT_EARLIER.name])
            && location != Self::Archive
        {
            return Err(Failure::args(format!(
                "--{name} requires an archive: specify it with --from"
            )));
        }
        if let Some(name) = given([IDENTITY.name, ALLOW_UNENCRYPTED.name])
            && location == Self::Cluster
        {
            return Err(Failure::args(format!(
                "--{name} requires a backup: specify it with --from"
            )));
        }
        Ok(location)
    }
}

/// The state that `--at` or the flag for a revision names. `revision`: that flag's name and value.
pub(crate) fn point(flags: &Flags, (name, revision): (&str, i64)) -> Result<Target, Failure> {
    let time = text(flags, AT.name)?.map(|text| parse_time(&text, &ZonedDateTime::now()));
    match (
        time.transpose().map_err(Failure::args)?,
        flags.is_given(name),
    ) {
        (Some(_), true) => Err(Failure::args(format!(
            "--at and --{name} are mutually exclusive"
        ))),
        (Some(time), false) => Ok(Target::Time(time)),
        (None, true) if revision < 1 => Err(out_of_range(name)),
        (None, true) => Ok(Target::Revision(revision)),
        (None, false) => Ok(Target::Latest),
    }
}

fn out_of_range(flag: &str) -> Failure {
    Failure::args(format!("--{flag} is out of range: revisions begin at 1"))
}

/// A revision, which is a plain number, or a time.
pub(crate) fn moment(flag: &str, text: &str) -> Result<Moment, Failure> {
    let text = text.trim();
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        let time = parse_time(text, &ZonedDateTime::now()).map_err(Failure::args)?;
        return Ok(Moment::Time(time.as_millisecond()));
    }
    match text.parse() {
        Ok(revision @ 1..) => Ok(Moment::Revision(revision)),
        _ => Err(out_of_range(flag)),
    }
}

/// Like [`moment`]. A time without a fraction includes its whole second, because `history` shows
/// none either.
pub(crate) fn period_end(flag: &str, text: &str) -> Result<Moment, Failure> {
    Ok(match moment(flag, text)? {
        Moment::Time(time) if time % 1000 == 0 && !text.contains(".0") => Moment::Time(time + 999),
        exact => exact,
    })
}

pub(crate) fn period(since: Option<Moment>, until: Option<Moment>) -> Result<Period, Failure> {
    match since.zip(until) {
        Some(
            (Moment::Revision(first), Moment::Revision(last))
            | (Moment::Time(first), Moment::Time(last)),
        ) if first > last => Err(Failure::args("the period ends before it begins")),
        _ => Ok(Period { since, until }),
    }
}
