//! `migrate`: converts the database of a stopped etcd for another version of etcd.
//!
//! This only concerns one row of the meta bucket, which 3.5 does not have. Upstream etcd cannot
//! read this server's native format: `--to` writes a bbolt database next to the native one, and
//! `--dry-run` checks the migration from upstream etcd.

use std::path::Path;

use bytes::Bytes;
use semver::Version;

use crate::progress;
use etcd_base::types::BoxError;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, FlagValue, Invocation};
use etcd_config::COMPATIBLE_VERSION;
use etcd_platform::diagnostic::shell_path;
use etcd_platform::logging::{Line, log};
use etcd_storage::bbolt::{File, write_beside};
use etcd_storage::store::{Bucket, BucketWrite};

use super::database::{self, Database, UpstreamFile};
use super::edited::Edited;
use super::etcd_version::{FIRST_NOTED, OLDEST, parse};
use super::{downgrade, migration_dry_run, wal_version};

pub(super) static COMMAND: Command = Command {
    name: "migrate",
    short: "Migrates the database of a stopped member to another version of etcd",
    flags: &[
        Flag::text("data-dir", "required: data directory of a stopped member"),
        Flag::text(
            "target-version",
            "required: version to migrate to, at least 3.5, for example 3.6",
        ),
        Flag::bool("force", "set the version even if the migration is rejected"),
        Flag::bool(
            "dry-run",
            "check whether this server can migrate an upstream etcd data directory, without changing it",
        )
        .beyond()
        .excluding(&["to", "force"]),
        Flag::bool("drop-v2-keys", "with --dry-run: assume that the server runs with this flag").beyond().needing(&["dry-run"]),
        Flag::text(
            "to",
            "convert this server's data for a rollback to upstream etcd: 3.5, 3.6 or 3.7",
        )
        .beyond()
        .excluding(&["force"]),
        Flag::text(
            "wal-dir",
            "with --dry-run or --to: WAL directory (default: inside the data directory)",
        )
        .beyond()
        .needing(&["dry-run", "to"]),
    ],
    run: Some(|invocation| Box::pin(async move { run(&invocation) })),
    ..Command::NEW
};

const STORAGE_VERSION: &[u8] = b"storageVersion";
/// The minor version of the latest schema.
const NEWEST_MINOR: u64 = 7;

fn short(version: &Version) -> String {
    format!("{}.{}", version.major, version.minor)
}

fn run(invocation: &Invocation) -> Result<(), Failure> {
    let ways: [(_, fn(&Invocation) -> Result<(), Failure>); 2] = [
        ("dry-run", migration_dry_run::report),
        ("to", downgrade::run),
    ];
    for (flag, run) in ways {
        if invocation.flags.is_given(flag) && invocation.flags.get(flag) != FlagValue::Bool(false) {
            invocation.require_flags(&["data-dir"])?;
            if invocation.flags.is_given("target-version") {
                let reason = format!("--{flag} cannot be combined with --target-version");
                return Err(invocation.misused(&reason));
            }
            return run(invocation);
        }
    }
    invocation.require_flags(&["data-dir", "target-version"])?;
    let flags = &invocation.flags;
    let target = target(&flags.text("target-version")).map_err(Failure::args)?;
    let data_dir = flags.text("data-dir");
    let path = database::path_of(&data_dir);
    database::require_file(&path).map_err(Failure::error)?;
    match database::open_member(invocation, &data_dir)? {
        Database::Native(_) => reject_native(&target, &data_dir),
        Database::Upstream(go) => {
            let wal_dir = Path::new(&data_dir).join("member").join("wal");
            let force = flags.bool("force");
            migrate(go, &path, &wal_dir, &target, force).map_err(Failure::error)
        }
    }
}

fn target(text: &str) -> Result<Version, String> {
    if text.matches('.').count() != 1 {
        return Err(format!(
            "wrong target version format, expected \"X.Y\", got {text:?}"
        ));
    }
    let target = parse(&format!("{text}.0"))
        .map_err(|reason| format!("failed to parse target version: {reason}"))?;
    if target < OLDEST {
        let short = short(&target);
        return Err(format!(
            "target version {short:?} not supported. Minimal \"3.5\""
        ));
    }
    Ok(target)
}

fn log_up_to_date(target: &Version) {
    log(Line::info("storage version up-to-date").with("storage-version", short(target)));
}

fn reject_native(target: &Version, data_dir: &str) -> Result<(), Failure> {
    let target_text = short(target);
    if parse(COMPATIBLE_VERSION).is_ok_and(|own| short(&own) == target_text) {
        log_up_to_date(target);
        return Ok(());
    }
    Err(Failure::error(format!(
        "{data_dir} is in the native format, which upstream etcd cannot read: there is nothing to migrate. To convert it \
         for etcd {target_text}: etcdutl migrate --data-dir {} --to={target_text}",
        shell_path(data_dir)
    )))
}

fn migrate(
    go: UpstreamFile,
    path: &Path,
    wal_dir: &Path,
    target: &Version,
    force: bool,
) -> Result<(), BoxError> {
    let current = current(&go.file).inspect_err(|_| {
        log(Line::error(
            "failed to detect storage version. \
             Please make sure you are using data dir from etcd v3.5 and older",
        ));
    })?;
    if current == *target {
        log_up_to_date(target);
        return Ok(());
    }
    let log_version = wal_version::of_log(wal_dir).inspect_err(|reason| {
        log(Line::error("Failed to finalize config").display("error", reason));
    })?;
    match plan(&current, target, log_version) {
        Ok(steps) => {
            set_version(go, path, target)?;
            for step in steps {
                log(Line::info("updated storage version")
                    .with("new-storage-version", step.to_string()));
            }
        }
        Err(reason) if !force => return Err(reason.into()),
        Err(reason) => {
            log(Line::info("normal migrate failed, trying with force").display("error", reason));
            set_version(go, path, target)?;
            log(if *target < FIRST_NOTED {
                Line::warn("forcefully cleared storage version")
            } else {
                Line::warn("forcefully set storage version").with("storage-version", short(target))
            });
        }
    }
    Ok(())
}

/// The version of a database's schema.
fn current(file: &File) -> Result<Version, BoxError> {
    let (mut version, mut term) = (None, 0);
    if let Some(meta) = file.find_bucket(Bucket::Meta.name())? {
        let mut rows = file.rows(&meta);
        while let Some((key, value)) = rows.next()? {
            match key {
                STORAGE_VERSION => version = parse(&String::from_utf8_lossy(value)).ok(),
                b"term" => term = value.try_into().map_or(0, u64::from_be_bytes),
                _ => {}
            }
        }
    }
    match version {
        Some(version) => Ok(version),
        None if term > 0 => Ok(OLDEST),
        None => Err("missing term information".into()),
    }
}

/// Why a database cannot be migrated. The texts are etcd's.
#[derive(Debug, thiserror::Error)]
enum NoPlan {
    #[error("cannot create migration plan: changing major storage version is not supported")]
    OtherMajor,
    #[error("cannot create migration plan: version \"{0}\" is not supported")]
    UnknownVersion(Version),
    #[error(
        "cannot downgrade storage, WAL contains newer entries, as the target version ({target}) is lower than the version \
         ({needed}) detected from WAL logs"
    )]
    NewerEntries { target: Version, needed: Version },
}

/// The steps of the migration.
fn plan(
    current: &Version,
    target: &Version,
    log_version: Option<Version>,
) -> Result<Vec<Version>, NoPlan> {
    if current.major != target.major {
        log(
            Line::error("Changing major storage version is not supported")
                .with("storage-version", current.to_string())
                .with("target-storage-version", target.to_string()),
        );
        return Err(NoPlan::OtherMajor);
    }
    // The changes of each step are defined by the newer of its two versions.
    // Any longer plan has an unknown version among its first steps.
    let steps_max = NEWEST_MINOR as usize;
    let steps: Vec<(u64, u64)> = if current.minor < target.minor {
        (current.minor + 1..=target.minor)
            .map(|minor| (minor, minor))
            .take(steps_max)
            .collect()
    } else {
        (target.minor..current.minor)
            .rev()
            .map(|minor| (minor, minor + 1))
            .take(steps_max)
            .collect()
    };
    let version = |minor| Version::new(current.major, minor, 0);
    let is_unknown = |newer: &u64| !(FIRST_NOTED.minor..=NEWEST_MINOR).contains(newer);
    if let Some(newer) = steps.iter().map(|(_, newer)| *newer).find(is_unknown) {
        return Err(NoPlan::UnknownVersion(version(newer)));
    }
    if let Some(needed) = log_version.filter(|needed| target < current && target < needed) {
        return Err(NoPlan::NewerEntries {
            target: target.clone(),
            needed,
        });
    }
    Ok(steps.into_iter().map(|(minor, _)| version(minor)).collect())
}

fn set_version(go: UpstreamFile, path: &Path, target: &Version) -> Result<(), BoxError> {
    let mut edited = Edited::new(&go.file)?;
    let text = (*target >= FIRST_NOTED).then(|| Bytes::from(target.to_string()));
    edited.write(BucketWrite {
        bucket: Bucket::Meta,
        key: Bytes::from_static(STORAGE_VERSION),
        value: text,
    });
    let _shown = progress::spinner(format!("rewriting {}", path.display()));
    let copy = write_beside(&edited, path)?;
    drop(edited);
    Ok(go.replace(copy)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_parsing_matches_upstream() {
        assert_eq!(
            target("3.6").map(|version| version.to_string()),
            Ok("3.6.0".to_owned())
        );
        let rejected = |text| target(text).unwrap_err();
        assert_eq!(
            rejected("3.6.0"),
            "wrong target version format, expected \"X.Y\", got \"3.6.0\""
        );
        assert_eq!(
            rejected("x.y"),
            "failed to parse target version: strconv.ParseInt: parsing \"x\": invalid syntax"
        );
        assert_eq!(
            rejected("-1.2"),
            "failed to parse target version:  is not in dotted-tri format"
        );
        assert_eq!(
            rejected("3.4"),
            "target version \"3.4\" not supported. Minimal \"3.5\""
        );
    }

    #[test]
    fn a_plan_goes_version_by_version() {
        let version = |minor| Version::new(3, minor, 0);
        let way = |from, to, needed: Option<u64>| {
            plan(&version(from), &version(to), needed.map(version))
                .map(|steps| steps.iter().map(|step| step.minor).collect::<Vec<_>>())
                .map_err(|error| error.to_string())
        };
        assert_eq!(way(7, 5, None), Ok(vec![6, 5]));
        assert_eq!(way(5, 7, Some(7)), Ok(vec![6, 7]));
        let unsupported = "cannot create migration plan: version \"3.8.0\" is not supported";
        assert_eq!(way(7, 8, None), Err(unsupported.to_owned()));
        assert_eq!(way(7, 1 << 62, None), Err(unsupported.to_owned()));
        assert_eq!(way(8, 7, None), Err(unsupported.to_owned()));
        assert!(way(7, 6, Some(6)).is_ok());
        assert_eq!(
            way(7, 6, Some(7)).unwrap_err(),
            "cannot downgrade storage, WAL contains newer entries, as the target version (3.6.0) is \
             lower than the version (3.7.0) detected from WAL logs"
        );
    }
}
