//! The endpoints respond as etcd did in a recording.

use super::*;

/// A recorded request and its response.
struct Recorded<'a> {
    title: &'a str,
    target: &'a str,
    method: &'a str,
    path: &'a str,
    headers: Vec<&'a str>,
    body: Option<Vec<u8>>,
    response: Vec<&'a str>,
}

impl<'a> Recorded<'a> {
    fn parse(block: &'a str) -> Self {
        let mut lines = block.lines();
        let title = lines.next().unwrap();
        let mut rest = title.split("  # ").next().unwrap();
        let mut headers = Vec::new();
        let mut words = rest.splitn(4, ' ');
        let (_, target, method) = (words.next(), words.next().unwrap(), words.next().unwrap());
        rest = words.next().unwrap();
        let (path, mut rest) = rest.split_once("  ").unwrap_or((rest, "\0"));
        if let Some((inside, after)) = rest.strip_prefix('[').and_then(|r| r.split_once(']')) {
            headers = inside.split("; ").collect();
            rest = after.strip_prefix("  ").unwrap_or("\0");
        }
        let body = (rest != "\0").then(|| unquoted(rest));
        Self {
            title,
            target,
            method,
            path,
            headers,
            body,
            response: lines.collect(),
        }
    }

    fn request(&self, address: SocketAddr) -> Vec<u8> {
        let version = if self.response[0].starts_with("HTTP/1.0") {
            "1.0"
        } else {
            "1.1"
        };
        let mut text = format!("{} {} HTTP/{version}\r\n", self.method, self.path);
        if !self
            .headers
            .iter()
            .any(|header| header.starts_with("Host:"))
        {
            text += &format!("Host: {address}\r\n");
        }
        self.headers
            .iter()
            .for_each(|header| text += &format!("{header}\r\n"));
        if let Some(body) = &self.body {
            text += &format!("Content-Length: {}\r\n", body.len());
        }
        let mut bytes = (text + "Connection: close\r\n\r\n").into_bytes();
        bytes.extend(self.body.iter().flatten());
        bytes
    }
}

/// Decodes a body that the recording script printed as a Python literal because of control
/// characters.
fn unquoted(text: &str) -> Vec<u8> {
    let Some(inside) = text
        .strip_prefix('\'')
        .and_then(|text| text.strip_suffix('\''))
    else {
        return text.as_bytes().to_vec();
    };
    let mut bytes = Vec::new();
    let mut rest = inside.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        match (first, after) {
            (b'\\', [b'x', high, low, after @ ..]) => {
                let digits = [*high, *low];
                let digits = std::str::from_utf8(&digits).unwrap();
                bytes.push(u8::from_str_radix(digits, 16).unwrap());
                rest = after;
            }
            (b'\\', [b'n', after @ ..]) => {
                bytes.push(b'\n');
                rest = after;
            }
            _ => bytes.push(*first),
        }
    }
    bytes
}

const CORS: [&str; 3] = [
    "Access-Control-Allow-Headers: accept, content-type, authorization",
    "Access-Control-Allow-Methods: POST, GET, OPTIONS, PUT, DELETE",
    "Access-Control-Allow-Origin: *",
];

/// A response in the format of the recording: status, sorted headers, body.
fn shown(response: &[u8]) -> Vec<String> {
    let end = response
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .expect("a whole head");
    let head = String::from_utf8(response[..end].to_vec()).unwrap();
    let mut lines: Vec<String> = head.lines().map(str::to_owned).collect();
    let chunked = lines
        .iter()
        .any(|line| line == "Transfer-Encoding: chunked");
    let body = &response[end + 4..];
    let body = if chunked {
        dechunked(body)
    } else {
        body.to_vec()
    };
    let status = lines.remove(0);
    lines.retain(|line| !line.starts_with("Date: ") && !line.starts_with("Connection: "));
    lines.sort();
    let mut shown = vec![status];
    if CORS
        .iter()
        .all(|header| lines.iter().any(|line| line == header))
    {
        lines.retain(|line| !CORS.contains(&line.as_str()));
        shown.push("(+cors)".to_owned());
    }
    shown.append(&mut lines);
    let body = String::from_utf8_lossy(&body).replace('\n', "\\n");
    shown.push(format!("body: {body}"));
    shown
}

fn dechunked(mut bytes: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    while let Some(at) = bytes.windows(2).position(|window| window == b"\r\n") {
        let size = usize::from_str_radix(std::str::from_utf8(&bytes[..at]).unwrap(), 16).unwrap();
        let chunk = &bytes[at + 2..];
        body.extend_from_slice(&chunk[..size]);
        bytes = &chunk[(size + 2).min(chunk.len())..];
    }
    body
}

/// Whether text matches the recording, in which `<...>` and the like match anything.
fn matches(recorded: &str, text: &str) -> bool {
    let mut rest = text;
    let mut parts = Vec::new();
    let mut pattern = recorded;
    while let Some(start) = pattern.find('<') {
        parts.push(&pattern[..start]);
        pattern = pattern[start..].split_once('>').unwrap().1;
    }
    parts.push(pattern);
    if parts.len() == 1 {
        return recorded == text;
    }
    let last = parts.pop().unwrap();
    for (i, part) in parts.iter().enumerate() {
        let Some(at) = rest.find(part).filter(|at| i > 0 || *at == 0) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

#[tokio::test]
async fn responses_match_the_upstream_recording() {
    let member = Fake::default();
    let serving = serving(100);
    let client_port = clients(&serving, BOTH, true, None, endpoints(member.clone()));
    let (peer_socket, metrics_socket) = (any_port(), any_port());
    let peer_port: SocketAddr = peer_socket.local().parse().unwrap();
    let metrics_port: SocketAddr = metrics_socket.local().parse().unwrap();
    let peers = peer_endpoints(member.clone());
    serve_peers(peer_socket, &serving, None, Arc::new(peers));
    serve_metrics(metrics_socket, &serving, None, member.clone());
    etcd_platform::metrics::global()
        .cluster_version
        .set_only(&["3.7"]);

    let text = include_str!("../testdata/endpoints.txt");
    let mut replayed = 0;
    for block in text.split("\n\n").skip(1) {
        let recorded = Recorded::parse(block);
        if recorded.path.ends_with("/alarm") {
            let body = String::from_utf8(recorded.body.unwrap()).unwrap();
            let kind = match body {
                body if body.contains("DEACTIVATE") => AlarmType::None,
                body if body.contains("NOSPACE") => AlarmType::Nospace,
                _ => AlarmType::Corrupt,
            };
            member.alarm.store(kind as i32, Ordering::Relaxed);
            continue;
        }
        let port = match recorded.target {
            "client" => client_port,
            "peer" => peer_port,
            _ => metrics_port,
        };
        let response = shown(&plain_exchange(port, &recorded.request(port)).await);
        let same = response.len() == recorded.response.len()
            && recorded
                .response
                .iter()
                .zip(&response)
                .all(|(recorded, line)| matches(recorded, line));
        let head: Vec<String> = response
            .iter()
            .map(|line| line.chars().take(300).collect())
            .collect();
        assert!(
            same,
            "{}\nrecorded {:#?}\nanswered {head:#?}",
            recorded.title, recorded.response
        );
        replayed += 1;
    }
    assert_eq!(replayed, 133);
}
