//! Options whose effects are only visible from outside the process.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use etcd_harness::{Capture, Member, free_port};

use crate::http;
use crate::skip::skip;

#[test]
fn memory_is_locked_or_the_start_fails() {
    const REFUSED: i32 = 78;
    // Check whether this host permits it: without a usable directory, the process exits after
    // locking its memory.
    let words = ["--memory-mlock", "--data-dir=/proc/none"];
    let tried = Command::new(env!("CARGO_BIN_EXE_etcd"))
        .args(words)
        .output();
    let tried = tried.expect("etcd");
    if String::from_utf8_lossy(&tried.stderr).contains("LimitMEMLOCK=infinity") {
        assert_eq!(tried.status.code(), Some(REFUSED));
        skip(
            "--memory-mlock",
            "run with CAP_IPC_LOCK or `ulimit -l unlimited`",
        );
        return;
    }
    let member = Member::start(&["--memory-mlock"]);
    let process = Path::new("/proc").join(member.pid().to_string());
    let status = fs::read_to_string(process.join("status")).expect("status");
    let kilobytes = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let number = line.and_then(|line| line.split_whitespace().next());
        let number = number.and_then(|number| number.parse::<u64>().ok());
        number.expect(name)
    };
    assert!(kilobytes("VmLck:") > 0, "{status}");
    // Reserved memory must not be allocated.
    assert!(kilobytes("VmRSS:") < 200 << 10, "{status}");
}

#[test]
fn an_old_option_that_fails_at_startup_only_causes_a_warning() {
    let log = Member::start(&["--log-output=/proc/none/etcd.log"]).log();
    assert!(log.contains("has an unusable value"), "{log}");
}

#[test]
fn a_member_finds_its_cluster_at_a_discovery_service() {
    let service = Member::start(&[]);
    let size = ["put", "/_etcd/registry/it/_config/size", "1"];
    service.etcdctl().args(size).capture().expect_success();
    let endpoint = format!("--discovery-endpoints=http://{}", service.endpoint);
    let member = Member::start(&["--initial-cluster=", "--discovery-token=it", &endpoint]);
    let log = member.log();
    assert!(
        log.contains("discovery joined cluster successfully"),
        "{log}"
    );
}

/// A member without a valid certificate tries again ten times per second.
#[test]
fn rejected_handshakes_do_not_fill_the_log() {
    const TRIES: usize = 30;
    let address = format!("127.0.0.1:{}", free_port());
    let urls = [
        format!("--listen-peer-urls=https://{address}"),
        format!("--initial-advertise-peer-urls=https://{address}"),
        format!("--initial-cluster=default=https://{address}"),
    ];
    let member = Member::start(&["--peer-auto-tls", &urls[0], &urls[1], &urls[2]]);
    for _ in 0..TRIES {
        let mut stream = TcpStream::connect(&address).expect("connect");
        stream.write_all(b"no handshake\r\n\r\n").expect("send");
        // The member closes the connection.
        let _ = stream.read_to_end(&mut Vec::new());
    }
    let failed = format!("etcd_tls_handshakes_failed_total{{listener=\"peer\"}} {TRIES}\n");
    let metrics = http::get(&member.endpoint, "/metrics");
    assert!(metrics.contains(&failed), "{metrics}");
    let log = member.log();
    let lines = log.matches("rejected connection on peer endpoint");
    assert_eq!(lines.count(), 1, "{log}");
}
