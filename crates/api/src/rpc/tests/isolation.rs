//! One client's expensive requests, and what others can do meanwhile. The apply thread is held to
//! stand in for a slow entry.

use std::pin::pin;
use std::sync::mpsc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::poll;
use tokio::time::timeout;

use super::users::{User, root_and};
use super::{Stream, TestMember, asked, create, prefix, run};
use etcd_base::pb::authpb::permission::Type::Readwrite;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::response_op::Response;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::raftpb::{Entry, Message, MessageType};
use etcd_core::machine::{self, Command};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const HANG: Duration = Duration::from_secs(30);

/// The apply thread does nothing until the result is dropped.
pub(super) async fn hold_apply_thread(world: &TestMember) -> mpsc::Sender<()> {
    let node = world.running.as_ref().unwrap().handle.clone();
    let ((release, released), (held, is_held)) = (mpsc::channel(), tokio::sync::oneshot::channel());
    tokio::spawn(async move {
        node.storage
            .ask(move |_| (held.send(()), released.recv()))
            .await
    });
    is_held.await.unwrap();
    release
}

#[test]
fn a_keep_alive_is_authorized_without_the_apply_thread() {
    run(async |world| {
        let grant = |id| LeaseGrantRequest { id, ttl: 600 };
        // One lease from before authentication was enabled.
        User::anonymous()
            .must(world, "Lease/LeaseGrant", &grant(1))
            .await;
        User::anonymous().put(world, "a/1", 1).await;
        User::anonymous()
            .must(world, "Lease/LeaseGrant", &grant(5))
            .await;
        User::anonymous().put(world, "b/5", 5).await;
        let (root, user) = root_and(
            world,
            "u",
            &[(Readwrite, "a/", "a0"), (Readwrite, "c/", "c0")],
        )
        .await;
        for (id, keys) in [
            (2, ["a/2", "a/3"]),
            (3, ["a/4", "c/4"]),
            (4, ["a/5", "b/4"]),
        ] {
            root.must(world, "Lease/LeaseGrant", &grant(id)).await;
            for key in keys {
                root.put(world, key, id).await;
            }
        }
        let open = async |id| {
            let stream = world.open_with(KEEP_ALIVE, &user.headers()).await;
            stream.send(&LeaseKeepAliveRequest { id });
            stream
        };
        let held = hold_apply_thread(world).await;
        // The range between the keys of the third is not the user's, but the keys are.
        for id in [1, 2, 3] {
            let renewed = timeout(HANG, async {
                open(id).await.next::<LeaseKeepAliveResponse>().await
            });
            assert_eq!(
                renewed.await.expect("no wait for the apply thread").ttl,
                600
            );
        }
        drop(held);
        for id in [4, 5] {
            assert_eq!(open(id).await.end().await["grpc-status"], "7", "lease {id}");
        }
    });
}

/// Exceeds the budget, and writes a key.
pub(super) fn expensive(key: &str) -> TxnRequest {
    let compare = Compare {
        key: "k".into(),
        range_end: "l".into(),
        result: compare::CompareResult::Greater as i32,
        target_union: Some(compare::TargetUnion::Version(0)),
        ..Compare::default()
    };
    let put = PutRequest {
        key: key.to_owned().into(),
        ..PutRequest::default()
    };
    TxnRequest {
        compare: vec![compare; 100],
        success: vec![RequestOp {
            request: Some(Request::RequestPut(put)),
        }],
        failure: Vec::new(),
    }
}

#[test]
fn expensive_writes_are_queued_fairly_and_cheap_ones_pass() {
    run(async |world| {
        for number in 0..300 {
            world.write(&format!("k{number}"), "").await;
        }
        let (root, user) = root_and(world, "u", &[(Readwrite, "k", "x")]).await;
        let held = hold_apply_thread(world).await;
        // Its client gives up, but it has been proposed and keeps its share.
        assert!(poll!(pin!(user.must(world, "KV/Txn", &expensive("w/first")))).is_pending());
        let requests = [
            (&user, "w/second"),
            (&user, "w/cancelled"),
            (&user, "w/third"),
            (&root, "w/other"),
        ];
        let mut calls = Vec::from(requests.map(|(who, key)| {
            Box::pin(async move { who.must(world, "KV/Txn", &expensive(key)).await })
        }));
        for call in &mut calls {
            assert!(poll!(call).is_pending());
        }
        drop(calls.remove(1));
        let mut cheap = pin!(user.put(world, "w/cheap", 0));
        assert!(poll!(&mut cheap).is_pending());
        drop(held);
        tokio::join!(cheap, join_all(calls));

        let request = RangeRequest {
            key: "w/".into(),
            range_end: "w0".into(),
            ..RangeRequest::default()
        };
        let written = world
            .running
            .as_ref()
            .unwrap()
            .handle
            .view()
            .mvcc
            .range(&request)
            .unwrap()
            .kvs;
        let mut written: Vec<_> = written
            .iter()
            .map(|it| {
                (
                    it.fields().mod_revision,
                    it.fields().key.escape_ascii().to_string(),
                )
            })
            .collect();
        written.sort_unstable();
        let order: Vec<_> = written.iter().map(|(_, key)| &key[2..]).collect();
        assert_eq!(order, ["first", "cheap", "other", "second", "third"]);
    });
}

#[test]
fn another_clients_put_overtakes_a_flood_of_small_ones() {
    run(async |world| {
        let (root, user) = root_and(world, "u", &[(Readwrite, "k", "x")]).await;
        let held = hold_apply_thread(world).await;
        let mut flood = pin!(tokio::task::unconstrained(join_all(
            (0..3000).map(|_| Box::pin(user.put(world, "k", 0)))
        )));
        // It may take several turns to start all of them.
        for _ in 0..10 {
            assert!(poll!(&mut flood).is_pending());
        }
        let mut other = pin!(root.put(world, "other", 0));
        assert!(poll!(&mut other).is_pending());
        drop(held);
        other.await;
        flood.await;
        let view = world.running.as_ref().unwrap().handle.view();
        let revision = view
            .mvcc
            .get(b"other", 0)
            .unwrap()
            .unwrap()
            .fields()
            .mod_revision;
        assert!(
            revision < 2000 && view.mvcc.revision() == 3002,
            "{revision}"
        );
    });
}

#[test]
fn the_ranges_of_a_write_are_read_afterwards_and_survive_a_compaction() {
    run(async |world| {
        world.fill().await;
        let ops = [
            Request::RequestRange(prefix("small", "smalm")),
            Request::RequestDeleteRange(DeleteRangeRequest {
                key: "small".into(),
                range_end: "smalm".into(),
                prev_kv: true,
            }),
            Request::RequestRange(prefix("small", "smalm")),
        ];
        let txn = TxnRequest {
            success: ops.map(|op| RequestOp { request: Some(op) }).into(),
            ..TxnRequest::default()
        };
        let before: RangeResponse = world
            .call("/etcdserverpb.KV/Range", &prefix("small", "smalm"))
            .await;
        let node = &world.running.as_ref().unwrap().handle;
        let (held, revision) = (
            world.hold_up_long_reads().await,
            node.view().mvcc.revision() + 1,
        );
        let mut call = pin!(world.call::<_, TxnResponse>("/etcdserverpb.KV/Txn", &txn));
        assert!(poll!(&mut call).is_pending());
        // The call is not polled, so only the apply thread can have told the compaction what to
        // retain.
        assert_eq!(world.put("later", "").await, revision + 1);
        let compaction = CompactionRequest {
            revision: revision + 1,
            physical: true,
        };
        let _: CompactionResponse = world.call("/etcdserverpb.KV/Compact", &compaction).await;
        drop(held);
        let response = call.await;
        assert_eq!(response.header.unwrap().revision, revision);
        let responses: Vec<_> = response
            .responses
            .into_iter()
            .filter_map(|op| op.response)
            .collect();
        let [
            Response::ResponseRange(first),
            Response::ResponseDeleteRange(deleted),
            Response::ResponseRange(last),
        ] = &responses[..]
        else {
            panic!("{} responses", responses.len());
        };
        assert_eq!((first.count, deleted.deleted, last.count), (2000, 2000, 0));
        assert!(first.kvs == before.kvs && deleted.prev_kvs == before.kvs);
    });
}

#[test]
fn a_large_response_to_a_write_is_counted_although_most_records_are_small() {
    run(async |world| {
        world.fill().await;
        let put = PutRequest {
            key: "other".into(),
            ..PutRequest::default()
        };
        let first = RangeRequest {
            limit: 70,
            ..prefix("large", "smalm")
        };
        let ops = [Request::RequestPut(put), Request::RequestRange(first)];
        let txn = TxnRequest {
            success: ops.map(|op| RequestOp { request: Some(op) }).into(),
            ..TxnRequest::default()
        };
        let node = &world.running.as_ref().unwrap().handle;
        let _unread = world.send(asked("/etcdserverpb.KV/Txn", &txn)).await;
        assert!(node.clients().memory_usage().used_bytes >= 100_000);
    });
}

#[test]
fn unread_responses_and_events_stay_within_the_budget_and_resume() {
    run(async |world| {
        world.fill().await;
        let (root, user) = root_and(world, "u", &[(Readwrite, "a", "z")]).await;
        let memory = || {
            let usage = world
                .running
                .as_ref()
                .unwrap()
                .handle
                .clients()
                .memory_usage();
            (usage.budget_bytes, usage.used_bytes)
        };
        let range = "/etcdserverpb.KV/Range";
        let list = |who: &User| {
            let mut request = asked(
                range,
                &RangeRequest {
                    limit: 5,
                    ..prefix("large", "largf")
                },
            );
            request
                .headers_mut()
                .insert("token", who.headers()[0].1.parse().unwrap());
            Box::pin(world.send(request))
        };
        let mut unread = Vec::new();
        let waiting = loop {
            let mut call = list(&user);
            match poll!(&mut call) {
                std::task::Poll::Ready(response) => unread.push(response),
                std::task::Poll::Pending => break call,
            }
        };
        assert!(
            unread.len() > 100 && memory().1 <= memory().0 * 9 / 16,
            "{:?}",
            memory()
        );
        assert_eq!(
            Stream::of(list(&root).await)
                .next::<RangeResponse>()
                .await
                .kvs
                .len(),
            5
        );
        drop(unread);
        assert_eq!(
            Stream::of(waiting.await)
                .next::<RangeResponse>()
                .await
                .kvs
                .len(),
            5
        );

        // Each stream wants 630 kB at once, and there is room for about a dozen.
        let mut streams = Vec::new();
        for _ in 0..30 {
            let mut stream = world
                .open_with("/etcdserverpb.Watch/Watch", &user.headers())
                .await;
            stream.watch(RequestUnion::CreateRequest(WatchCreateRequest {
                range_end: "largf".into(),
                ..create("large", 1)
            }));
            assert!(stream.next::<WatchResponse>().await.created);
            streams.push(stream);
        }
        assert!(memory().1 <= memory().0 * 9 / 16, "{:?}", memory());
        let read = streams.into_iter().map(async |mut stream| {
            let mut events = 0;
            while events < 70 {
                events += stream.next::<WatchResponse>().await.events.len();
            }
            events
        });
        assert_eq!(timeout(HANG, join_all(read)).await.unwrap(), [70; 30]);
    });
}

#[test]
fn unread_streams_do_not_stop_the_other_reads_of_their_connection() {
    run(async |world| {
        world.fill().await;
        let reads = async {
            let mut unread = Vec::new();
            for _ in 0..130 {
                let range = asked("/etcdserverpb.KV/RangeStream", &prefix("l", "m"));
                let mut stream = Stream::of(world.send(range).await);
                for _ in 0..2 {
                    stream.next::<RangeStreamResponse>().await;
                }
                unread.push(stream);
            }
            for _ in 0..128 {
                let snapshot = asked("/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest {});
                unread.push(Stream::of(world.send(snapshot).await));
            }
            let list: RangeResponse = world
                .call("/etcdserverpb.KV/Range", &prefix("s", "t"))
                .await;
            assert_eq!(list.count, 2000);
            let _: LeaseLeasesResponse = world
                .call("/etcdserverpb.Lease/LeaseLeases", &LeaseLeasesRequest {})
                .await;
        };
        timeout(HANG, reads).await.expect("no hang");
    });
}

#[test]
fn a_health_check_waits_for_a_hung_apply_thread_but_not_for_an_expensive_entry() {
    run(async |world| {
        let node = &world.running.as_ref().unwrap().handle;
        let committed = node.status().commit_index;
        let _held = hold_apply_thread(world).await;
        let mut put = pin!(world.put("k", ""));
        assert!(poll!(&mut put).is_pending());
        while node.status().commit_index == committed {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut probe = pin!(node.probe());
        assert!(
            timeout(Duration::from_millis(200), &mut probe)
                .await
                .is_err()
        );
        etcd_member::test_support::pretend_expensive_entry(node);
        probe.await.unwrap();
    });
}

#[test]
fn the_leader_queues_forwarded_expensive_writes_fairly() {
    run(async |world| {
        for number in 0..300 {
            world.write(&format!("k{number}"), "").await;
        }
        let node = &world.running.as_ref().unwrap().handle;
        let (divert, before) = (
            etcd_member::test_support::divert_forwarded(node),
            node.status().commit_index,
        );
        let held = hold_apply_thread(world).await;
        let commands = [
            Command::Txn(expensive("w/1")),
            Command::Txn(TxnRequest::default()),
            Command::Txn(expensive("w/2")),
        ];
        let entry = |command| Entry {
            data: machine::Request {
                header: RequestHeader::default(),
                command,
            }
            .to_data(),
            ..Entry::default()
        };
        let mut message = Message {
            msg_type: MessageType::MsgPropose as i32,
            from: 2,
            entries: commands.map(entry).into(),
            ..Message::default()
        };
        divert(&mut message);
        assert_eq!(message.entries.len(), 1, "the cheap one goes on");
        while node.status().commit_index == before {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut cheap = pin!(world.put("cheap", ""));
        assert!(poll!(&mut cheap).is_pending());
        drop(held);
        assert_eq!(cheap.await, 303, "after the first and before the second");
        let applied = async {
            while node.view().mvcc.get(b"w/2", 0).unwrap().is_none() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(HANG, applied).await.unwrap();
    });
}
