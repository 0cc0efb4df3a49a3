//! `backup verify`: test-restores an archive or a snapshot file, and records that a recovery key
//! works.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use super::backup_location::{BackupLocation, FROM};
use super::status::check_snapshot;
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY, ReaderKeys, keys_in_name};
use crate::print::say;
use crate::scratch::private_scratch;
use crate::{progress, recovery_flags};
use etcd_archive::storage::{self, Storage};
use etcd_archive::{self as archive, TimelineId, local};
use etcd_base::go::GoDuration;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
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

async fn verify(invocation: Invocation) -> Result<(), Failure> {
    // Before the restore, which may take longer than the limit.
    let now = Timestamp::now();
    let (flags, from) = (&invocation.flags, BackupLocation::of(&invocation)?);
    let keys = ReaderKeys::with_defaults(&invocation, &from.variables)?;
    let scratch = match flags.text("scratch-dir").as_str() {
        "" => private_scratch(&std::env::temp_dir()),
        directory => private_scratch(directory.as_ref()),
    }?;
    let path = Path::new(&from.location);
    if path.is_file() {
        if flags.is_given("max-age") || flags.is_given("timeline") {
            return Err(Failure::args(
                "--max-age and --timeline require an archive, not a file",
            ));
        }
        return verify_file(path, &keys, scratch.path()).await;
    }
    let archive = from.open(&keys).await?;
    let shown = progress::spinner("restoring");
    let verified = archive::verify(
        &archive,
        recovery_flags::selector(&invocation),
        scratch.path(),
    )
    .await;
    let verified = verified.map_err(Failure::error)?;
    drop(shown);
    record(&*archive.storage, keys.verification_records(verified.keys)).await;
    let age = Duration::try_from(now.duration_since(verified.time)).unwrap_or_default();
    if flags.is_given("max-age") && age > flags.duration("max-age") {
        return Err(Failure::error(format!(
            "the latest recovery point, {}, is {} old: is the archiver running? See `journalctl -u etcd-backup`",
            local(verified.time),
            GoDuration::from(Duration::from_secs(age.as_secs()))
        )));
    }
    let compared = match verified.hashes {
        0 => "the snapshot's checksum and the upstream member's revisions".to_owned(),
        hashes => format!("{hashes} of the cluster's hashes"),
    };
    say(format!(
        "restored revision {} of {}; {compared} compared, all equal",
        verified.revision,
        local(verified.time),
    ))
}

/// A file of the snapshots-only mode has no hashes to compare with, so its pages and its checksum
/// are verified.
async fn verify_file(file: &Path, keys: &ReaderKeys, scratch: &Path) -> Result<(), Failure> {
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
    say(format_args!("{} is a complete snapshot", file.display()))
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
