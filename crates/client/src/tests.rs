//! The client against stub servers: retries, choice of endpoint, resumed streams.

mod leases;

use super::call::{Method, Repeat};
use super::*;
use etcd_api::test_support::TestMember;
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::v3lockpb::{LockRequest, LockResponse};
use etcd_base::pb::{Event, EventFields, EventType, KeyValueFields};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

/// A stub server's script, and the requests it received.
#[derive(Default)]
struct Script {
    /// Errors for the next unary calls.
    failures: parking_lot::Mutex<VecDeque<Status>>,
    calls: AtomicUsize,
    tokens: parking_lot::Mutex<Vec<String>>,
    logins: Arc<AtomicUsize>,
    /// Renewals are rejected with the tokens of this many first logins.
    expired_tokens: AtomicUsize,
    condition: parking_lot::Mutex<leases::Condition>,
    is_lease_gone: AtomicBool,
    /// Requests received on watch streams.
    watched: parking_lot::Mutex<Vec<pb::watch_request::RequestUnion>>,
    /// Responses of the next watch streams to their first request.
    streams: parking_lot::Mutex<VecDeque<Vec<Result<pb::WatchResponse, Status>>>>,
    renewals: AtomicUsize,
    connections: parking_lot::Mutex<JoinSet<()>>,
}

impl Script {
    async fn serve(self: &Arc<Self>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let script = Arc::clone(self);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let served = Arc::clone(&script);
                let service = hyper::service::service_fn(move |request| {
                    let script = Arc::clone(&served);
                    async move { Ok::<_, Infallible>(script.respond(request).await) }
                });
                let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), service);
                script.connections.lock().spawn(async move {
                    let _ = connection.await;
                });
            }
        });
        address
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        match request.uri().path() {
            "/etcdserverpb.KV/Range" => {
                self.unary::<pb::RangeRequest, pb::RangeResponse>(request)
                    .await
            }
            "/etcdserverpb.KV/Put" => self.unary::<pb::PutRequest, pb::PutResponse>(request).await,
            "/etcdserverpb.Lease/LeaseGrant" => {
                self.unary::<pb::LeaseGrantRequest, pb::LeaseGrantResponse>(request)
                    .await
            }
            "/etcdserverpb.KV/RangeStream" => range_stream(request).await,
            "/etcdserverpb.Auth/Authenticate" => self.authenticate(request).await,
            "/etcdserverpb.Watch/Watch" => self.watch(request).await,
            "/etcdserverpb.Lease/LeaseKeepAlive" => self.keep_alive(request).await,
            other => panic!("nobody serves {other}"),
        }
    }

    async fn unary<Req, Resp>(self: Arc<Self>, request: Request<Incoming>) -> Response<Body>
    where
        Req: prost::Message + Default + 'static,
        Resp: prost::Message + Default + 'static,
    {
        self.calls.fetch_add(1, Relaxed);
        let token = request.headers().get("token");
        let token = token.map(|token| token.to_str().unwrap().to_owned());
        self.tokens.lock().push(token.unwrap_or_default());
        let failure = self.failures.lock().pop_front();
        let service = tower::service_fn(move |_: tonic::Request<Req>| {
            let result = failure
                .clone()
                .map_or(Ok(tonic::Response::new(Resp::default())), Err);
            async move { result }
        });
        tonic::server::Grpc::new(ProstCodec::default())
            .unary(service, request)
            .await
    }

    async fn authenticate(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        if let Err(status) = self
            .admit(request.headers().contains_key("hasleader"))
            .await
        {
            return status.into_http();
        }
        let service = tower::service_fn(move |_: tonic::Request<pb::AuthenticateRequest>| {
            let token = format!("token-{}", self.logins.fetch_add(1, Relaxed) + 1);
            let response = pb::AuthenticateResponse {
                token,
                ..Default::default()
            };
            async move { Ok(tonic::Response::new(response)) }
        });
        tonic::server::Grpc::new(ProstCodec::default())
            .unary(service, request)
            .await
    }

    async fn watch(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        let script = Arc::clone(&self);
        let service = tower::service_fn(
            move |request: tonic::Request<Streaming<pb::WatchRequest>>| {
                let (responses, receiver) = mpsc::channel(64);
                tokio::spawn(Arc::clone(&script).serve_watch(request.into_inner(), responses));
                async move { Ok(tonic::Response::new(ReceiverStream::new(receiver))) }
            },
        );
        tonic::server::Grpc::new(ProstCodec::default())
            .streaming(service, request)
            .await
    }

    async fn serve_watch(
        self: Arc<Self>,
        mut requests: Streaming<pb::WatchRequest>,
        responses: mpsc::Sender<Result<pb::WatchResponse, Status>>,
    ) {
        while let Some(Ok(request)) = requests.next().await {
            self.watched.lock().push(request.request_union.unwrap());
            let Some(script) = self.streams.lock().pop_front() else {
                continue;
            };
            let ends = script.last().is_some_and(Result::is_err);
            for response in script {
                let _ = responses.send(response).await;
            }
            if ends {
                return;
            }
        }
    }

    fn fails(&self, statuses: impl IntoIterator<Item = Status>) {
        self.failures.lock().extend(statuses);
    }

    fn start_revisions(&self) -> Vec<i64> {
        let watched = self.watched.lock();
        let creates = watched.iter().filter_map(|request| match request {
            pb::watch_request::RequestUnion::CreateRequest(create) => Some(create.start_revision),
            _ => None,
        });
        creates.collect()
    }
}

async fn range_stream(request: Request<Incoming>) -> Response<Body> {
    let service = tower::service_fn(|_: tonic::Request<pb::RangeRequest>| {
        let chunk = |key: &'static str, count| {
            let kvs = vec![
                KeyValueFields {
                    key: key.into(),
                    ..Default::default()
                }
                .into(),
            ];
            let response = pb::RangeResponse {
                kvs,
                count,
                ..Default::default()
            };
            Ok(pb::RangeStreamResponse {
                range_response: Some(response),
            })
        };
        let chunks = tokio_stream::iter([chunk("a", 0), chunk("b", 2)]);
        async move { Ok(tonic::Response::new(chunks)) }
    });
    tonic::server::Grpc::new(ProstCodec::default())
        .server_streaming(service, request)
        .await
}

fn config(endpoints: &[&str]) -> ClientConfig {
    ClientConfig {
        endpoints: endpoints
            .iter()
            .map(|endpoint| (*endpoint).to_owned())
            .collect(),
        dial_timeout: Duration::from_secs(5),
        keepalive_time: Duration::from_secs(2),
        keepalive_timeout: Duration::from_secs(6),
        request_bytes_max: ClientConfig::REQUEST_BYTES_MAX,
        response_bytes_max: ClientConfig::RESPONSE_BYTES_MAX,
        proxies: None,
        tls: None,
        credentials: Credentials::None,
        logger: Logger::silent(),
    }
}

async fn one() -> (Arc<Script>, Client) {
    let script = Arc::<Script>::default();
    let address = script.serve().await;
    (script, Client::connect(config(&[&address])).await.unwrap())
}

fn unavailable() -> Status {
    Status::unavailable("etcdserver: leader changed")
}

/// An address without a listener.
async fn dead() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap().to_string()
}

#[tokio::test]
async fn reads_are_retried_and_writes_are_not() {
    let (script, client) = one().await;
    script.fails([unavailable(), unavailable()]);
    client.range(Default::default(), None).await.unwrap();
    assert_eq!(script.calls.load(Relaxed), 3);
    script.fails([unavailable()]);
    let error = client.put(Default::default(), None).await.unwrap_err();
    assert_eq!(error.to_string(), "etcdserver: leader changed");
    assert_eq!(script.calls.load(Relaxed), 4);
}

#[tokio::test]
async fn rejected_requests_are_not_retried() {
    let (script, client) = one().await;
    script.fails([Status::out_of_range(text::COMPACTED)]);
    let error = client.range(Default::default(), None).await.unwrap_err();
    assert!(error.is(text::COMPACTED));
    assert_eq!(script.calls.load(Relaxed), 1);
}

#[tokio::test]
async fn a_write_rejected_by_a_learner_is_retried_on_the_next_endpoint() {
    let (first, second) = (Arc::<Script>::default(), Arc::<Script>::default());
    let (a, b) = (first.serve().await, second.serve().await);
    let client = Client::connect(config(&[&a, &b])).await.unwrap();
    let rejection = Status::failed_precondition(text::NOT_SUPPORTED_FOR_LEARNER);
    first.fails(std::iter::repeat_n(rejection, 10));
    for _ in 0..4 {
        client.put(Default::default(), None).await.unwrap();
    }
    assert_eq!(second.calls.load(Relaxed), 4);
}

#[tokio::test]
async fn a_dead_endpoint_is_skipped() {
    let script = Arc::<Script>::default();
    let (dead, alive) = (dead().await, script.serve().await);
    let client = Client::connect(config(&[&dead, &alive])).await.unwrap();
    for _ in 0..4 {
        client.put(Default::default(), None).await.unwrap();
    }
    assert_eq!(script.calls.load(Relaxed), 4);
}

#[tokio::test]
async fn endpoints_are_used_round_robin() {
    let (first, second) = (Arc::<Script>::default(), Arc::<Script>::default());
    let (a, b) = (first.serve().await, second.serve().await);
    let client = Client::connect(config(&[&a, &b])).await.unwrap();
    // Until both are connected, the first connection serves alone.
    while first.calls.load(Relaxed) == 0 || second.calls.load(Relaxed) == 0 {
        client.put(Default::default(), None).await.unwrap();
    }
    let before = first.calls.load(Relaxed);
    for _ in 0..10 {
        client.put(Default::default(), None).await.unwrap();
    }
    assert_eq!(first.calls.load(Relaxed) - before, 5);
}

#[tokio::test]
async fn a_call_without_a_server_ends_at_its_deadline() {
    let dead = dead().await;
    let client = Client::connect(config(&[&dead])).await.unwrap();
    let deadline = Some(tokio::time::Instant::now() + Duration::from_millis(50));
    let error = client.put(Default::default(), deadline).await.unwrap_err();
    assert_eq!(error, Error::DeadlineExceeded);
    let balancer = &client.inner.balancer;
    // On a busy machine, the refusal may arrive after the deadline.
    let refused = async {
        while balancer.last_error().is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), refused)
        .await
        .unwrap();
    let why = balancer.last_error().unwrap().text;
    assert!(why.contains("connect: connection refused"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn without_a_deadline_the_first_connection_is_limited() {
    const ETERNITY: Duration = Duration::from_secs(600);
    let dead = dead().await;
    let endpoint = format!("http://me:secret@{dead}");
    let client = Client::connect(config(&[&endpoint])).await.unwrap();
    let start = tokio::time::Instant::now();
    let put = tokio::time::timeout(ETERNITY, client.put(Default::default(), None));
    let error = put.await.unwrap().unwrap_err();
    assert_eq!(start.elapsed().as_secs(), 10);
    let text = error.to_string();
    assert!(
        text.contains(&format!("no connection to {dead} within 10 s")),
        "{text}"
    );
    assert!(text.contains("connect: connection refused"), "{text}");
    let error = client.keep_alive_once(1, None).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error}");

    let with_long_timeout = ClientConfig {
        dial_timeout: Duration::ZERO,
        ..config(&[&endpoint])
    };
    let client = Client::connect(with_long_timeout).await.unwrap();
    let waiting = client.put(Default::default(), None);
    let waited = tokio::time::timeout(ETERNITY, waiting).await;
    assert!(waited.is_err());
}

#[tokio::test]
async fn a_server_whose_clock_is_a_moment_ahead_ends_no_call_before_its_deadline() {
    let (script, client) = one().await;
    let given_up = || Status::cancelled("stream terminated by RST_STREAM with error code: CANCEL");
    script.fails([given_up()]);
    let far = tokio::time::Instant::now() + Duration::from_secs(60);
    client.range(Default::default(), Some(far)).await.unwrap();
    assert_eq!(script.calls.load(Relaxed), 2);
    script.fails([given_up()]);
    let near = tokio::time::Instant::now() + Duration::from_millis(10);
    let ended = client.range(Default::default(), Some(near)).await;
    assert_eq!(ended, Err(Error::DeadlineExceeded));
    assert!(tokio::time::Instant::now() >= near);
}

#[tokio::test]
async fn a_server_without_http2_is_a_failed_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ =
                tokio::io::AsyncWriteExt::write_all(&mut stream, b"HTTP/1.1 400 No\r\n\r\n").await;
        }
    });
    let client = Client::connect(config(&[&address])).await.unwrap();
    let deadline = Some(tokio::time::Instant::now() + Duration::from_millis(100));
    let error = client.put(Default::default(), deadline).await.unwrap_err();
    assert_eq!(error, Error::DeadlineExceeded);
}

#[tokio::test]
async fn a_broken_connection_is_reopened() {
    let (script, client) = one().await;
    client.put(Default::default(), None).await.unwrap();
    script.connections.lock().abort_all();
    client.range(Default::default(), None).await.unwrap();
    assert!(script.calls.load(Relaxed) >= 2);
}

#[tokio::test]
async fn an_expired_token_is_renewed_once_per_rejection() {
    let script = Arc::<Script>::default();
    let address = script.serve().await;
    let credentials = Credentials::Password {
        user: "root".to_owned(),
        password: "pw".to_owned(),
    };
    let client = Client::connect(ClientConfig {
        credentials,
        ..config(&[&address])
    })
    .await
    .unwrap();
    script.fails([Status::unauthenticated(text::INVALID_AUTH_TOKEN)]);
    client.put(Default::default(), None).await.unwrap();
    assert_eq!(*script.tokens.lock(), ["token-1", "token-2"]);
}

#[tokio::test]
async fn a_given_token_is_never_renewed() {
    let script = Arc::<Script>::default();
    let address = script.serve().await;
    let credentials = Credentials::Token("jwt".to_owned());
    let client = Client::connect(ClientConfig {
        credentials,
        ..config(&[&address])
    })
    .await
    .unwrap();
    script.fails([Status::unauthenticated(text::INVALID_AUTH_TOKEN)]);
    client.put(Default::default(), None).await.unwrap_err();
    assert_eq!(
        (script.tokens.lock().as_slice(), script.logins.load(Relaxed)),
        (&["jwt".to_owned()][..], 0)
    );
}

#[tokio::test]
async fn size_limit_errors_match_grpc_go() {
    let (_script, client) = one().await;
    let small = ClientConfig {
        request_bytes_max: 10,
        ..client.inner.config.clone()
    };
    let client = Client::connect(ClientConfig {
        response_bytes_max: 20,
        ..small
    })
    .await
    .unwrap();
    let request = pb::PutRequest {
        key: vec![b'x'; 20].into(),
        ..Default::default()
    };
    assert_eq!(
        client.put(request, None).await.unwrap_err().to_string(),
        "rpc error: code = ResourceExhausted desc = trying to send message larger than max (22 vs. 10)"
    );
    let response = Status::out_of_range(
        "Error, decoded message length too large: found 45 bytes, the limit is: 10 bytes",
    );
    assert_eq!(
        call::reworded(response).message(),
        "grpc: received message larger than max (45 vs. 10)"
    );
}

#[tokio::test]
async fn chunks_of_a_range_are_put_together() {
    let (_script, client) = one().await;
    let whole = client.range_stream(Default::default(), None).await.unwrap();
    assert_eq!((whole.kvs.len(), whole.count), (2, 2));
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        revision,
        ..Default::default()
    })
}

fn created(revision: i64) -> Result<pb::WatchResponse, Status> {
    Ok(pb::WatchResponse {
        created: true,
        header: header(revision),
        ..Default::default()
    })
}

fn put_event(revision: i64) -> Event {
    let pair = KeyValueFields {
        key: "k".into(),
        mod_revision: revision,
        ..Default::default()
    };
    let kv = Some(pair.into());
    EventFields {
        r#type: EventType::Put as i32,
        kv,
        prev_kv: None,
    }
    .into()
}

fn events(revisions: &[i64], fragment: bool) -> Result<pb::WatchResponse, Status> {
    let events = revisions
        .iter()
        .map(|revision| put_event(*revision))
        .collect();
    let header = header(revisions.last().copied().unwrap_or_default());
    Ok(pb::WatchResponse {
        events,
        fragment,
        header,
        ..Default::default()
    })
}

async fn watched(watcher: &mut Watcher, count: usize) -> Vec<i64> {
    let mut seen = Vec::new();
    while seen.len() < count {
        let response = watcher.next().await.unwrap();
        let revision = |event: Event| event.into_fields().kv.unwrap().fields().mod_revision;
        seen.extend(response.events.into_iter().map(revision));
    }
    seen
}

#[tokio::test]
async fn a_watch_resumes_behind_the_last_event() {
    let (script, client) = one().await;
    script.streams.lock().extend([
        vec![created(5), events(&[6, 7], false), Err(unavailable())],
        // Broken before any event: the start revision does not move.
        vec![created(7), Err(unavailable())],
        vec![created(9), events(&[8, 9], false)],
    ]);
    let mut watcher = client.watch(Default::default()).await;
    assert_eq!(watched(&mut watcher, 4).await, [6, 7, 8, 9]);
    assert_eq!(script.start_revisions(), [0, 8, 8]);
}

#[tokio::test]
async fn a_watch_reads_ahead_of_its_consumer() {
    let (script, client) = one().await;
    let revisions: Vec<i64> = (2..1000).collect();
    let mut responses = vec![created(1)];
    responses.extend(revisions.iter().map(|revision| events(&[*revision], false)));
    responses.push(Err(unavailable()));
    script.streams.lock().push_back(responses);
    let mut watcher = client.watch(Default::default()).await;
    let resumed = async {
        while script.start_revisions() != [0, 1000] {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), resumed)
        .await
        .unwrap();
    assert_eq!(watched(&mut watcher, revisions.len()).await, revisions);
}

#[tokio::test]
async fn a_watch_from_now_on_misses_nothing_before_its_first_event() {
    let (script, client) = one().await;
    script.streams.lock().extend([
        vec![created(5), Err(unavailable())],
        vec![created(8), events(&[6], false)],
    ]);
    let mut watcher = client.watch(Default::default()).await;
    assert_eq!(watched(&mut watcher, 1).await, [6]);
    assert_eq!(script.start_revisions(), [0, 6]);
}

#[tokio::test]
async fn fragments_are_delivered_as_one_response_or_not_at_all() {
    let (script, client) = one().await;
    script.streams.lock().extend([
        vec![created(5), events(&[6], true), Err(unavailable())],
        vec![created(5), events(&[6], true), events(&[7], false)],
    ]);
    let mut watcher = client.watch(Default::default()).await;
    let response = watcher.next().await.unwrap();
    assert_eq!(response.events.len(), 2);
    assert_eq!(script.start_revisions(), [0, 6]);
}

#[tokio::test]
async fn a_watch_of_compacted_history_ends_with_the_reason() {
    let (script, client) = one().await;
    let compacted = pb::WatchResponse {
        canceled: true,
        compact_revision: 4,
        ..Default::default()
    };
    script
        .streams
        .lock()
        .push_back(vec![created(9), Ok(compacted)]);
    let mut watcher = client.watch(Default::default()).await;
    let last = watcher.next().await.unwrap();
    assert!(last.canceled && Error::of_watch(&last).unwrap().is(text::COMPACTED));
    assert!(watcher.next().await.is_none());
}

#[tokio::test]
async fn a_rejected_watch_reports_the_reason_and_affects_no_other() {
    let (script, client) = one().await;
    let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    let rejected = pb::WatchResponse {
        created: true,
        canceled: true,
        watch_id: -1,
        cancel_reason: reason.to_owned(),
        ..Default::default()
    };
    let second = pb::WatchResponse {
        created: true,
        watch_id: 1,
        ..Default::default()
    };
    let event = pb::WatchResponse {
        watch_id: 1,
        ..events(&[3], false).unwrap()
    };
    script
        .streams
        .lock()
        .extend([vec![Ok(rejected)], vec![Ok(second), Ok(event)]]);
    let stream = client.watch_stream(false);
    let mut first = stream.watch(Default::default()).await;
    let mut second = stream.watch(Default::default()).await;
    assert_eq!(
        Error::of_watch(&first.next().await.unwrap())
            .unwrap()
            .to_string(),
        reason
    );
    assert!(first.next().await.is_none());
    assert_eq!(watched(&mut second, 1).await, [3]);
}

#[tokio::test]
async fn a_watch_that_requires_a_leader_ends_without_one() {
    let (script, client) = one().await;
    let gone = Status::unavailable(text::NO_LEADER);
    script.streams.lock().push_back(vec![created(5), Err(gone)]);
    let stream = client.watch_stream(true);
    let mut watcher = stream.watch(Default::default()).await;
    assert!(
        Error::of_watch(&watcher.next().await.unwrap())
            .unwrap()
            .is(text::NO_LEADER)
    );
    assert!(watcher.next().await.is_none());

    let elected = vec![created(5), events(&[6], false)];
    script.streams.lock().push_back(elected);
    let mut later = stream.watch(Default::default()).await;
    assert_eq!(watched(&mut later, 1).await, [6]);
}

#[tokio::test]
async fn progress_responses_go_to_every_watcher() {
    let (script, client) = one().await;
    let id = |watch_id| pb::WatchResponse {
        created: true,
        watch_id,
        ..Default::default()
    };
    let progress = pb::WatchResponse {
        watch_id: -1,
        header: header(7),
        ..Default::default()
    };
    script
        .streams
        .lock()
        .extend([vec![Ok(id(0))], vec![Ok(id(1))], vec![Ok(progress)]]);
    let stream = client.watch_stream(false);
    let mut first = stream.watch(Default::default()).await;
    let mut second = stream.watch(Default::default()).await;
    stream.request_progress().await;
    for watcher in [&mut first, &mut second] {
        let response = watcher.next().await.unwrap();
        assert!(response.is_progress());
    }
    use pb::watch_request::RequestUnion::ProgressRequest;
    assert!(matches!(
        script.watched.lock()[..],
        [_, _, ProgressRequest(_)]
    ));
}

#[tokio::test]
async fn a_watcher_dropped_during_its_creation_keeps_its_id() {
    let (script, client) = one().await;
    let id =
        |watch_id, response: Result<_, _>| response.map(|it| pb::WatchResponse { watch_id, ..it });
    let first = vec![id(0, created(1)), id(0, events(&[2], false))];
    let second = vec![id(1, created(2)), id(1, events(&[3], false))];
    // The request between the two is the cancellation.
    script.streams.lock().extend([first, vec![], second]);
    let stream = client.watch_stream(false);
    drop(stream.watch(Default::default()).await);
    let mut second = stream.watch(Default::default()).await;
    assert_eq!(watched(&mut second, 1).await, [3]);
}

#[tokio::test]
async fn a_dropped_watcher_is_cancelled_on_the_server() {
    let (script, client) = one().await;
    script
        .streams
        .lock()
        .push_back(vec![created(5), events(&[6], false)]);
    let stream = client.watch_stream(false);
    let mut watcher = stream.watch(Default::default()).await;
    watched(&mut watcher, 1).await;
    drop(watcher);
    loop {
        use pb::watch_request::RequestUnion::CancelRequest;
        if script
            .watched
            .lock()
            .iter()
            .any(|request| matches!(request, CancelRequest(_)))
        {
            return;
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_write_is_not_sent_after_its_deadline() {
    let (script, client) = one().await;
    client.put(Default::default(), None).await.unwrap();
    for _ in 0..50 {
        // Timers are rounded up to milliseconds.
        let late = client.put(Default::default(), Some(tokio::time::Instant::now()));
        assert_eq!(late.await, Err(Error::DeadlineExceeded));
    }
    client.put(Default::default(), None).await.unwrap();
    assert_eq!(script.calls.load(Relaxed), 2);
}

/// Locks taken by this client and by the service that members offer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_holders_exclude_each_other() {
    let etcd = TestMember::new().await;
    let client = Client::connect(config(&[&etcd.listen().await]))
        .await
        .unwrap();
    let session = Session::start(&client, 1000).await.unwrap();
    let mut own = Candidate::new(&session, b"l");
    let never = CancellationToken::new();
    own.campaign(None, &never).await.unwrap();

    let keys = async |count| {
        let all = pb::RangeRequest {
            key: "l/".into(),
            range_end: "l0".into(),
            ..Default::default()
        };
        let counted = async {
            while client.range(all.clone(), None).await.unwrap().count != count {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let counted = tokio::time::timeout(Duration::from_secs(60), counted).await;
        counted.unwrap_or_else(|_| panic!("not {count} keys"));
    };
    let service = client.clone();
    let served = tokio::spawn(async move {
        let lock = Method {
            path: "/v3lockpb.Lock/Lock",
            repeat: Repeat::Unsent,
        };
        let request = LockRequest {
            name: "l".into(),
            lease: 0,
        };
        service.unary::<_, LockResponse>(lock, request, None).await
    });
    keys(2).await;
    assert!(!served.is_finished());
    own.resign().await.unwrap();
    let key = served.await.unwrap().unwrap().key;

    let given_up = CancellationToken::new();
    let giving_up = async {
        keys(2).await;
        given_up.cancel();
    };
    let (rejected, ()) = tokio::join!(own.campaign(None, &given_up), giving_up);
    assert_eq!(rejected, Err(Error::Canceled));
    keys(1).await;

    let unlocking = async {
        keys(2).await;
        let unlock = pb::DeleteRangeRequest {
            key,
            ..Default::default()
        };
        client.delete_range(unlock, None).await.unwrap();
    };
    let (held, ()) = tokio::join!(own.campaign(None, &never), unlocking);
    held.unwrap();
    etcd.stop();
}

/// The race needs a caller that is preempted at the right instruction, so there are more callers
/// than most machines have idle CPUs.
#[tokio::test]
async fn a_call_that_starts_while_its_connection_ends_does_not_hang() {
    use super::connection::{Connection, ConnectionOptions};
    use tower::Service;

    let endpoint = Endpoint::parse(&Arc::<Script>::default().serve().await);
    let options = ConnectionOptions {
        tls: None,
        proxies: None,
        keepalive_time: Duration::from_secs(60),
        keepalive_timeout: Duration::from_secs(60),
    };
    for round in 0..200 {
        let (connection, driver) = Connection::open(&endpoint, &options).await.unwrap();
        let call_until_closed = |mut connection: Connection| loop {
            let call = connection.call(Request::new(Body::empty()));
            if !connection.is_open() {
                return call;
            }
        };
        let calls = std::thread::scope(|scope| {
            let callers = [(); 4].map(|()| scope.spawn(|| call_until_closed(connection.clone())));
            std::thread::sleep(Duration::from_micros(200));
            drop(driver);
            callers.map(|caller| caller.join().unwrap())
        });
        for call in calls {
            let ended = tokio::time::timeout(Duration::from_secs(60), call).await;
            assert!(matches!(ended, Ok(Err(_))), "round {round}");
        }
    }
}
