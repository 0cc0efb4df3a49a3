//! Applies log entries one at a time.

use std::sync::Arc;

use prost::Message;

use super::apply_level::rules;
use super::flat_txn::FlatTxn;
use super::request::MALFORMED;
use super::{
    Applied, ApplyError, Command, Effect, Fatal, Machine, Request, Response, compaction_mark,
    deterministic,
};
use crate::auth::Rules;
use crate::membership::{ConfigurationChange, Downgrade, FIRST_STORAGE_VERSION};
use crate::mvcc::{Deferred, MvccError, Outline};
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse,
    LeaseCheckpointRequest, LeaseCheckpointResponse, LeaseGrantRequest, LeaseGrantResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, ResponseHeader,
};
use etcd_base::pb::names::to_json_text;
use etcd_base::pb::raftpb::{ConfChange, Entry, EntryType};
use etcd_base::types::{LeaseId, MemberId};
use etcd_storage::store::{Bucket, BucketWrite, Change};

type Changes = Option<Arc<[Change]>>;

/// A response, the key changes it caused, and the follow-up work for the caller.
pub(super) struct Outcome {
    pub(super) response: Response,
    pub(super) changes: Changes,
    pub(super) effect: Option<Effect>,
}

impl Outcome {
    /// An outcome without changes of keys.
    pub(super) fn new(response: Response, effect: impl Into<Option<Effect>>) -> Self {
        Self {
            response,
            changes: None,
            effect: effect.into(),
        }
    }
}

/// The result of a command, which is the same on all members.
type Executed = Result<Result<Outcome, ApplyError>, Fatal>;

impl Machine {
    /// Applies the next entry. `request` is the result of [`Request::of_entry`].
    pub fn apply(&mut self, entry: &Entry, request: Option<Request>) -> Result<Applied, Fatal> {
        let (index, term) = (self.pending.applied_index, self.pending.applied_term);
        if entry.index != index + 1 || entry.term < term {
            return Err(Fatal::Invariant(format!(
                "entry {} of term {} follows entry {index} of term {term}",
                entry.index, entry.term
            )));
        }
        let is_first_of_term = entry.term > term;
        self.pending.applied_index = entry.index;
        self.pending.applied_term = entry.term;
        let unknown = |reason: &str| Fatal::UnknownEntry {
            index: entry.index,
            reason: reason.to_owned(),
        };
        match EntryType::try_from(entry.entry_type) {
            Ok(EntryType::EntryNormal) if entry.data.is_empty() => Ok(Applied {
                result: Ok(Response::Done),
                changes: None,
                // Later empty entries replace membership changes that raft dropped.
                effect: is_first_of_term.then_some(Effect::TermStarted(entry.term)),
            }),
            Ok(EntryType::EntryNormal) => {
                let request = request.map_or_else(|| Request::decode(entry), |it| Ok(Some(it)));
                let Some(mut request) = request.map_err(unknown)? else {
                    return Ok(rejected(ApplyError::NotServed));
                };
                if let Command::Txn(txn) = &mut request.command
                    && FlatTxn::is_listing(txn)
                {
                    let flat = FlatTxn::decode(&entry.data).ok_or_else(|| unknown(MALFORMED))?;
                    let view = self.mvcc.view();
                    *txn = flat.resolve(|it| view.hold(it)).map_err(Fatal::Storage)?;
                }
                self.apply_request(request)
            }
            Ok(EntryType::EntryConfChange) => {
                let decoded = ConfigurationChange::decode(&entry.data);
                let (_, change) = decoded.map_err(|error| unknown(&error.to_string()))?;
                Ok(self.apply_configuration_change(&change, &entry.data))
            }
            _ => Err(unknown(&format!(
                "its type {} is unknown",
                entry.entry_type
            ))),
        }
    }

    fn apply_request(&mut self, request: Request) -> Result<Applied, Fatal> {
        let Request { header, command } = request;
        self.time_milliseconds = header.time_milliseconds;
        let rules = rules(&header);
        let over_quota = match self.admit(header, &command) {
            Ok(over_quota) => over_quota,
            Err(error) => return Ok(rejected(error)),
        };
        let outcome = match self.execute(rules, command)? {
            Ok(outcome) => outcome,
            Err(error) => return Ok(rejected(error)),
        };
        let mut applied = Applied {
            result: Ok(outcome.response),
            changes: outcome.changes,
            effect: outcome.effect,
        };
        if let Some(error) = self.mvcc.take_response_error() {
            let text =
                format!("the request was applied, but its response is not available: {error}");
            applied.result = Err(ApplyError::Damaged(text));
        }
        self.has_exceeded_quota &=
            !matches!(applied.effect, Some(Effect::CompactionScheduled { .. }));
        if over_quota {
            self.has_exceeded_quota = true;
            applied.effect = applied.effect.or(Some(Effect::QuotaExceeded));
        }
        Ok(applied)
    }

    fn execute(&mut self, rules: Rules, command: Command) -> Executed {
        let leases = &self.leases;
        let exists = |id: i64| leases.get(LeaseId(id)).is_some();
        let outcome = match command {
            Command::Put(put) => {
                let done = self.mvcc.put(&put, &exists);
                return self.written(done, Response::Put);
            }
            Command::Txn(txn) => {
                let done = self.mvcc.txn(&txn, &exists);
                return self.written(done, Response::Txn);
            }
            Command::DeleteRange(delete) => {
                let done = self.mvcc.delete_range(&delete);
                return self.written(done, Response::DeleteRange);
            }
            Command::Range(range) => {
                let response = deterministic(self.mvcc.view().range(&range))?;
                return Ok(response.map(|response| Outcome::new(Response::Range(response), None)));
            }
            Command::LeaseGrant(grant) => return Ok(self.grant(&grant)),
            Command::LeaseRevoke(revoke) => return Ok(self.revoke(&revoke)),
            Command::LeaseCheckpoint(checkpoint) => self.checkpoint_leases(&checkpoint),
            Command::Compaction(compaction) => return self.compact(&compaction),
            Command::Alarm(alarm) => return Ok(self.alarm(&alarm)),
            Command::ClusterMemberAttrSet(set) => {
                let published = set.member_attributes.unwrap_or_default();
                let row = Arc::make_mut(&mut self.membership).set_attributes(
                    MemberId(set.member_id),
                    &to_json_text(&published.name),
                    &Vec::from_iter(published.client_urls.iter().map(|it| to_json_text(it))),
                );
                self.write(row);
                Outcome::new(Response::Done, None)
            }
            Command::ClusterVersionSet(set) => {
                let membership = Arc::make_mut(&mut self.membership);
                let former = membership.version().map(str::to_owned);
                let row = membership.set_version(set.ver);
                let stored = match membership.storage_version() {
                    None | Some(FIRST_STORAGE_VERSION) => {
                        BucketWrite::delete(Bucket::Meta, "storageVersion")
                    }
                    Some(version) => {
                        BucketWrite::put(Bucket::Meta, "storageVersion", version.to_owned())
                    }
                };
                self.write([stored, row]);
                Outcome::new(Response::Done, Effect::ClusterVersionChanged { former })
            }
            Command::DowngradeInfoSet(set) => {
                let downgrade = Downgrade {
                    target_version: set.ver,
                    enabled: set.enabled,
                };
                let row = Arc::make_mut(&mut self.membership).set_downgrade(downgrade);
                self.write([row]);
                Outcome::new(Response::Done, None)
            }
            Command::DowngradeVersionTest(_) => Outcome::new(Response::Done, None),
            command => return Ok(self.change_users(rules, command)),
        };
        Ok(Ok(outcome))
    }

    /// Records the effects of a write on keys.
    fn written<R>(
        &mut self,
        done: Result<(R, Changes), MvccError>,
        response: fn(R) -> Response,
    ) -> Executed {
        let reads = self.mvcc.take_deferred();
        let is_whole = reads.is_empty();
        let deferred = |outline| Response::Deferred(Arc::new(Deferred::new(outline, reads)));
        Ok(deterministic(done)?.map(|(result, changes)| {
            self.keep(&changes);
            Outcome {
                response: match response(result) {
                    Response::Txn(txn) if !is_whole => deferred(Outline::Txn(txn)),
                    Response::DeleteRange(delete) if !is_whole => {
                        deferred(Outline::DeleteRange(delete))
                    }
                    whole => whole,
                },
                changes,
                effect: None,
            }
        }))
    }

    fn grant(&mut self, grant: &LeaseGrantRequest) -> Result<Outcome, ApplyError> {
        let id = LeaseId(grant.id);
        let (ttl_seconds, row) = self.leases.grant(id, grant.ttl)?;
        self.write([row]);
        let response = Response::LeaseGrant(LeaseGrantResponse {
            header: self.header(),
            id: grant.id,
            ttl: ttl_seconds,
            error: String::new(),
        });
        let granted = Effect::LeaseGranted { id, ttl_seconds };
        Ok(Outcome::new(response, granted))
    }

    fn revoke(&mut self, revoke: &LeaseRevokeRequest) -> Result<Outcome, ApplyError> {
        let id = LeaseId(revoke.id);
        let (keys, row) = self.leases.revoke(id)?;
        self.write([row]);
        let mut txn = self.mvcc.write();
        txn.delete_keys(&keys);
        let changes = txn.finish();
        self.keep(&changes);
        Ok(Outcome {
            response: Response::LeaseRevoke(LeaseRevokeResponse {
                header: self.header(),
            }),
            changes,
            effect: Some(Effect::LeaseRevoked(id)),
        })
    }

    fn checkpoint_leases(&mut self, request: &LeaseCheckpointRequest) -> Outcome {
        let mut known = Vec::new();
        for checkpoint in &request.checkpoints {
            let id = LeaseId(checkpoint.id);
            if let Some(row) = self.leases.checkpoint(id, checkpoint.remaining_ttl) {
                self.pending.buckets.push(row);
                known.push((id, checkpoint.remaining_ttl));
            }
        }
        let response = LeaseCheckpointResponse {
            header: self.header(),
        };
        let response = Response::LeaseCheckpoint(response);
        Outcome::new(response, Effect::LeasesCheckpointed(known))
    }

    fn compact(&mut self, request: &CompactionRequest) -> Executed {
        let previous = self.mvcc.compact_revision();
        if let Err(error) = deterministic(self.mvcc.compact(request.revision))? {
            return Ok(Err(error));
        }
        self.write([compaction_mark("scheduledCompactRev", request.revision)]);
        let response = CompactionResponse {
            header: self.header(),
        };
        let scheduled = Effect::CompactionScheduled {
            revision: request.revision,
            previous,
        };
        Ok(Ok(Outcome::new(Response::Compaction(response), scheduled)))
    }

    fn alarm(&mut self, request: &AlarmRequest) -> Result<Outcome, ApplyError> {
        let member = AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        let alarms = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => self.alarms.list(request.alarm),
            Ok(AlarmAction::Activate) if request.alarm == AlarmType::None as i32 => Vec::new(),
            Ok(AlarmAction::Activate) => {
                let row = Arc::make_mut(&mut self.alarms).raise(request.member_id, request.alarm);
                self.write(row);
                vec![member]
            }
            Ok(AlarmAction::Deactivate) => {
                let row = Arc::make_mut(&mut self.alarms).clear(request.member_id, request.alarm);
                let cleared = row.iter().map(|_| member).collect();
                self.write(row);
                cleared
            }
            Err(_) => return Err(ApplyError::UnknownAlarmAction(request.action)),
        };
        let response = AlarmResponse {
            header: self.header(),
            alarms,
        };
        Ok(Outcome::new(Response::Alarm(response), None))
    }

    fn apply_configuration_change(&mut self, change: &ConfigurationChange, data: &[u8]) -> Applied {
        let raft_change = ConfChange::decode(data).unwrap_or_default();
        let learners_max =
            ConfigurationChange::learners_max(data).unwrap_or(self.config.learners_max);
        match Arc::make_mut(&mut self.membership).apply(change, learners_max) {
            Ok(rows) => {
                self.write(rows);
                let members = self.membership.members().map(|m| m.to_wire()).collect();
                Applied {
                    result: Ok(Response::Members(members)),
                    changes: None,
                    effect: Some(Effect::ConfigurationDecided(raft_change)),
                }
            }
            Err(error) => Applied {
                result: Err(error.into()),
                changes: None,
                effect: Some(Effect::ConfigurationDecided(ConfChange::default())),
            },
        }
    }

    /// Records changed keys for the next checkpoint and for lease attachments.
    fn keep(&mut self, changes: &Changes) {
        if let Some(changes) = changes {
            self.leases.follow(changes);
            self.pending.changes.push(changes.clone());
        }
    }

    pub(super) fn header(&self) -> Option<ResponseHeader> {
        let revision = self.mvcc.revision();
        Some(ResponseHeader {
            revision,
            ..ResponseHeader::default()
        })
    }
}

fn rejected(error: ApplyError) -> Applied {
    Applied {
        result: Err(error),
        changes: None,
        effect: None,
    }
}
