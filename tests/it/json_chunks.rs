//! Clients that take the first chunk of an HTTP body for the whole response.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use etcd_harness::{Capture, Member, input};

/// The first chunk of a range with this limit, or its body if that has a length.
fn first_chunk(member: &Member, limit: usize) -> String {
    let body = format!(r#"{{"key":"YQ==","range_end":"Yg==","limit":{limit}}}"#);
    let head = "POST /v3/kv/range HTTP/1.1\r\nHost: h\r\nContent-Length";
    let mut stream = TcpStream::connect(&member.endpoint).unwrap();
    write!(stream, "{head}: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut reader = BufReader::new(stream);
    let mut lines = reader.by_ref().lines().map(Result::unwrap);
    let headers = Vec::from_iter(lines.by_ref().take_while(|line| !line.is_empty()));
    let length = match headers
        .iter()
        .find_map(|it| it.strip_prefix("Content-Length: "))
    {
        Some(length) => length.parse(),
        None => u64::from_str_radix(&lines.next().unwrap(), 16),
    };
    std::io::read_to_string(reader.take(length.unwrap())).unwrap()
}

#[test]
fn a_response_of_up_to_four_mebibytes_is_one_chunk() {
    let member = Member::start(&[]);
    for number in 10..22 {
        // As text, ten of them are just below the limit.
        let (key, value) = (format!("a{number}"), input(&vec![b'x'; 314_000]));
        let mut put = member.etcdctl();
        put.args(["put", &key])
            .stdin(value)
            .capture()
            .expect_success();
    }
    for (limit, is_whole) in [(1, true), (3, true), (10, true), (12, false)] {
        let chunk = first_chunk(&member, limit);
        assert_eq!(chunk.ends_with(r#""count":"12"}"#), is_whole, "{limit}");
    }
}
