//! A single-member cluster on a real directory: writes, reads, restarts.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use bytes::Bytes;

use super::{AutoCompaction, NodeError, Running, Settings, start};
use crate::test_support::{put, runtime, settings};
use etcd_base::disk::Disk;
use etcd_base::pb::etcdserverpb::{CompactionRequest, LeaseGrantRequest, PutRequest, RangeRequest};
use etcd_base::pb::membershippb::DowngradeInfoSetRequest;
use etcd_base::types::{LeaseId, Revision};
use etcd_core::auth::Caller;
use etcd_core::machine::{ApplyError, Command, KeySpaceError, Request, Response};

/// A stop that takes longer counts as a hang.
const STOP_MAX: Duration = Duration::from_secs(20);

async fn value(running: &Running, key: &str) -> Option<String> {
    running.handle.read_index().await.unwrap();
    let request = RangeRequest {
        key: Bytes::from(key.to_owned()),
        ..RangeRequest::default()
    };
    let responder = running.handle.view().mvcc.range(&request).unwrap();
    let kv = responder.kvs.first()?.fields();
    Some(String::from_utf8(kv.value.to_vec()).unwrap())
}

#[test]
fn acknowledged_writes_survive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let mut revision = 0;
    for round in 0..3 {
        runtime().block_on(async {
            let mut running = start(settings(directory.path())).unwrap();
            running.spawn_tasks();
            running.ready().await.unwrap();
            assert!(running.handle.view().mvcc.revision() >= revision);
            for number in 0..round {
                let found = value(&running, &format!("key {number}")).await;
                assert_eq!(found.as_deref(), Some("value 299"), "round {round}");
            }
            for number in 0..300 {
                let request = put(&format!("key {round}"), &format!("value {number}"));
                let responder = running
                    .handle
                    .propose(Caller::Anonymous, request)
                    .await
                    .unwrap();
                let Response::Put(responder) = responder else {
                    panic!("{responder:?}")
                };
                let next = responder.header.unwrap().revision;
                assert!(next > revision, "revisions increase");
                revision = next;
            }
            assert_eq!(running.handle.view().membership.members().count(), 1);
            tokio::task::spawn_blocking(move || running.stop())
                .await
                .unwrap();
        });
    }
}

#[test]
fn the_lease_clock_waits_for_its_revocations() {
    let directory = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut running = start(settings(directory.path())).unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let node = &running.handle;
        let leases: Vec<_> = (1..=2000).map(LeaseId).collect();
        let grants = leases.iter().map(|lease| {
            let grant = LeaseGrantRequest {
                id: lease.0,
                ttl: 60,
            };
            node.propose(Caller::Anonymous, Command::LeaseGrant(grant))
        });
        let granted = futures_util::future::join_all(grants).await;
        assert!(granted.iter().all(Result::is_ok));
        // Merged renewals leave out what would wait for the log.
        let checkpoint = node
            .proposals
            .propose_lease_checkpoint(node.status().term, &[(LeaseId(2), 30)]);
        checkpoint.await.unwrap();
        let ttls = node
            .leases
            .keep_live_alive(&[1, 2, 2001].map(LeaseId))
            .await;
        assert_eq!(ttls.unwrap(), [60, 0, 0]);
        super::tasks::lease_clock::revoke(
            &node.observer,
            &node.proposals,
            node.status().term,
            &leases,
        )
        .await;
        assert_eq!(node.leases.by_expiry().count(), 0);
        // The barrier that follows a timeout.
        let barrier = node
            .proposals
            .propose_lease_checkpoint(node.status().term, &[]);
        barrier.await.unwrap();
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

/// Versions follow the start and the cancellation of a downgrade.
#[test]
fn a_downgrade_lowers_the_cluster_version_until_it_is_cancelled() {
    let directory = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut running = start(settings(directory.path())).unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let node = &running.handle;
        let becomes = async |version: &str| {
            let is_there = async {
                while node.view().membership.version() != Some(version) {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            let waiting = tokio::time::timeout(Duration::from_secs(20), is_there);
            waiting.await.expect(version);
        };
        becomes("3.7.0").await;
        for (enabled, version) in [(true, "3.6.0"), (false, "3.7.0")] {
            let ver = if enabled { version } else { "" };
            let set = DowngradeInfoSetRequest {
                enabled,
                ver: ver.to_owned(),
            };
            node.propose(Caller::Anonymous, Command::DowngradeInfoSet(set))
                .await
                .unwrap();
            becomes(version).await;
        }
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

/// Raft wakes for the proposal and for its fsync, but not when the entry is applied.
#[test]
fn a_lone_put_wakes_few_threads() {
    const PUTS: u64 = 200;
    let directory = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut running = start(settings(directory.path())).unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let before = running.handle.progress();
        for _ in 0..PUTS {
            running
                .handle
                .propose(Caller::Anonymous, put("key", "value"))
                .await
                .unwrap();
        }
        let after = running.handle.progress();
        let (raft, apply) = (after.raft - before.raft, after.apply - before.apply);
        // Allow some more for ticks and the member's own tasks.
        assert!(raft < PUTS * 5 / 2, "{raft} rounds for {PUTS} puts");
        assert!(apply < PUTS * 3 / 2, "{apply} rounds for {PUTS} puts");
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

/// Stops during startup, during the first entries, and under load.
#[test]
fn a_stop_at_any_moment_releases_all_callers() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    for round in 0..60 {
        let directory = tempfile::tempdir().unwrap();
        let entered = runtime.enter();
        let mut running = start(settings(directory.path())).unwrap();
        drop(entered);
        let node = running.handle.clone();
        runtime.block_on(async { running.spawn_tasks() });
        let callers: Vec<_> = (0..8)
            .map(|caller| {
                let node = node.clone();
                runtime.spawn(async move {
                    let is_over =
                        |outcome: &Result<_, NodeError>| matches!(outcome, Err(NodeError::Stopped));
                    loop {
                        let over = match caller % 4 {
                            0 => is_over(&node.read_index().await),
                            1 => is_over(&node.storage.freeze(None).await.map(|_| ())),
                            2 => is_over(&node.leases.get(LeaseId(1)).await.map(|_| ())),
                            _ => is_over(
                                &node
                                    .propose(Caller::Anonymous, put("key", "value"))
                                    .await
                                    .map(|_| ()),
                            ),
                        };
                        if over {
                            return;
                        }
                        tokio::task::yield_now().await;
                    }
                })
            })
            .collect();
        std::thread::sleep(Duration::from_micros(round * 500));
        let (stopped, over) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            running.stop();
            let _ = stopped.send(());
        });
        over.recv_timeout(STOP_MAX).expect("the threads end");
        runtime.block_on(async {
            for (number, caller) in callers.into_iter().enumerate() {
                // With a single voter, reads do not need the raft thread.
                if number % 4 == 0 {
                    caller.abort();
                    continue;
                }
                tokio::time::timeout(STOP_MAX, caller)
                    .await
                    .unwrap_or_else(|_| panic!("caller {number} waits for nobody"))
                    .unwrap();
            }
        });
    }
}

#[test]
fn leases_expire_and_rejections_reach_the_caller() {
    let directory = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut running = start(settings(directory.path())).unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let lost = Command::Put(PutRequest {
            key: "leased".into(),
            value: "x".into(),
            lease: 9,
            ..PutRequest::default()
        });
        let rejected = running
            .handle
            .propose(Caller::Anonymous, lost.clone())
            .await;
        let not_found = ApplyError::from(KeySpaceError::LeaseNotFound);
        assert!(matches!(rejected, Err(NodeError::Apply(error)) if error == not_found));
        let propose = |command| running.handle.propose(Caller::Anonymous, command);
        let grant = |ttl, id| propose(Command::LeaseGrant(LeaseGrantRequest { ttl, id }));
        // Both enter the log before the lease can expire, however slow the disk is.
        let (granted, attached) = tokio::join!(biased; grant(2, 9), propose(lost));
        granted.and(attached).unwrap();
        grant(600, 10).await.unwrap();
        let renewal = running.handle.leases.keep_alive(&[LeaseId(10)]);
        assert!(
            size_of_val(&renewal) <= 256,
            "each keep-alive moves so many bytes: {}",
            size_of_val(&renewal)
        );
        assert_eq!(renewal.await.unwrap(), [600]);
        while value(&running, "leased").await.is_some() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(running.handle.leases.time_to_live(LeaseId(9)), None);
        assert_eq!(
            running
                .handle
                .leases
                .keep_alive(&[LeaseId(9)])
                .await
                .unwrap(),
            [0]
        );
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

#[test]
fn a_physical_compaction_responds_after_history_is_removed() {
    let directory = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut running = start(Settings {
            // A response that did not wait would arrive before the second batch.
            compaction_pause: Duration::from_millis(300),
            compaction_batch_revisions: 30,
            ..settings(directory.path())
        })
        .unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        for number in 0..50 {
            running
                .handle
                .propose(Caller::Anonymous, put("k", &number.to_string()))
                .await
                .unwrap();
        }
        let request = CompactionRequest {
            revision: 51,
            physical: true,
        };
        running
            .handle
            .propose(Caller::Anonymous, Command::Compaction(request))
            .await
            .unwrap();
        let reader = &running.parts.stored.reader;
        assert_eq!(reader.intact_record(Revision::new(50, 0)).unwrap(), None);
        assert!(
            reader
                .intact_record(Revision::new(51, 0))
                .unwrap()
                .is_some()
        );
        let view = running.handle.view();
        assert_eq!(view.mvcc.compact_revision(), 51);
        assert!(running.handle.storage.compaction_hash(51).is_some());
        assert_eq!(value(&running, "k").await.as_deref(), Some("49"));
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

/// Requests from a fast client, or entries found in the log after a restart.
#[test]
fn concurrent_compactions_get_the_same_hashes_as_sequential_ones() {
    let hashes = |at_once: bool| {
        let directory = tempfile::tempdir().unwrap();
        runtime().block_on(async {
            let mut running = start(settings(directory.path())).unwrap();
            running.spawn_tasks();
            running.ready().await.unwrap();
            for number in 0..60 {
                let request = put(&format!("key {}", number % 7), &number.to_string());
                running
                    .handle
                    .propose(Caller::Anonymous, request)
                    .await
                    .unwrap();
            }
            let revisions = [10, 20, 30, 40, 50];
            let mut asked = Vec::new();
            for revision in revisions {
                let node = running.handle.clone();
                let request = CompactionRequest {
                    revision,
                    physical: !at_once || revision == 50,
                };
                let compaction = tokio::spawn(async move {
                    node.propose(Caller::Anonymous, Command::Compaction(request))
                        .await
                });
                if at_once {
                    asked.push(compaction)
                } else {
                    drop(compaction.await.unwrap().unwrap())
                }
            }
            for compaction in asked {
                compaction.await.unwrap().unwrap();
            }
            let hashes = revisions.map(|revision| running.handle.storage.compaction_hash(revision));
            tokio::task::spawn_blocking(move || running.stop())
                .await
                .unwrap();
            hashes
        })
    };
    let alone = hashes(false);
    assert!(alone.iter().all(Option::is_some), "{alone:?}");
    // Those in between may be merged.
    let merged = hashes(true);
    assert_eq!((merged[0], merged[4]), (alone[0], alone[4]));
    assert!(
        merged
            .iter()
            .zip(alone)
            .all(|(it, alone)| it.is_none() || *it == alone)
    );
}

/// The amount of log read by a restart is limited in bytes, however few entries there are.
#[test]
fn a_snapshot_record_is_written_after_a_byte_limit() {
    let directory = tempfile::tempdir().unwrap();
    let settings = Settings {
        snapshot_entries: u64::MAX / 2,
        ..settings(directory.path())
    };
    let wal_dir = settings.wal_dir.clone();
    let marks = || {
        let marks =
            etcd_storage::wal::valid_snapshots(&etcd_base::disk::RealDisk, &wal_dir).unwrap();
        marks.iter().map(|mark| mark.index).collect::<Vec<_>>()
    };
    runtime().block_on(async {
        let mut running = start(settings).unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let value = "x".repeat(1_000_000);
        let mut before = 0;
        for (megabytes, marked) in [(15, false), (3, true)] {
            for _ in 0..megabytes {
                running
                    .handle
                    .propose(Caller::Anonymous, put("key", &value))
                    .await
                    .unwrap();
            }
            running.handle.storage.freeze(None).await.unwrap();
            // The record is written before anything that follows the checkpoint.
            running
                .handle
                .propose(Caller::Anonymous, put("key", "x"))
                .await
                .unwrap();
            let is_new = marks().iter().any(|&mark| mark > before);
            assert_eq!(is_new, marked, "{:?} after {before}", marks());
            before = running.handle.status().applied_index;
        }
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

/// etcd's tools look for the beginning of the log in these files, and compare them with etcd's.
#[test]
fn snapshots_have_files_at_the_same_entries_as_in_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let snap_dir = directory.path().join("member/snap");
    let indexes = || {
        let names = etcd_base::disk::RealDisk.names(&snap_dir).unwrap();
        let index = |name: &String| {
            let index = name
                .strip_suffix(".snap")
                .unwrap()
                .split_once('-')
                .unwrap()
                .1;
            u64::from_str_radix(index, 16).unwrap()
        };
        names
            .iter()
            .filter(|name| *name != "db")
            .map(index)
            .collect::<Vec<_>>()
    };
    runtime().block_on(async {
        let mut running = start(Settings {
            snapshot_entries: 100,
            snapshot_files_max: 2,
            ..settings(directory.path())
        })
        .unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        for expected in [&[101, 202][..], &[101, 202, 303], &[202, 303, 404]] {
            while running.handle.status().applied_index < expected[expected.len() - 1] {
                let done = running.handle.propose(Caller::Anonymous, put("key", "x"));
                done.await.unwrap();
            }
            running.handle.storage.freeze(None).await.unwrap();
            assert_eq!(indexes(), expected);
        }
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

#[test]
fn startup_defragments_above_the_threshold() {
    let directory = tempfile::tempdir().unwrap();
    let file_bytes = |threshold_bytes: u64, keys: i64| {
        runtime().block_on(async {
            let mut running = start(Settings {
                bootstrap_defrag_threshold_bytes: threshold_bytes,
                ..settings(directory.path())
            })
            .unwrap();
            running.spawn_tasks();
            running.ready().await.unwrap();
            let file = directory.path().join("member/state.redb");
            let bytes = std::fs::metadata(file).unwrap().len();
            let value = "x".repeat(50_000);
            for number in 0..10 * keys {
                let key = format!("key {}", number / 10);
                running
                    .handle
                    .propose(Caller::Anonymous, put(&key, &value))
                    .await
                    .unwrap();
            }
            if keys > 0 {
                running.handle.storage.freeze(None).await.unwrap();
                let compaction = CompactionRequest {
                    revision: running.handle.view().mvcc.revision(),
                    physical: true,
                };
                running
                    .handle
                    .propose(Caller::Anonymous, Command::Compaction(compaction))
                    .await
                    .unwrap();
            }
            tokio::task::spawn_blocking(move || running.stop())
                .await
                .unwrap();
            bytes
        })
    };
    file_bytes(0, 50);
    let before = file_bytes(1 << 30, 0);
    let after = file_bytes(1 << 20, 0);
    assert!(after < before / 2, "{before} before, {after} after");
}

/// The history alone would fill it several times within the configured time.
#[test]
fn automatic_compaction_does_not_wait_until_the_database_is_full() {
    let directory = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut running = start(Settings {
            quota_bytes: Some(40 << 20),
            auto_compaction: Some(AutoCompaction::Periodic(Duration::from_secs(3600))),
            ..settings(directory.path())
        })
        .unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let node = running.handle.clone();
        let value = "x".repeat(1_000_000);
        let write = async |value: &str| {
            let done = node.propose(Caller::Anonymous, put("key", value));
            done.await.expect("there is room");
            // The size is taken ten times a second.
            tokio::time::sleep(Duration::from_millis(110)).await;
        };
        for _ in 0..50 {
            write(&value).await;
            // Leaves the compaction some time, but keeps up the growth that calls for it.
            while node.view().size_bytes > 34 << 20 {
                write(&value[..80_000]).await;
            }
        }
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

/// No client defragments or disarms the alarm.
#[test]
fn a_full_database_takes_writes_again_after_a_compaction_and_its_file_shrinks() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("member/state.redb");
    let allocated_bytes = || std::fs::metadata(&file).unwrap().blocks() * 512;
    runtime().block_on(async {
        let mut running = start(Settings {
            quota_bytes: Some(80 << 20),
            ..settings(directory.path())
        })
        .unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let node = running.handle.clone();
        let value = "x".repeat(1_000_000);
        let write = async || node.propose(Caller::Anonymous, put("key", &value)).await;
        while write().await.is_ok() {}
        node.raise_no_space().await;
        assert!(write().await.is_err());
        let full_bytes = allocated_bytes();
        let compaction = CompactionRequest {
            revision: node.view().mvcc.revision(),
            physical: true,
        };
        let compaction = Command::Compaction(compaction);
        node.propose(Caller::Anonymous, compaction).await.unwrap();
        let timeout = tokio::time::Instant::now() + Duration::from_secs(60);
        while write().await.is_err() || allocated_bytes() > full_bytes / 4 {
            assert!(tokio::time::Instant::now() < timeout, "{full_bytes} bytes");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

#[test]
fn a_lease_that_ends_while_its_batch_waits_for_a_revocation_is_not_confirmed() {
    let directory = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut running = start(settings(directory.path())).unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let node = running.handle.clone();
        let batch = [LeaseId(1), LeaseId(2)];
        // Unknown to the state machine, so that only this test ends them.
        node.lease_state.deadlines.with(|leases, now| {
            leases.granted(batch[0], 600, 0, now);
            leases.granted(batch[1], 0, 0, now);
        });
        let mut renewal = Box::pin(node.leases.keep_alive(&batch));
        assert!(futures_util::poll!(&mut renewal).is_pending());
        node.lease_state
            .deadlines
            .with(|leases, _| batch.map(|id| leases.revoked(id)));
        assert_eq!(renewal.await.unwrap(), [0, 0]);
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

/// Without the level, a replay would sort the role by other rules than its proposer did.
#[test]
fn the_entry_of_a_grant_states_its_apply_level() {
    let directory = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut running = start(settings(directory.path())).unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let node = running.handle.clone();
        let grant = Command::AuthRoleGrantPermission(Default::default());
        node.propose(Caller::Member, grant).await.unwrap_err();
        let view = node.view();
        let applied = (view.applied_index, view.applied_term);
        let entries = node.follow_log(1).read(applied, 1 << 20).unwrap().unwrap();
        let mut requests = entries.iter().filter_map(Request::of_entry);
        let grant = requests.find(|it| matches!(it.command, Command::AuthRoleGrantPermission(_)));
        assert_eq!(grant.unwrap().header.apply_level, 2);
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}
