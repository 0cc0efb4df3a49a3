//! An archiver's external dependencies: members, a clock and logging. The simulation replaces all
//! of them. The archiver only reports their errors, so each implementation has its own.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::stream::LocalBoxStream;
use jiff::Timestamp;
use tokio::time::Instant;

use super::error::MemberError;
use crate::catalog::NewPlaintext;
use crate::name::SnapshotName;
use etcd_base::disk::{Disk, DiskCapacity};
use etcd_base::pb::archivepb::{BarrierResponse, FollowResponse, KnownHash, ReportRequest};
use etcd_base::pb::etcdserverpb::StatusResponse;
use etcd_base::pb::raftpb::Entry;
use etcd_base::types::BoxError;

/// The machine that an archiver runs on.
#[async_trait(?Send)]
pub trait Environment {
    /// The number of members that can be asked.
    fn endpoints(&self) -> usize;
    async fn connect(&self, endpoint: usize) -> Result<Rc<dyn Source>, BoxError>;
    /// The file system of the archive, if a member may be using it too.
    async fn shared_disk(&self) -> Option<DiskCapacity>;
    fn now(&self) -> Timestamp;
    fn random(&self) -> u64;
    fn notify(&self, event: ArchiverEvent<'_>);
    /// Gets the archiver's health every few seconds, even while no member responds.
    fn report(&self, report: &ReportRequest);
}

/// One connection to a member. Calls fail once it is lost: after a reconnect, another history may
/// respond.
#[async_trait(?Send)]
pub trait Source {
    async fn barrier(&self) -> Result<BarrierResponse, BoxError>;
    /// Streams committed entries from an index on. The first response has none.
    async fn follow(&self, first_index: u64) -> Result<Entries, MemberError>;
    /// Fails before the transfer unless the disk has room for so many copies.
    async fn snapshot(&self, to: &Path, copies: u64) -> Result<Downloaded, BoxError>;
    async fn hash(&self) -> Result<KnownHash, BoxError>;
    /// A report that does not arrive shows as a stale backup, so its failure needs no handling.
    async fn report(&self, report: ReportRequest);
    /// The member, if it is upstream etcd on this host. The archiver then reads its WAL, and asks
    /// for no barrier, entry or hash.
    fn upstream(&self) -> Option<Rc<dyn UpstreamMember>>;
}

/// One connection to an upstream etcd member on this host, and its WAL directory. Calls fail once
/// the connection is lost.
#[async_trait(?Send)]
pub trait UpstreamMember {
    async fn status(&self) -> Result<StatusResponse, BoxError>;
    /// Returns once the member has applied every entry that was committed before the call.
    async fn linearizable_read(&self) -> Result<(), BoxError>;
    /// Completes once the connection is lost, with the error to report.
    async fn closed(&self) -> BoxError;
    fn wal(&self) -> (Arc<dyn Disk>, PathBuf);
    /// Fails if these entries must not be archived.
    async fn admit(&self, entries: &[Entry]) -> Result<(), BoxError>;
}

pub type Entries = LocalBoxStream<'static, Result<FollowResponse, MemberError>>;

/// A snapshot on this machine.
#[derive(Clone, Copy, Debug)]
pub struct Downloaded {
    pub index: u64,
    pub revision: i64,
    /// When its first bytes arrived: its content was fixed by then.
    pub began: Instant,
}

/// An event that the archiver reports to the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiverEvent<'a> {
    /// Changes are archived, or queued for a store that has the snapshot before them.
    Ready,
    Saved(&'a SnapshotName),
    /// Every change until then is in the store.
    Archived(Timestamp),
    /// Something fails and will be retried.
    Failing(&'a str),
    /// What still fails; `None`: nothing.
    Status(Option<&'a str>),
    /// A whole attempt has failed: at every endpoint, or to save a snapshot.
    AttemptFailed(&'a str),
    /// No retry will succeed with these settings.
    Refused(NewPlaintext),
    /// Worth a line in the log.
    Notice(&'a str),
    /// Data that will be missing in the archive.
    Lost(&'a str),
}
