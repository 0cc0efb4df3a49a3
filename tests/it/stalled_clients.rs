//! Clients that stop reading, and bursts, with the smallest memory budget.

use std::time::Duration;

use bytes::Bytes;
use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::Member;
use futures_util::future::join_all;
use pb::kv_client::KvClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Streaming};

use crate::http;

/// Only detects hangs, and covers a whole test.
const HANG: Duration = Duration::from_secs(400);

fn run(test: impl AsyncFnOnce(&Member)) {
    let member = Member::start(&["--memory-budget-bytes=16777216", "--unsafe-no-fsync"]);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    runtime.block_on(async { timeout(HANG, test(&member)).await.expect("no hang") });
}

/// A connection with the smallest window, so that a stream that is not read stalls.
async fn connect(member: &Member) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", member.endpoint)).expect("endpoint");
    let endpoint = endpoint.initial_stream_window_size(65_535);
    endpoint.connect().await.expect("connect")
}

async fn put(channel: &Channel, number: usize, bytes: usize) {
    let request = pb::PutRequest {
        key: format!("k{number}").into(),
        value: vec![0; bytes].into(),
        ..pb::PutRequest::default()
    };
    KvClient::new(channel.clone())
        .put(request)
        .await
        .expect("put");
}

fn reclaimed(member: &Member, action: &str) -> bool {
    http::get(&member.endpoint, "/metrics")
        .contains(&format!("memory_reclaimed_total{{action=\"{action}\"}}"))
}

async fn watch(member: &Member) -> Streaming<pb::WatchResponse> {
    let create = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..pb::WatchCreateRequest::default()
        })),
    };
    let mut client = WatchClient::new(connect(member).await).max_decoding_message_size(usize::MAX);
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let mut stream = client.watch(requests).await.expect("a stream").into_inner();
    stream.message().await.expect("created");
    stream
}

async fn revisions(stream: &mut Streaming<pb::WatchResponse>, count: usize) -> Vec<i64> {
    let mut revisions = Vec::new();
    while revisions.len() < count {
        let events = stream
            .message()
            .await
            .expect("events")
            .expect("events")
            .events;
        revisions.extend(
            events
                .iter()
                .map(|event| event.fields().kv.expect("a pair").fields().mod_revision),
        );
    }
    revisions
}

#[test]
fn stalled_watchers_give_up_their_buffers_and_catch_up_later() {
    run(async |member| {
        let mut stalled = join_all((0..8).map(|_| watch(member))).await;
        let (mut healthy, writer) = (watch(member).await, connect(member).await);
        // More than the overflow holds.
        for number in 0..30 {
            put(&writer, number, 1_000_000).await;
            assert_eq!(revisions(&mut healthy, 1).await, [number as i64 + 2]);
        }
        etcd_harness::until("an eviction", || reclaimed(member, "retract"));
        let clients = http::exchange(
            &member.endpoint,
            "POST /v3/inspection/clients HTTP/1.0\r\nContent-Length: 2\r\n\r\n{}",
        )
        .1;
        assert!(clients.contains("stalled_milliseconds"), "{clients}");
        for stream in &mut stalled[..2] {
            assert_eq!(revisions(stream, 30).await, Vec::from_iter(2..32));
        }
    });
}

#[test]
fn a_stalled_response_is_cancelled_for_a_client_that_reads() {
    run(async |member| {
        let reader = connect(member).await;
        join_all((0..40).map(|number| put(&reader, number, 100_000))).await;
        let list = || pb::RangeRequest {
            key: Bytes::from("k"),
            range_end: Bytes::from("l"),
            ..pb::RangeRequest::default()
        };
        let client = |channel| KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut stalled = Vec::new();
        for _ in 0..48 {
            let stream = client(connect(member).await).range_stream(list()).await;
            stalled.push(stream.expect("a stream").into_inner());
        }
        while !reclaimed(member, "cancel") {
            tokio::time::sleep(Duration::from_millis(500)).await;
            assert_eq!(
                client(reader.clone())
                    .range(list())
                    .await
                    .expect("a list")
                    .into_inner()
                    .count,
                40
            );
        }
        assert!(!reclaimed(member, "disconnect"));
        let error = stalled.remove(0).filter_map(Result::err).next().await;
        assert_eq!(error.map(|status| status.code()), Some(Code::Cancelled));
    });
}

/// The transport holds responses whose calls have ended, so there is nothing to cancel. The test
/// mostly waits, for 45 s.
#[test]
fn a_frozen_client_loses_its_connection_for_a_client_that_reads() {
    run(async |member| {
        let reader = connect(member).await;
        put(&reader, 0, 60_000).await;
        let get = || pb::RangeRequest {
            key: Bytes::from("k0"),
            ..pb::RangeRequest::default()
        };
        let socket = TcpStream::connect(&member.endpoint).await.expect("connect");
        // Nothing reads from the socket until the end.
        let (mut unread, mut to_member) = socket.into_split();
        let (near, mut far) = tokio::io::duplex(1 << 20);
        tokio::spawn(async move { tokio::io::copy(&mut far, &mut to_member).await });
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(1 << 20);
        builder.initial_connection_window_size(1 << 30);
        let handshake = builder.handshake::<_, Bytes>(near);
        let (mut frozen, connection) = handshake.await.expect("handshake");
        tokio::spawn(connection);
        let mut responses = Vec::new();
        for _ in 0..1000 {
            let request = ::http::Request::post("http://h/etcdserverpb.KV/Range");
            let request = request.header("content-type", "application/grpc").body(());
            frozen = frozen.ready().await.expect("ready");
            let (response, mut body) = frozen.send_request(request.unwrap(), false).unwrap();
            let message = Bytes::from_static(b"\0\0\0\0\x04\x0a\x02k0");
            body.send_data(message, true).expect("send");
            responses.push(response);
        }
        let frozen_at = std::time::Instant::now();
        while !reclaimed(member, "disconnect") {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let burst = (0..300).map(|_| async {
                KvClient::new(reader.clone())
                    .range(get())
                    .await
                    .expect("a value")
            });
            join_all(burst).await;
        }
        assert!(
            frozen_at.elapsed() > Duration::from_secs(40),
            "a pause is tolerated"
        );
        let mut sink = tokio::io::sink();
        let closed = timeout(
            Duration::from_secs(30),
            tokio::io::copy(&mut unread, &mut sink),
        )
        .await;
        assert!(closed.is_ok(), "the connection is still open");
    });
}

#[test]
fn a_burst_on_one_connection_is_slowed_down_and_not_rejected() {
    run(async |member| {
        let channel = connect(member).await;
        join_all((0..75).map(|number| put(&channel, number, 300_000))).await;
    });
}
