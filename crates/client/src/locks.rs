//! Locks and elections over the network.

use super::{Client, Error, Session};
use bytes::Bytes;
use etcd_base::locks::{LockError, QueuePosition, Store};
use etcd_base::pb::EventType;
use etcd_base::pb::etcdserverpb as pb;
use futures_util::stream::{SelectAll, Stream, StreamExt, unfold};
use std::future::ready;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long joining the queue may still take after the caller has given up.
const JOIN_EXTRA_TIME: Duration = Duration::from_secs(1);
/// Delay before a holder reads its key, after its watch has ended or a read has failed.
const READ_PAUSE: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A lock, or a candidacy in an election.
pub struct Candidate<'a> {
    session: &'a Session,
    position: QueuePosition,
}

impl<'a> Candidate<'a> {
    /// Does not contact the server.
    pub fn new(session: &'a Session, name: &[u8]) -> Self {
        let position = QueuePosition::new(name, session.lease());
        Self { session, position }
    }

    /// Waits for the lock or to be elected, and returns the revision at which that was the case.
    /// Leaves the queue when `gave_up` fires first.
    pub async fn campaign(
        &mut self,
        proposal: Option<&[u8]>,
        gave_up: &CancellationToken,
    ) -> Result<i64, Error> {
        let client = self.session.client();
        let proposal = proposal.map(Bytes::copy_from_slice);
        // Once it is sent, the request creates a queue key, which can only be deleted after the
        // response.
        let too_late = async {
            gave_up.cancelled().await;
            tokio::time::sleep(JOIN_EXTRA_TIME).await;
        };
        let joined = or_given_up(too_late, self.position.join(client, proposal)).await?;
        let turn = async {
            let header = self.position.turn(client, &joined).await?;
            let is_live = self.session.is_live().await;
            is_live
                .then_some(header)
                .ok_or(Error::from(LockError::Expired))
        };
        match or_given_up(gave_up.cancelled(), turn).await {
            Ok(header) => Ok(header.revision),
            Err(error) => {
                // The caller learns why it was not elected, not why its key could not be deleted.
                let _ = self.resign().await;
                Err(error)
            }
        }
    }

    /// Completes when another candidate may have taken over: the session is lost, or the key, which
    /// existed at `revision`, is gone.
    pub async fn lost(&self, revision: i64) {
        tokio::select! {
            () = self.session.lost() => {}
            () = self.deleted(revision) => {}
        }
    }

    /// A failed request proves nothing, and is repeated.
    async fn deleted(&self, mut revision: i64) {
        let (client, key) = (self.session.client(), &self.position.key);
        loop {
            let request = pb::WatchCreateRequest {
                key: key.clone(),
                start_revision: revision + 1,
                ..pb::WatchCreateRequest::default()
            };
            // A member without a leader would not report the deletion.
            let mut watcher = client.watch_stream(true).watch(request).await;
            while let Some(response) = watcher.next().await {
                let mut events = response.events.into_iter();
                if events.any(|event| event.into_fields().r#type() == EventType::Delete) {
                    return;
                }
            }
            let found = loop {
                tokio::time::sleep(READ_PAUSE).await;
                let deadline = Some(Instant::now() + READ_TIMEOUT);
                if let Ok(found) = client.get(key.clone(), deadline).await {
                    break found;
                }
            };
            let created = found.kvs.first().map(|pair| pair.fields().create_revision);
            if created != Some(self.position.create_revision) {
                return;
            }
            revision = found.header.unwrap_or_default().revision;
        }
    }

    /// Releases the lock, gives up leadership, or leaves the queue. Returns whether the key still
    /// existed.
    pub async fn resign(&self) -> Result<bool, Error> {
        let response = self.session.client().txn(self.position.leaving(), None);
        Ok(response.await?.succeeded)
    }

    /// The key that represents this candidate.
    pub fn key(&self) -> &[u8] {
        &self.position.key
    }
}

/// Runs `work` unless the caller gives up first.
async fn or_given_up<T>(
    gave_up: impl Future<Output = ()>,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        () = gave_up => Err(Error::Canceled),
        done = work => done,
    }
}

impl Store for Client {
    type Error = Error;
    type Watch = Pin<Box<dyn Stream<Item = Result<pb::WatchResponse, Error>> + Send>>;

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.range(request, None).await
    }

    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.txn(request, None).await
    }

    async fn watch(&self, requests: Vec<pb::WatchCreateRequest>) -> Result<Self::Watch, Error> {
        let stream = self.watch_stream(false);
        let mut responses = SelectAll::new();
        for request in requests {
            let watcher = stream.watch(request).await;
            responses.push(Box::pin(unfold(watcher, async |mut watcher| {
                Some((watcher.next().await, watcher))
            })));
        }
        // Events may be missing if the revision has been compacted meanwhile.
        let is_whole = |response: &Option<pb::WatchResponse>| {
            let response = response.as_ref();
            ready(response.is_none_or(|response| response.compact_revision == 0))
        };
        Ok(Box::pin(responses.take_while(is_whole).map(|response| {
            let lost = || Error::Local("the watch was lost".to_owned());
            let response = response.ok_or_else(lost)?;
            Error::of_watch(&response).map_or(Ok(response), Err)
        })))
    }
}

impl From<LockError> for Error {
    fn from(error: LockError) -> Self {
        Self::Local(error.to_string())
    }
}
