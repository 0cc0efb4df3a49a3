//! One client's expensive requests, and what others can do meanwhile. The apply thread is held to stand in for a slow entry.

use std::pin::pin;
use std::sync::mpsc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::poll;

use super::users::{User, root_and};
use super::{TestMember, run};
use etcd_base::pb::authpb::permission::Type::Readwrite;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::*;

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// The apply thread does nothing until the result is dropped.
async fn hold_apply_thread(world: &TestMember) -> mpsc::Sender<()> {
    let node = world.running.as_ref().unwrap().handle.clone();
    let ((release, released), (held, is_held)) = (mpsc::channel(), tokio::sync::oneshot::channel());
    tokio::spawn(async move { node.ask(move |_| (held.send(()), released.recv())).await });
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
        for id in [1, 2] {
            let renewed = tokio::time::timeout(Duration::from_secs(30), async {
                open(id).await.next::<LeaseKeepAliveResponse>().await
            });
            assert_eq!(
                renewed.await.expect("no wait for the apply thread").ttl,
                600
            );
        }
        drop(held);
        // The range between its keys is not the user's, but the keys are.
        assert_eq!(
            open(3).await.next::<LeaseKeepAliveResponse>().await.ttl,
            600
        );
        for id in [4, 5] {
            assert_eq!(open(id).await.end().await["grpc-status"], "7", "lease {id}");
        }
    });
}

/// Exceeds the budget, and writes a key.
fn expensive(key: &str) -> TxnRequest {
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
fn expensive_writes_take_turns_and_cheap_ones_pass() {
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
