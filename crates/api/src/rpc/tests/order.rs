//! The writes of a connection keep their order, whichever queue they take.

use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::poll;
use prost::Message as _;

use super::isolation::{expensive, hold_apply_thread};
use super::{TestMember, asked, run};
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::raftpb::{Entry, Message, MessageType};
use etcd_core::machine::{self, Command};
use etcd_member::node::{Connection, Meter};

fn put(key: &'static str, value_bytes: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![0; value_bytes].into(),
        ..PutRequest::default()
    }
}

/// A put that is large, and yet within the test member's limit once it is decoded.
#[derive(prost::Message)]
struct Padded {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes, tag = "100")]
    padding: Vec<u8>,
}

type Call = Pin<Box<dyn Future<Output = ()>>>;

/// Starts a call that has to wait.
async fn start(
    world: &TestMember,
    connection: &Connection,
    method: &str,
    request: &impl prost::Message,
) -> Call {
    let request = asked(&format!("/etcdserverpb.KV/{method}"), request);
    let call = world.router.call(connection.clone(), None, request);
    let mut call: Call =
        Box::pin(async { assert_eq!(call.await.headers().get("grpc-status"), None) });
    assert!(poll!(&mut call).is_pending());
    call
}

fn stored(world: &TestMember, key: &str) -> Option<etcd_base::pb::KeyValueFields> {
    let view = world.running.as_ref().unwrap().handle.view();
    let pair = view.mvcc.get(key.as_bytes(), 0).unwrap()?;
    Some(etcd_base::pb::KeyValueFields::decode(pair.encoded()).unwrap())
}

async fn fill(world: &TestMember) {
    for number in 0..300 {
        world.write(&format!("k{number}"), "").await;
    }
}

#[test]
fn a_put_waits_for_an_earlier_deletion_of_its_key_and_for_nothing_else() {
    run(async |world| {
        fill(world).await;
        let (held, connection) = (hold_apply_thread(world).await, Connection::default());
        let delete = DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            prev_kv: false,
        };
        let calls = [
            start(world, &Connection::default(), "Txn", &expensive("w")).await,
            start(world, &connection, "DeleteRange", &delete).await,
            start(world, &connection, "Put", &put("k/new", 1)).await,
            start(world, &connection, "Put", &put("other", 1)).await,
        ];
        drop(held);
        join_all(calls).await;
        let revision = |key| stored(world, key).map(|pair| pair.mod_revision);
        assert_eq!(
            ["w", "other", "k1", "k/new"].map(revision),
            [Some(302), Some(303), None, Some(305)]
        );
    });
}

#[test]
fn a_put_does_not_overtake_one_that_waits_for_memory() {
    run(async |world| {
        let (node, connection) = (
            &world.running.as_ref().unwrap().handle,
            Connection::default(),
        );
        let meter = Meter::new(node.clients(), "", false, connection.clone(), None);
        let taken: Vec<_> = std::iter::from_fn(|| meter.try_reserve_response(8_000)).collect();
        // With room in the backlog it would not wait.
        let _backlog = meter.hold_backlog(2 << 20).unwrap();
        let large = start(
            world,
            &connection,
            "Put",
            &Padded {
                key: "k".into(),
                padding: vec![0; 18_000],
            },
        )
        .await;
        let mut small = pin!(start(world, &connection, "Put", &put("k", 1)).await);
        world.put("meanwhile", "").await;
        assert!(poll!(&mut small).is_pending());
        drop(taken);
        tokio::join!(small, large);
        assert_eq!(
            stored(world, "k").map(|pair| (pair.version, pair.value.len())),
            Some((2, 1))
        );
    });
}

#[test]
fn a_forwarded_put_does_not_overtake_a_write_that_the_leader_holds() {
    run(async |world| {
        fill(world).await;
        let node = &world.running.as_ref().unwrap().handle;
        let divert = etcd_member::test_support::divert_forwarded(node);
        let is_diverted = |from, command| {
            let request = machine::Request {
                header: RequestHeader::default(),
                command,
            };
            let mut message = Message {
                msg_type: MessageType::MsgPropose as i32,
                from,
                to: node.identity().member_id.0,
                entries: vec![Entry {
                    data: request.to_data(),
                    ..Entry::default()
                }],
                ..Message::default()
            };
            divert(&mut message);
            message.entries.is_empty()
        };
        let held = hold_apply_thread(world).await;
        assert!(is_diverted(2, Command::Txn(expensive("first"))));
        assert!(is_diverted(2, Command::Txn(expensive("w"))));
        assert!(is_diverted(2, Command::Put(put("w", 7))));
        assert!(!is_diverted(2, Command::Put(put("other", 7))));
        assert!(!is_diverted(3, Command::Put(put("w", 7))));
        drop(held);
        let applied = async {
            while stored(world, "w").is_none_or(|pair| pair.version < 2) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), applied)
            .await
            .unwrap();
        assert_eq!(stored(world, "w").unwrap().value.len(), 7);
    });
}
