//! State shared by all parts of a member: its identity, channels to its threads and peers, and the
//! status that threads publish.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::Guard;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};

use super::watch::streams::Watches;
use super::witness::health::WitnessHealth;
use super::writes::admission::Admission;
use super::writes::request_id::RequestIds;
use crate::node::backups::Backups;
use crate::node::clock::{Clock, Timed};
use crate::node::directory_ids::KnownDirectories;
use crate::node::disk_space::DiskSpace;
use crate::node::error::NodeError;
use crate::node::host::{Host, Limits};
use crate::node::messages::{RaftInput, Renewal};
use crate::node::passwords::Passwords;
use crate::node::proof::ConfirmedProofs;
use crate::node::queue::Sender;
use crate::node::reads::read_pool::ReadPool;
use crate::node::repair::state::RepairTracker;
use crate::node::settings::{Identity, Settings};
use crate::node::threads::apply::status::ApplyStatus;
use crate::node::threads::checkpoint::status::CheckpointStatus;
use crate::node::threads::raft::status::{RaftStatus, Role};
use crate::node::threads::wal::status::WalStatus;
use crate::node::v2_keys::ReceivedV2Keys;
use etcd_accounting::Clients;
use etcd_base::disk::Disk;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::pb::raftpb::ConfState;
use etcd_base::types::MemberId;
use etcd_core::auth::Tokens;
use etcd_core::lease::{Expiry, Zones};
use etcd_core::machine::Published;
use etcd_core::membership::Membership;
use etcd_core::raft::WitnessRequest;
use etcd_datadir::migration::snap_file;
use etcd_peer::Peers;
use etcd_platform::net::HttpClient;
use etcd_storage::store::{Corruption, Importer, Reader, Values};

/// The member's status in cluster and log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub role: Role,
    /// ID of the leader; 0: none.
    pub leader: u64,
    /// Term of the last applied entry, as etcd reports it.
    pub term: u64,
    /// The term in which this member leads; 0 if it does not.
    pub led_term: u64,
    /// Index of the last entry known to be committed.
    pub commit_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Index of the last entry in a durable checkpoint.
    pub checkpoint_index: u64,
}

/// State used by all parts of the member. Each piece has one writer.
pub(crate) struct Shared {
    pub(crate) identity: Identity,
    pub(crate) directories: Arc<KnownDirectories>,
    pub(crate) settings: Settings,
    pub(crate) limits: Limits,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) clock: Clock,
    pub(crate) request_ids: RequestIds,
    pub(crate) values: Arc<Values>,
    /// Makes databases of received snapshots.
    pub(crate) importer: Importer,
    /// Records corrupt on disk.
    pub(crate) corruption: Arc<Corruption>,
    /// Reads the last checkpoint.
    pub(crate) reader: Reader,
    pub(crate) repairs: Arc<RepairTracker>,
    pub(crate) disk_space: DiskSpace,
    pub(crate) raft: Sender<RaftInput>,
    /// The transport to the other members.
    pub(crate) peers: Peers,
    pub(crate) http: HttpClient,
    pub(crate) watches: Watches,
    pub(crate) read_pool: Arc<ReadPool>,
    pub(crate) passwords: Passwords,
    /// The `apply` thread adds and removes leases; clients renew them, and the lease clock expires
    /// them.
    pub(crate) leases: Timed<Expiry>,
    pub(crate) renewals: mpsc::Sender<Renewal>,
    /// Maintained by the `apply` thread while authentication is enabled.
    pub(crate) lease_zones: RwLock<Option<Zones>>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) clients: Arc<Clients>,
    /// Added and ended by the `apply` thread; every use extends their lifetime.
    pub(crate) tokens: Timed<Tokens>,
    pub(crate) confirmed_proofs: Mutex<ConfirmedProofs>,
    pub(crate) backups: Backups,
    pub(crate) v2_keys: ReceivedV2Keys,
    /// Drain requests. Each gets its response when the in-flight calls have finished.
    pub(crate) drains: mpsc::Sender<oneshot::Sender<()>>,
    /// Raft has at most one request per witness in progress.
    pub(crate) witness_requests: mpsc::UnboundedSender<WitnessRequest>,
    pub(crate) witness_health: watch::Sender<WitnessHealth>,
    /// Concurrent tests of the store would use the same object.
    pub(crate) witness_test: tokio::sync::Mutex<()>,
    pub(crate) raft_status: Arc<RaftStatus>,
    pub(crate) wal_status: WalStatus,
    /// The state as of the last applied entry.
    pub(crate) published: Arc<ApplyStatus>,
    pub(crate) checkpoint_status: CheckpointStatus,
}

impl Shared {
    /// The state as of the last applied entry.
    pub(crate) fn view(&self) -> Arc<Published> {
        Guard::into_inner(self.published.load())
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft_status.role() == Role::Leader
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.view()
            .membership
            .voters()
            .any(|it| it.id == self.identity.member_id.0)
    }

    pub(crate) fn is_connected(&self, id: MemberId) -> bool {
        self.peers.connected_since(id).is_some()
    }

    pub(crate) fn connected_voters(&self) -> Vec<MemberId> {
        let voters = self.view().membership.voter_ids().into_iter();
        voters.filter(|id| self.is_connected(*id)).collect()
    }

    /// Whether there is a NOSPACE alarm in this member's name.
    pub(crate) fn has_no_space_alarm(&self) -> bool {
        let alarms = self.view().alarms.list(AlarmType::Nospace as i32);
        alarms
            .iter()
            .any(|it| it.member_id == self.identity.member_id.0)
    }

    /// Whether this member, and not the operator, has raised that alarm.
    pub(crate) fn has_raised_no_space(&self) -> bool {
        self.has_no_space_alarm() && !self.repairs.state().has_raised_no_alarm
    }

    /// Not while the read pool is far behind: a read in place slows its caller down, as nothing
    /// else would.
    pub(crate) fn defers_cold_reads(&self) -> bool {
        self.values.is_cold() && self.read_pool.has_room()
    }

    pub(crate) fn status(&self) -> Status {
        let applied_index = self.published.applied_index();
        Status {
            role: self.raft_status.role(),
            leader: self.raft_status.leader(),
            term: self.published.term(),
            led_term: self.raft_status.led_term(),
            commit_index: self.raft_status.commit_index(),
            applied_index,
            checkpoint_index: self.checkpoint_status.index(),
        }
    }

    /// The likely reason why a write timed out just now.
    pub(crate) fn timeout(&self) -> NodeError {
        let waited = self.settings.request_timeout();
        let milliseconds = |duration: Duration| duration.as_millis() as u64;
        let began = self
            .clock
            .now_milliseconds()
            .saturating_sub(milliseconds(waited));
        let led_since = self.raft_status.led_since();
        let unsettled = led_since.saturating_sub(2 * milliseconds(self.settings.election_timeout));
        if (unsettled..led_since).contains(&began) {
            return NodeError::TimeoutLeaderFailed;
        }
        let is_connected = |id: u64| {
            let since = self.peers.connected_since(MemberId(id));
            since.is_some_and(|since| since.elapsed() >= waited)
        };
        let membership = self.published.load().membership.clone();
        let own = self.identity.member_id.0;
        let is_cut_off = match self.raft_status.leader() {
            0 => false,
            leader if leader == own => {
                let others = membership.voters().filter(|voter| voter.id != own);
                let connected = others.filter(|voter| is_connected(voter.id)).count();
                connected < membership.voters().count() / 2 && membership.witness().is_none()
            }
            leader => !is_connected(leader),
        };
        if is_cut_off {
            NodeError::TimeoutConnectionLost
        } else {
            NodeError::Timeout
        }
    }

    /// Must precede the WAL's snapshot record: etcd's tools and `migration::summarize` need these
    /// files to read the log. A member does not, so a failure is no reason to stop.
    pub(crate) fn write_snap_file(
        &self,
        at: (u64, u64),
        conf_state: ConfState,
        members: &Membership,
    ) {
        let (disk, snap_dir) = (&*self.disk, self.settings.member_dir.join("snap"));
        let written = snap_file::write(disk, &snap_dir, at, conf_state, members.to_tree());
        if let Err(error) = written {
            let path = snap_dir.display();
            tracing::warn!(%path, %error, "cannot write the .snap file that etcd's tools read");
        }
    }

    /// Wakes the raft thread to check for progress. If its inbox is full, it is awake anyway.
    pub(crate) fn wake_raft(&self) {
        let _ = self.raft.try_send(RaftInput::Wake);
    }
}
