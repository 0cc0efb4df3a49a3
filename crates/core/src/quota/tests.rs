//! Compares the ledger with what writes do when they are applied.

use std::collections::VecDeque;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::mvcc::{Mvcc, MvccError, StoreLimits, check_txn};
use etcd_base::pb::etcdserverpb::internal_raft_request::Command;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::*;
use etcd_storage::store::Values;

/// A store whose revisions stay below 128, so that records do not grow by themselves.
struct Store {
    mvcc: Mvcc,
    quotas: Arc<[Quota]>,
}

impl Store {
    fn new() -> Self {
        let quotas = [
            "etcd-quota:1:bytes=120,history-bytes=200,keys=5:a",
            "etcd-quota:1:keys=1:ab",
        ];
        let quotas: Arc<[Quota]> = Quota::of_roles(quotas.into_iter()).into();
        let mut mvcc = Mvcc::with_limits(Values::new(None, 1, 0), StoreLimits::SMALL);
        mvcc.tally(quotas.iter().map(|quota| quota.prefix.clone()));
        Self { mvcc, quotas }
    }

    fn quotas(&self) -> Quotas {
        Quotas::new(self.quotas.clone(), self.mvcc.tallies().unwrap())
    }

    fn apply(&mut self, command: &Command) -> Result<(), MvccError> {
        match command {
            Command::Put(put) => self.mvcc.put(put, &|_| true).map(drop),
            Command::DeleteRange(delete) => self.mvcc.delete_range(delete).map(drop),
            Command::Txn(txn) => self.mvcc.txn(txn, &|_| true).map(drop),
            _ => {
                let _ = self.mvcc.compact(self.mvcc.revision());
                while !self.mvcc.prune(10).done {}
                Ok(())
            }
        }
    }

    fn is_within_live_limits(&self) -> bool {
        let is_within = |used, limit: Option<u64>| limit.is_none_or(|limit| used <= limit);
        let quotas = self.quotas();
        quotas.iter().all(|(quota, usage)| {
            is_within(usage.keys, quota.keys) && is_within(usage.live_bytes, quota.bytes)
        })
    }

    fn stored_bytes(&self) -> u64 {
        let usage = self.quotas().iter().next().unwrap().1;
        usage.live_bytes + usage.history_bytes
    }
}

fn key() -> impl Strategy<Value = Bytes> + Clone {
    prop::collection::vec(prop_oneof![Just(b'a'), b'a'..=b'c'], 1..4).prop_map(Bytes::from)
}

fn put() -> impl Strategy<Value = PutRequest> + Clone {
    (key(), 0..30_usize).prop_map(|(key, bytes)| PutRequest {
        key,
        value: vec![1; bytes].into(),
        ..Default::default()
    })
}

fn delete() -> impl Strategy<Value = DeleteRangeRequest> + Clone {
    let end = prop_oneof![3 => Just(Bytes::new()), 1 => key(), 1 => Just(Bytes::from_static(&[0]))];
    (key(), end).prop_map(|(key, range_end)| DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    })
}

fn txn() -> impl Strategy<Value = TxnRequest> {
    let op = prop_oneof![3 => put().prop_map(Request::RequestPut), 1 => delete().prop_map(Request::RequestDeleteRange)];
    let ops = prop::collection::vec(
        op.prop_map(|request| RequestOp {
            request: Some(request),
        }),
        0..4,
    );
    let is_missing = key().prop_map(|key| Compare {
        key,
        ..Default::default()
    });
    let txn = (prop::collection::vec(is_missing, 0..2), ops.clone(), ops);
    let txn = txn.prop_map(|(compare, success, failure)| TxnRequest {
        compare,
        success,
        failure,
    });
    txn.prop_filter("valid", |txn| check_txn(txn, 128).is_ok())
}

fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        8 => put().prop_map(Command::Put),
        2 => delete().prop_map(Command::DeleteRange),
        8 => txn().prop_map(Command::Txn),
        1 => Just(Command::Compaction(CompactionRequest::default())),
    ]
}

proptest! {
    #[test]
    fn a_write_is_rejected_exactly_if_it_would_exceed_a_limit(commands in prop::collection::vec(command(), 1..50)) {
        let (mut store, mut ledger, mut accepted) = (Store::new(), Ledger::default(), Vec::new());
        for command in commands {
            let mut unlimited = Store::new();
            accepted.iter().chain([&command]).for_each(|command| unlimited.apply(command).unwrap());
            let mut proposed = command.clone();
            let outcome = ledger.reserve(&store.quotas(), &store.mvcc.view(), &mut proposed).and_then(|charges| {
                let applied = store.apply(&proposed);
                ledger.release(&charges);
                applied.map_err(|_| charges.guarded.unwrap())
            });
            match outcome {
                Ok(()) => {
                    prop_assert_eq!(store.mvcc.revision(), unlimited.mvcc.revision());
                    prop_assert!(store.is_within_live_limits());
                    let is_put = matches!(&command, Command::Put(put) if put.key.starts_with(b"a"));
                    prop_assert!(!is_put || store.stored_bytes() <= 320);
                    accepted.push(command);
                }
                Err(exceeded) => {
                    prop_assert!(matches!(command, Command::Put(_) | Command::Txn(_)), "deletions always work");
                    // A transaction whose branches both exceed a limit is rejected with the reason
                    // of the first.
                    prop_assert!(!unlimited.is_within_live_limits() || unlimited.stored_bytes() > 320 || has_undone_put(&command), "{exceeded}");
                }
            }
        }
    }

    #[test]
    fn writes_in_flight_count(puts in prop::collection::vec((put(), 0..3_usize), 1..60)) {
        let (mut store, mut ledger, mut in_flight) = (Store::new(), Ledger::default(), VecDeque::new());
        let mut accepted = Vec::new();
        for (mut put, applied) in puts {
            // Shrinking a value while a put of its former size is in flight would free space twice.
            put.value = vec![1; 20].into();
            let mut command = Command::Put(put);
            if let Ok(charges) = ledger.reserve(&store.quotas(), &store.mvcc.view(), &mut command) {
                accepted.push(command.clone());
                in_flight.push_back((command, charges));
            } else {
                let mut unlimited = Store::new();
                accepted.iter().chain([&command]).for_each(|command| unlimited.apply(command).unwrap());
                prop_assert!(!unlimited.is_within_live_limits() || unlimited.stored_bytes() > 320, "it would have fitted");
            }
            for (command, charges) in in_flight.drain(..(applied / 2 * 3).min(in_flight.len())) {
                store.apply(&command).unwrap();
                ledger.release(&charges);
                prop_assert!(store.is_within_live_limits() && store.stored_bytes() <= 320);
            }
        }
    }

    #[test]
    fn an_untaken_branch_frees_no_quota_for_other_writes(txns in prop::collection::vec((txn(), put()), 1..30)) {
        let (mut store, mut ledger) = (Store::new(), Ledger::default());
        for (txn, put) in txns {
            // It stays in flight.
            let _ = ledger.reserve(&store.quotas(), &store.mvcc.view(), &mut Command::Txn(txn));
            let mut put = Command::Put(put);
            if let Ok(charges) = ledger.reserve(&store.quotas(), &store.mvcc.view(), &mut put) {
                store.apply(&put).unwrap();
                ledger.release(&charges);
            }
            prop_assert!(store.is_within_live_limits());
        }
    }

    #[test]
    fn racing_renames_exceed_a_limit_by_no_more_than_is_in_flight(rounds in prop::collection::vec((1..4_usize, any::<prop::sample::Index>()), 1..30)) {
        let (mut store, mut ledger, mut names) = (Store::new(), Ledger::default(), 0..);
        // Without a limit of history, which would end it first.
        store.quotas = [Quota::of_role("etcd-quota:1:keys=1:a").unwrap(), store.quotas[1].clone()].into();
        store.apply(&Command::Put(PutRequest { key: "a".into(), ..Default::default() })).unwrap();
        for (racers, index) in rounds {
            let keys = store.mvcc.view().range(&RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() }).unwrap().kvs;
            prop_assert!(keys.len() <= 1 + 3);
            let delete = DeleteRangeRequest { key: index.get(&keys).fields().key, ..Default::default() };
            let in_flight: Vec<_> = names.by_ref().take(racers).filter_map(|name: u32| {
                let put = PutRequest { key: format!("a{name}").into(), ..Default::default() };
                let success = [Request::RequestDeleteRange(delete.clone()), Request::RequestPut(put)].map(|op| RequestOp { request: Some(op) });
                let mut command = Command::Txn(TxnRequest { success: success.into(), ..Default::default() });
                Some((ledger.reserve(&store.quotas(), &store.mvcc.view(), &mut command).ok()?, command))
            }).collect();
            for (charges, command) in in_flight {
                store.apply(&command).unwrap();
                ledger.release(&charges);
            }
        }
    }

    #[test]
    fn any_prefix_round_trips_through_a_role_name(prefix in prop::collection::vec(any::<u8>(), 1..8), generation: u64, bytes: u64, keys: Option<u64>) {
        let quota = Quota { prefix: prefix.into(), generation, bytes: Some(bytes), history_bytes: bytes / 2, keys };
        prop_assert!(quota.role().bytes().all(|byte| byte.is_ascii_graphic()));
        prop_assert_eq!(Quota::of_role(&quota.role()), Some(quota));
    }
}

/// etcd's check for duplicate keys misses a put that an unbounded deletion removes again; it counts
/// as if it stayed.
fn has_undone_put(command: &Command) -> bool {
    let Command::Txn(txn) = command else {
        return false;
    };
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.any(|op| matches!(&op.request, Some(Request::RequestDeleteRange(delete)) if delete.range_end[..] == [0]))
}

#[test]
fn the_highest_generation_of_a_prefix_is_in_force() {
    let roles = [
        "etcd-quota:10:keys=3:/b:c/",
        "etcd-quota:9:keys=2:/b:c/",
        "etcd-quota:1:bytes=5,history-bytes=6:/a%20/",
        "etcd-quota:1:keys=1:",
        "etcd-quota:1:inodes=1:/c/",
        "root",
    ];
    let names: Vec<_> = Quota::of_roles(roles.into_iter())
        .iter()
        .map(Quota::role)
        .collect();
    assert_eq!(names, [roles[2], roles[0]]);
}

#[test]
fn nested_size_limits_count_once() {
    let limits = [
        ("a", Some(100)),
        ("ab", Some(10)),
        ("b", None),
        ("bc", Some(2)),
        ("bd", Some(3)),
    ];
    assert_eq!(
        allotted_bytes(
            limits
                .into_iter()
                .map(|(prefix, bytes)| (prefix.as_bytes(), bytes))
        ),
        105
    );
}
