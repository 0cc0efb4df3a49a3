//! What large databases need, shown on small ones: cheap compactions that end no reader, and cold
//! reads that delay nobody else.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use bytes::Bytes;
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::Member;
use futures_util::future::join_all;
use pb::kv_client::KvClient;
use pb::request_op::Request;
use pb::response_op::Response;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use rand::prelude::*;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::disks::attempt;

const HANG: Duration = Duration::from_secs(100);

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async { timeout(HANG, test).await.expect("no hang") });
}

/// A connection with the smallest window, so that a stream that is not read stalls.
async fn connect(member: &Member) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", member.endpoint)).unwrap();
    let endpoint = endpoint.initial_stream_window_size(65_535);
    endpoint.connect().await.unwrap()
}

async fn client(member: &Member) -> KvClient<Channel> {
    KvClient::new(connect(member).await)
}

fn put(key: &str, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        ..pb::PutRequest::default()
    }
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.to_owned().into(),
        ..pb::RangeRequest::default()
    }
}

fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    pb::TxnRequest {
        success: requests.into_iter().map(op).collect(),
        ..pb::TxnRequest::default()
    }
}

async fn compact(client: &mut KvClient<Channel>) {
    let current = client.range(get("none")).await.unwrap().into_inner();
    let compaction = pb::CompactionRequest {
        revision: current.header.unwrap().revision,
        physical: true,
    };
    client.compact(compaction).await.unwrap();
}

async fn watch(member: &Member, key: &str, start_revision: i64) -> Streaming<pb::WatchResponse> {
    let create = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: key.to_owned().into(),
            start_revision,
            prev_kv: true,
            ..pb::WatchCreateRequest::default()
        })),
    };
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let mut client = WatchClient::new(connect(member).await);
    let mut stream = client.watch(requests).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().unwrap().created);
    stream
}

/// The pair and the previous pair of the only event in the next response.
async fn event(stream: &mut Streaming<pb::WatchResponse>) -> (Option<KeyValue>, Option<KeyValue>) {
    let response = stream.message().await.unwrap().unwrap();
    assert_eq!(response.events.len(), 1, "{}", response.compact_revision);
    let event = response.events[0].fields();
    (event.kv, event.prev_kv)
}

#[test]
fn a_compaction_of_random_updates_writes_less_than_they_did() {
    let member = Member::start(&["--unsafe-no-fsync"]);
    let written = || {
        let io = fs::read_to_string(format!("/proc/{}/io", member.pid())).unwrap();
        let line = io.lines().find_map(|line| line.strip_prefix("wchar: "));
        line.unwrap().parse::<usize>().unwrap()
    };
    run(async {
        let (mut client, mut random) = (client(&member).await, SmallRng::seed_from_u64(1));
        let (transactions, puts, value_bytes) = (400, 100, 400);
        for _ in 0..transactions {
            let keys = rand::seq::index::sample(&mut random, 3000, puts).into_iter();
            let puts = keys.map(|key| put(&key.to_string(), vec![0; value_bytes]));
            client
                .txn(txn(puts.map(Request::RequestPut)))
                .await
                .unwrap();
        }
        let before = written();
        compact(&mut client).await;
        let bytes = written() - before;
        assert!(bytes < transactions * puts * value_bytes, "{bytes}");
    });
}

#[test]
fn a_paused_watcher_gets_large_events_that_were_compacted_meanwhile() {
    let member = Member::start(&["--unsafe-no-fsync", "--memory-budget-bytes=268435456"]);
    run(async {
        let (mut paused, mut client) = (watch(&member, "k", 0).await, client(&member).await);
        let mut reading = watch(&member, "k", 0).await;
        for _ in 0..50 {
            client.put(put("k", vec![0; 200_000])).await.unwrap();
            event(&mut reading).await;
        }
        compact(&mut client).await;
        for version in 1..=50 {
            assert_eq!(
                event(&mut paused).await.0.unwrap().fields().version,
                version
            );
        }
    });
}

#[test]
fn cold_reads_delay_only_their_callers() {
    let directory = tempfile::tempdir().unwrap();
    let [gate, library, etcd] = ["gate", "cold.so", "etcd"].map(|it| directory.path().join(it));
    let (gate_text, library) = (gate.display(), library.display());
    let compile = format!("-std=gnu2x -shared -fPIC -DGATE=\"{gate_text}\" -x c -o {library} -");
    attempt("cc", &compile, include_bytes!("scale/cold.c")).unwrap();
    let program = env!("CARGO_BIN_EXE_etcd");
    let script = format!("#!/bin/sh\nLD_PRELOAD={library} exec {program} \"$@\"\n");
    // A file that this process has open for writing cannot be executed, and other tests fork.
    attempt("tee", &etcd.display().to_string(), script.as_bytes()).unwrap();
    fs::set_permissions(&etcd, fs::Permissions::from_mode(0o755)).unwrap();
    let mut member = Member::start_binary(&etcd, &[]);
    let cold = Bytes::from("COLD VALUE".repeat(1000));
    let is_cold = |pair: Option<KeyValue>| assert_eq!(pair.unwrap().fields().value, cold);
    run(async {
        let mut client = client(&member).await;
        for key in ["get", "watched", "history", "txn", "previous", "compared"] {
            client.put(put(key, cold.clone())).await.unwrap();
        }
        // Checkpoints read the last page.
        client.put(put("last", vec![0; 20_000])).await.unwrap();
    });
    member.terminate();
    member.restart();
    fs::write(&gate, "").unwrap();
    run(async {
        let mut hot = client(&member).await;
        let mut history = watch(&member, "history", 1).await;
        let mut watched = watch(&member, "watched", 0).await;
        hot.put(put("watched", "new")).await.unwrap();
        let gets = join_all((0..8).map(async |_| {
            let response = client(&member).await.range(get("get")).await.unwrap();
            is_cold(response.into_inner().kvs.pop());
        }));
        let read_in_write = async {
            let requests = [
                Request::RequestRange(get("txn")),
                Request::RequestPut(put("hot", "")),
            ];
            let response = client(&member).await.txn(txn(requests)).await.unwrap();
            match response.into_inner().responses.remove(0).response {
                Some(Response::ResponseRange(mut range)) => is_cold(range.kvs.pop()),
                other => panic!("{other:?}"),
            }
        };
        let previous = async {
            let mut request = put("previous", "new");
            request.prev_kv = true;
            let response = client(&member).await.put(request).await.unwrap();
            is_cold(response.into_inner().prev_kv);
        };
        let compared = async {
            let mut request = txn([Request::RequestPut(put("compared", "new"))]);
            request.compare.push(pb::Compare {
                key: "compared".into(),
                target: pb::compare::CompareTarget::Value as i32,
                target_union: Some(pb::compare::TargetUnion::Value(cold.clone())),
                ..pb::Compare::default()
            });
            let response = client(&member).await.txn(request).await.unwrap();
            assert!(response.into_inner().succeeded);
        };
        let others = async {
            let mut stream = watch(&member, "other", 0).await;
            for _ in 0..100 {
                hot.put(put("other", "value")).await.unwrap();
                assert_eq!(hot.range(get("other")).await.unwrap().into_inner().count, 1);
                event(&mut stream).await;
            }
            fs::remove_file(&gate).unwrap();
        };
        let events = async {
            is_cold(event(&mut history).await.0);
            assert!(!gate.exists(), "the read was not cold");
            is_cold(event(&mut watched).await.1);
        };
        tokio::join!(gets, read_in_write, previous, compared, events, others);
    });
}
