//! HTTP/1 connections in virtual time.

use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{Instant, sleep};

use super::*;

const GET: &[u8] = b"GET /health HTTP/1.1\r\nHost: h\r\n\r\n";

/// Connects to a server that echoes bodies after a second. It rejects `/unread` at once.
fn connect(idle: Idle) -> DuplexStream {
    connect_as(idle, RemoteEnd::default())
}

fn connect_as(idle: Idle, remote: RemoteEnd) -> DuplexStream {
    let (near, far) = tokio::io::duplex(4096);
    let echo = async |request: Request<IncomingBody>| {
        if request.uri().path() == "/unread" {
            return Response::new(Full::from("rejected"));
        }
        let body = request.into_body().collect().await;
        sleep(Duration::from_secs(1)).await;
        Response::new(Full::new(
            body.map_or("truncated".into(), |body| body.to_bytes()),
        ))
    };
    tokio::spawn(async move {
        run_http1(far, idle, &Shutdown::default(), &remote, echo).await;
    });
    near
}

async fn rest(client: &mut DuplexStream) -> String {
    let mut text = String::new();
    client.read_to_string(&mut text).await.unwrap();
    text
}

async fn after_half_close(request: &str) -> String {
    let mut client = connect(Idle::StaysOpen);
    client.write_all(request.as_bytes()).await.unwrap();
    client.shutdown().await.unwrap();
    rest(&mut client).await
}

fn post(path: &str, length: usize) -> String {
    format!("POST {path} HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n\r\nbody")
}

#[tokio::test(start_paused = true)]
async fn a_client_that_half_closes_gets_its_responses() {
    let response = after_half_close("GET /health HTTP/1.0\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    let responses = after_half_close(&post("/v3/kv/put", 4).repeat(2)).await;
    assert_eq!(responses.matches("\r\n\r\nbody").count(), 2, "{responses}");
    let response = after_half_close(&post("/v3/kv/put", 5)).await;
    assert!(response.ends_with("truncated"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn a_pending_call_learns_that_its_client_may_have_given_up() {
    let remote = RemoteEnd::default();
    let mut client = connect_as(Idle::StaysOpen, remote.clone());
    client
        .write_all(post("/v3/kv/put", 4).as_bytes())
        .await
        .unwrap();
    sleep(Duration::from_millis(100)).await;
    assert!(!remote.connection.has_input_ended());
    drop(client);
    sleep(Duration::from_millis(1)).await;
    assert!(remote.connection.has_input_ended());
}

#[tokio::test(start_paused = true)]
async fn requests_that_can_wait_indefinitely_end_with_their_client() {
    for path in [
        "/v3/watch",
        "/v3beta/lock/lock",
        "/v3/election/%63ampaign",
        "/v3/election/observe",
        "/raft/stream/message/1",
        "/leases",
        "/leases/live",
        "/leases/many",
    ] {
        assert_eq!(after_half_close(&post(path, 4)).await, "", "{path}");
    }
}

#[tokio::test]
async fn a_peeked_byte_is_read_with_those_after_it() {
    let (mut near, far) = tokio::io::duplex(64);
    near.write_all(b"body").await.unwrap();
    let mut io = SharedIo::new(far);
    assert!(
        poll_fn(|context| Poll::Ready(io.poll_eof(context)))
            .await
            .is_pending()
    );
    assert_eq!(io.read(&mut [0; 64]).await.unwrap(), 4);
}

#[tokio::test(start_paused = true)]
async fn watching_for_the_end_of_the_input_loses_none_of_it() {
    let mut client = connect(Idle::StaysOpen);
    client
        .write_all(post("/v3/watch", 4).as_bytes())
        .await
        .unwrap();
    sleep(Duration::from_millis(100)).await;
    client
        .write_all(post("/v3/kv/put", 4).as_bytes())
        .await
        .unwrap();
    client.shutdown().await.unwrap();
    let responses = rest(&mut client).await;
    assert_eq!(responses.matches("\r\n\r\nbody").count(), 2, "{responses}");
}

#[tokio::test(start_paused = true)]
async fn only_an_incomplete_head_times_out_on_a_client_port() {
    let mut client = connect(Idle::StaysOpen);
    for _ in 0..2 {
        client.write_all(GET).await.unwrap();
        sleep(10 * HEAD_TIMEOUT).await;
    }
    client.write_all(&GET[..9]).await.unwrap();
    let began = Instant::now();
    assert_eq!(rest(&mut client).await.matches(" 200 ").count(), 2);
    assert!((HEAD_TIMEOUT / 2..2 * HEAD_TIMEOUT).contains(&began.elapsed()));

    let mut client = connect(Idle::TimesOut(Duration::from_secs(5)));
    client.write_all(GET).await.unwrap();
    assert_eq!(rest(&mut client).await.matches(" 200 ").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_header_size_limit_matches_upstream() {
    let many = "X: y\r\n".repeat(HEADERS_MAX);
    let large = format!("X: {}\r\n", "y".repeat(1_000_000));
    let too_many = format!("{many}X: y\r\n");
    for (headers, status) in [(many, " 200 "), (large, " 200 "), (too_many, " 431 ")] {
        let response = after_half_close(&format!("GET / HTTP/1.1\r\n{headers}\r\n")).await;
        assert!(response.contains(status), "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_can_finish_sending_a_request_that_was_rejected() {
    let request = post("/unread", 1 << 20) + &"x".repeat(1 << 19);
    let response = after_half_close(&request).await;
    assert!(response.ends_with("rejected"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn a_response_says_that_an_unread_body_closes_its_connection() {
    let mut client = connect(Idle::StaysOpen);
    let head = b"POST /unread HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\n";
    client.write_all(head).await.unwrap();
    let response = rest(&mut client).await;
    assert!(response.contains("Connection: close\r\n"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn only_the_connection_that_has_been_idle_longest_is_evicted() {
    let remote = RemoteEnd::default();
    let mut clients = Vec::new();
    for request in [
        &b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\n"[..],
        GET,
        GET,
    ] {
        let mut client = connect_as(Idle::StaysOpen, remote.clone());
        client.write_all(request).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        clients.push(client);
    }
    // The first comes after a shortage has ended.
    remote.eviction.request();
    sleep(Duration::from_secs(1)).await;
    let _shortage = remote.eviction.shortage();
    remote.eviction.request();
    let mut is_closed = Vec::new();
    for client in &mut clients {
        is_closed.push(
            tokio::time::timeout(HEAD_TIMEOUT, rest(client))
                .await
                .is_ok(),
        );
    }
    assert_eq!(is_closed, [false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_client_is_evicted_only_before_its_first_request() {
    let eviction = RemoteEnd::default().eviction;
    let _shortage = eviction.shortage();
    for (request, is_evicted) in [(GET, false), (b"GET", true)] {
        let remote = RemoteEnd {
            eviction: eviction.of_connection(true),
            ..RemoteEnd::default()
        };
        let mut client = connect_as(Idle::StaysOpen, remote);
        client.write_all(request).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        eviction.request();
        let end = tokio::time::timeout(HEAD_TIMEOUT / 2, rest(&mut client)).await;
        assert_eq!(end.is_ok(), is_evicted);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_uploads_before_it_reads_gets_an_early_response() {
    let mut client = connect(Idle::StaysOpen);
    let head = b"POST /unread HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\n";
    client.write_all(head).await.unwrap();
    for _ in 0..9 {
        sleep(LINGER / 2).await;
        client.write_all(b"x").await.unwrap();
    }
    assert!(rest(&mut client).await.ends_with("rejected"));
}
