//! The gRPC methods that a member and the gRPC proxy implement.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use bytes::Bytes;
use etcd_harness::TIMEOUT;
use tokio::net::TcpStream;

use crate::corpus;
use crate::gate::{Observations, Task};
use crate::member::{Server, url};

const UNIMPLEMENTED: &str = "12";
/// A frame with a truncated message: a method that exists rejects it, so nothing runs or blocks.
const MALFORMED: &[u8] = &[0, 0, 0, 0, 1, 0xff];

pub(crate) fn observe(task: &Task) -> Observations {
    let member = Server::member(&task.programs);
    let proxy = member.proxy();
    let mut methods = Vec::new();
    declared(&corpus::repository().join("proto"), &mut methods);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().unwrap();
    let mut observations = Observations::default();
    for (name, server) in [("member", Some(&member)), ("proxy", proxy.as_ref())] {
        let Some(server) = server else { continue };
        for (service, method) in &methods {
            let uri = format!("{}/{service}/{method}", url(server.client_port));
            let call =
                async { tokio::time::timeout(TIMEOUT, call(server.client_port, &uri)).await };
            if let Ok(Ok(status)) = runtime.block_on(call)
                && status != UNIMPLEMENTED
            {
                observations.add(&format!("{name} {service}"), method);
            }
        }
    }
    observations
}

/// Collects the services and methods of the `.proto` files in a directory.
fn declared(directory: &Path, methods: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            declared(&path, methods);
            continue;
        }
        let (mut package, mut service) = ("", "");
        let text = fs::read_to_string(path).unwrap();
        for line in text.lines() {
            let mut words = line.trim_start().split([' ', '(', ';']);
            match (words.next(), words.next()) {
                (Some("package"), Some(name)) => package = name,
                (Some("service"), Some(name)) => service = name,
                (Some("rpc"), Some(name)) => {
                    methods.push((format!("{package}.{service}"), name.to_owned()));
                }
                _ => {}
            }
        }
    }
}

/// Returns the gRPC status.
async fn call(port: u16, uri: &str) -> Result<String> {
    let stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.set_nodelay(true)?;
    let (client, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(connection);
    let request = http::Request::post(uri)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
    let (response, mut sender) = client.ready().await?.send_request(request, false)?;
    sender.send_data(Bytes::from_static(MALFORMED), true)?;
    let (head, mut body) = response.await?.into_parts();
    let mut headers = head.headers;
    if !headers.contains_key("grpc-status") {
        // A message proves that the method exists, and a stream may never end.
        if body.data().await.is_some_and(|data| data.is_ok()) {
            return Ok("0".to_owned());
        }
        headers = body.trailers().await?.context("no trailers")?;
    }
    let status = headers.get("grpc-status").context("no status")?;
    Ok(status.to_str()?.to_owned())
}
