//! Reads the committed entries of an upstream etcd member from its WAL files, because it cannot
//! stream them (ADR 65). Nothing is locked or written, and no request adds an entry to the log.
//!
//! The files also have entries that were never committed, and an idle member keeps its last commit
//! index in a buffer. So the member is asked, but one status proves nothing: its commit index can
//! be newer than its term, which is that of the last *applied* entry. After a linearizable read, a
//! second status has at least the term of the entry that the first one showed as committed. An
//! entry with that index and that term is therefore committed, and so are all before it.

use std::rc::Rc;
use std::time::Duration;

use backon::{ConstantBuilder, Retryable};
use futures_util::{StreamExt, stream};
use prost::Message;
use tokio::sync::watch;
use tokio::time::sleep;

use super::environment::{Entries, UpstreamMember};
use super::error::{ForeignWal, MemberError, UnusableWal};
use etcd_base::pb::archivepb::{FollowResponse, KnownRevision, Origin};
use etcd_base::pb::etcdserverpb::{ResponseHeader, StatusResponse};
use etcd_base::pb::raftpb::Entry;
use etcd_base::types::{BoxError, ClusterId, MemberId, RestoreId};
use etcd_storage::wal::{self, LogTailer, Metadata, WalError};

/// The releases whose entries and status responses are known.
const VERSIONS: [&str; 3] = ["3.5.", "3.6.", "3.7."];
/// Size of the entries in one response, apart from the last.
const BATCH_BYTES: usize = 1 << 20;
/// Interval between reads of a committed entry that is not in the files yet.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Attempts after which a read has failed. A record that is being written can look corrupt.
const ATTEMPTS_MAX: usize = 10;

/// Checks that a directory has the WAL of a running member whose entries can be archived, and
/// returns its metadata. The outer error says that the member does not respond.
pub async fn check_wal(
    member: &dyn UpstreamMember,
) -> Result<Result<Metadata, UnusableWal>, BoxError> {
    member.linearizable_read().await?;
    let status = member.status().await?;
    if !VERSIONS.iter().any(|it| status.version.starts_with(it)) {
        return Ok(Err(UnusableWal::UnknownVersion {
            version: status.version,
        }));
    }
    let (disk, dir) = member.wal();
    let committed = status.raft_index;
    let header = status.header.unwrap_or_default();
    let foreign = |sign| {
        Ok(Err(UnusableWal::Foreign {
            directory: dir.clone(),
            sign,
        }))
    };
    let inspect = || {
        let disk = disk.clone();
        let dir = dir.clone();
        blocking(move || {
            let mut log = LogTailer::new(disk.clone(), &dir, committed.saturating_add(1));
            let later = log.read((u64::MAX, 0), BATCH_BYTES)?;
            // Without the next entry, the log has a snapshot after it.
            let beyond = later.map_or(1, |entries| entries.len() as u64);
            let is_in_use = wal::is_in_use(&*disk, &dir)?;
            Ok::<_, WalError>((wal::metadata(&*disk, &dir)?, is_in_use, beyond))
        })
    };
    let pauses = ConstantBuilder::new()
        .with_delay(POLL_INTERVAL)
        .with_max_times(ATTEMPTS_MAX - 1);
    let (metadata, is_in_use, beyond) = match inspect.retry(pauses).await {
        Ok(found) => found,
        Err(WalError::NotFound { .. }) => return foreign(ForeignWal::Missing),
        Err(error) => return Ok(Err(UnusableWal::Unreadable(error))),
    };
    if (metadata.cluster_id, metadata.node_id)
        != (ClusterId(header.cluster_id), MemberId(header.member_id))
    {
        return foreign(ForeignWal::OtherMember(
            metadata.node_id,
            metadata.cluster_id,
        ));
    }
    // A directory that a restore has set aside can have the same IDs, and so can another cluster.
    member.linearizable_read().await?;
    if !is_in_use {
        foreign(ForeignWal::Unlocked)
    } else if committed.saturating_add(beyond) > member.status().await?.raft_index {
        foreign(ForeignWal::Ahead)
    } else {
        Ok(Ok(metadata))
    }
}

/// The log of an upstream member, for as long as its connection lasts.
pub(super) struct UpstreamWal {
    pub(super) member: Rc<dyn UpstreamMember>,
    /// The header of its first status.
    header: ResponseHeader,
    /// The error says why its entries cannot be archived.
    pub(super) metadata: Result<Metadata, UnusableWal>,
    /// The index of a committed entry, and the term with which the files prove it; 0: none.
    committed: watch::Sender<(u64, u64)>,
}

impl UpstreamWal {
    pub(super) async fn open(member: Rc<dyn UpstreamMember>) -> Result<Self, MemberError> {
        Ok(Self {
            header: member.status().await?.header.unwrap_or_default(),
            metadata: check_wal(&*member).await?,
            committed: watch::Sender::new((0, 0)),
            member,
        })
    }

    async fn status(&self) -> Result<(StatusResponse, i64), MemberError> {
        let status = self.member.status().await?;
        let header = status.header.unwrap_or_default();
        if header.member_id != self.header.member_id {
            return Err(MemberError::SeveralMembers);
        }
        Ok((status, header.revision))
    }

    /// Returns the last committed entry, and lets the streams read up to it.
    pub(super) async fn barrier(&self) -> Result<KnownRevision, MemberError> {
        self.member.linearizable_read().await?;
        // The member reads its revision before its commit index.
        let (first, min) = self.status().await?;
        self.member.linearizable_read().await?;
        let (second, max) = self.status().await?;
        let index = first.raft_index;
        // After a snapshot from the leader, both fields are outdated until the next entry.
        let is_current = second.raft_applied_index >= index;
        let term = if is_current { second.raft_term } else { 0 };
        self.committed.send_replace((index, term));
        Ok(KnownRevision { index, min, max })
    }

    /// Like [`Source::follow`](super::Source::follow), up to the last barrier.
    pub(super) fn follow(self: Rc<Self>, first_index: u64) -> Entries {
        let metadata = self.metadata.as_ref().cloned().unwrap_or_default();
        let identity = FollowResponse {
            header: Some(self.header),
            // Members that upstream's tools have added or restored have none.
            restore_id: metadata.restore_id.unwrap_or(RestoreId::ANY).0,
            origin: metadata.origin.map(|origin| Origin {
                cluster_id: origin.cluster_id.0,
                restore_id: origin.restore_id.0,
                timeline: origin.timeline,
                index: origin.index,
                revision: origin.revision,
            }),
            ..FollowResponse::default()
        };
        let (disk, dir) = self.member.wal();
        let log = LogTailer::new(disk, &dir, first_index);
        let rest = stream::try_unfold((self, log), async |(this, log)| {
            let first_index = log.next_index();
            let (entries, log) = this.next(log).await?;
            let response = FollowResponse {
                first_index,
                entries: entries.iter().map(|it| it.encode_to_vec().into()).collect(),
                ..FollowResponse::default()
            };
            Ok(Some((response, (this, log))))
        });
        stream::iter([Ok(identity)]).chain(rest).boxed_local()
    }

    /// Waits for further committed entries.
    async fn next(&self, mut log: LogTailer) -> Result<(Vec<Entry>, LogTailer), MemberError> {
        let mut barriers = self.committed.subscribe();
        let mut failures = 0;
        while self.metadata.is_ok() && failures < ATTEMPTS_MAX {
            let committed = barriers.wait_for(|(index, _)| *index >= log.next_index());
            let committed = tokio::select! {
                biased;
                committed = committed => *committed.map_err(|_| MemberError::StreamEnded)?,
                cause = self.member.closed() => return Err(cause.into()),
            };
            let (disk, dir) = self.member.wal();
            let (read, is_in_use);
            (read, is_in_use, log) = blocking(move || {
                let read = log.read(committed, BATCH_BYTES);
                (read, wal::is_in_use(&*disk, &dir), log)
            })
            .await;
            // The files are this member's only if they are in use, and it still runs afterwards.
            if !is_in_use? {
                return Err(MemberError::WalAbandoned);
            }
            match read {
                Ok(None) => break,
                Ok(Some(entries)) if entries.is_empty() => {}
                Ok(Some(entries)) => {
                    self.status().await?;
                    self.member.admit(&entries).await?;
                    return Ok((entries, log));
                }
                Err(_) => failures += 1,
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(MemberError::NotInLog)
    }
}

/// Runs on another thread, because the member's disk may stall.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
