//! A raw HTTP/1.1 client.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const RESPONSE_MAX: Duration = Duration::from_secs(20);

/// Sends bytes and reads the complete response: header lines and content.
pub fn exchange(address: &str, request: &str) -> (Vec<String>, String) {
    exchange_until(address, request, |_| false)
}

/// Sends bytes and reads the response until there is enough content.
pub fn exchange_until(
    address: &str,
    request: &str,
    is_enough: impl Fn(&str) -> bool,
) -> (Vec<String>, String) {
    exchange_within(RESPONSE_MAX, address, request, is_enough)
}

/// Like [`exchange_until`], for a request that takes long by design.
pub fn exchange_within(
    timeout: Duration,
    address: &str,
    request: &str,
    is_enough: impl Fn(&str) -> bool,
) -> (Vec<String>, String) {
    let mut stream = TcpStream::connect(address).expect("connect");
    stream.set_read_timeout(Some(timeout)).expect("timeout");
    stream.write_all(request.as_bytes()).expect("send");
    let (mut response, mut buffer) = (Vec::new(), [0; 16 << 10]);
    loop {
        let length = match stream.read(&mut buffer) {
            Ok(length) => length,
            // The server has closed the connection without reading the whole request.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => 0,
            Err(error) => panic!("{request}: {error}"),
        };
        response.extend_from_slice(&buffer[..length]);
        let (head, body) = parse(&response);
        if length == 0 || is_enough(&body) {
            return (head, body);
        }
    }
}

fn parse(response: &[u8]) -> (Vec<String>, String) {
    let response = String::from_utf8_lossy(response);
    let (head, body) = split(&response, "\r\n\r\n");
    let head: Vec<String> = head.split("\r\n").map(str::to_owned).collect();
    let body = if head.iter().any(|line| line == "Transfer-Encoding: chunked") {
        join_chunks(body)
    } else {
        body.to_owned()
    };
    (head, body)
}

/// The content of a page.
pub fn get(address: &str, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let (head, body) = exchange(address, &request);
    assert_eq!(head[0], "HTTP/1.1 200 OK", "{path}");
    body
}

fn split<'a>(text: &'a str, at: &str) -> (&'a str, &'a str) {
    text.split_once(at).unwrap_or((text, ""))
}

/// Decodes a chunked body.
fn join_chunks(mut body: &str) -> String {
    let mut content = String::new();
    loop {
        let (size, rest) = split(body, "\r\n");
        match usize::from_str_radix(size, 16)
            .ok()
            .and_then(|size| rest.split_at_checked(size))
        {
            Some((chunk, rest)) if !chunk.is_empty() => {
                content.push_str(chunk);
                body = rest.trim_start_matches("\r\n");
            }
            _ => return content,
        }
    }
}
