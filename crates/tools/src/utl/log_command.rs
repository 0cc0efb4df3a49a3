//! `log`: prints who changed a key, and when, from the log in an archive or in a member's data
//! directory.
//!
//! Entries contain requests. Only the state machine determines their results and revisions, so the
//! log is replayed. That requires the preceding state, which a member has only if its WAL reaches
//! back to the cluster's bootstrap. Otherwise only the requests are shown.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use serde_json::json;

use super::backup_location::{BackupLocation, FROM};
use super::wal_reader::MemberLog;
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY, ReaderKeys};
use crate::global::GlobalFlags;
use crate::print::json::push_value;
use crate::print::{Printable, Printed};
use crate::recovery_flags;
use crate::scratch::private_scratch;
use etcd_archive::{
    Archive, ArchivedEntry, FileError, LogReadResult, Replay, SnapshotName, TimeBounds, Timeline,
    TimelineId, at_millisecond, local, read,
};
use etcd_base::go::escape_controls;
use etcd_base::pb::etcdserverpb::{PutRequest, RequestOp, request_op};
use etcd_base::types::BoxError;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::prefix_end;
use etcd_core::machine::{Command as SignalRequest, Request};
use etcd_platform::logging::{Line, log};
use etcd_storage::store::RevisionRow;

pub(super) static COMMAND: Command = Command {
    name: "log",
    short: "Prints who changed a key, and when, from an archive or a member's WAL",
    flags: &[
        FROM,
        recovery_flags::TIMELINE.excluding(&["data-dir", "wal-dir"]),
        IDENTITY,
        ALLOW_UNENCRYPTED,
        Flag::text(
            "data-dir",
            "data directory of a running or stopped member (instead of --from)",
        ),
        Flag::text(
            "wal-dir",
            "WAL directory (default: inside the data directory)",
        ),
        Flag::text("key", "required: key whose changes to show"),
        Flag::bool("prefix", "match all keys with the prefix --key"),
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

/// A change of a key.
struct Changed {
    /// `None`: the change was requested, and perhaps rejected.
    revision: Option<i64>,
    key: Bytes,
    /// `None`: from a member's own log.
    timeline: Option<TimelineId>,
    /// `None`: upstream etcd does not record it.
    time: Option<Timestamp>,
    /// Empty without authentication.
    user: String,
    operation: String,
}

/// The changes of the selected keys.
struct History {
    key: Vec<u8>,
    /// The range end, as in requests.
    end: Vec<u8>,
    /// The timeline being read.
    timeline: Option<TimelineId>,
    /// The time of the latest entry.
    time: Option<Timestamp>,
    /// Keys that were last put with a lease, for when the state is not known.
    leased: BTreeMap<Bytes, i64>,
    found: Vec<Changed>,
}

async fn run(invocation: Invocation) -> Result<(), Failure> {
    invocation.require_flags(&["key"])?;
    let flags = &invocation.flags;
    let wal_dir = match (flags.text("data-dir"), flags.text("wal-dir")) {
        (data_dir, wal_dir) if data_dir.is_empty() && wal_dir.is_empty() => None,
        (data_dir, wal_dir) if wal_dir.is_empty() => Some(Path::new(&data_dir).join("member/wal")),
        (_, wal_dir) => Some(PathBuf::from(wal_dir)),
    };
    let either = "specify either an archive with --from, or a member with --data-dir";
    let names_source = ["from", "data-dir", "wal-dir"]
        .iter()
        .any(|name| flags.is_given(name));
    if names_source && wal_dir.is_some() == flags.is_given("from") {
        return Err(invocation.misused(either));
    }
    if wal_dir.is_some()
        && (flags.is_given(IDENTITY.name) || flags.is_given(ALLOW_UNENCRYPTED.name))
    {
        return Err(invocation.misused("--identity and --allow-unencrypted require --from"));
    }
    let display = invocation.display(false)?;
    let key = flags.bytes("key");
    let end = if flags.bool("prefix") {
        prefix_end(&key)
    } else {
        [&key[..], &[0]].concat()
    };
    let mut history = History {
        key,
        end,
        timeline: None,
        time: None,
        leased: BTreeMap::new(),
        found: Vec::new(),
    };
    let lacking = match wal_dir {
        Some(wal_dir) => history.read_member(&wal_dir).map(|()| None),
        None => {
            let from = BackupLocation::given_or_configured(&invocation)
                .map_err(|why| invocation.misused(&format!("{either}: {why}")))?;
            let keys = ReaderKeys::with_defaults(&invocation, &from.variables)?;
            let archive = from.open(&keys).await?;
            history
                .read_archive(&archive, recovery_flags::selector(&invocation))
                .await
        }
    };
    let lacking = lacking.map_err(Failure::error)?;
    display.show(&history)?;
    match lacking {
        None => Ok(()),
        Some(why) => Err(Failure::error(format!(
            "further changes may be missing: {why}"
        ))),
    }
}

impl History {
    /// Searches all timelines. Returns why some of their changes could not be read.
    async fn read_archive(
        &mut self,
        archive: &Archive,
        selector: Option<String>,
    ) -> Result<Option<String>, BoxError> {
        let timelines = archive.catalog.selected(selector.as_deref())?;
        if let Some((_, why)) = timelines.iter().find_map(|it| it.unreadable.clone()) {
            return Err(why.into());
        }
        if timelines
            .iter()
            .all(|timeline| timeline.snapshots.is_empty())
        {
            return Err("the archive has no usable snapshot".into());
        }
        let mut lacking = None;
        for timeline in &timelines {
            self.timeline = Some(timeline.id);
            let before = self.found.len();
            let windows = timeline.windows();
            for window in windows.iter().filter(|it| it.last_index > it.first.index) {
                // After a missing key, the log can be read again from the first snapshot with the
                // next one.
                let snapshots = timeline.snapshots.iter();
                let snapshots = snapshots
                    .filter(|it| (window.first.index..=window.last_index).contains(&it.index));
                let mut starts: Vec<_> = snapshots.collect();
                starts.dedup_by_key(|it| it.keys);
                for first in starts {
                    let Err(why) = self.read_from(archive, timeline, first).await? else {
                        break;
                    };
                    lacking.get_or_insert(why.to_string());
                }
            }
            if windows.is_empty() && timeline.logs.iter().any(|log| !log.is_idle()) {
                lacking.get_or_insert(format!("timeline {} has no usable snapshot", timeline.id));
            }
            // Retention leaves bare snapshots, so any other gap is a loss.
            for window in windows
                .iter()
                .rev()
                .skip(1)
                .filter(|it| it.last_index > it.first.index)
            {
                log(Line::warn("changes in a gap of the archive are not shown")
                    .display("chain", timeline.id.selector())
                    .display("after", local(window.last_time)));
            }
            if let Some(last) = windows
                .last()
                .filter(|it| it.last_index < timeline.last_index())
            {
                let (id, next) = (timeline.id, last.last_index + 1);
                lacking.get_or_insert(format!("timeline {id} lacks entry {next}"));
            }
            // The table has no column for it, because scripts parse that.
            if let ([_, _, ..], [first, ..], Some(last)) =
                (&timelines[..], &self.found[before..], self.found.last())
            {
                log(Line::info(
                    "found changes in a timeline; --timeline (alias: --chain) selects it",
                )
                .display("chain", timeline.id.selector())
                .with("first-revision", first.revision.unwrap_or_default())
                .with("last-revision", last.revision.unwrap_or_default()));
            }
        }
        // Two archivers may have kept one history in two timelines.
        let mut seen = HashSet::new();
        self.found
            .retain(|it| seen.insert((it.revision, it.key.clone(), it.time, it.operation.clone())));
        Ok(lacking)
    }

    /// The inner error says why it was not read to its end.
    async fn read_from(
        &mut self,
        archive: &Archive,
        timeline: &Timeline,
        first: &SnapshotName,
    ) -> Result<Result<(), Arc<FileError>>, BoxError> {
        let scratch = private_scratch(&std::env::temp_dir());
        let scratch = scratch.map_err(|failure| failure.message.unwrap_or_default())?;
        let mut replay: Replay = match archive.load(first, scratch.path()).await {
            Ok(replay) => replay?,
            Err(unusable) => return Ok(Err(Arc::new(unusable))),
        };
        self.time = Some(first.time);
        let pieces = read(archive.storage.clone(), timeline.clone(), first)?;
        let mut lost = None;
        loop {
            match pieces.recv()? {
                LogReadResult::Log(file) => {
                    lost = None;
                    for archived in file.entries {
                        self.replay(&mut replay, archived)?;
                    }
                }
                LogReadResult::Lost(why) => lost = Some(why),
                LogReadResult::Unavailable(why) => return Ok(Err(why)),
                LogReadResult::End => return Ok(lost.map_or(Ok(()), Err)),
            }
        }
    }

    fn read_member(&mut self, wal_dir: &Path) -> Result<(), BoxError> {
        let member = MemberLog::read(wal_dir)?;
        let scratch = private_scratch(&std::env::temp_dir());
        let scratch = scratch.map_err(|failure| failure.message.unwrap_or_default())?;
        let mut replay = if member.starts_at_bootstrap {
            Some(Replay::begin_empty(&scratch.path().join("state"))?)
        } else {
            None
        };
        let mut certain = None;
        for entry in member.entries {
            if entry.index == member.last_certain + 1 {
                certain = Some(self.found.len());
            }
            let request = Request::of_entry(&entry);
            let archived = ArchivedEntry {
                entry,
                request,
                time: TimeBounds::default(),
            };
            match &mut replay {
                Some(replay) => self.replay(replay, archived)?,
                None => self.read_request(&archived)?,
            }
        }
        if !member.starts_at_bootstrap {
            log(Line::warn(
                "the WAL does not reach back to the cluster's bootstrap, so it shows only requests, which may have failed",
            ));
        }
        if let Some(certain) = certain
            && certain < self.found.len()
        {
            log(Line::warn(
                "the latest changes may be uncommitted: this member has not confirmed that they were replicated",
            )
            .with("changes", (self.found.len() - certain) as u64));
        }
        Ok(())
    }

    /// Sets the time to that of an entry, if it has one: its proposer's where that is plausible,
    /// else the latest possible.
    fn update_time(&mut self, archived: &ArchivedEntry) {
        let (stamp, TimeBounds { earliest, latest }) = (archived.stamp(), archived.time);
        let is_near = stamp > earliest.saturating_sub(1000) && stamp < latest.saturating_add(1000);
        let is_plausible = latest == 0 || stamp > 0 && is_near;
        let time = if is_plausible { stamp } else { latest };
        if time > 0 {
            self.time = Some(at_millisecond(time));
        }
    }

    /// Applies an entry, and finds out what it has changed.
    fn replay(&mut self, replay: &mut Replay, archived: ArchivedEntry) -> Result<(), BoxError> {
        self.update_time(&archived);
        let request = archived.request.as_ref();
        let user = request.map_or(String::new(), |it| it.header.username.clone());
        let lease = request.and_then(|request| match &request.command {
            SignalRequest::LeaseRevoke(revoke) => Some(revoke.id),
            _ => None,
        });
        let applied = replay.apply(archived)?;
        let rows = applied.changes.iter().flat_map(|changes| changes.iter());
        for row in rows.map(|change| &change.row) {
            if self.overlaps(&row.key, &[]) {
                self.found.push(Changed {
                    revision: Some(row.revision.main),
                    key: row.key.clone(),
                    timeline: self.timeline,
                    time: self.time,
                    user: user.clone(),
                    operation: operation(row, lease),
                });
            }
        }
        Ok(())
    }

    /// Extracts an entry's request, without the state that it was applied to.
    fn read_request(&mut self, archived: &ArchivedEntry) -> Result<(), BoxError> {
        self.update_time(archived);
        let Some(request) = &archived.request else {
            return Ok(());
        };
        let mut asked = Vec::new();
        match &request.command {
            SignalRequest::Put(put) => self.put(put, "put", &mut asked),
            SignalRequest::DeleteRange(delete) => {
                self.delete(&delete.key, &delete.range_end, "delete", &mut asked);
            }
            SignalRequest::Txn(txn) => {
                self.operations(&txn.success, &mut asked);
                self.operations(&txn.failure, &mut asked);
            }
            SignalRequest::LeaseRevoke(revoke) => {
                let ended = self.leased.iter().filter(|(_, lease)| **lease == revoke.id);
                let ended = ended.map(|(key, _)| (key.clone(), ended_with(revoke.id)));
                asked.extend(ended);
                self.leased.retain(|_, lease| *lease != revoke.id);
            }
            _ => {}
        }
        let changed = asked.into_iter().map(|(key, operation)| Changed {
            revision: None,
            key,
            timeline: None,
            time: self.time,
            user: request.header.username.clone(),
            operation,
        });
        self.found.extend(changed);
        Ok(())
    }

    fn operations(&mut self, operations: &[RequestOp], asked: &mut Vec<(Bytes, String)>) {
        const PUT: &str = "put, if the transaction chose it";
        const DELETE: &str = "delete, if the transaction chose it";
        for operation in operations {
            match &operation.request {
                Some(request_op::Request::RequestPut(put)) => {
                    self.put(put, PUT, asked);
                }
                Some(request_op::Request::RequestDeleteRange(delete)) => {
                    self.delete(&delete.key, &delete.range_end, DELETE, asked);
                }
                Some(request_op::Request::RequestTxn(txn)) => {
                    self.operations(&txn.success, asked);
                    self.operations(&txn.failure, asked);
                }
                _ => {}
            }
        }
    }

    fn put(&mut self, put: &PutRequest, what: &str, asked: &mut Vec<(Bytes, String)>) {
        let key = &put.key;
        if self.overlaps(key, &[]) {
            match put.lease {
                _ if put.ignore_lease => None,
                0 => self.leased.remove(key),
                lease => self.leased.insert(key.clone(), lease),
            };
            asked.push((key.clone(), what.to_owned()));
        }
    }

    fn delete(
        &mut self,
        key: &Bytes,
        range_end: &[u8],
        what: &str,
        asked: &mut Vec<(Bytes, String)>,
    ) {
        if self.overlaps(key, range_end) {
            self.leased
                .retain(|leased, _| !is_in(leased, key, range_end));
            let what = match range_end {
                [] => what.to_owned(),
                _ => format!("{what}, with all others of a range"),
            };
            asked.push((key.clone(), what));
        }
    }

    /// Whether some of the keys are in a range.
    fn overlaps(&self, key: &[u8], range_end: &[u8]) -> bool {
        is_in(key, &self.key, &self.end) || is_in(&self.key, key, range_end)
    }
}

/// Whether a key is in a range. Without an end it has one key, and one zero byte stands for the end
/// of all.
fn is_in(key: &[u8], first: &[u8], range_end: &[u8]) -> bool {
    match range_end {
        [] => key == first,
        [0] => key >= first,
        end => (first..end).contains(&key),
    }
}

/// `lease`: the one that ended.
fn operation(row: &RevisionRow, lease: Option<i64>) -> String {
    match (row.tombstone, lease) {
        (true, Some(lease)) => ended_with(lease),
        (true, None) => "delete".to_owned(),
        (false, _) if row.version == 1 => "create".to_owned(),
        (false, _) => "put".to_owned(),
    }
}

fn ended_with(lease: i64) -> String {
    format!("delete, as lease {lease:x} ended")
}

impl Printable for History {
    fn json(&self, out: &mut String, _: bool) -> Printed {
        let changes = self.found.iter().map(|changed| {
            json!({
                "revision": changed.revision,
                "key": String::from_utf8_lossy(&changed.key),
                "time": changed.time.map(|time| time.to_string()),
                "user": changed.user,
                "operation": changed.operation,
                "timeline": changed.timeline.map(|id| id.to_string()),
            })
        });
        push_value(out, &changes.collect::<serde_json::Value>())
    }

    fn titles(&self) -> &'static [&'static str] {
        &["revision", "time", "user", "operation", "key"]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let row = |changed: &Changed| {
            let user = Some(escape_controls(changed.user.as_bytes()).into_owned())
                .filter(|user| !user.is_empty());
            vec![
                or_dash(changed.revision.map(|revision| revision.to_string())),
                or_dash(changed.time.map(local)),
                or_dash(user),
                changed.operation.clone(),
                escape_controls(&changed.key).into_owned(),
            ]
        };
        self.found.iter().map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::etcdserverpb::{
        DeleteRangeRequest, LeaseRevokeRequest, RequestHeader, TxnRequest,
    };
    use etcd_base::pb::raftpb::Entry;

    fn put(key: &str, lease: i64) -> PutRequest {
        PutRequest {
            key: key.to_owned().into(),
            lease,
            ..PutRequest::default()
        }
    }

    fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: key.to_owned().into(),
            range_end: range_end.to_owned().into(),
            ..DeleteRangeRequest::default()
        }
    }

    /// The requested operations on keys that begin with `a/`.
    fn asked(commands: Vec<SignalRequest>) -> Vec<String> {
        let mut history = History {
            key: b"a/".to_vec(),
            end: b"a0".to_vec(),
            timeline: None,
            time: None,
            leased: BTreeMap::new(),
            found: Vec::new(),
        };
        for command in commands {
            let header = RequestHeader {
                username: "alice".to_owned(),
                ..RequestHeader::default()
            };
            let archived = ArchivedEntry {
                entry: Entry::default(),
                request: Some(Request { header, command }),
                time: TimeBounds::default(),
            };
            history.read_request(&archived).unwrap();
        }
        let rows = history.rows().into_iter();
        rows.map(|row| row.join("|")).collect()
    }

    #[test]
    fn operations_are_derived_from_requests() {
        let request = |request| RequestOp {
            request: Some(request),
        };
        let txn = TxnRequest {
            success: vec![request(request_op::Request::RequestPut(put("a/1", 0)))],
            failure: vec![request(request_op::Request::RequestDeleteRange(delete(
                "a/2", "",
            )))],
            ..TxnRequest::default()
        };
        assert_eq!(
            asked(vec![
                SignalRequest::Put(put("a/1", 0)),
                SignalRequest::Put(put("a", 0)),
                SignalRequest::Put(put("a0", 0)),
                SignalRequest::DeleteRange(delete("a/1", "")),
                SignalRequest::DeleteRange(delete("b", "\0")),
                SignalRequest::DeleteRange(delete("", "\0")),
                SignalRequest::Txn(txn),
            ]),
            [
                "-|-|alice|put|a/1",
                "-|-|alice|delete|a/1",
                "-|-|alice|delete, with all others of a range|",
                "-|-|alice|put, if the transaction chose it|a/1",
                "-|-|alice|delete, if the transaction chose it|a/2",
            ]
        );
    }

    #[test]
    fn a_lease_ends_with_the_keys_that_were_last_put_with_it() {
        let revoke = || SignalRequest::LeaseRevoke(LeaseRevokeRequest { id: 7 });
        let found = asked(vec![
            SignalRequest::Put(put("a/1", 7)),
            SignalRequest::Put(put("a/2", 7)),
            SignalRequest::Put(put("a/3", 7)),
            SignalRequest::Put(put("a/2", 0)),
            SignalRequest::Put(PutRequest {
                ignore_lease: true,
                ..put("a/1", 0)
            }),
            SignalRequest::DeleteRange(delete("a/3", "a/4")),
            revoke(),
            revoke(),
        ]);
        assert_eq!(
            found[6..],
            ["-|-|alice|delete, as lease 7 ended|a/1".to_owned()]
        );
    }
}
