//! What a background task may do with its member. Its signature lists the capabilities that it uses.
//!
//! No task takes the [`NodeHandle`] itself. Shared state that only one task needs is an argument of that task.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use tokio::sync::{oneshot, watch};

use crate::node::backups::Backups;
use crate::node::clock::Timed;
use crate::node::disk_space::DiskSpace;
use crate::node::error::{NodeError, StartError};
use crate::node::handle::NodeHandle;
use crate::node::messages::{AfterCheckpoint, ApplyInput, RaftInput};
use crate::node::queue::Sender;
use crate::node::reads::frozen_view::FrozenView;
use crate::node::reads::read_pool::LongRead;
use crate::node::repair::protocol::RepairClient;
use crate::node::repair::state::Repairs;
use crate::node::reports::BACKUPS_REPORT_URI;
use crate::node::settings::{Identity, Settings};
use crate::node::shared::Status;
use crate::node::threads::raft::status::Role;
use etcd_accounting::{ClientAddress, Clients, Meter};
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::pb::inspectpb::MemberReport;
use etcd_base::pb::raftpb::Message;
use etcd_base::types::{BoxError, MemberId};
use etcd_core::auth::Caller;
use etcd_core::lease::Expiry;
use etcd_core::machine::{self, Command, Published};
use etcd_core::membership::Member;
use etcd_core::mvcc::KvHash;
use etcd_peer::Peers;
use etcd_platform::net::ConnectError;
use etcd_storage::store::{Corruption, ImportSource, Reader, Store, Values};
use etcd_storage::wal::{Wal, WalError};

/// Defines a capability, and grants it to [`NodeHandle`].
macro_rules! capability {
    ($(#[$doc:meta])* $name:ident $(: $base:ident)? { $(fn $method:ident $(<$result:ident>)? (&$node:ident $(, $argument:ident: $type:ty)*) -> $output:ty $body:block)* }) => {
        $(#[$doc])*
        pub(crate) trait $name: Clone + Send + Sync + 'static $(+ $base)? {
            $(fn $method $(<$result: Send + 'static>)? (&$node $(, $argument: $type)*) -> $output;)*
        }

        impl $name for NodeHandle {
            $(fn $method $(<$result: Send + 'static>)? (&$node $(, $argument: $type)*) -> $output $body)*
        }
    };
}

capability! {
    /// Reads the member's settings, status and applied state.
    Observe {
        fn identity(&self) -> &Identity { &self.shared.identity }
        fn settings(&self) -> &Settings { &self.shared.settings }
        fn status(&self) -> Status { self.shared.status() }
        fn snapshot_index(&self) -> u64 { self.shared.raft_status.snapshot_index() }
        fn is_leader(&self) -> bool { self.shared.raft_status.role() == Role::Leader }
        fn leader_changes(&self) -> watch::Receiver<u64> { self.shared.raft_status.leader_changes() }
        fn view(&self) -> Arc<Published> { NodeHandle::view(self) }
        fn is_connected(&self, id: MemberId) -> bool { self.shared.peers.connected_since(id).is_some() }
    }
}

capability! {
    /// Proposes entries in the member's own name, at once; with a term, only in that term.
    Propose: Observe {
        fn propose(&self, term: Option<u64>, command: Command) -> impl Future<Output = Result<machine::Response, NodeError>> + Send {
            self.propose_in(term, Caller::Member, command)
        }
    }
}

capability! {
    /// Raises and disarms alarms.
    SetAlarms: Observe {
        fn set_alarm(&self, action: AlarmAction, alarm: AlarmType, member: MemberId) -> impl Future<Output = ()> + Send {
            NodeHandle::set_alarm(self, action, alarm, member)
        }
        fn raise_no_space(&self) -> impl Future<Output = ()> + Send { NodeHandle::raise_no_space(self) }
    }
}

capability! {
    /// Sends requests to other members.
    QueryPeers: Observe {
        fn query(&self, member: &Member, request: &Request<Bytes>) -> impl Future<Output = io::Result<Response<Bytes>>> + Send {
            self.shared.ask(member, request)
        }
        fn query_slow(&self, member: &Member, request: &Request<Bytes>, limit: Duration) -> impl Future<Output = io::Result<Response<Bytes>>> + Send {
            self.shared.ask_slow(member, request, limit)
        }
        fn backups_report_of(&self, member: &Member) -> impl Future<Output = Result<MemberReport, ConnectError>> + Send {
            self.ask_for_report(member, BACKUPS_REPORT_URI)
        }
        fn repair_client(&self) -> RepairClient {
            let identity = &self.shared.identity;
            let mut client = RepairClient::new(self.shared.http.clone(), (identity.cluster_id, identity.member_id), identity.restore_id);
            client.has_eligible_partner = self.has_eligible_partner();
            client
        }
    }
}

capability! {
    /// Promotes learners: as the leader, or through it.
    Promote: Observe {
        fn promote_if_ready(&self, id: MemberId) -> impl Future<Output = Result<(), NodeError>> + Send {
            NodeHandle::promote_if_ready(self, id)
        }
        fn request_promotion(&self, id: MemberId) -> impl Future<Output = Result<(), NodeError>> + Send {
            self.promote_learner(id, None)
        }
        fn is_auth_enabled(&self) -> bool { NodeHandle::is_auth_enabled(self) }
    }
}

capability! {
    /// Adds a witness to the cluster.
    AddWitness: Observe {
        fn add_witness(&self, location: &str) -> impl Future<Output = Result<(), BoxError>> + Send { NodeHandle::add_witness(self, location) }
    }
}

capability! {
    /// Hashes the key space.
    HashData: Observe {
        fn hash_latest(&self) -> impl Future<Output = Result<KvHash, NodeError>> + Send {
            async { self.hash_kv(&Meter::default(), 0).await }
        }
        fn compaction_hashes(&self) -> Vec<KvHash> { self.shared.published.compaction_hashes().iter().collect() }
        fn read_index(&self) -> impl Future<Output = Result<(), NodeError>> + Send { NodeHandle::read_index(self) }
    }
}

capability! {
    /// Accesses the deadlines of leases.
    LeaseDeadlines {
        fn deadlines(&self) -> &Timed<Expiry> { &self.shared.leases }
        fn led_term(&self) -> u64 { self.shared.raft_status.led_term() }
    }
}

capability! {
    /// Accesses the archivers' reports.
    BackupReports {
        fn backup_reports(&self) -> &Backups { &self.shared.backups }
    }
}

capability! {
    /// Accesses the state of the disk.
    DiskState: Observe {
        fn space(&self) -> &DiskSpace { &self.shared.disk_space }
        fn repairs(&self) -> &Arc<Repairs> { &self.shared.repairs }
    }
}

capability! {
    /// Verifies and rewrites the database and the log.
    MaintainStorage: DiskState {
        fn with_store<R>(&self, work: impl FnOnce(&mut Store) -> R + Send + 'static) -> impl Future<Output = Result<R, NodeError>> + Send {
            NodeHandle::with_store(self, work)
        }
        fn with_wal<R>(&self, work: impl FnOnce(&mut Wal) -> Result<R, WalError> + Send + 'static) -> impl Future<Output = Result<R, NodeError>> + Send {
            NodeHandle::with_wal(self, work)
        }
        fn send_to_wal<R>(&self, work: impl FnOnce(&mut Wal) -> Result<R, WalError> + Send + 'static) -> Result<oneshot::Receiver<R>, NodeError> {
            NodeHandle::send_to_wal(self, work)
        }
        fn request_snapshot_record(&self) -> Result<(), NodeError> { self.send_apply(ApplyInput::Checkpoint(AfterCheckpoint::Mark)) }
        fn reader(&self) -> &Reader { &self.shared.reader }
        fn values(&self) -> &Arc<Values> { &self.shared.values }
        fn corruption(&self) -> &Arc<Corruption> { &self.shared.corruption }
    }
}

capability! {
    /// Sends input to the raft thread.
    RaftInbox: Observe {
        fn raft(&self) -> &Sender<RaftInput> { &self.shared.raft }
    }
}

capability! {
    /// Reads snapshots of the database, and sends them to other members.
    SendSnapshots: Observe {
        fn clients(&self) -> &Arc<Clients> { &self.shared.clients }
        fn begin_read(&self, client: &Meter) -> impl Future<Output = Result<LongRead, NodeError>> + Send {
            NodeHandle::begin_read(self, client)
        }
        fn freeze(&self, client: ClientAddress) -> impl Future<Output = Result<Arc<FrozenView>, NodeError>> + Send {
            NodeHandle::freeze(self, client)
        }
        fn corrupt_values(&self) -> usize { NodeHandle::corrupt_values(self) }
        fn peers(&self) -> &Peers { &self.shared.peers }
    }
}

capability! {
    /// Replaces the member's state by a snapshot from the leader. Blocks.
    InstallSnapshots: Observe {
        fn install(&self, message: Message, database: ImportSource<'_>) -> Result<(), StartError> { self.take_snapshot(message, database) }
    }
}
