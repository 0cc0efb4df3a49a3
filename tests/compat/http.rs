//! HTTP routes of a member and the gRPC proxy: status, content type and JSON fields.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use etcd_harness::TIMEOUT;

use crate::corpus;
use crate::fields;
use crate::gate::{Observations, Task};
use crate::member::Server;

/// What `curl -d` sends, whatever the body.
const FORM: &str = "application/x-www-form-urlencoded";
/// A route that is absent today may be added.
const ABSENT: [&str; 3] = ["404", "405", "501"];

pub(crate) fn observe(task: &Task) -> Observations {
    let member = Server::member(&task.programs);
    let proxy = member.proxy();
    let mut observations = Observations::default();
    for line in corpus::lines(&corpus::path("probes/http.txt")) {
        let has_stable_fields = !line.starts_with("? ");
        let (listeners, request) = line.trim_start_matches("? ").split_once(' ').unwrap();
        for listener in listeners.split(',') {
            let port = match (listener, &proxy) {
                ("client", _) => member.client_port,
                ("peer", _) => member.peer_port,
                ("metrics", _) => member.metrics_port,
                ("proxy", Some(proxy)) => proxy.client_port,
                ("proxy-metrics", Some(proxy)) => proxy.metrics_port,
                ("proxy" | "proxy-metrics", None) => continue,
                _ => panic!("unknown listener in {line:?}"),
            };
            let response = send(port, request).ok();
            let Some(response) = response.filter(|it| !ABSENT.contains(&it.status.as_str())) else {
                continue;
            };
            let subject = format!("{listener} {request}");
            observations.add(&subject, format!("status {}", response.status));
            if let Some(content_type) = &response.content_type {
                observations.add(&subject, format!("type {content_type}"));
            }
            if has_stable_fields {
                for field in fields::of_json(&response.body) {
                    observations.add(&subject, field);
                }
            }
        }
    }
    observations
}

pub(crate) struct Response {
    pub status: String,
    content_type: Option<String>,
    /// The body; for a JSON stream, its first message.
    pub body: String,
}

/// Sends `METHOD PATH`, optionally followed by `json BODY` or `form BODY`.
pub(crate) fn send(port: u16, request: &str) -> io::Result<Response> {
    let mut words = request.splitn(4, ' ');
    let [method, path, kind, body] = [(); 4].map(|()| words.next().unwrap_or_default());
    let content_type = match kind {
        "" => String::new(),
        "json" => "Content-Type: application/json\r\n".to_owned(),
        "form" => format!("Content-Type: {FORM}\r\n"),
        _ => panic!("unknown content type in {request:?}"),
    };
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\n\
         {content_type}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes())?;
    read_response(BufReader::new(stream))
}

fn read_response(mut reader: impl BufRead) -> io::Result<Response> {
    let status_line = read_line(&mut reader)?;
    let status = status_line.split(' ').nth(1);
    let status = status.ok_or(io::ErrorKind::InvalidData)?.to_owned();
    let (mut content_type, mut is_chunked) = (None, false);
    while let Some((name, value)) = read_line(&mut reader)?.split_once(": ") {
        match name.to_lowercase().as_str() {
            "content-type" => content_type = Some(value.to_owned()),
            "transfer-encoding" => is_chunked = true,
            _ => {}
        }
    }
    let is_json = content_type.as_deref() == Some("application/json");
    let mut body = Vec::new();
    if is_chunked {
        while let Ok(length @ 1..) = u64::from_str_radix(&read_line(&mut reader)?, 16) {
            reader.by_ref().take(length).read_to_end(&mut body)?;
            // A watch does not end.
            if let Some(end) = body.iter().position(|it| is_json && *it == b'\n') {
                body.truncate(end);
                break;
            }
            read_line(&mut reader)?;
        }
    } else {
        reader.read_to_end(&mut body)?;
    }
    Ok(Response {
        status,
        content_type,
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}

fn read_line(reader: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    reader.read_line(&mut line)?;
    Ok(line.trim_end().to_owned())
}
