//! Tests of the services with a real member, called like the listener does.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::future::join_all;
use http::{HeaderMap, Request, Response};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use prost::Message;
use tokio::sync::mpsc;

use super::{Limits, Router, TokenKind};
use crate::test_support::TestMember;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::*;
use etcd_http::grpc::GrpcBody;

mod archive;
mod changes;
mod inspection;
mod isolation;
mod locks;
mod members;
mod order;
mod permissions;
mod revocation;
mod tenants;
mod users;

/// The request body of a stream, sent in pieces.
struct Sent(mpsc::UnboundedReceiver<Bytes>);

impl Body for Sent {
    type Data = Bytes;
    type Error = Infallible;
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0
            .poll_recv(cx)
            .map(|piece| piece.map(|piece| Ok(Frame::data(piece))))
    }
}

fn framed(message: &impl Message) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(message.encoded_len() as u32);
    message.encode(&mut bytes).unwrap();
    bytes.freeze()
}

/// Splits response bytes into messages; the rest remains in `bytes`.
fn unframed(bytes: &mut BytesMut) -> Vec<Bytes> {
    let mut messages = Vec::new();
    while let Some(head) = bytes.first_chunk::<5>() {
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        if bytes.len() < 5 + length {
            break;
        }
        messages.push(bytes.split_to(5 + length).freeze().slice(5..));
    }
    messages
}

impl TestMember {
    async fn send(&self, request: Request<Sent>) -> Response<GrpcBody> {
        self.router
            .call(self.connection.clone(), None, request)
            .await
    }

    /// Calls a method with one message; returns all responses, code and text.
    async fn call_with<Q: Message, R: Message + Default>(
        &self,
        path: &str,
        headers: &[(&'static str, &str)],
        request: &Q,
    ) -> (Vec<R>, String, String) {
        let (responses, code, text) = self.exchange(path, headers, framed(request)).await;
        let responses = responses.into_iter().map(|m| R::decode(m).unwrap());
        (responses.collect(), code, text)
    }

    /// Sends encoded messages.
    async fn exchange(
        &self,
        path: &str,
        headers: &[(&'static str, &str)],
        request: Bytes,
    ) -> (Vec<Bytes>, String, String) {
        let (sender, receiver) = mpsc::unbounded_channel();
        sender.send(request).unwrap();
        drop(sender);
        let mut http = Request::post(path).header("content-type", "application/grpc");
        for (name, value) in headers {
            http = http.header(*name, *value);
        }
        let response = self.send(http.body(Sent(receiver)).unwrap()).await;
        let (parts, body) = response.into_parts();
        let body = body.collect().await.unwrap();
        let trailers = body.trailers().cloned().unwrap_or(parts.headers);
        let mut bytes = BytesMut::from(&body.to_bytes()[..]);
        let text = trailers["grpc-message"].to_str().unwrap().to_owned();
        (
            unframed(&mut bytes),
            trailers["grpc-status"].to_str().unwrap().to_owned(),
            text,
        )
    }

    async fn call<Q: Message, R: Message + Default>(&self, path: &str, request: &Q) -> R {
        let (mut responses, code, text) = self.call_with::<Q, R>(path, &[], request).await;
        assert_eq!(code, "0", "{path}: {text}");
        responses.remove(0)
    }

    async fn rejected<Q: Message>(&self, path: &str, request: &Q) -> (String, String) {
        let (responses, code, text) = self.call_with::<Q, PutResponse>(path, &[], request).await;
        assert!(responses.is_empty());
        (code, text)
    }

    async fn put(&self, key: &str, value: impl Into<Bytes>) -> i64 {
        let request = PutRequest {
            key: key.to_owned().into(),
            value: value.into(),
            ..Default::default()
        };
        let response: PutResponse = self.call("/etcdserverpb.KV/Put", &request).await;
        response.header.unwrap().revision
    }

    fn open(&self, path: &str) -> impl Future<Output = Stream> + use<> {
        self.open_with(path, &[])
    }

    fn open_with(
        &self,
        path: &str,
        headers: &[(&'static str, &str)],
    ) -> impl Future<Output = Stream> + use<> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let mut http = Request::post(path).header("content-type", "application/grpc");
        for (name, value) in headers {
            http = http.header(*name, *value);
        }
        let response = self.router.call(
            self.connection.clone(),
            None,
            http.body(Sent(receiver)).unwrap(),
        );
        async move {
            Stream {
                requests,
                ..Stream::of(response.await)
            }
        }
    }
}

struct Stream {
    requests: mpsc::UnboundedSender<Bytes>,
    body: GrpcBody,
    bytes: BytesMut,
    ready: Vec<Bytes>,
}

impl Stream {
    /// The response to a call whose only request has been sent.
    fn of(response: Response<GrpcBody>) -> Self {
        Self {
            requests: mpsc::unbounded_channel().0,
            body: response.into_body(),
            bytes: BytesMut::new(),
            ready: Vec::new(),
        }
    }

    fn send(&self, request: &impl Message) {
        self.requests.send(framed(request)).unwrap();
    }

    fn watch(&self, union: RequestUnion) {
        self.send(&WatchRequest {
            request_union: Some(union),
        });
    }

    async fn next<R: Message + Default>(&mut self) -> R {
        while self.ready.is_empty() {
            let frame = self.body.frame().await.expect("open").unwrap();
            self.bytes
                .extend_from_slice(&frame.into_data().expect("data"));
            self.ready = unframed(&mut self.bytes);
        }
        R::decode(self.ready.remove(0)).unwrap()
    }

    async fn end(&mut self) -> HeaderMap {
        self.body
            .frame()
            .await
            .unwrap()
            .unwrap()
            .into_trailers()
            .unwrap()
    }
}

fn run<F: AsyncFnOnce(&TestMember)>(test: F) {
    run_with(|_| {}, test);
}

fn run_with<F: AsyncFnOnce(&TestMember)>(change: fn(&mut etcd_member::node::Settings), test: F) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let world = TestMember::with(change).await;
        // The last entry of the startup, which a test could mistake for its own.
        let node = &world.router.services.node;
        while node.view().membership.version().is_none() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        test(&world).await;
        tokio::task::spawn_blocking(move || world.stop())
            .await
            .unwrap();
    });
}

fn create(key: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_owned().into(),
        start_revision,
        ..Default::default()
    }
}

#[test]
fn an_in_flight_call_takes_little_memory() {
    run(async |world| {
        for method in ["KV/Range", "KV/Put", "KV/Txn", "Lease/LeaseGrant"] {
            let (_, receiver) = mpsc::unbounded_channel();
            let http = Request::post(format!("/etcdserverpb.{method}"))
                .header("content-type", "application/grpc");
            let http = http.body(Sent(receiver)).unwrap();
            let bytes = size_of_val(&*world.router.call(Default::default(), None, http));
            assert!(bytes <= 2_048, "{method}: {bytes} bytes");
        }
    });
}

#[test]
fn unary_calls_are_served_rejected_and_counted() {
    run(async |world| {
        let counters = etcd_platform::metrics::global()
            .grpc
            .method("/etcdserverpb.KV/Put")
            .unwrap();
        let (started, received, sent) = (
            counters.started.get(),
            counters.received.get(),
            counters.sent.get(),
        );
        assert_eq!(world.put("k", "v").await, 2);
        let get = RangeRequest {
            key: "k".into(),
            ..Default::default()
        };
        let response: RangeResponse = world.call("/etcdserverpb.KV/Range", &get).await;
        let header = response.header.unwrap();
        assert_eq!((header.revision, response.count), (2, 1));
        assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0);
        assert_eq!(response.kvs[0].fields().value, "v");

        let rejected = world
            .rejected("/etcdserverpb.KV/Put", &PutRequest::default())
            .await;
        assert_eq!(
            rejected,
            ("3".into(), "etcdserver: key is not provided".into())
        );
        let large = PutRequest {
            key: "k".into(),
            value: vec![0; 11_000].into(),
            ..Default::default()
        };
        let rejected = world.rejected("/etcdserverpb.KV/Put", &large).await;
        assert_eq!(
            rejected,
            ("3".into(), "etcdserver: request is too large".into())
        );
        let future = RangeRequest {
            revision: 99,
            ..get
        };
        let rejected = world.rejected("/etcdserverpb.KV/Range", &future).await;
        let text = "etcdserver: mvcc: required revision is a future revision";
        assert_eq!(rejected, ("11".into(), text.into()));
        // Other tests may increase the counters at the same time.
        assert!(counters.started.get() >= started + 3);
        assert!(counters.received.get() >= received + 3);
        assert!(counters.sent.get() > sent);
    });
}

#[test]
fn unknown_methods_are_rejected() {
    run(async |world| {
        for (path, text) in [
            (
                "/etcdserverpb.KV/Nope",
                "unknown method Nope for service etcdserverpb.KV",
            ),
            ("/v3lockpb.Locks/Lock", "unknown service v3lockpb.Locks"),
        ] {
            let rejected = world.rejected(path, &PutRequest::default()).await;
            assert_eq!(rejected, ("12".into(), text.into()));
        }
        // The HTTP library rejects a path without its slash, so none can lead past the table of
        // rights.
        let path = "etcdserverpb.KV/Range".parse::<http::uri::PathAndQuery>();
        assert!(path.is_err());
    });
}

#[test]
fn a_response_is_compressed_if_its_request_is() {
    run(async |world| {
        let (sender, receiver) = mpsc::unbounded_channel();
        sender.send(framed(&StatusRequest {})).unwrap();
        drop(sender);
        let http = Request::post("/etcdserverpb.Maintenance/Status")
            .header("content-type", "application/grpc+proto")
            .header("grpc-encoding", "gzip");
        let response = world.send(http.body(Sent(receiver)).unwrap()).await;
        assert_eq!(response.headers()["grpc-encoding"], "gzip");
        assert_eq!(response.headers()["content-type"], "application/grpc+proto");
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(bytes[0], 1, "compressed");
        let mut plain = Vec::new();
        std::io::Read::read_to_end(&mut flate2::read::GzDecoder::new(&bytes[5..]), &mut plain)
            .unwrap();
        assert_eq!(StatusResponse::decode(&plain[..]).unwrap().version, "3.7.1");
    });
}

#[test]
fn a_deadline_ends_a_stream() {
    run(async |world| {
        let (_sender, receiver) = mpsc::unbounded_channel();
        let http = Request::post("/etcdserverpb.Watch/Watch")
            .header("content-type", "application/grpc")
            .header("grpc-timeout", "50m");
        let response = world.send(http.body(Sent(receiver)).unwrap()).await;
        let trailers = response
            .into_body()
            .frame()
            .await
            .unwrap()
            .unwrap()
            .into_trailers()
            .unwrap();
        assert_eq!(trailers["grpc-status"], "4");
    });
}

#[test]
fn writes_over_the_quota_raise_the_alarm() {
    run(async |world| {
        let mut rejected = None;
        for at in 0..200 {
            let key = format!("k{at}").into();
            let put = PutRequest {
                key,
                value: vec![1; 9_000].into(),
                ..Default::default()
            };
            let (_, code, text) = world
                .call_with::<_, PutResponse>("/etcdserverpb.KV/Put", &[], &put)
                .await;
            if code != "0" {
                rejected = Some((code, text));
                break;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let text = "etcdserver: mvcc: database space exceeded";
        assert_eq!(rejected, Some(("8".into(), text.into())));
        let view = world.running.as_ref().unwrap().handle.view();
        assert!(view.alarms.is_raised(AlarmType::Nospace));
    });
}

#[test]
fn a_watch_delivers_past_and_new_events_until_cancelled() {
    run(async |world| {
        world.put("k", "1").await;
        let mut stream = world.open("/etcdserverpb.Watch/Watch").await;
        stream.watch(RequestUnion::CreateRequest(create("k", 1)));
        let created: WatchResponse = stream.next().await;
        assert!(created.created && created.header.unwrap().revision == 2);
        let past: WatchResponse = stream.next().await;
        assert_eq!(past.events[0].fields().kv.unwrap().fields().value, "1");
        world.put("other", "x").await;
        world.put("k", "2").await;
        let present: WatchResponse = stream.next().await;
        assert_eq!(
            (present.header.unwrap().revision, present.events.len()),
            (4, 1)
        );
        stream.watch(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        let progress: WatchResponse = stream.next().await;
        assert_eq!(
            (progress.watch_id, progress.header.unwrap().revision),
            (-1, 4)
        );
        stream.watch(RequestUnion::CancelRequest(WatchCancelRequest {
            watch_id: 0,
        }));
        let canceled: WatchResponse = stream.next().await;
        assert!(canceled.canceled && canceled.cancel_reason.is_empty());
        stream.watch(RequestUnion::CreateRequest(create("k", -1)));
        let rejected: WatchResponse = stream.next().await;
        assert_eq!(
            (rejected.watch_id, rejected.created, rejected.canceled),
            (-1, true, true)
        );
    });
}

#[test]
fn a_stream_that_is_not_read_misses_nothing() {
    run(async |world| {
        let mut stream = world.open("/etcdserverpb.Watch/Watch").await;
        for _ in 0..3 {
            stream.watch(RequestUnion::CreateRequest(create("k", 0)));
            stream.next::<WatchResponse>().await;
        }
        // More than the queue can hold.
        for value in 0..400 {
            world.put("k", value.to_string()).await;
        }
        let mut next = [0; 3];
        while next != [400; 3] {
            let response: WatchResponse = stream.next().await;
            let next = &mut next[response.watch_id as usize];
            for event in response.events {
                assert_eq!(event.fields().kv.unwrap().fields().value, next.to_string());
                *next += 1;
            }
        }
    });
}

#[test]
fn many_watchers_are_created_without_reading_a_response() {
    run(async |world| {
        let mut stream = world.open("/etcdserverpb.Watch/Watch").await;
        for at in 0..500 {
            stream.watch(RequestUnion::CreateRequest(create(&format!("k{at}"), 0)));
        }
        for at in 0..500 {
            assert_eq!(stream.next::<WatchResponse>().await.watch_id, at);
        }
        world.put("k499", "v").await;
        assert_eq!(stream.next::<WatchResponse>().await.watch_id, 499);
    });
}

#[test]
fn large_watch_responses_are_fragmented_on_request() {
    run(async |world| {
        for at in 0..64 {
            world.put(&format!("k{at:02}"), vec![7; 9_000]).await;
        }
        let mut stream = world.open("/etcdserverpb.Watch/Watch").await;
        let request = WatchCreateRequest {
            range_end: "l".into(),
            fragment: true,
            prev_kv: true,
            ..create("k", 0)
        };
        stream.watch(RequestUnion::CreateRequest(request));
        stream.next::<WatchResponse>().await;
        let (key, range_end) = ("k".into(), "l".into());
        let delete = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        };
        world
            .call::<_, DeleteRangeResponse>("/etcdserverpb.KV/DeleteRange", &delete)
            .await;
        let limit = 10_000 + 512 * 1024;
        let mut pieces: Vec<WatchResponse> = Vec::new();
        while pieces.last().is_none_or(|piece| piece.fragment) {
            let piece: WatchResponse = stream.next().await;
            assert!(piece.encoded_len() < limit);
            pieces.push(piece);
        }
        assert_eq!(pieces.len(), 2);
        assert_eq!(
            pieces.iter().map(|piece| piece.events.len()).sum::<usize>(),
            64
        );
    });
}

#[test]
fn idle_watchers_get_one_progress_notification_per_interval() {
    run(async |world| {
        let mut stream = world.open("/etcdserverpb.Watch/Watch").await;
        let request = WatchCreateRequest {
            progress_notify: true,
            ..create("k", 0)
        };
        stream.watch(RequestUnion::CreateRequest(request));
        stream.next::<WatchResponse>().await;
        let revision = world.put("other", "v").await;
        let progress: WatchResponse = stream.next().await;
        let told = progress.header.unwrap().revision;
        assert!(progress.events.is_empty() && (revision - 1..=revision).contains(&told));
    });
}

#[test]
fn keep_alive_responds_in_order_and_ends_with_the_client() {
    run(async |world| {
        let grant = LeaseGrantRequest { id: 7, ttl: 60 };
        world
            .call::<_, LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", &grant)
            .await;
        let mut stream = world.open("/etcdserverpb.Lease/LeaseKeepAlive").await;
        for (id, ttl) in [(7, 60), (8, 0), (7, 60)] {
            stream.send(&LeaseKeepAliveRequest { id });
            let response: LeaseKeepAliveResponse = stream.next().await;
            assert_eq!((response.id, response.ttl), (id, ttl));
        }
        stream.requests = mpsc::unbounded_channel().0;
        assert_eq!(stream.end().await["grpc-status"], "0");
    });
}

#[test]
fn a_range_stream_has_its_header_in_the_last_message() {
    run(async |world| {
        for at in 0..25 {
            world.put(&format!("k{at:02}"), "v").await;
        }
        let request = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        };
        let path = "/etcdserverpb.KV/RangeStream";
        let (responses, code, _) = world
            .call_with::<_, RangeStreamResponse>(path, &[], &request)
            .await;
        assert_eq!(code, "0");
        let chunks: Vec<_> = responses
            .into_iter()
            .filter_map(|response| response.range_response)
            .collect();
        let keys: Vec<_> = chunks.iter().map(|chunk| chunk.kvs.len()).collect();
        assert_eq!(keys, [10, 15]);
        assert_eq!(chunks[0].header, None);
        assert_eq!(
            (chunks[1].header.unwrap().revision, chunks[1].count),
            (26, 25)
        );
    });
}

#[test]
fn a_snapshot_ends_with_its_checksum() {
    use aws_lc_rs::digest::{SHA256, digest};
    run(async |world| {
        world.put("k", vec![7; 9_000]).await;
        let path = "/etcdserverpb.Maintenance/Snapshot";
        let (mut pieces, code, _) = world
            .call_with::<_, SnapshotResponse>(path, &[], &SnapshotRequest {})
            .await;
        assert_eq!(code, "0");
        let checksum = pieces.pop().unwrap().blob;
        let file: Vec<u8> = pieces
            .iter()
            .flat_map(|piece| piece.blob.to_vec())
            .collect();
        assert_eq!(checksum, digest(&SHA256, &file).as_ref());
        assert_eq!(
            pieces[0].remaining_bytes as usize,
            file.len() - pieces[0].blob.len()
        );
        assert_eq!(pieces.last().unwrap().remaining_bytes, 0);
    });
}

/// A complete request.
fn asked(path: &str, request: &impl Message) -> Request<Sent> {
    let (sender, receiver) = mpsc::unbounded_channel();
    sender.send(framed(request)).unwrap();
    let http = Request::post(path).header("content-type", "application/grpc");
    http.body(Sent(receiver)).unwrap()
}

fn prefix(key: &str, end: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    }
}

impl TestMember {
    /// Keeps all threads for long reads busy until the result is dropped.
    async fn hold_up_long_reads(&self) -> Vec<std::sync::mpsc::Sender<()>> {
        let node = &self.running.as_ref().unwrap().handle;
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let (started, mut begun) = mpsc::unbounded_channel();
        let mut held = Vec::new();
        for _ in 0..threads {
            let (hold, end) = std::sync::mpsc::channel();
            let started = started.clone();
            let read = node.begin_read(&Default::default()).await.unwrap();
            let step = read.step(move |_| {
                started.send(()).unwrap();
                end.recv().unwrap_err();
            });
            tokio::spawn(step);
            begun.recv().await.unwrap();
            held.push(hold);
        }
        held
    }

    /// 2,000 keys starting with `small`, and 70 starting with `large` with 9 kB each.
    async fn fill(&self) {
        for some in 0..20 {
            let put = |number| RequestOp {
                request: Some(request_op::Request::RequestPut(PutRequest {
                    key: format!("small {some} {number}").into(),
                    ..Default::default()
                })),
            };
            let txn = TxnRequest {
                success: (0..100).map(put).collect(),
                ..Default::default()
            };
            let _: TxnResponse = self.call("/etcdserverpb.KV/Txn", &txn).await;
        }
        for number in 10..80 {
            self.put(&format!("large {number}"), vec![number; 9_000])
                .await;
        }
    }
}

#[test]
fn long_reads_do_not_run_on_connection_threads() {
    run(async |world| {
        world.fill().await;
        let newest = RangeRequest {
            limit: 1,
            sort_order: range_request::SortOrder::Descend as i32,
            sort_target: range_request::SortTarget::Mod as i32,
            ..prefix("s", "t")
        };
        let txn = |range: &RangeRequest| TxnRequest {
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestRange(range.clone())),
            }],
            ..Default::default()
        };
        let few = RangeRequest {
            limit: 10,
            ..prefix("s", "t")
        };
        let count = RangeRequest {
            count_only: true,
            ..prefix("s", "t")
        };
        let cases = [
            (prefix("large 10", ""), true),
            (few, true),
            (count, true),
            (prefix("s", "t"), false),
            (newest.clone(), false),
            (prefix("l", "m"), false),
        ];
        let held = world.hold_up_long_reads().await;
        for (range, is_short) in cases {
            let paths = [("KV/Range", asked("/etcdserverpb.KV/Range", &range))];
            let in_txn = ("KV/Txn", asked("/etcdserverpb.KV/Txn", &txn(&range)));
            for (path, http) in paths.into_iter().chain([in_txn]) {
                let at_once = world.send(http).now_or_never().is_some();
                assert_eq!(at_once, is_short, "{path} {range:?}");
            }
        }
        drop(held);
        let response: TxnResponse = world.call("/etcdserverpb.KV/Txn", &txn(&newest)).await;
        let Some(response_op::Response::ResponseRange(range)) = &response.responses[0].response
        else {
            panic!("{response:?}")
        };
        assert_eq!((range.count, range.more, range.kvs.len()), (2_000, true, 1));
        // They are written in one transaction, so the first one in key order has the highest
        // revision.
        assert_eq!(range.kvs[0].fields().key, "small 19 0");
    });
}

#[test]
fn a_long_response_is_built_incrementally_and_survives_compaction() {
    run(async |world| {
        world.fill().await;
        let request = asked("/etcdserverpb.KV/Range", &prefix("l", "m"));
        let mut body = world.send(request).await.into_body();
        let head = body.frame().await.unwrap().unwrap().into_data().unwrap();
        let mut first = Vec::new();
        for _ in 0..2 {
            first.extend(body.frame().await.unwrap().unwrap().into_data().unwrap());
        }
        assert!((80_000..=100_000).contains(&first.len()), "{}", first.len());

        let mut revision = 0;
        for number in 10..80 {
            revision = world.put(&format!("large {number}"), "new").await;
        }
        let compact = CompactionRequest {
            revision,
            physical: true,
        };
        let _: CompactionResponse = world.call("/etcdserverpb.KV/Compact", &compact).await;
        let mut message = BytesMut::from(&[&head[..], &first].concat()[..]);
        while let Ok(piece) = body.frame().await.unwrap().unwrap().into_data() {
            assert!(piece.len() < 40_000, "{}", piece.len());
            message.extend_from_slice(&piece);
        }
        drop(body);
        let response = RangeResponse::decode(unframed(&mut message).remove(0)).unwrap();
        assert!(message.is_empty());
        assert_eq!((response.count, response.kvs.len()), (70, 70));
        for (number, pair) in (10..).zip(&response.kvs) {
            assert_eq!(pair.fields().value, vec![number; 9_000]);
        }
    });
}

#[test]
fn a_large_record_in_memory_is_sent_without_a_copy() {
    run_with(
        |it| it.request_bytes_max = 100_000,
        async |world| {
            world.write("large", &"7".repeat(60_000)).await;
            let node = &world.running.as_ref().unwrap().handle;
            let revision = etcd_base::types::Revision::new(node.view().mvcc.revision(), 0);
            let record = node.values().remembered(revision).unwrap();
            let request = asked("/etcdserverpb.KV/Range", &prefix("l", "m"));
            let mut body = world.send(request).await.into_body();
            let (mut message, mut is_shared) = (BytesMut::new(), false);
            while let Ok(piece) = body.frame().await.unwrap().unwrap().into_data() {
                is_shared |= piece.as_ptr() == record.as_ptr();
                message.extend_from_slice(&piece);
            }
            let response = RangeResponse::decode(unframed(&mut message).remove(0)).unwrap();
            assert!(is_shared && message.is_empty());
            assert_eq!((response.count, response.kvs.len()), (1, 1));
            assert_eq!(response.kvs[0].fields().value, "7".repeat(60_000));
        },
    );
}

#[test]
fn a_long_response_is_compressed_if_its_request_is() {
    run(async |world| {
        world.fill().await;
        let mut request = asked("/etcdserverpb.KV/Range", &prefix("l", "m"));
        let gzip = http::HeaderValue::from_static("gzip");
        request.headers_mut().insert("grpc-encoding", gzip);
        let body = world.send(request).await.into_body().collect().await;
        let message = body.unwrap().to_bytes();
        assert_eq!(message[0], 1, "compressed");
        let mut plain = Vec::new();
        let mut decoder = flate2::read::GzDecoder::new(&message[5..]);
        std::io::Read::read_to_end(&mut decoder, &mut plain).unwrap();
        let response = RangeResponse::decode(&plain[..]).unwrap();
        assert_eq!((response.count, response.kvs.len()), (70, 70));
        assert!(response.header.unwrap().member_id != 0);
    });
}

#[test]
fn unread_snapshots_block_no_other_long_read() {
    run(async |world| {
        world.fill().await;
        let snapshots = (0..600).map(|port| {
            let request = asked("/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest {});
            let client = std::net::SocketAddr::from(([127, 0, 0, 1], port));
            world.router.call(
                etcd_member::node::Connection::new(Some(client)),
                None,
                request,
            )
        });
        let mut unread = join_all(snapshots).await;
        let begun = unread
            .iter_mut()
            .map(|response| response.body_mut().frame());
        // Only detects a hang: beginning 600 snapshots takes seconds of CPU time.
        let begun = tokio::time::timeout(Duration::from_secs(400), join_all(begun)).await;
        assert_eq!(begun.expect("all begin").len(), 600);
        let range = prefix("s", "t");
        let range = world.call::<_, RangeResponse>("/etcdserverpb.KV/Range", &range);
        let range = tokio::time::timeout(Duration::from_secs(60), range).await;
        assert_eq!(range.expect("answered").count, 2_000);
    });
}
