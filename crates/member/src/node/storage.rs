//! [`Storage`]: access to the state machine, the database and the WAL, each on the thread that owns it.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::node::error::NodeError;
use crate::node::messages::{AfterCheckpoint, ApplyInput, WalTask};
use crate::node::observer::Observer;
use crate::node::queue::Sender;
use crate::node::reads::frozen_view::FrozenView;
use crate::node::reads::read_pool::{ReadKind, ReadPool};
use etcd_accounting::{ClientAddress, Meter};
use etcd_core::machine::Machine;
use etcd_core::mvcc::{KvHash, MvccError};
use etcd_storage::store::{ScrubView, Store, StoreError};
use etcd_storage::wal::{Wal, WalError};

pub struct Storage {
    observer: Arc<Observer>,
    read_pool: Arc<ReadPool>,
    apply: Sender<ApplyInput>,
    wal: Sender<WalTask>,
}

impl Storage {
    pub(crate) fn new(
        observer: Arc<Observer>,
        read_pool: Arc<ReadPool>,
        apply: Sender<ApplyInput>,
        wal: Sender<WalTask>,
    ) -> Self {
        Self {
            observer,
            read_pool,
            apply,
            wal,
        }
    }

    /// Asks for a checkpoint with a snapshot record, up to which the WAL can be released.
    pub(crate) fn request_snapshot_record(&self) -> Result<(), NodeError> {
        self.send_apply(ApplyInput::Checkpoint(AfterCheckpoint::Mark))
    }

    /// Queries the state machine for data that views do not contain. Writes wait meanwhile.
    pub async fn ask<R: Send + 'static>(
        &self,
        question: impl FnOnce(&Machine) -> R + Send + 'static,
    ) -> Result<R, NodeError> {
        let (responder, response) = oneshot::channel();
        self.send_apply(ApplyInput::Ask(Box::new(move |machine| {
            let _ = responder.send(question(machine));
        })))?;
        response.await.map_err(|_| NodeError::Stopped)
    }

    /// The hash of the history up to `revision`; 0: all.
    pub async fn hash_kv(&self, client: &Meter, revision: i64) -> Result<KvHash, NodeError> {
        if let Some(hash) = self.compaction_hash(revision) {
            return Ok(hash);
        }
        let mut read = self.read_pool.begin(client, ReadKind::Call).await?;
        loop {
            let view = self.observer.view().mvcc.clone();
            read.needs_rows(view.compact_revision());
            let mut hashing = read.step(move |_| view.hash_kv(revision)).await??;
            let result = loop {
                let step = read.step(move |_| (hashing.step(), hashing));
                let (result, rest) = step.await?;
                hashing = rest;
                if let Some(result) = result.transpose() {
                    break result;
                }
            };
            match result {
                // A snapshot or a purge has intervened; a new view is not affected by it.
                Err(MvccError::Stale) => {}
                result => return Ok(result?),
            }
        }
    }

    /// The hash computed for the compaction at this revision, if it is one of the latest.
    pub(crate) fn compaction_hash(&self, revision: i64) -> Option<KvHash> {
        self.observer.published.compaction_hashes().at(revision)
    }

    /// A durable view of everything applied so far, for a client's snapshot or hash.
    pub async fn freeze(&self, client: ClientAddress) -> Result<Arc<FrozenView>, NodeError> {
        let (responder, response) = oneshot::channel();
        self.send_apply(ApplyInput::Checkpoint(AfterCheckpoint::Freeze(
            client, responder,
        )))?;
        response.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// A view of the latest checkpoint that reads the disk itself. It is revoked before the file
    /// grows much.
    pub(crate) async fn scrub_view(
        &self,
    ) -> Result<Result<Arc<FrozenView<ScrubView>>, StoreError>, NodeError> {
        let (responder, response) = oneshot::channel();
        self.send_apply(ApplyInput::Checkpoint(AfterCheckpoint::Scrub(responder)))?;
        response.await.map_err(|_| NodeError::Stopped)
    }

    /// Runs on the checkpoint thread, once everything applied so far is durable.
    pub(crate) async fn with_store<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Store) -> R + Send + 'static,
    ) -> Result<R, NodeError> {
        let (responder, response) = oneshot::channel();
        let run = move |store: &mut Store| drop(responder.send(work(store)));
        self.send_apply(ApplyInput::Checkpoint(AfterCheckpoint::Run(Box::new(run))))?;
        response.await.map_err(|_| NodeError::Stopped)
    }

    /// Runs on the log's thread. An error stops the member.
    pub(crate) async fn with_wal<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Wal) -> Result<R, WalError> + Send + 'static,
    ) -> Result<R, NodeError> {
        let response = self.send_to_wal(work)?;
        response.await.map_err(|_| NodeError::Stopped)
    }

    /// Like [`Self::with_wal`], for a caller that does not wait.
    pub(crate) fn send_to_wal<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Wal) -> Result<R, WalError> + Send + 'static,
    ) -> Result<oneshot::Receiver<R>, NodeError> {
        let (responder, response) = oneshot::channel();
        let run = move |wal: &mut Wal| work(wal).map(|result| drop(responder.send(result)));
        self.wal.try_send(WalTask::Run(Box::new(run)))?;
        Ok(response)
    }

    /// Releases unused space without interrupting reads and writes. Returns once the database file
    /// has been replaced by one without the history of earlier compactions.
    pub async fn defragment(&self) -> Result<(), NodeError> {
        let (responder, response) = oneshot::channel();
        self.send_apply(ApplyInput::Checkpoint(AfterCheckpoint::Defragment(
            responder,
        )))?;
        response.await.unwrap_or(Err(NodeError::Stopped))
    }

    fn send_apply(&self, input: ApplyInput) -> Result<(), NodeError> {
        self.apply.try_send(input).map_err(NodeError::from)
    }
}
