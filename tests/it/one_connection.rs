//! A single connection that carries everything, like that of a Kubernetes API server: many calls of
//! each kind at the same time.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::Member;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use http::Request;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pb::kv_client::KvClient;
use prost::Message;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::rpc::{build, method, path};

/// Maximum time for all responses on a busy machine.
const RESPONSES_MAX: Duration = Duration::from_secs(60);

/// Sends all requests of a call without waiting, each in its own frame like Go clients.
fn call(
    client: &mut SendRequest<Bytes>,
    name: &str,
    requests: &[Value],
) -> (ResponseFuture, SendStream<Bytes>) {
    let method = method(name);
    let call = Request::post(format!("http://h{}", path(&method)))
        .header("content-type", "application/grpc")
        .body(())
        .expect("request");
    let (response, mut stream) = client.send_request(call, false).expect("call");
    for request in requests {
        let message = build(method.input(), request).encode_to_vec();
        let mut frame = BytesMut::new();
        frame.put_u8(0);
        frame.put_u32(message.len() as u32);
        frame.put_slice(&message);
        stream.send_data(frame.freeze(), false).expect("open");
    }
    (response, stream)
}

/// Sends all requests of a stream and reads until each has a response.
async fn have_responses(client: &mut SendRequest<Bytes>, name: &str, requests: Vec<Value>) {
    let (response, _stream) = call(client, name, &requests);
    let mut responded = 0;
    let all = async {
        let mut body = response.await.expect("head").into_body();
        let mut read = BytesMut::new();
        while responded < requests.len() {
            let data = body.data().await.expect("the stream goes on");
            let data = data.unwrap_or_else(|error| panic!("{name} after {responded}: {error}"));
            let _ = body.flow_control().release_capacity(data.len());
            read.extend_from_slice(&data);
            while let Some([_, length @ ..]) = read.first_chunk::<5>() {
                let length = 5 + u32::from_be_bytes(*length) as usize;
                if read.len() < length {
                    break;
                }
                let _ = read.split_to(length);
                responded += 1;
            }
        }
    };
    let in_time = tokio::time::timeout(RESPONSES_MAX, all).await;
    in_time.unwrap_or_else(|_| panic!("{name}: no more than {responded} answers"));
}

#[tokio::test]
async fn ten_thousand_watchers_and_keep_alives_are_served_on_one_connection() {
    let member = Member::start(&["--unsafe-no-fsync"]);
    let socket = TcpStream::connect(&member.endpoint).await.expect("connect");
    // With the window its own limit for small frames that it has not read yet grows.
    let mut builder = h2::client::Builder::new();
    builder.initial_connection_window_size(256 << 20);
    let (mut client, connection) = builder.handshake(socket).await.expect("handshake");
    tokio::spawn(connection);
    let watches = (0..10_000).map(|at| json!({ "create_request": { "key": format!("{at:04}") } }));
    have_responses(&mut client, "Watch/Watch", watches.collect()).await;
    let leases = (1..=10_000).map(|id| json!({ "ID": id }));
    have_responses(&mut client, "Lease/LeaseKeepAlive", leases.collect()).await;
}

/// The status with which a call ends.
async fn status(response: ResponseFuture) -> Result<String, h2::Error> {
    let response = response.await?;
    let (head, mut body) = response.into_parts();
    while let Some(data) = body.data().await {
        let _ = body.flow_control().release_capacity(data?.len());
    }
    let trailers = body.trailers().await?.unwrap_or(head.headers);
    Ok(String::from_utf8_lossy(trailers["grpc-status"].as_bytes()).into_owned())
}

/// A connection whose client reads everything with a delay.
fn read_late(socket: TcpStream, delay: Duration) -> DuplexStream {
    let (client, far) = tokio::io::duplex(1 << 20);
    let (mut from_client, mut to_client) = tokio::io::split(far);
    let (mut from_member, mut to_member) = socket.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_member).await });
    let (sender, mut sent) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut bytes = BytesMut::new();
        while let Ok(1..) = from_member.read_buf(&mut bytes).await {
            let _ = sender.send((Instant::now() + delay, bytes.split()));
        }
    });
    tokio::spawn(async move {
        while let Some((time, bytes)) = sent.recv().await {
            tokio::time::sleep_until(time).await;
            if to_client.write_all(&bytes).await.is_err() {
                // The client has gone.
                return;
            }
        }
        let _ = to_client.shutdown().await;
    });
    client
}

/// Connects a client that reads with a delay and has an open watch.
async fn watch_late(
    member: &Member,
    delay: Duration,
) -> (SendRequest<Bytes>, (ResponseFuture, SendStream<Bytes>)) {
    let socket = TcpStream::connect(&member.endpoint).await.expect("connect");
    let connecting = h2::client::handshake(read_late(socket, delay));
    let (mut client, connection) = connecting.await.expect("handshake");
    tokio::spawn(connection);
    let create = json!({ "create_request": { "key": "aaaa" } });
    let watch = call(&mut client, "Watch/Watch", &[create]);
    (client, watch)
}

#[tokio::test]
async fn a_client_that_learns_late_that_the_member_stops_loses_no_write() {
    let mut member = Member::start(&["--unsafe-no-fsync"]);
    let (mut client, (watch, _requests)) = watch_late(&member, Duration::from_millis(700)).await;
    let put = [json!({ "key": "bbbb", "value": "bbbb" })];
    let (first, _request) = call(&mut client, "KV/Put", &put);
    assert_eq!(status(first).await.expect("answer"), "0");

    let stopped = tokio::task::spawn_blocking(move || (member.terminate(), member));
    let mut writes = Vec::new();
    while let Ok(ready) = client.ready().await {
        client = ready;
        writes.push(call(&mut client, "KV/Put", &put));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let count = writes.len();
    let mut acknowledged = 1;
    for (at, (response, _request)) in writes.into_iter().enumerate() {
        match status(response).await {
            Ok(status) => assert_eq!(status, "0"),
            // Begun in the moment in which the client learned of the stop. Clients repeat such a
            // call themselves.
            Err(error) if at + 1 == count && is_rejected(&error) => break,
            Err(error) => panic!("write {at} of {count}: {error}"),
        }
        acknowledged += 1;
    }
    assert_eq!(status(watch).await.expect("end of the watch"), "14");
    let (status, mut member) = stopped.await.expect("stop");
    assert_eq!(status.code(), Some(0));

    member.restart();
    assert_eq!(revision(&member).await, 1 + acknowledged);
}

/// The member ended the connection without a fault and never took the call.
fn is_rejected(error: &h2::Error) -> bool {
    error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
}

/// The revision after everything that was written.
async fn revision(member: &Member) -> i64 {
    let endpoint = format!("http://{}", member.endpoint);
    let mut client = KvClient::connect(endpoint).await.expect("connect");
    let request = pb::RangeRequest {
        key: Bytes::from_static(b"k"),
        ..pb::RangeRequest::default()
    };
    let response = client.range(request).await.expect("range").into_inner();
    response.header.expect("header").revision
}

/// A stopping member waits 7 s for clients that still send requests, but stops serving silent ones
/// after 1 s. A write between the two shows which applied. A stalled member can accept it once; one
/// that waits for silent clients always does.
#[tokio::test]
async fn a_stopping_member_does_not_wait_for_a_silent_client() {
    for _ in 0..5 {
        if !accepts_a_write_after_silence(Duration::from_secs(3)).await {
            return;
        }
    }
    panic!("the member keeps serving a client that neither reads nor sends");
}

/// Stops a member whose client reads nothing, and sends a write after this time.
async fn accepts_a_write_after_silence(silence: Duration) -> bool {
    let mut member = Member::start(&["--unsafe-no-fsync"]);
    let (mut client, _watch) = watch_late(&member, Duration::from_secs(3600)).await;
    let put = [json!({ "key": "bbbb", "value": "bbbb" })];
    // Proves that writes on this connection arrive.
    let _first = call(&mut client, "KV/Put", &put);
    let deadline = Instant::now() + RESPONSES_MAX;
    while revision(&member).await < 2 {
        assert!(Instant::now() < deadline, "the first write is not applied");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    kill(Pid::from_raw(member.pid() as i32), Signal::SIGTERM).expect("signal");
    tokio::time::sleep(silence).await;
    let _second = call(&mut client, "KV/Put", &put);
    let stopped = tokio::task::spawn_blocking(move || (member.wait(), member));
    let (status, mut member) = stopped.await.expect("stop");
    assert_eq!(status.code(), Some(0));
    member.restart();
    revision(&member).await > 2
}
