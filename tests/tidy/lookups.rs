//! Names are only resolved in `platform::net`, where none can delay another (ADR 49).

use std::fs;
use std::path::Path;

use super::{all_sources, code, is_test_file};

/// What resolves a name, or does so if it is given one, and the files that may use it.
const RESOLVING: &[(&str, &[&str])] = &[
    ("socket_addrs(", &["crates/platform/src/net/lookups.rs"]),
    ("lookup_host", &[]),
    ("getaddrinfo", &[]),
    ("getnameinfo", &[]),
    ("gethostby", &[]),
    (
        "hickory_resolver",
        &[
            "crates/platform/src/net/dns.rs",
            "crates/platform/src/net/resolv_conf.rs",
        ],
    ),
    // The connectors of hyper and tonic.
    ("connect::HttpConnector", &[]),
    ("connect::dns", &[]),
    ("build_http(", &[]),
    ("connect_lazy(", &[]),
    (
        "transport::Endpoint",
        &["crates/platform/src/traces/exporter.rs"],
    ),
    ("transport::Channel", &[]),
    // These files pass IP addresses, or are only built for tests.
    ("TcpStream::connect(", &[]),
    (
        "TcpListener::bind(",
        &[
            "crates/cluster/src/host/network.rs",
            "crates/base/src/failpoint/gofail.rs",
            "crates/tools/src/backup/archiver/metrics.rs",
        ],
    ),
    (
        "UdpSocket::bind(",
        &[
            "crates/cluster/src/host/network.rs",
            "crates/config/src/process.rs",
            "crates/tools/src/ctl/doctor/silent.rs",
            "crates/platform/src/net/dns.rs",
        ],
    ),
];

#[test]
fn names_are_resolved_in_one_place() {
    let mut wrong = Vec::new();
    for path in all_sources().iter().filter(|path| !is_test_file(path)) {
        let text = code(&fs::read_to_string(path).unwrap());
        for (word, files) in RESOLVING {
            if text.contains(word) && !files.iter().any(|file| Path::new(file) == path) {
                wrong.push(format!("{}: {word}", path.display()));
            }
        }
    }
    // HTTP clients with resolvers of their own, which a feature of another crate can bring in.
    let lock = fs::read_to_string("Cargo.lock").unwrap();
    for name in ["reqwest", "ureq", "curl"] {
        if lock.contains(&format!("name = \"{name}\"")) {
            wrong.push(format!("Cargo.lock: {name}"));
        }
    }
    assert!(
        wrong.is_empty(),
        "use etcd_platform::net instead:\n{}",
        wrong.join("\n")
    );
}
