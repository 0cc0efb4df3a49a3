//! `snapshot status`: describes a snapshot or a member's database.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use prost::Message;
use serde_json::json;

use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY, ReaderKeys};
use crate::global::GlobalFlags;
use crate::print::eprint;
use crate::print::json::push_value;
use crate::print::{Out, Printable, Printed, fields};
use crate::scratch::private_scratch;
use etcd_base::disk::RealDisk;
use etcd_base::go::HumanBytes;
use etcd_base::pb::KeyValueFields;
use etcd_base::types::{BoxError, Revision};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Invocation};
use etcd_storage::bbolt::{BboltError, File, Layout, RowSource as Rows};

use super::database::{self, Database};
use super::diagnosis;
use super::edited::{Edited, KEY_BUCKET};
use super::rewrite_advice;

pub(super) static COMMAND: Command = Command {
    name: "status",
    usage: "<filename>",
    short: "Prints the hash, revision, number of keys, size and version of a snapshot",
    flags: &[IDENTITY, ALLOW_UNENCRYPTED],
    run: Some(|invocation| Box::pin(async move { run(&invocation) })),
    ..Command::NEW
};

/// The properties of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SnapshotStatus {
    /// CRC-32C of the names, keys and values of all buckets.
    pub(super) hash: u32,
    /// The highest main revision.
    pub(super) revision: i64,
    /// Number of existing keys.
    pub(super) keys: usize,
    /// Size of all pages.
    pub(super) bytes: u64,
    /// Version of etcd's schema; empty before etcd 3.6.
    pub(super) version: String,
}

fn run(invocation: &Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "snapshot status requires exactly one argument")?;
    let display = invocation.display(false)?;
    let path = &PathBuf::from(invocation.text(0));
    database::require_file(path).map_err(Failure::error)?;
    let keys = ReaderKeys::of(invocation)?;
    if keys.needs_decoding(path).map_err(Failure::error)? {
        let scratch = private_scratch(&std::env::temp_dir())?;
        let plaintext = keys
            .plaintext(path, scratch.path())
            .map_err(Failure::error)?;
        display.show(&verified_status(&plaintext)?)?;
        return advise_rewrite(path, &plaintext);
    }
    if database::is_native(path)
        && let Database::Native(native) = database::open_file(invocation, path)?
    {
        let frozen = native.0.frozen().map_err(Failure::error)?;
        let layout = Layout::plan(&frozen).map_err(Failure::error)?;
        let status = status(&frozen, layout.file_bytes()).map_err(Failure::error)?;
        return display.show(&status);
    }
    display.show(&verified_status(path)?)?;
    if let Err(missing) = diagnosis::check(path, true) {
        eprint(format_args!("note: {missing}"));
    }
    advise_rewrite(path, path)
}

fn advise_rewrite(path: &Path, plaintext: &Path) -> Result<(), Failure> {
    if let Some(warning) = rewrite_advice::warning(path, plaintext).map_err(Failure::error)? {
        eprint(warning);
    }
    Ok(())
}

/// Fails unless a file is an intact snapshot, with the checksum that a restore requires.
pub fn check_snapshot(path: &Path) -> Result<(), Failure> {
    database::require_file(path).map_err(Failure::error)?;
    verified_status(path)?;
    diagnosis::check(path, true).map_err(Failure::error)
}

pub(super) fn verified_status(path: &Path) -> Result<SnapshotStatus, Failure> {
    diagnosis::check(path, false)
        .map_err(|error| Failure::error(database::OpenError::Invalid(error)))?;
    status_of_path(path).map_err(|error| Failure::error(error_text(error)))
}

/// The status of a snapshot or bbolt database, after verifying every page and, if there is one, the
/// checksum.
///
/// etcd does not verify the checksum here. This command is used to verify backups, so one that
/// cannot be restored must not pass.
pub(super) fn status_of_path(path: &Path) -> Result<SnapshotStatus, BoxError> {
    let file = File::open(&RealDisk, path)?;
    let status = status_of_file(&file)?;
    file.verify_sha256()?;
    Ok(status)
}

/// The status of a bbolt file, after verifying every page.
pub(super) fn status_of_file(file: &File) -> Result<SnapshotStatus, BoxError> {
    status(
        &Edited::new(file)?,
        file.high_water_pages() * file.page_bytes(),
    )
}

fn error_text(error: BoxError) -> String {
    match error.downcast_ref::<BboltError>() {
        Some(BboltError::NotADatabase { .. } | BboltError::Io { .. }) => error.to_string(),
        _ => format!("snapshot file integrity check failed. 1 errors found.\n{error}"),
    }
}

fn status<S: Rows<Error: Send + Sync>>(source: &S, bytes: u64) -> Result<SnapshotStatus, BoxError> {
    let mut status = SnapshotStatus {
        bytes,
        ..SnapshotStatus::default()
    };
    let mut alive = HashSet::new();
    for bucket in source.buckets() {
        status.hash = crc32c::crc32c_append(status.hash, bucket.as_bytes());
        source.rows(bucket, &mut |key, value| {
            status.hash = crc32c::crc32c_append(status.hash, key);
            status.hash = crc32c::crc32c_append(status.hash, value);
            match bucket {
                KEY_BUCKET => count(key, value, &mut status, &mut alive)?,
                "meta" if key == b"storageVersion" => {
                    status.version = String::from_utf8_lossy(value).into_owned();
                }
                _ => {}
            }
            Ok(())
        })??;
    }
    status.keys = alive.len();
    Ok(status)
}

fn count(
    key: &[u8],
    record: &[u8],
    status: &mut SnapshotStatus,
    alive: &mut HashSet<Vec<u8>>,
) -> io::Result<()> {
    let corrupt = |what: &str| {
        let key = key.escape_ascii();
        io::Error::other(format!("{what}, key: \"{key}\": use another snapshot"))
    };
    let (revision, tombstone) =
        Revision::from_key(key).ok_or_else(|| corrupt("cannot parse revision"))?;
    status.revision = revision.main;
    let pair = KeyValueFields::decode(record).map_err(|_| corrupt("cannot unmarshal value"))?;
    let key = pair.key;
    if tombstone {
        alive.remove(key.as_ref());
    } else if !alive.contains(key.as_ref()) {
        alive.insert(key.to_vec());
    }
    Ok(())
}

impl Printable for SnapshotStatus {
    fn json(&self, out: &mut String, _: bool) -> Printed {
        let object = json!({
            "hash": self.hash,
            "revision": self.revision,
            "totalKey": self.keys,
            "totalSize": self.bytes,
            "version": self.version,
        });
        push_value(out, &object)
    }

    fn fields(&self, out: Out<'_>, _: bool) -> Printed {
        fields::plain(out, "Hash", self.hash)?;
        fields::plain(out, "Revision", self.revision)?;
        fields::plain(out, "Keys", self.keys)?;
        fields::plain(out, "Size", self.bytes)?;
        fields::plain(out, "Version", &self.version)
    }

    fn titles(&self) -> &'static [&'static str] {
        &["hash", "revision", "total keys", "total size", "version"]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        vec![vec![
            format!("{:x}", self.hash),
            self.revision.to_string(),
            self.keys.to_string(),
            HumanBytes(self.bytes).to_string(),
            self.version.clone(),
        ]]
    }
}
