//! Limits and streams of the JSON API.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use etcd_harness::Member;
use serde_json::Value;

use crate::http;

fn post(path: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "POST {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
    )
}

fn read_line(stream: &mut impl BufRead) -> String {
    let mut line = String::new();
    stream.read_line(&mut line).expect("response");
    line
}

#[test]
fn a_client_that_reaches_a_limit_gets_an_error() {
    let member = Member::start(&["--max-concurrent-streams=2"]);
    let ask = |request: &str| http::exchange(&member.endpoint, request);
    let range = r#"{"key":"YQ=="}"#;
    let status = |headers: &str| ask(&post("/v3/kv/range", headers, range)).0[0].clone();

    let text = format!(r#"{{"key":"{}"#, "A".repeat(4_500_000));
    let (head, body) = ask(&post("/v3/kv/put", "", &text));
    assert_eq!(head[0], "HTTP/1.1 429 Too Many Requests");
    assert!(body.contains("JSON text larger than max"), "{body}");
    let deep = r#"{"success":[{"request_txn":"#.repeat(10_000);
    let (head, body) = ask(&post("/v3/kv/txn", "", &deep));
    assert_eq!(head[0], "HTTP/1.1 400 Bad Request");
    assert!(body.contains("recursion limit exceeded"), "{body}");

    let mut watches = [(); 2].map(|()| {
        let mut watch = TcpStream::connect(&member.endpoint).expect("connect");
        let request = post("/v3/watch", "", r#"{"create_request":{"key":"YQ=="}}"#);
        watch.write_all(request.as_bytes()).expect("send");
        watch.read_exact(&mut [0]).expect("response");
        Some(watch)
    });
    let timeout = "Grpc-Timeout: 300m\r\n";
    assert_eq!(status(timeout), "HTTP/1.1 504 Gateway Timeout");
    watches[0] = None;
    assert_eq!(status(""), "HTTP/1.1 200 OK");
}

#[test]
fn each_message_of_a_stream_is_one_chunk() {
    let member = Member::start(&[]);
    let long = "A".repeat(400_000);
    for value in ["MQ==", &long, "Mg=="] {
        let put = format!(r#"{{"key":"YQ==","value":"{value}"}}"#);
        http::exchange(&member.endpoint, &post("/v3/kv/put", "", &put));
    }
    let watch = r#"{"create_request":{"key":"YQ==","start_revision":2}}"#;
    let mut stream = TcpStream::connect(&member.endpoint).expect("connect");
    stream
        .write_all(post("/v3/watch", "", watch).as_bytes())
        .expect("send");
    let mut stream = BufReader::new(stream);
    while read_line(&mut stream) != "\r\n" {}
    let mut events = 0;
    while events < 3 {
        let size = read_line(&mut stream);
        let size = usize::from_str_radix(size.trim_end(), 16).expect("size of a chunk");
        let mut chunk = vec![0; size];
        stream.read_exact(&mut chunk).expect("chunk");
        assert_eq!(read_line(&mut stream), "\r\n");
        let message: Value = serde_json::from_slice(&chunk).expect("one whole message");
        events += message["result"]["events"].as_array().map_or(0, Vec::len);
    }
}

#[test]
fn the_json_api_can_be_disabled() {
    let member = Member::start(&["--enable-grpc-gateway=false"]);
    let request = post("/v3/kv/range", "", "{}");
    let (head, _) = http::exchange(&member.endpoint, &request);
    assert_eq!(head[0], "HTTP/1.1 404 Not Found");
}

#[test]
fn only_the_form_of_the_console_gets_a_snapshot_as_a_file() {
    let member = Member::start(&[]);
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    for (body, expected) in [
        ("{}", "application/json"),
        ("", "application/json"),
        (r#" {"a":"&token="}"#, "application/json"),
        ("token=", "application/octet-stream"),
    ] {
        let mut stream = TcpStream::connect(&member.endpoint).expect("connect");
        let request = post("/v3/maintenance/snapshot", form, body);
        stream.write_all(request.as_bytes()).expect("send");
        let mut response = Vec::new();
        stream.read_to_end(&mut response).expect("response");
        let response = String::from_utf8_lossy(&response);
        let (head, body) = response.split_once("\r\n\r\n").expect("head");
        assert!(head.starts_with("HTTP/1.1 200 OK"), "{head}");
        assert!(
            head.contains(&format!("\nContent-Type: {expected}")),
            "{head}"
        );
        assert_eq!(
            body.contains(r#"{"result":"#),
            expected == "application/json"
        );
    }
}
