//! The earlier state: a revision in the cluster's own history, or in a database recovered from a
//! snapshot or an archive.

use std::fmt::Write as _;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use tonic::Code;

use super::cluster::{Connected, Readable};
use super::options::{PastState, RestoreOptions};
use super::selection::Selector;
use crate::archive_keys::ReaderKeys;
use crate::{progress, recovery_flags};
use etcd_archive::Replay;
use etcd_archive::storage::{ScratchDirectory, scratch_in};
use etcd_base::disk::RealDisk;
use etcd_base::go::{path_error, quote};
use etcd_base::pb::etcdserverpb::{RangeRequest, RangeResponse};
use etcd_base::pb::inspectpb::{KeySpan, RevisionAtRequest, RevisionAtResponse, UndecidedChange};
use etcd_base::types::BoxError;
use etcd_cli::Invocation;
use etcd_cli::exit::Failure;
use etcd_client::{Error, text};
use etcd_storage::bbolt::{self, has_sha256};

const ADD_FROM: &str = "add --from with an archive, or --snapshot with a snapshot file";

pub(super) struct RestoreSource<'a> {
    keys: Stored<'a>,
    origin: RestoredFrom,
}

enum Stored<'a> {
    History(&'a Connected),
    /// The database is closed before its directory is removed.
    Replayed {
        replay: Box<Replay>,
        _scratch: ScratchDirectory,
    },
}

/// The source as it is reported.
#[derive(Clone, Copy)]
pub(super) struct RestoredFrom {
    /// `history`, `snapshot` or `archive`.
    pub(super) kind: &'static str,
    pub(super) revision: i64,
    /// The time that was looked up in the cluster's history.
    pub(super) time: Option<Timestamp>,
}

impl<'a> RestoreSource<'a> {
    pub(super) async fn open(
        invocation: &Invocation,
        options: &RestoreOptions,
        cluster: &'a Connected,
    ) -> Result<Self, Failure> {
        let history = |revision, time| Self {
            keys: Stored::History(cluster),
            origin: RestoredFrom {
                kind: "history",
                revision,
                time,
            },
        };
        let replayed = |kind, revision, replay: Replay, _scratch| Self {
            keys: Stored::Replayed {
                replay: Box::new(replay),
                _scratch,
            },
            origin: RestoredFrom {
                kind,
                revision,
                time: None,
            },
        };
        match &options.wanted {
            PastState::History(revision) => Ok(history(*revision, None)),
            PastState::HistoryAt(time) => {
                let found = revision_at(cluster, &options.selection, *time).await?;
                let source = history(found.revision, Some(*time));
                source.expect_keys(&options.selection, found.keys).await?;
                Ok(source)
            }
            PastState::Snapshot(path, revision) => {
                let scratch = scratch()?;
                let path = ReaderKeys::of(invocation)?.plaintext(path, scratch.path());
                let path = path.map_err(Failure::error)?;
                let replay = load_snapshot(&path, &scratch.path().join("state"));
                let replay = replay.map_err(Failure::error)?;
                let first = replay.view().mvcc.compact_revision().max(1);
                let last = replay.revision();
                let revision = revision.unwrap_or(last);
                if !(first..=last).contains(&revision) {
                    return Err(Failure::error(format!(
                        "the snapshot does not have revision {revision}: choose one from {first} to {last}"
                    )));
                }
                Ok(replayed("snapshot", revision, replay, scratch))
            }
            PastState::Archive => {
                let scratch = scratch()?;
                let replay = recovery_flags::recover(invocation, scratch.path()).await?;
                Ok(replayed("archive", replay.revision(), replay, scratch))
            }
        }
    }

    pub(super) fn describe(&self) -> RestoredFrom {
        self.origin
    }

    /// A proxy with a namespace may rewrite the keys of reads but not those of the search for a
    /// time.
    async fn expect_keys(&self, selection: &[Selector], expected: i64) -> Result<(), Failure> {
        let mut keys = 0;
        for selector in selection {
            let count = RangeRequest {
                key: selector.key.clone(),
                range_end: selector.range_end(),
                count_only: true,
                ..RangeRequest::default()
            };
            keys += self.range(count).await?.count;
        }
        if keys == expected {
            Ok(())
        } else {
            Err(Failure::error(
                "the time lookup and the read cover different keys, as with a namespaced proxy: connect to a member \
                 instead of a proxy, or use --revision",
            ))
        }
    }
}

impl Readable for RestoreSource<'_> {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let revision = self.origin.revision;
        let request = RangeRequest {
            revision,
            ..request
        };
        match &self.keys {
            Stored::History(cluster) => cluster.range(request).await.map_err(|error| match error {
                error if error.is(text::COMPACTED) => Error::Local(format!(
                    "revision {revision} has been compacted: {ADD_FROM}"
                )),
                error if error.is(text::FUTURE_REVISION) => Error::Local(format!(
                    "the cluster has not reached revision {revision}: check it, or {ADD_FROM}"
                )),
                error => error,
            }),
            Stored::Replayed { replay, .. } => {
                let read = replay.view().mvcc.range(&request);
                let kind = self.origin.kind;
                read.map_err(|error| Error::Local(format!("reading the {kind}: {error}")))
            }
        }
    }
}

/// A directory as secret as the database.
fn scratch() -> Result<ScratchDirectory, Failure> {
    let parent = std::env::temp_dir();
    let created = scratch_in(&parent).and_then(|scratch| {
        fs::set_permissions(scratch.path(), Permissions::from_mode(0o700))?;
        Ok(scratch)
    });
    created.map_err(|error| {
        let error = path_error("create a directory in", &parent, &error);
        Failure::error(format!(
            "{error}: set TMPDIR to a directory with enough space for the database"
        ))
    })
}

fn load_snapshot(path: &Path, directory: &Path) -> Result<Replay, BoxError> {
    let _shown = progress::spinner("loading the snapshot");
    let name = quote(path.as_os_str().as_encoded_bytes());
    let found = path.metadata();
    let found = found.map_err(|error| path_error("open", path, &error))?;
    if !found.is_file() || !has_sha256(found.len()) {
        return Err(format!(
            "{name} is not a complete snapshot with a checksum: use a file written by `etcdctl snapshot save`"
        )
        .into());
    }
    let load = || {
        let file = bbolt::File::open(&RealDisk, path)?;
        file.verify_sha256()?;
        Replay::begin(file, directory)
    };
    load().map_err(|error: BoxError| format!("loading {name}: {error}").into())
}

/// Queries a member, and fails unless its response is exact.
async fn revision_at(
    cluster: &Connected,
    selection: &[Selector],
    time: Timestamp,
) -> Result<RevisionAtResponse, Failure> {
    let _shown = progress::spinner("looking up the revision");
    let spans = selection.iter().map(|selector| KeySpan {
        key: selector.key.clone(),
        range_end: selector.range_end(),
    });
    let request = RevisionAtRequest {
        spans: spans.collect(),
        time: time.as_millisecond(),
    };
    let time = local(time);
    let found = cluster.client.revision_at(request, cluster.deadline());
    let found = found.await.map_err(|error| match error {
        error if error.is(text::COMPACTED) => {
            Failure::error(format!("the state at {time} has been compacted: {ADD_FROM}"))
        }
        Error::Rpc { code: Code::Unimplemented, .. } => Failure::error(format!(
            "this server cannot map a time to a revision: use --revision, or {ADD_FROM}"
        )),
        Error::DeadlineExceeded => Failure::error(
            "looking up the revision timed out: check the cluster's health, or raise --command-timeout",
        ),
        error => error.into(),
    })?;
    if found.undecided.is_empty() {
        return Ok(found);
    }
    let mut message = format!(
        "cannot determine which of these changes came before {time}: choose one with --revision, or {ADD_FROM}\n  \
         --revision {}: the state before all of them",
        found.revision
    );
    for change in &found.undecided {
        let _ = write!(
            message,
            "\n  --revision {}: {}",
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
        known(change.earliest).map(local),
        known(change.latest).map(local),
    ) {
        (Some(earliest), Some(latest)) if earliest == latest => format!("changed at {latest}"),
        (Some(earliest), Some(latest)) => format!("changed between {earliest} and {latest}"),
        (Some(earliest), None) => format!("changed at {earliest} or later"),
        (None, Some(latest)) => format!("changed at {latest} or earlier"),
        (None, None) => "changed at an unknown time".to_owned(),
    }
}

/// Formats a local time as `--at` reads it.
pub(super) fn local(time: Timestamp) -> String {
    let zoned = time.to_zoned_datetime(TimeZone::system());
    zoned.strftime("%Y-%m-%d %H:%M:%S%.3f%:z").to_string()
}
