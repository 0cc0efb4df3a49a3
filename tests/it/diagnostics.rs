//! Traces and profiles.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use etcd_harness::{Member, free_port};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use prost::encoding::{WireType, decode_key, decode_varint};
use tonic::{Request, Response, Status};

use crate::http;

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const CALLER: &str = "b7ad6b7169203331";

struct Collector(mpsc::Sender<ExportTraceServiceRequest>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let _ = self.0.send(request.into_inner());
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

fn put(member: &Member, headers: &str) {
    let body = r#"{"key":"YQ=="}"#;
    let request = format!(
        "POST /v3/kv/put HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: 14\r\n{headers}\r\n{body}"
    );
    assert_eq!(
        http::exchange(&member.endpoint, &request).0[0],
        "HTTP/1.1 200 OK"
    );
}

#[test]
fn a_sampled_put_continues_its_callers_trace_through_all_stages() {
    let (sender, exports) = mpsc::channel();
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .expect("bind");
    let address = format!(
        "--distributed-tracing-address={}",
        listener.local_addr().expect("address")
    );
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    let server = tonic::transport::Server::builder();
    runtime.spawn(server.serve_with_incoming(TraceServiceServer::new(Collector(sender)), incoming));
    let member = Member::start(&[
        "--enable-distributed-tracing",
        &address,
        "--distributed-tracing-instance-id=n1",
    ]);
    put(&member, "");
    put(&member, &format!("traceparent: 00-{TRACE}-{CALLER}-00\r\n"));
    put(&member, &format!("traceparent: 00-{TRACE}-{CALLER}-01\r\n"));

    let mut spans = Vec::new();
    while spans.len() < 5 {
        let export = exports
            .recv_timeout(Duration::from_secs(60))
            .expect("spans");
        for resource in export.resource_spans {
            assert!(format!("{:?}", resource.resource).contains(r#"StringValue("n1")"#));
            spans.extend(
                resource
                    .scope_spans
                    .into_iter()
                    .flat_map(|scope| scope.spans),
            );
        }
    }
    let name_of = |id: &[u8]| {
        spans
            .iter()
            .find(|span| span.span_id == id)
            .map_or_else(|| hex::encode(id), |span| span.name.clone())
    };
    let tree: Vec<_> = spans
        .iter()
        .map(|span| format!("{} in {}", span.name, name_of(&span.parent_span_id)))
        .collect();
    let call = "etcdserverpb.KV/Put";
    assert_eq!(
        tree.join(", "),
        format!(
            "queue in {call}, raft in {call}, fsync in raft, apply in {call}, {call} in {CALLER}"
        )
    );
    assert!(
        spans
            .iter()
            .all(|span| hex::encode(&span.trace_id) == TRACE)
    );
}

#[test]
fn a_collector_can_listen_on_a_unix_socket() {
    let (sender, exports) = mpsc::channel();
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let directory = tempfile::tempdir().expect("directory");
    let path = directory.path().join("collector.sock");
    let listener = runtime.block_on(async { tokio::net::UnixListener::bind(&path) });
    let incoming = tokio_stream::wrappers::UnixListenerStream::new(listener.expect("bind"));
    let server = tonic::transport::Server::builder();
    runtime.spawn(server.serve_with_incoming(TraceServiceServer::new(Collector(sender)), incoming));
    let address = format!("--distributed-tracing-address=unix://{}", path.display());
    let member = Member::start(&["--enable-distributed-tracing", &address]);
    put(&member, &format!("traceparent: 00-{TRACE}-{CALLER}-01\r\n"));
    let export = exports.recv_timeout(Duration::from_secs(60));
    assert!(!export.expect("spans").resource_spans.is_empty());
}

#[test]
fn a_hanging_or_absent_collector_blocks_no_request() {
    let hanging = TcpListener::bind("127.0.0.1:0").expect("bind");
    let ports = [hanging.local_addr().expect("address").port(), free_port()];
    let mut members = ports.map(|port| {
        let address = format!("--distributed-tracing-address=127.0.0.1:{port}");
        Member::start(&[
            "--enable-distributed-tracing",
            "--distributed-tracing-sampling-rate=1000000",
            &address,
            "--unsafe-no-fsync",
        ])
    });
    for member in &members {
        // More spans than the queue and an export hold.
        (0..600).for_each(|_| put(member, ""));
    }
    members[1].wait_for_line("cannot export traces");
    for member in &mut members {
        assert!(member.terminate().success());
    }
}

#[test]
fn a_cpu_profile_names_the_functions_that_ran() {
    let member = Member::start(&["--enable-pprof"]);
    let status = |path: &str| {
        http::exchange(
            &member.endpoint,
            &format!("GET /debug/pprof/{path} HTTP/1.0\r\n\r\n"),
        )
        .0
        .remove(0)
    };
    assert_eq!(status("heap"), "HTTP/1.0 501 Not Implemented");
    assert_eq!(status("profile?seconds=601"), "HTTP/1.0 400 Bad Request");
    let mut stream = TcpStream::connect(&member.endpoint).expect("connect");
    stream
        .write_all(b"GET /debug/pprof/profile?seconds=2 HTTP/1.0\r\n\r\n")
        .expect("send");
    let reading = std::thread::spawn(move || {
        let mut response = Vec::new();
        stream.read_to_end(&mut response).expect("response");
        response
    });
    while !reading.is_finished() {
        put(&member, "");
    }
    let response = reading.join().expect("thread");
    let body = response
        .windows(4)
        .position(|it| it == b"\r\n\r\n")
        .expect("head")
        + 4;
    let mut profile = Vec::new();
    flate2::read::GzDecoder::new(&response[body..])
        .read_to_end(&mut profile)
        .expect("gzip");
    let (mut rest, mut samples, mut strings) = (&profile[..], 0, Vec::new());
    while !rest.is_empty() {
        let (field, kind) = decode_key(&mut rest).expect("key");
        let number = decode_varint(&mut rest).expect("number") as usize;
        if kind == WireType::LengthDelimited {
            let content = rest.split_off(..number).expect("content");
            samples += usize::from(field == 2);
            strings.extend((field == 6).then(|| String::from_utf8_lossy(content)));
        }
    }
    assert!(samples > 0 && strings[0].is_empty());
    assert!(
        strings.iter().any(|name| name.starts_with("etcd_")),
        "{strings:?}"
    );
    assert!(
        member
            .ctl_ok(&["endpoint", "health"])
            .contains("is healthy")
    );
}
