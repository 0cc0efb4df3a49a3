//! Serves the requests of a corrupt member; see `protocol`.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};

use crate::node::directory_ids::KnownDirectories;
use crate::node::disk_space::DiskSpace;
use crate::node::members::Members;
use crate::node::observer::Observer;
use crate::node::repair::protocol::{self, DiskHealth, REPAIR_PATH, number};
use crate::node::repair::state::{RepairTracker, Replacement};
use crate::node::repair::values::StoredValues;
use crate::node::senders::Senders;
use crate::node::tasks::snapshot_sender::SnapshotSource;
use crate::node::witness::changes::Witness;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::types::{BoxError, MemberId, Revision};
use etcd_core::membership::{ConfigurationChange, Member, Votes};
use etcd_core::reaction::handshake::History;
use etcd_peer::{RESTORE_ID, has_same_data, named_directories, restore_id_header};
use etcd_platform::net::response::{HttpResponse, JSON, error, not_found, ok};

const BINARY: HeaderValue = HeaderValue::from_static("application/octet-stream");

pub struct RepairServer {
    pub(crate) observer: Arc<Observer>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) members: Arc<Members>,
    pub(crate) witness: Arc<Witness>,
    pub(crate) senders: Arc<Senders>,
    pub(crate) snapshots: SnapshotSource,
    pub(crate) stored: StoredValues,
    pub(crate) tracker: Arc<RepairTracker>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) directories: Arc<KnownDirectories>,
    pub(crate) learners_max: usize,
}

impl RepairServer {
    pub async fn serve(&self, request: Request<Bytes>) -> HttpResponse {
        let identity = &self.observer.identity;
        let headers = request.headers();
        if number(headers, &protocol::CLUSTER_ID, 16) != Some(identity.cluster_id.0) {
            return error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch");
        }
        let membership = self.observer.view().membership.clone();
        let from = number(headers, &protocol::FROM, 16);
        let sender = from.and_then(|id| membership.member(MemberId(id)));
        let is_same = |it: &Member| {
            let known = self.directories.lock();
            let ids = named_directories(headers);
            has_same_data(identity.restore_id, headers, it.is_published())
                && known.compare(MemberId(it.id), &ids) == History::Same
        };
        let path = request.uri().path().strip_prefix(REPAIR_PATH);
        let served = match (request.method(), path.unwrap_or_default()) {
            // Its sender is no member any more if it repeats the request.
            (&Method::POST, protocol::REPLACE) => self.replace(request.body()).await,
            _ if !sender.is_some_and(is_same) => {
                let reason = "the sender is not a member of this cluster, or has other data";
                return error(StatusCode::FORBIDDEN, reason);
            }
            (&Method::GET, protocol::HEALTH) => self.disk_health(from),
            (&Method::GET, protocol::DATABASE) => self.database().await,
            (&Method::GET, path) => match revision(path) {
                Some(revision) => self.record(revision).await,
                None => return not_found(),
            },
            _ => return not_found(),
        };
        served.unwrap_or_else(|reason| error(StatusCode::SERVICE_UNAVAILABLE, reason))
    }

    fn disk_health(&self, sender: Option<u64>) -> Result<HttpResponse, BoxError> {
        let membership = self.observer.view().membership.clone();
        let voters = membership.voter_ids();
        let own = self.observer.id();
        let is_connected = |id| id == own || self.observer.is_connected(id);
        let health = DiskHealth {
            is_full: self.disk_space.state().is_full,
            is_corrupt: self.tracker.state().database_corruption.is_some(),
            can_repair: true,
            is_leader: self.observer.status().leader == self.observer.id().0,
            has_witness: self.witness.state().is_some(),
            can_use_witness: self.witness.is_usable(),
            needs_sender: !has_majority(&voters, |id| Some(id.0) != sender && is_connected(id)),
            connected: Some(
                self.observer
                    .connected_voters()
                    .iter()
                    .map(|id| id.0)
                    .collect(),
            ),
        };
        Ok(ok(JSON, serde_json::to_vec(&health)?))
    }

    async fn record(&self, revision: Revision) -> Result<HttpResponse, BoxError> {
        let stored = self.stored.clone();
        let read = move || match stored.values.remembered(revision) {
            Some(record) => Ok(Some(record)),
            None => stored.reader.intact_record(revision),
        };
        let record = tokio::task::spawn_blocking(read).await??;
        let record = record.ok_or("this member has no intact copy")?;
        let crc = crc32c::crc32c(&record).to_le_bytes();
        Ok(ok(BINARY, [&crc[..], &record].concat()))
    }

    async fn database(&self) -> Result<HttpResponse, BoxError> {
        let prepared = self.snapshots.prepare(true).await?;
        // Afterwards, so that it is at least the term in which the snapshot was committed.
        let term = self.proposals.replication().await?.term;
        let body = StreamBody::new(prepared.into_stream().map_ok(Frame::data));
        let mut response = ok(BINARY, "").map(|_| body.boxed_unsync());
        let headers = response.headers_mut();
        headers.insert(protocol::TERM, term.into());
        headers.insert(
            protocol::DATABASE_BYTES,
            self.observer.view().size_bytes.into(),
        );
        Ok(response)
    }

    async fn replace(&self, body: &[u8]) -> Result<HttpResponse, BoxError> {
        let asked: Replacement = serde_json::from_slice(body)?;
        let old = MemberId(asked.old_id);
        let new = MemberId(asked.new_id);
        let confirmed = self.proposals.read_index_from_raft().await;
        confirmed.map_err(|error| format!("the other members have no quorum ({error})"))?;
        let membership = self.observer.view().membership.clone();
        if let Some(member) = membership.member(old) {
            if member.peer_urls != asked.peer_urls {
                return Err(format!("member {old} has other peer URLs").into());
            }
            if old == self.observer.id() || self.observer.is_connected(old) {
                return Err(format!("member {old} is still running").into());
            }
            let learners = membership
                .members()
                .filter(|it| it.is_learner && it.id != old.0);
            if learners.count() >= self.learners_max {
                return Err("there is no room for another learner: wait for its promotion, or raise --max-learners".into());
            }
            tracing::warn!("member-id" = %old, "new-member-id" = %new, "replacing a member at its request");
            self.senders.begin_replacement(member);
            self.members
                .change(ConfigurationChange::Remove(old))
                .await?;
        } else if !membership.is_removed(old) {
            return Err(format!("member {old} is unknown").into());
        }
        if membership.member(new).is_none() {
            let learner = Member {
                id: new.0,
                peer_urls: asked.peer_urls,
                is_learner: true,
                awaits_promotion: asked.is_voter,
                ..Member::default()
            };
            self.members
                .change(ConfigurationChange::Add(learner))
                .await?;
        }
        self.senders.end_replacement(old);
        // They would outlast their member.
        let alarms = self.observer.view().alarms.list(AlarmType::None as i32);
        for alarm in alarms.iter().filter(|alarm| alarm.member_id == old.0) {
            self.proposals
                .set_alarm(AlarmAction::Deactivate, alarm.alarm(), old)
                .await;
        }
        let members: Vec<_> = self.observer.view().membership.members().cloned().collect();
        let mut response = ok(JSON, serde_json::to_vec(&members)?);
        let restore_id = restore_id_header(self.observer.identity.restore_id);
        response.headers_mut().insert(RESTORE_ID, restore_id);
        Ok(response)
    }
}

fn has_majority(voters: &[MemberId], is_counted: impl Fn(MemberId) -> bool) -> bool {
    let counted = voters.iter().filter(|id| is_counted(**id));
    Votes::new(counted.count(), voters.len()).have_quorum()
}

fn revision(path: &str) -> Option<Revision> {
    let (main, sub) = path.strip_prefix(protocol::RECORD)?.split_once('/')?;
    let number = |text: &str| text.parse().ok().filter(|number| *number >= 0);
    Some(Revision::new(number(main)?, number(sub)?))
}
