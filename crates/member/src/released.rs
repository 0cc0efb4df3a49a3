//! Items that only the callers of earlier releases use.

use std::sync::Arc;

use etcd_accounting::{ClientAddress, Meter};
use etcd_base::pb::raftpb::Message;
use etcd_base::types::{LeaseId, MemberId};
use etcd_core::auth::{Access, Caller};
use etcd_core::lease::Lease;
use etcd_core::machine::Machine;
use etcd_core::mvcc::KvHash;
use etcd_storage::store::ImportSource;

use crate::node::{Failure, FrozenView, LeaseLeft, NodeError, NodeHandle, StartError};

pub use etcd_http::json_api;

pub mod http {
    pub use etcd_http::listener::{UpgradeHandler as Takeover, *};
}

pub mod peer {
    pub use etcd_peer::{SnapshotRejected as SnapshotRefused, *};
}

pub mod rpc {
    pub use wire::{FRAME_HEAD_BYTES, ReplyBody};

    pub mod wire {
        pub use etcd_http::grpc::{
            GrpcBody as ReplyBody, GrpcResponse as Reply, reject as refuse, *,
        };
    }
}

pub mod takeover {
    pub use etcd_datadir::migration::{Rejection as Refusal, UpstreamMember as GoMember, *};
}

impl Failure {
    pub fn refused(text: String) -> Self {
        Self::rejected(text)
    }
}

impl NodeHandle {
    pub async fn ask<R: Send + 'static>(
        &self,
        question: impl FnOnce(&Machine) -> R + Send + 'static,
    ) -> Result<R, NodeError> {
        self.storage.ask(question).await
    }

    pub async fn defragment(&self) -> Result<(), NodeError> {
        self.storage.defragment().await
    }

    pub async fn freeze(&self, client: ClientAddress) -> Result<Arc<FrozenView>, NodeError> {
        self.storage.freeze(client).await
    }

    pub async fn hash_kv(&self, client: &Meter, revision: i64) -> Result<KvHash, NodeError> {
        self.storage.hash_kv(client, revision).await
    }

    pub fn take_snapshot<'a>(
        &self,
        message: Message,
        database: impl Into<ImportSource<'a>>,
    ) -> Result<(), StartError> {
        self.storage.take_snapshot(message, database)
    }

    pub async fn check_leases(
        &self,
        caller: &Caller,
        access: Access,
        lease: Option<LeaseId>,
    ) -> Result<(), NodeError> {
        self.leases.check_permissions(caller, access, lease).await
    }

    pub fn claim_leases(&self, client: &Meter, leases: &[LeaseId]) {
        self.leases.claim(client, leases);
    }

    pub async fn keep_alive(&self, leases: &[LeaseId]) -> Result<Vec<i64>, NodeError> {
        self.leases.keep_alive(leases).await
    }

    pub async fn lease(&self, lease: LeaseId) -> Result<Option<Lease>, NodeError> {
        self.leases.get(lease).await
    }

    pub async fn lease_left(
        &self,
        lease: LeaseId,
        with_keys: bool,
    ) -> Result<Option<LeaseLeft>, NodeError> {
        self.leases.left(lease, with_keys).await
    }

    pub fn leases(&self) -> impl Iterator<Item = LeaseId> {
        self.leases.by_expiry()
    }

    pub fn time_to_live(&self, lease: LeaseId) -> Option<(i64, i64)> {
        self.leases.time_to_live(lease)
    }

    pub fn damaged_values(&self) -> usize {
        self.corrupt_values()
    }

    pub async fn hand_over(&self) -> Result<MemberId, NodeError> {
        self.transfer_to_any().await
    }

    pub async fn let_calls_finish(&self, leaving: MemberId) {
        self.pause_writes_for_removal(leaving).await;
    }

    pub async fn send_clients_away(&self) {
        self.drain_own_clients().await;
    }
}
