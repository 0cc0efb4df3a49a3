//! Fetches a corrupt value from the other members, while the thread that has read it waits.
//!
//! That thread may be the runtime's only one, so each fetch has a thread and a runtime of its own.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::Semaphore;
use tokio::time::timeout_at;

use crate::node::repair::protocol::{RECORD, RepairClient};
use crate::node::repair::state::RepairTracker;
use crate::node::settings::{AutoRepair, Identity, Settings};
use crate::node::threads::apply::status::ApplyStatus;
use etcd_base::types::Revision;
use etcd_core::membership::Member;
use etcd_core::reaction::directory_ids::DirectoryIds;
use etcd_platform::net::{HttpClient, HttpOptions};
use etcd_storage::store::{
    Corruption, CorruptionHandler, Reader, RevisionRow, Values, is_record_of, shown_key,
};

const TIMEOUT: Duration = Duration::from_secs(3);
/// The runtime also carries raft's messages, so its threads wait much less than an election
/// timeout.
const RUNTIME_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the other members are waited for after the first copy.
const OTHERS_TIMEOUT: Duration = Duration::from_millis(50);
/// How long the voters are waited for after a learner's copy.
const VOTERS_TIMEOUT: Duration = Duration::from_millis(200);
/// After a fetch that no member has served, further ones fail at once for this long.
const BACKOFF: Duration = Duration::from_secs(1);
const FETCHES_MAX: usize = 32;

thread_local! {
    /// Set on the apply thread, which stops the member if it gets no copy: limits that reads have
    /// reached do not affect it.
    pub(crate) static IS_APPLYING: Cell<bool> = const { Cell::new(false) };
}

/// The values in this member's database, and which of them are corrupt.
#[derive(Clone)]
pub(crate) struct StoredValues {
    pub(crate) values: Arc<Values>,
    /// Reads the last checkpoint.
    pub(crate) reader: Reader,
    pub(crate) corruption: Arc<Corruption>,
}

pub(crate) struct ValueFetcher {
    is_enabled: bool,
    own: u64,
    client: RepairClient,
    /// Weak, because the state refers to the database, and that to this.
    published: Weak<ApplyStatus>,
    tracker: Arc<RepairTracker>,
    fetches: Arc<Semaphore>,
    /// Until when the runtime's threads, the apply thread and others do not fetch.
    backoff: Mutex<[Option<Instant>; 3]>,
}

/// Why a fetch has found no copy.
#[derive(PartialEq)]
enum Missing {
    /// The members have no intact copy, or their copies differ.
    Lost,
    /// No member serves copies, because all run upstream etcd.
    Unsupported,
    /// A member has not responded in time.
    Unreachable,
}

impl ValueFetcher {
    pub(crate) fn new(
        settings: &Settings,
        identity: &Identity,
        directory_ids: &DirectoryIds,
        published: &Arc<ApplyStatus>,
        tracker: &Arc<RepairTracker>,
    ) -> Self {
        // A connection does not outlast the runtime that has opened it.
        let http = HttpClient::new(HttpOptions {
            idle_connections_max: 0,
            ..settings.http.clone()
        });
        let ids = (identity.cluster_id, identity.member_id);
        Self {
            is_enabled: settings.auto_repair >= AutoRepair::Data,
            own: identity.member_id.0,
            client: RepairClient::new(http, ids, identity.restore_id).naming(directory_ids),
            published: Arc::downgrade(published),
            tracker: tracker.clone(),
            fetches: Arc::new(Semaphore::new(FETCHES_MAX)),
            backoff: Mutex::default(),
        }
    }
}

impl CorruptionHandler for ValueFetcher {
    fn fetch(&self, row: &RevisionRow) -> Option<Bytes> {
        let membership = self.published.upgrade()?.load().membership.clone();
        let others = membership.members().filter(|member| member.id != self.own);
        let others: Vec<_> = others.cloned().collect();
        let (class, timeout) = match Handle::try_current() {
            Ok(_) => (0, RUNTIME_TIMEOUT),
            Err(_) if IS_APPLYING.get() => (1, TIMEOUT),
            Err(_) => (2, TIMEOUT),
        };
        let is_backing_off = self.backoff.lock()[class].is_some_and(|it| Instant::now() < it);
        let has_silent_peer = &self.tracker.has_silent_peer;
        has_silent_peer.fetch_and(!others.is_empty(), Ordering::Relaxed);
        if !self.is_enabled || others.is_empty() || is_backing_off {
            return None;
        }
        let permit = self.fetches.clone().try_acquire_owned().ok();
        if permit.is_none() && !IS_APPLYING.get() {
            return None;
        }
        let (client, row) = (self.client.clone(), row.clone());
        let (sender, result) = flume::bounded(1);
        let fetch = move || {
            if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
                let _ = sender.send(runtime.block_on(ask(&client, &others, &row, timeout)));
            }
            drop(permit);
        };
        if let Err(error) = etcd_base::threads::spawn_background("repair", fetch) {
            tracing::warn!(%error, "failed to fetch a corrupt value from another member");
            return None;
        }
        let missing = match result.recv().ok()? {
            Ok(copy) => return Some(copy),
            Err(missing) => missing,
        };
        if missing != Missing::Lost {
            self.backoff.lock()[class] = Some(Instant::now() + BACKOFF);
        }
        has_silent_peer.store(missing == Missing::Unreachable, Ordering::Relaxed);
        None
    }

    fn notify(&self) {
        self.tracker.changed.notify_one();
    }
}

/// The record, if all members that have one agree on it.
async fn ask(
    client: &RepairClient,
    others: &[Member],
    row: &RevisionRow,
    timeout: Duration,
) -> Result<Bytes, Missing> {
    let Revision { main, sub } = row.revision;
    let path = format!("{RECORD}{main}/{sub}");
    let asked = others.iter().map(async |member| {
        (
            member.is_learner,
            client.ask(&member.peer_urls, &path, Bytes::new()).await,
        )
    });
    let mut asked: FuturesUnordered<_> = asked.collect();
    let mut deadline = tokio::time::Instant::now() + timeout;
    let (mut of_voters, mut of_learners, mut is_served) = (Vec::new(), Vec::new(), false);
    let mut responses = 0;
    while let Ok(Some((is_learner, response))) = timeout_at(deadline, asked.next()).await {
        let Ok(response) = response else { continue };
        responses += 1;
        is_served |= response.status() != StatusCode::NOT_FOUND;
        let is_ok = response.status() == StatusCode::OK;
        if let Some(copy) = verified(response.into_body()).filter(|_| is_ok) {
            if is_learner {
                of_learners.push(copy);
                deadline = deadline.min(tokio::time::Instant::now() + VOTERS_TIMEOUT);
            } else {
                of_voters.push(copy);
                deadline = deadline.min(tokio::time::Instant::now() + OTHERS_TIMEOUT);
            }
        }
    }
    // No alarm reports a learner whose data differs.
    let copies = if of_voters.is_empty() {
        of_learners
    } else {
        of_voters
    };
    let Some(copy) = copies.first() else {
        return Err(if responses < others.len() {
            Missing::Unreachable
        } else if is_served {
            Missing::Lost
        } else {
            Missing::Unsupported
        });
    };
    if copies.iter().any(|other| other != copy) || !is_record_of(&row.into(), copy) {
        tracing::error!(
            key = shown_key(&row.key),
            revision = main,
            fix = "compare the members with etcdctl endpoint hashkv --cluster",
            "the members disagree on a damaged value"
        );
        return Err(Missing::Lost);
    }
    Ok(copy.clone())
}

fn verified(body: Bytes) -> Option<Bytes> {
    let (crc, record) = body.split_first_chunk()?;
    (crc32c::crc32c(record).to_le_bytes() == *crc).then(|| body.slice_ref(record))
}
