//! Applies entries and checks outcomes and checkpoints.

use bytes::Bytes;

use super::{ApplyError, Command, Config, Effect, Fatal, KeySpaceError, Machine, Response};
use crate::alarm::Alarms;
use crate::auth::Auth;
use crate::lease::{LeaseError, Table};
use crate::membership::{ConfigurationChange, Member, Membership, MembershipError};
use crate::mvcc::{CompactMarks, Loader, Mvcc, StoreLimits};
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, RequestHeader, RequestOp, TxnRequest,
};
use etcd_base::pb::raftpb::{Entry, EntryType};
use etcd_base::types::Revision;
use etcd_storage::store::{Bucket, RevisionRow, RevisionSource, RowRef, StoreError, Values};

pub(super) struct Fixture {
    pub(super) machine: Machine,
    index: u64,
}

impl Fixture {
    pub(super) fn new(quota_bytes: Option<i64>) -> Self {
        let config = Config {
            learners_max: 1,
            quota_bytes,
        };
        let machine = Machine::new(
            config,
            Mvcc::with_limits(Values::new(None, 1, 0), StoreLimits::SMALL),
            Table::new(2),
            Alarms::default(),
            Membership::default(),
            Auth::default(),
            (0, 0),
        );
        Self { machine, index: 0 }
    }

    pub(super) fn entry(&mut self, entry_type: EntryType, data: Bytes) -> super::Applied {
        self.index += 1;
        let entry = Entry {
            entry_type: entry_type as i32,
            term: 2,
            index: self.index,
            data,
            ..Entry::default()
        };
        self.machine
            .apply(&entry, super::Request::of_entry(&entry))
            .unwrap()
    }

    fn apply(&mut self, command: Command) -> super::Applied {
        self.entry(EntryType::EntryNormal, data(command))
    }

    fn put(&mut self, key: &'static str, value: &[u8], lease: i64) -> super::Applied {
        let put = put(key, value, lease);
        self.apply(Command::Put(put))
    }

    fn alarm(&mut self, action: AlarmAction, alarm: AlarmType) -> super::Applied {
        let request = AlarmRequest {
            action: action as i32,
            member_id: 1,
            alarm: alarm as i32,
        };
        self.apply(Command::Alarm(request))
    }

    fn grant(&mut self, id: i64) -> super::Applied {
        let grant = LeaseGrantRequest { id, ttl: 60 };
        self.apply(Command::LeaseGrant(grant))
    }

    fn revoke(&mut self, id: i64) -> super::Applied {
        let revoke = LeaseRevokeRequest { id };
        self.apply(Command::LeaseRevoke(revoke))
    }
}

pub(super) fn data(command: Command) -> Bytes {
    let header = RequestHeader::default();
    super::Request { header, command }.to_data()
}

pub(super) fn put(key: &'static str, value: &[u8], lease: i64) -> PutRequest {
    PutRequest {
        key: Bytes::from_static(key.as_bytes()),
        value: Bytes::copy_from_slice(value),
        lease,
        ..PutRequest::default()
    }
}

#[test]
fn alarms_block_only_the_affected_requests() {
    let mut fixture = Fixture::new(None);
    fixture.put("a", b"1", 0);
    fixture.alarm(AlarmAction::Activate, AlarmType::Nospace);
    assert_eq!(fixture.put("b", b"1", 0).result, Err(ApplyError::NoSpace));
    assert_eq!(fixture.grant(5).result, Err(ApplyError::NoSpace));
    // Puts in the branch not taken count as well.
    let op = RequestOp {
        request: Some(Request::RequestPut(put("c", b"", 0))),
    };
    let txn = TxnRequest {
        failure: vec![op],
        ..TxnRequest::default()
    };
    let txn = Command::Txn(txn);
    assert_eq!(fixture.apply(txn.clone()).result, Err(ApplyError::NoSpace));
    let delete = DeleteRangeRequest {
        key: Bytes::from_static(b"a"),
        ..Default::default()
    };
    let delete = Command::DeleteRange(delete);
    assert!(fixture.apply(delete.clone()).result.is_ok());
    fixture.alarm(AlarmAction::Activate, AlarmType::Corrupt);
    assert_eq!(
        fixture.put("b", b"1", 0).result,
        Err(ApplyError::Corrupt),
        "corrupt takes precedence"
    );
    assert_eq!(fixture.apply(delete).result, Err(ApplyError::Corrupt));
    assert_eq!(fixture.revoke(5).result, Err(ApplyError::Corrupt));
    fixture.alarm(AlarmAction::Deactivate, AlarmType::Corrupt);
    fixture.alarm(AlarmAction::Deactivate, AlarmType::Nospace);
    assert!(fixture.apply(txn).result.is_ok());
}

#[test]
fn the_write_that_exceeds_the_quota_succeeds_and_is_reported() {
    let mut fixture = Fixture::new(Some(100_000));
    assert!(fixture.put("a", &[0; 1000], 0).result.is_ok());
    let applied = fixture.put("b", &[0; 99_000], 0);
    assert!(applied.result.is_ok());
    assert_eq!(applied.effect, Some(Effect::QuotaExceeded));
    assert!(
        applied.changes.is_some(),
        "members with a larger quota apply it too"
    );
}

#[test]
fn history_that_is_being_pruned_does_not_count_against_the_quota() {
    let mut fixture = Fixture::new(Some(100_000));
    for _ in 0..12 {
        fixture.put("a", &[0; 10_000], 0);
        fixture.machine.refresh_size();
    }
    assert!(fixture.machine.publish().has_exceeded_quota);
    let revision = fixture.machine.revision();
    fixture.apply(Command::Compaction(
        etcd_base::pb::etcdserverpb::CompactionRequest {
            revision,
            physical: false,
        },
    ));
    assert_eq!(fixture.put("b", b"1", 0).effect, None);
    let view = fixture.machine.publish();
    assert!(!view.has_exceeded_quota && view.size_bytes > 100_000);
    assert_eq!(
        fixture.put("c", &[0; 95_000], 0).effect,
        Some(Effect::QuotaExceeded)
    );
}

#[test]
fn the_quota_counts_puts_at_any_depth_of_a_transaction() {
    let mut fixture = Fixture::new(Some(100_000));
    let op = |request| RequestOp {
        request: Some(request),
    };
    let put = op(Request::RequestPut(put("a", &[0; 99_900], 0)));
    let nested = |op| TxnRequest {
        success: vec![op],
        ..TxnRequest::default()
    };
    let txn = nested(op(Request::RequestTxn(nested(put))));
    let applied = fixture.apply(Command::Txn(txn));
    assert_eq!(applied.effect, Some(Effect::QuotaExceeded));
}

#[test]
fn a_revoked_lease_takes_its_keys_in_one_revision() {
    let mut fixture = Fixture::new(None);
    assert_eq!(
        fixture.put("a", b"", 5).result,
        Err(ApplyError::Mvcc(KeySpaceError::LeaseNotFound))
    );
    fixture.grant(5);
    assert_eq!(
        fixture.grant(5).result,
        Err(ApplyError::Lease(LeaseError::Exists))
    );
    for key in ["b", "a", "kept"] {
        fixture.put(key, b"", 5);
    }
    fixture.put("kept", b"", 0);
    let applied = fixture.revoke(5);
    let changes = applied.changes.unwrap();
    let keys: Vec<_> = changes
        .iter()
        .map(|change| change.row.key.clone())
        .collect();
    assert_eq!(keys, ["a", "b"]);
    assert!(
        changes
            .iter()
            .all(|c| c.row.tombstone && c.row.revision.main == 6)
    );
    assert_eq!(
        fixture.revoke(5).result,
        Err(ApplyError::Lease(LeaseError::NotFound))
    );
}

#[test]
fn a_checkpoint_holds_what_changed_since_the_last() {
    let mut fixture = Fixture::new(None);
    fixture.put("a", b"1", 0);
    fixture.grant(5);
    let checkpoint = fixture.machine.take_checkpoint();
    assert_eq!((checkpoint.applied_index, checkpoint.applied_term), (2, 2));
    assert_eq!(checkpoint.changes.len(), 1);
    assert!(
        checkpoint
            .buckets
            .iter()
            .any(|row| row.bucket == Bucket::Lease)
    );
    fixture.put("a", b"2", 0);
    let compaction = CompactionRequest {
        revision: 3,
        physical: false,
    };
    let applied = fixture.apply(Command::Compaction(compaction));
    let scheduled = Effect::CompactionScheduled {
        revision: 3,
        previous: -1,
    };
    assert_eq!(applied.effect, Some(scheduled));
    assert_eq!(fixture.machine.prune(100), (Some(3), 1));
    fixture.machine.finish_compaction(3);
    let checkpoint = fixture.machine.take_checkpoint();
    assert_eq!(checkpoint.removed.len(), 1);
    let marks = checkpoint
        .buckets
        .iter()
        .filter(|row| row.bucket == Bucket::Meta)
        .count();
    assert_eq!(marks, 2, "scheduled and finished revision revision");
}

#[test]
fn a_rejected_configuration_change_is_empty_for_raft() {
    let mut fixture = Fixture::new(None);
    let member = Member {
        id: 9,
        peer_urls: vec!["http://a:1".to_owned()],
        ..Member::default()
    };
    let data = ConfigurationChange::Add(member).encode(0);
    let applied = fixture.entry(EntryType::EntryConfChange, data.clone());
    let Some(Effect::ConfigurationDecided(change)) = applied.effect else {
        panic!()
    };
    assert_eq!(change.node_id, 9);
    assert!(matches!(applied.result, Ok(Response::Members(members)) if members.len() == 1));
    let applied = fixture.entry(EntryType::EntryConfChange, data);
    assert_eq!(
        applied.result,
        Err(ApplyError::Membership(MembershipError::IdExists))
    );
    let Some(Effect::ConfigurationDecided(change)) = applied.effect else {
        panic!()
    };
    assert_eq!(change.node_id, 0);
}

#[test]
fn a_term_starts_once() {
    let mut fixture = Fixture::new(None);
    let effects = [(); 2].map(|()| fixture.entry(EntryType::EntryNormal, Bytes::new()).effect);
    assert_eq!(effects, [Some(Effect::TermStarted(2)), None]);
}

/// Storage in which every value written before startup is corrupt.
struct CorruptSource;

impl RevisionSource for CorruptSource {
    fn record(&self, revision: Revision) -> Result<Option<Bytes>, StoreError> {
        Err(StoreError::DamagedRecord {
            revision,
            key: Bytes::from_static(b"lost"),
        })
    }

    fn rows(&self, _: i64, _: i64, _: usize) -> Result<Vec<RevisionRow>, StoreError> {
        Ok(Vec::new())
    }
}

#[test]
fn a_corrupt_value_fails_only_requests_that_depend_on_it() {
    let mut fixture = Fixture::new(None);
    let values = Values::new(Some(std::sync::Arc::new(CorruptSource)), 2, 0);
    let mut loader = Loader::with_limits(StoreLimits::SMALL);
    loader.push(RowRef {
        revision: Revision::new(2, 0),
        tombstone: false,
        key: b"lost",
        create_revision: 2,
        version: 1,
        lease: 0,
        record_bytes: 20,
    });
    fixture.machine.mvcc = loader.finish(CompactMarks::default(), values).unwrap();
    let lost = |prev_kv, ignore_value| {
        Command::Put(PutRequest {
            prev_kv,
            ignore_value,
            ..put("lost", b"new", 0)
        })
    };
    let is_corruption = |applied: &super::Applied| match &applied.result {
        Err(ApplyError::Damaged(text)) => text.contains("key \"lost\" at revision 2"),
        _ => false,
    };
    let txn = |compare: Vec<Compare>| {
        let read = RangeRequest {
            key: Bytes::from_static(b"lost"),
            ..Default::default()
        };
        let ops = [
            Request::RequestPut(put("other", b"1", 0)),
            Request::RequestRange(read),
            Request::RequestPut(put("third", b"1", 0)),
        ];
        let success = ops.map(|op| RequestOp { request: Some(op) }).into();
        Command::Txn(TxnRequest {
            compare,
            success,
            ..Default::default()
        })
    };

    // What it would write is unknown, and it may have been acknowledged: even a single member must
    // not go on.
    for request in [lost(false, true), txn(vec![value_is("lost", b"x")])] {
        fixture.index += 1;
        let entry = Entry {
            index: fixture.index,
            term: 2,
            data: data(request),
            ..Default::default()
        };
        let applied = fixture.machine.apply(&entry, None);
        assert!(matches!(applied, Err(Fatal::Storage(_))));
    }
    // Only the response is unknown: the request is applied completely and reports the error.
    let applied = fixture.apply(txn(Vec::new()));
    assert!(is_corruption(&applied), "{:?}", applied.result);
    assert_eq!(applied.changes.unwrap().len(), 2);
    let applied = fixture.apply(lost(true, false));
    assert!(is_corruption(&applied), "{:?}", applied.result);
    assert_eq!(applied.changes.unwrap().len(), 1);
    // The value is now repaired.
    let applied = fixture.apply(lost(true, false));
    assert!(applied.result.is_ok(), "{:?}", applied.result);
}

#[test]
fn entries_must_be_consecutive_with_terms_that_never_decrease() {
    let mut fixture = Fixture::new(None);
    fixture.put("a", b"", 0);
    for (index, term) in [(1, 2), (3, 2), (2, 1)] {
        let entry = Entry {
            index,
            term,
            ..Entry::default()
        };
        let applied = fixture.machine.apply(&entry, None);
        assert!(
            matches!(applied, Err(Fatal::Invariant(_))),
            "{index} {term}"
        );
    }
}

fn value_is(key: &'static str, value: &'static [u8]) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Value as i32,
        key: Bytes::from_static(key.as_bytes()),
        target_union: Some(TargetUnion::Value(Bytes::from_static(value))),
        ..Default::default()
    }
}

#[test]
fn the_proposers_limit_decides_on_a_learner() {
    let mut fixture = Fixture::new(None);
    for (id, limit, is_added) in [
        (1, Some(0), false),
        (2, None, true),
        (3, None, false),
        (4, Some(2), true),
        (5, Some(2), false),
    ] {
        let learner = ConfigurationChange::Add(Member {
            id,
            is_learner: true,
            ..Member::default()
        });
        let data = learner.encode_with_limit(0, limit);
        let applied = fixture.entry(EntryType::EntryConfChange, data);
        assert_eq!(applied.result.is_ok(), is_added, "{id}");
    }
}
