//! The model: clusters as logs with the true time of each entry, and members that serve them to an
//! archiver.

use std::cell::RefCell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use tokio::time::{Instant, sleep};

use super::upstream::{ModelUpstream, UpstreamHost};
use crate::{ArchivedEntry, Downloaded, Entries, MemberError, Replayed, Source, UpstreamMember};
use crate::{ChangeQuery, KeyChange, ListsChanges};
use etcd_base::pb::archivepb::{BarrierResponse, FollowResponse, KnownHash, Origin, ReportRequest};
use etcd_base::pb::etcdserverpb::{
    InternalAuthenticateRequest, PutRequest, RequestHeader, ResponseHeader,
};
use etcd_base::pb::membershippb::ClusterMemberAttrSetRequest;
use etcd_base::pb::raftpb::Entry;
use etcd_base::types::BoxError;
use etcd_core::machine::{Command, Request, redact};
use etcd_core::mvcc::{KvHash, MvccError};

const TOKEN: &str = "secret";

pub(super) fn hash(of: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

/// The true time.
#[derive(Clone, Copy)]
pub(super) struct TrueClock(pub(super) Instant);

impl TrueClock {
    pub(super) fn now(self) -> i64 {
        1_798_020_930_000 + self.0.elapsed().as_millis() as i64
    }
}

/// A state of the keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Model {
    pub(super) index: u64,
    pub(super) revision: i64,
    /// A digest of all changes that led to this state.
    pub(super) content: u64,
}

impl Model {
    fn then(self, index: u64, request: Option<&Request>) -> Self {
        match request.map(|request| &request.command) {
            Some(Command::Put(put)) => Self {
                index,
                revision: self.revision + 1,
                content: hash((self.content, &put.value)),
            },
            _ => Self { index, ..self },
        }
    }

    fn encode(self) -> Vec<u8> {
        let numbers = [self.index, self.revision as u64, self.content, hash(self)];
        numbers.map(u64::to_be_bytes).concat()
    }
}

impl Replayed for Model {
    fn load(snapshot: &Path, _: &Path) -> Result<Result<Self, BoxError>, BoxError> {
        let content = std::fs::read(snapshot)?;
        let numbers = content
            .as_chunks()
            .0
            .iter()
            .map(|it| u64::from_be_bytes(*it));
        let [index, revision, state, _] = numbers.collect::<Vec<_>>()[..] else {
            return Err("truncated".into());
        };
        let model = Self {
            index,
            revision: revision as i64,
            content: state,
        };
        if model.encode() == content {
            Ok(Ok(model))
        } else {
            Err("wrong checksum".into())
        }
    }

    fn position(&self) -> (u64, i64) {
        (self.index, self.revision)
    }

    fn advance(&mut self, archived: ArchivedEntry) -> Result<(), BoxError> {
        assert_eq!(archived.entry.index, self.index + 1);
        let mut parts = archived.entry.data.windows(TOKEN.len());
        assert!(
            !parts.any(|it| it == TOKEN.as_bytes()),
            "a token is archived"
        );
        *self = self.then(archived.entry.index, archived.request.as_ref());
        Ok(())
    }

    fn content_hash(&self) -> Result<KvHash, MvccError> {
        Ok(KvHash {
            hash: self.content as u32,
            compact_revision: 0,
            revision: self.revision,
            legacy_hash: None,
        })
    }
}

impl ListsChanges for Model {
    /// The key of a change is the content of the state after it.
    fn changes_of(
        &mut self,
        archived: ArchivedEntry,
        _: &ChangeQuery<'_>,
    ) -> Result<Vec<KeyChange>, BoxError> {
        let before = self.revision;
        self.advance(archived)?;
        let change = KeyChange {
            revision: self.revision,
            key: self.content.to_string().into(),
            ..KeyChange::default()
        };
        Ok(Vec::from_iter((self.revision > before).then_some(change)))
    }
}

/// A committed entry, and the state after it.
#[derive(Clone, Debug)]
pub(super) struct Committed {
    pub(super) data: Bytes,
    pub(super) time: i64,
    pub(super) state: Model,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ModelMember {
    /// Counts its restarts.
    pub(super) run: u64,
    /// The last entry that its log has released.
    pub(super) released: u64,
    /// While it is partitioned: the last entry it got.
    pub(super) stuck_at: Option<u64>,
    pub(super) clock_offset: i64,
}

/// A cluster from its bootstrap, restore or rollback until the next one. After a rollback it has
/// the history of what was kept.
#[derive(Clone, Debug)]
pub(super) struct Life {
    pub(super) cluster_id: u64,
    pub(super) restore_id: u64,
    pub(super) origin: Option<Origin>,
    pub(super) log: Vec<Committed>,
    pub(super) members: Vec<ModelMember>,
    pub(super) term: u64,
    pub(super) ended: Option<i64>,
    /// The times of the puts that have no timestamp.
    pub(super) upstream_puts: Vec<i64>,
}

impl Life {
    /// Begins with an entry that is the same in every cluster.
    pub(super) fn new(
        cluster_id: u64,
        restore_id: u64,
        state: Model,
        members: Vec<ModelMember>,
        now: i64,
    ) -> Self {
        let entry = Entry {
            term: 1,
            index: 1,
            ..Entry::default()
        };
        let first = Committed {
            data: entry.encode_to_vec().into(),
            time: now,
            state: Model { index: 1, ..state },
        };
        Self {
            cluster_id,
            restore_id,
            origin: None,
            log: vec![first],
            members,
            term: 1,
            ended: None,
            upstream_puts: Vec::new(),
        }
    }

    pub(super) fn state(&self) -> Model {
        self.log[self.log.len() - 1].state
    }

    fn append(&mut self, request: Option<Request>, now: i64) {
        let data = request.as_ref().map(Request::to_data).unwrap_or_default();
        self.append_data(data, request, now);
    }

    pub(super) fn append_data(&mut self, data: Bytes, request: Option<Request>, now: i64) {
        let entry = Entry {
            term: self.term,
            index: self.state().index + 1,
            data,
            ..Entry::default()
        };
        self.log.push(Committed {
            state: self.state().then(entry.index, request.as_ref()),
            data: entry.encode_to_vec().into(),
            time: now,
        });
    }

    /// `member`: the proposer; `None`: an upstream member. `id` is unique.
    fn propose(&mut self, command: Command, member: Option<usize>, id: u64, now: i64) {
        let stamp = member.map_or(0, |member| now + self.members[member].clock_offset);
        let header = RequestHeader {
            id,
            time_milliseconds: stamp as u64,
            ..RequestHeader::default()
        };
        self.append(Some(Request { header, command }), now);
    }

    pub(super) fn put(&mut self, member: Option<usize>, id: u64, now: i64) {
        let put = PutRequest {
            value: id.to_string().into(),
            ..PutRequest::default()
        };
        self.propose(Command::Put(put), member, id, now);
        self.upstream_puts.extend(member.is_none().then_some(now));
        if id.is_multiple_of(2) {
            let login = InternalAuthenticateRequest {
                simple_token: TOKEN.to_owned(),
                ..InternalAuthenticateRequest::default()
            };
            self.propose(Command::Authenticate(login), member, !id, now);
        }
    }

    pub(super) fn elect(&mut self, now: i64) {
        self.term += 1;
        self.append(None, now);
    }

    pub(super) fn restart(&mut self, member: usize, id: u64, now: i64) {
        self.members[member].run += 1;
        self.members[member].stuck_at = None;
        self.elect(now);
        let publish = Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest::default());
        self.propose(publish, Some(member), id, now);
    }
}

/// A connection to a member.
#[derive(Clone)]
pub(super) struct ModelSource {
    pub(super) life: Rc<RefCell<Life>>,
    pub(super) member: usize,
    pub(super) run: u64,
    pub(super) clock: TrueClock,
    pub(super) latency: Duration,
    /// The last report, and its time.
    pub(super) report: Rc<RefCell<Option<(ReportRequest, i64)>>>,
    /// `None`: the member streams its log.
    pub(super) upstream: Option<Rc<RefCell<UpstreamHost>>>,
}

impl ModelSource {
    /// The member and what it has applied.
    pub(super) fn view(&self) -> Result<(ModelMember, Model), BoxError> {
        let life = self.life.borrow();
        let member = life.members[self.member];
        if life.ended.is_some() || member.run != self.run {
            return Err("connection reset".into());
        }
        let index = member.stuck_at.unwrap_or(life.state().index);
        Ok((member, life.log[index as usize - 1].state))
    }

    fn header(&self, state: Model) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.life.borrow().cluster_id,
            revision: state.revision,
            ..ResponseHeader::default()
        })
    }

    async fn entries(&self, first_index: u64) -> Result<FollowResponse, MemberError> {
        loop {
            let (member, state) = self.view()?;
            if first_index <= state.index && first_index <= member.released {
                return Err(MemberError::NotInLog);
            }
            if first_index <= state.index {
                let life = self.life.borrow();
                let entries = life.log[first_index as usize - 1..state.index as usize].iter();
                let mut response = FollowResponse {
                    header: self.header(state),
                    first_index,
                    entries: entries.take(7).map(|it| it.data.clone()).collect(),
                    ..FollowResponse::default()
                };
                // Digests must not depend on whether the member or the archiver redacts.
                if (self.run + self.member as u64).is_multiple_of(2) {
                    redact(&mut response);
                }
                return Ok(response);
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

#[async_trait(?Send)]
impl Source for ModelSource {
    async fn barrier(&self) -> Result<BarrierResponse, BoxError> {
        sleep(self.latency).await;
        let (member, state) = self.view()?;
        if member.stuck_at.is_some() {
            return Err("no leader".into());
        }
        let members = self.life.borrow().members.clone();
        let offsets = members
            .iter()
            .map(|it| it.clock_offset - member.clock_offset);
        let response = BarrierResponse {
            header: self.header(state),
            index: state.index,
            time_milliseconds: self.clock.now() + member.clock_offset,
            peers_behind_milliseconds: offsets.clone().min().unwrap().unsigned_abs(),
            peers_ahead_milliseconds: offsets.max().unwrap().unsigned_abs(),
        };
        sleep(self.latency).await;
        Ok(response)
    }

    async fn follow(&self, first_index: u64) -> Result<Entries, MemberError> {
        sleep(self.latency).await;
        let (_, state) = self.view()?;
        let first_index = if first_index == 0 {
            state.index + 1
        } else {
            first_index
        };
        let first = FollowResponse {
            header: self.header(state),
            restore_id: self.life.borrow().restore_id,
            origin: self.life.borrow().origin,
            first_index,
            ..FollowResponse::default()
        };
        let rest = stream::unfold((self.clone(), first_index), async |(this, next)| {
            let response = this.entries(next).await;
            sleep(this.latency).await;
            let count = response.as_ref().map_or(0, |it| it.entries.len() as u64);
            Some((response, (this, next + count)))
        });
        Ok(stream::iter([Ok(first)]).chain(rest).boxed_local())
    }

    async fn snapshot(&self, to: &Path, _: u64) -> Result<Downloaded, BoxError> {
        sleep(self.latency).await;
        let ((_, state), began) = (self.view()?, Instant::now());
        sleep(50 * self.latency).await;
        self.view()?;
        std::fs::write(to, state.encode()).unwrap();
        Ok(Downloaded {
            index: state.index,
            revision: state.revision,
            began,
        })
    }

    async fn hash(&self) -> Result<KnownHash, BoxError> {
        assert!(self.upstream.is_none(), "a hash would block its writes");
        self.view().map(|_| KnownHash::default())
    }

    async fn report(&self, report: ReportRequest) {
        if self.view().is_ok() {
            self.report.replace(Some((report, self.clock.now())));
        }
    }

    fn upstream(&self) -> Option<Rc<dyn UpstreamMember>> {
        Some(Rc::new(ModelUpstream {
            source: self.clone(),
            host: self.upstream.clone()?,
        }))
    }
}
