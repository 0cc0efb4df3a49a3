//! What scripts, runbooks and clients that were written for etcd rely on.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use etcd_harness::{Capture, Member};

use crate::http;

const ETCDCTL: &str = env!("CARGO_BIN_EXE_etcdctl");
const ETCDUTL: &str = env!("CARGO_BIN_EXE_etcdutl");

/// Whether the program succeeded, and what it printed.
fn run(program: &str, arguments: &[&str]) -> (bool, String) {
    Command::new(program).args(arguments).capture().combined()
}

fn ok(program: &str, arguments: &[&str]) -> String {
    let (is_success, text) = run(program, arguments);
    assert!(is_success, "{arguments:?}: {text}");
    text
}

#[test]
fn a_copied_database_and_a_dead_members_directory_are_backups() {
    let mut member = Member::start(&[]);
    let directory = tempfile::tempdir().expect("temporary directory");
    let path = |name: &str| directory.path().join(name).display().to_string();
    let data_dir = member.data_dir().display().to_string();
    let save = ["snapshot", "save", &path("saved"), "--data-dir", &data_dir];
    member.ctl_ok(&["put", "early", "1"]);
    let (is_success, text) = run(ETCDUTL, &save);
    assert!(!is_success && text.contains("in use"), "{text}");
    member.terminate();
    let database = member.data_dir().join("member/snap/db");
    fs::copy(&database, path("copy")).expect("copy");
    member.restart();
    member.ctl_ok(&["put", "late", "2"]);
    member.kill();

    let before = fs::read(&database).expect("database");
    assert!(ok(ETCDUTL, &save).contains("Revision 3\n"));
    assert!(fs::read(&database).expect("database") == before);
    let status = ok(
        ETCDCTL,
        &[
            "--endpoints=unused:1",
            "snapshot",
            "status",
            "-w",
            "json",
            &path("copy"),
        ],
    );
    assert!(
        status.contains(r#""revision":2,"#) && status.contains("Deprecated"),
        "{status}"
    );

    let urls = format!(
        "--initial-advertise-peer-urls=http://{}",
        member.peer_endpoint
    );
    let cluster = format!("--initial-cluster=default=http://{}", member.peer_endpoint);
    let restore = [
        "snapshot",
        "restore",
        "--data-dir",
        &data_dir,
        &urls,
        &cluster,
    ];
    fs::remove_dir_all(&data_dir).expect("remove");
    let (is_success, text) = run(ETCDCTL, &[&restore[..], &[&path("copy")]].concat());
    assert!(!is_success && text.contains("--skip-hash-check"), "{text}");
    let text = ok(
        ETCDCTL,
        &[&restore[..], &[&path("copy"), "--skip-hash-check"]].concat(),
    );
    assert!(text.contains(r#"{"revision": 2}"#), "{text}");
    member.restart();
    assert_eq!(member.ctl_ok(&["get", "", "--prefix"]), "early\n1\n");
    member.kill();

    fs::remove_dir_all(&data_dir).expect("remove");
    ok(ETCDUTL, &[&restore[..], &[&path("saved")]].concat());
    member.restart();
    assert_eq!(
        member.ctl_ok(&["get", "", "--prefix"]),
        "early\n1\nlate\n2\n"
    );
}

/// Sends a request without a body, whose HPACK block ends with these fields. Returns the type of
/// the first frame of its stream.
fn first_frame(member: &Member, fields: &[u8]) -> u8 {
    let block = [b"\x83\x86\x84", fields].concat();
    let mut stream = TcpStream::connect(&member.endpoint).expect("connect");
    let start = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let headers = [0, 0, block.len() as u8, 1, 5, 0, 0, 0, 1];
    stream
        .write_all(&[&start[..], &headers, &block].concat())
        .expect("send");
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).expect("frame");
        if header[8] == 1 {
            return header[3];
        }
        stream
            .read_exact(&mut vec![0; header[2].into()])
            .expect("payload");
    }
}

#[test]
fn any_authority_is_served_and_what_a_library_rejects_is_logged_once() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    let member = Member::start(&[]);
    assert_eq!(first_frame(&member, b"\x41\x10#initially=[a:1]"), HEADERS);
    for _ in 0..3 {
        assert_eq!(
            first_frame(&member, b"\x00\x0aconnection\x05close"),
            RST_STREAM
        );
    }
    http::exchange(&member.endpoint, "GET / HTTP/1.1\r\nno colon\r\n\r\n");
    member.wait_for_line("the HTTP/1 request is malformed");
    assert!(member.wait_for_line("PROTOCOL_ERROR").contains("127.0.0.1"));
    assert_eq!(member.log().matches("rejected a request").count(), 2);
}

#[test]
fn every_program_names_its_release_and_keeps_the_lines_that_scripts_parse() {
    let (release, _) = env!("CARGO_PKG_VERSION").split_once('+').unwrap();
    let (_, server) = run(env!("CARGO_BIN_EXE_etcd"), &["--version"]);
    let identity = server.strip_prefix("etcd Version: 3.7.5\n").unwrap();
    assert!(identity.contains(&format!("\nRelease: {release} (Rust)\n")));
    for (name, program) in [("etcdctl", ETCDCTL), ("etcdutl", ETCDUTL)] {
        let parsed = format!("{name} version: 3.7.5\nAPI version: 3.7\n");
        assert_eq!(run(program, &["version"]), (true, parsed.clone()));
        let extended = run(program, &["version", "--release"]);
        assert_eq!(extended, (true, parsed + identity));
    }
}
