//! `backup verify`: test-restores an archive or a snapshot file, and records that a recovery key
//! works.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;

use super::status::check_snapshot;
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY, ReaderKeys, keys_in_name};
use crate::backup::record_manual_verification;
use crate::backup_location::{BackupLocation, FROM};
use crate::global::GlobalFlags;
use crate::print::json::push_value;
use crate::print::{Display, Out, Printable, Printed};
use crate::scratch::private_scratch;
use crate::{progress, recovery_flags};
use etcd_archive::storage::{self, Storage};
use etcd_archive::{
    self as archive, CheckedFiles, Replay, TimelineId, VerificationError, VerificationScope,
    Verified, local, verify_files,
};
use etcd_base::go::GoDuration;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation, counted};
use etcd_platform::logging::{Line, log};

pub(super) static COMMAND: Command = Command {
    name: "verify",
    short: "Restores the latest state to a temporary directory and compares it with the cluster's hashes",
    flags: &[
        FROM,
        recovery_flags::TIMELINE,
        IDENTITY,
        ALLOW_UNENCRYPTED,
        SCRATCH,
        MAX_AGE,
        ALL,
        SINCE,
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

const ALL: Flag = Flag::bool(
    "all",
    "also read every file, and replay every period that can be restored",
);
const SINCE: Flag = Flag::duration(
    "since",
    "also verify the share of older files that has become due since the last success, this long ago",
)
.excluding(&["all"]);

/// The result for an archive.
struct VerifiedArchive {
    latest: Result<Verified, VerificationError>,
    /// `None`: only the latest state was to be verified.
    files: Option<CheckedFiles>,
    /// Why the latest recovery point is too old.
    staleness: Option<String>,
}

impl VerifiedArchive {
    fn errors(&self) -> impl Iterator<Item = &VerificationError> {
        let of_files = self.files.iter().flat_map(|it| &it.problems);
        self.latest.as_ref().err().into_iter().chain(of_files)
    }

    fn problems(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let texts = self.errors().map(ToString::to_string);
        let texts = texts.chain(self.staleness.clone());
        Vec::from_iter(texts.filter(|it| seen.insert(it.clone())))
    }
}

impl Printable for VerifiedArchive {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let Some(latest) = self
            .latest
            .as_ref()
            .ok()
            .filter(|_| self.problems().is_empty())
        else {
            return Ok(());
        };
        if let Some(files) = &self.files {
            let snapshots = counted(files.snapshots, "snapshot");
            let logs = counted(files.log_files, "log file");
            writeln!(
                out,
                "read {snapshots} and {logs}, and replayed their periods"
            )?;
        }
        let compared = match latest.hashes {
            0 => "the snapshot's checksum and the upstream member's revisions".to_owned(),
            hashes => format!("{hashes} of the cluster's hashes"),
        };
        let (revision, time) = (latest.revision, local(latest.time));
        Ok(writeln!(
            out,
            "restored revision {revision} of {time}; {compared} compared, all equal"
        )?)
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        let latest = self.latest.as_ref().ok().map(
            |it| json!({ "revision": it.revision, "time": it.time.to_string(), "hashes": it.hashes }),
        );
        let files = (self.files.as_ref())
            .map(|it| json!({ "snapshots": it.snapshots, "logFiles": it.log_files }));
        let result = json!({ "latest": latest, "files": files, "problems": self.problems() });
        push_value(out, &result)
    }
}

/// The result for a snapshot file.
struct VerifiedFile(PathBuf);

impl Printable for VerifiedFile {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        Ok(writeln!(
            out,
            "{} is a complete snapshot",
            self.0.display()
        )?)
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        push_value(
            out,
            &json!({ "file": self.0.to_string_lossy(), "problems": [] }),
        )
    }
}

async fn verify(invocation: Invocation) -> Result<(), Failure> {
    // Before the restore, which may take longer than the limit.
    let now = Timestamp::now();
    let (flags, from) = (&invocation.flags, BackupLocation::of(&invocation)?);
    let display = invocation.display(false)?;
    let keys = ReaderKeys::with_defaults(&invocation, &from.variables)?;
    let scratch = match flags.text("scratch-dir").as_str() {
        "" => private_scratch(&std::env::temp_dir()),
        directory => private_scratch(directory.as_ref()),
    }?;
    let path = Path::new(&from.location);
    if path.is_file() {
        if ["max-age", "timeline", "all", "since"]
            .iter()
            .any(|it| flags.is_given(it))
        {
            return Err(Failure::args(
                "--all, --since, --max-age and --timeline require an archive, not a file",
            ));
        }
        return display.show(&verify_file(path, &keys, scratch.path()).await?);
    }
    let archive = from.open(&keys).await?;
    let shown = progress::spinner("restoring");
    let selector = recovery_flags::selector(&invocation);
    let latest = archive::verify(&archive, selector.clone(), scratch.path()).await;
    let since = now
        .checked_sub(flags.duration("since"))
        .unwrap_or(Timestamp::MIN);
    let due = flags
        .is_given("since")
        .then_some(VerificationScope::Due { since, now });
    let mut files = None;
    if let Some(scope) = flags.bool("all").then_some(VerificationScope::All).or(due) {
        let checked = verify_files::<Replay>(&archive, scope, scratch.path());
        files = Some(Box::pin(checked).await.map_err(Failure::error)?);
    }
    drop(shown);
    let mut staleness = None;
    if let Ok(verified) = &latest {
        record(&*archive.storage, keys.verification_records(verified.keys)).await;
        let age = Duration::try_from(now.duration_since(verified.time)).unwrap_or_default();
        staleness = (flags.is_given("max-age") && age > flags.duration("max-age")).then(|| {
            format!(
                "the latest recovery point, {}, is {} old: is the archiver running? See `journalctl -u etcd-backup` or \
                 `journalctl -u etcd-archiver`",
                local(verified.time),
                GoDuration::from(Duration::from_secs(age.as_secs()))
            )
        });
    }
    let result = VerifiedArchive {
        latest,
        files,
        staleness,
    };
    let problems = result.problems();
    let damage = result.errors().find(|it| it.shows_damage());
    if problems.is_empty() || damage.is_some() {
        let (selector, error) = (selector.as_deref(), damage.map(ToString::to_string));
        record_manual_verification(&from.location, selector, flags.bool("all"), error);
    }
    display.show(&result)?;
    let Some((first, others)) = problems.split_first() else {
        return Ok(());
    };
    for problem in others {
        log(Line::warn("a further problem").with("error", &**problem));
    }
    Err(Failure::error(first))
}

/// A file of the snapshots-only mode has no hashes to compare with, so its pages and its checksum
/// are verified.
async fn verify_file(
    file: &Path,
    keys: &ReaderKeys,
    scratch: &Path,
) -> Result<VerifiedFile, Failure> {
    check_snapshot(&keys.plaintext(file, scratch).map_err(Failure::error)?)?;
    let file = std::path::absolute(file)?;
    let is_timeline = |it: &&Path| {
        let name = it.file_name().and_then(|name| name.to_str());
        name.and_then(TimelineId::parse).is_some()
    };
    let directory = file.ancestors().skip(1).find(|it| !is_timeline(it));
    let directory = directory.unwrap_or(&file).to_string_lossy();
    let storage = storage::open(&directory, &[], Arc::new(|_| {})).map_err(Failure::error)?;
    record(&*storage, keys.verification_records(keys_in_name(&file))).await;
    Ok(VerifiedFile(file))
}

/// The archiver passes these records on to `etcdctl doctor`. Read-only credentials are no reason to
/// fail the verification.
async fn record(storage: &dyn Storage, records: Vec<String>) {
    for name in records {
        if storage.size(&name).await.is_ok() {
            continue;
        }
        let content = format!("verified with this recovery key at {}\n", Timestamp::now());
        let line = match storage.put(&name, content.into()).await {
            Ok(()) => Line::info("recorded that the recovery key works"),
            Err(error) => Line::warn(
                "cannot record that the recovery key works: to end the warning of etcdctl doctor, create this file at the location, \
                 with any content",
            )
            .display("error", error),
        };
        log(line.with("file", name));
    }
}
