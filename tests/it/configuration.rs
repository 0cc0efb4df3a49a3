//! `etcd config check` reports the same errors as a start.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use etcd_harness::free_port;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rcgen::{CertificateParams, KeyPair};

const CONFIGURATIONS: u64 = 100;
const THREADS: usize = 4;
const START_MAX: Duration = Duration::from_secs(60);
/// Logged by a member that could open everything.
const STARTED: &str = "now serving peer/client/metrics";

/// What a configuration differs in from one that works.
#[derive(Clone, Copy, Debug)]
enum Change {
    /// These options, in which `{}` is the directory of the test.
    Options(&'static [(&'static str, &'static str)]),
    /// Clients, or members, use TLS.
    ClientTls,
    PeerTls,
    /// Another process listens on the port for clients, or for members.
    TakenPort,
    TakenPeerPort,
    /// Clients and members share a port.
    SharedPort,
    /// A member of another etcd has left its data.
    OthersData,
    /// Another member has the same URL.
    SharedUrl,
    /// Another member, which does not run.
    SecondMember,
}

const CERTIFICATE: &[(&str, &str)] = &[("cert-file", "{}/a.crt"), ("key-file", "{}/a.key")];
const PEER_CERTIFICATE: &[(&str, &str)] = &[
    ("peer-cert-file", "{}/a.crt"),
    ("peer-key-file", "{}/a.key"),
];

const CHANGES: &[Change] = &[
    Change::ClientTls,
    Change::PeerTls,
    Change::TakenPort,
    Change::TakenPeerPort,
    Change::SharedPort,
    Change::OthersData,
    Change::SharedUrl,
    Change::SecondMember,
    Change::Options(CERTIFICATE),
    Change::Options(PEER_CERTIFICATE),
    Change::Options(&[("cert-file", "{}/a.crt"), ("key-file", "{}/b.key")]),
    Change::Options(&[("cert-file", "{}/a.crt"), ("key-file", "{}/none")]),
    Change::Options(&[
        ("peer-cert-file", "{}/a.crt"),
        ("peer-key-file", "{}/b.key"),
    ]),
    Change::Options(&[("cert-file", "{}/a.crt"), ("key-file", "{}/encrypted.key")]),
    Change::Options(&[("cert-file", "{}/a.crt"), ("key-file", "{}/secret.key")]),
    Change::Options(&[("cert-file", "{}/a.crt"), ("key-file", "{}")]),
    Change::Options(&[("cert-file", "{}/a.key"), ("key-file", "{}/a.crt")]),
    Change::Options(&[("cert-file", "{}/a.crt")]),
    Change::Options(&[("trusted-ca-file", "{}/joined.crt")]),
    Change::Options(&[("trusted-ca-file", "{}/half.crt")]),
    Change::Options(&[("trusted-ca-file", "{}/a.key")]),
    Change::Options(&[("client-crl-file", "{}/none")]),
    Change::Options(&[("peer-crl-file", "{}/a.crt")]),
    Change::Options(&[("tls-min-version", "TLS1.4")]),
    Change::Options(&[("tls-min-version", "TLS1.3"), ("tls-max-version", "TLS1.2")]),
    Change::Options(&[("client-cert-auth", "true")]),
    Change::Options(&[("trusted-ca-file", "{}/a.crt")]),
    Change::Options(&[("peer-trusted-ca-file", "{}/none")]),
    Change::Options(&[("auto-tls", "true")]),
    Change::Options(&[("peer-auto-tls", "true")]),
    Change::Options(&[("self-signed-cert-validity", "0")]),
    Change::Options(&[("name", "other")]),
    Change::Options(&[("initial-advertise-peer-urls", "http://127.0.0.1:1")]),
    Change::Options(&[("initial-advertise-peer-urls", "127.0.0.1:1")]),
    Change::Options(&[("advertise-client-urls", "")]),
    Change::Options(&[("listen-peer-urls", "http://localhost.invalid:7")]),
    Change::Options(&[("initial-cluster", "nonsense")]),
    Change::Options(&[("initial-cluster", "")]),
    Change::Options(&[("initial-cluster-state", "existing")]),
    Change::Options(&[("initial-cluster-state", "old")]),
    Change::Options(&[("discovery-token", "t")]),
    Change::Options(&[("auto-compaction-retention", "soon")]),
    Change::Options(&[("auto-compaction-retention", "5m")]),
    Change::Options(&[("auto-compaction-mode", "daily")]),
    Change::Options(&[("grpc-keepalive-interval", "10")]),
    Change::Options(&[("watch-progress-notify-interval", "-5s")]),
    Change::Options(&[("quota-backend-bytes", "8GB")]),
    Change::Options(&[("quota-backend-bytes", "-1")]),
    Change::Options(&[("max-request-bytes", "1.5MiB")]),
    Change::Options(&[("max-request-bytes", "4294967296")]),
    Change::Options(&[("max-concurrent-streams", "4294967296")]),
    Change::Options(&[("max-txn-ops", "0")]),
    Change::Options(&[("snapshot-count", "0")]),
    Change::Options(&[("max-wals", "-1")]),
    Change::Options(&[("max-learners", "0")]),
    Change::Options(&[("corrupt-check-time", "1d")]),
    Change::Options(&[("log-level", "verbose")]),
    Change::Options(&[("log-format", "yaml")]),
    Change::Options(&[("enable-log-rotation", "true")]),
    Change::Options(&[("metrics", "all")]),
    Change::Options(&[("cors", "example.com")]),
    Change::Options(&[("cipher-suites", "NONE")]),
    Change::Options(&[("auth-token", "nonsense")]),
    Change::Options(&[("auth-token", "jwt,sign-method=RS256,priv-key={}/none")]),
    Change::Options(&[("log-outputs", "{}/log")]),
    Change::Options(&[("log-outputs", "{}/none/log")]),
    Change::Options(&[("data-dir", "{}/a.crt/data")]),
    Change::Options(&[("data-dir", "{}/new/data")]),
    Change::Options(&[("wal-dir", "{}/wal")]),
    Change::Options(&[("wal-dir", "{}/a.crt/wal")]),
    Change::Options(&[("heartbeat-interval", "0")]),
    Change::Options(&[("election-timeout", "soon")]),
    Change::Options(&[("election-timeout", "700")]),
    Change::Options(&[("feature-gates", "None=true")]),
    Change::Options(&[("listen-metrics-urls", "http://192.0.2.1:7")]),
    Change::Options(&[("listen-client-http-urls", "unix://{}/socket")]),
    Change::Options(&[("bcrypt-cost", "99")]),
    Change::Options(&[("no-such-flag", "1")]),
];

/// The flags of a configuration, and the sockets of other processes.
fn configuration(seed: u64, directory: &Path) -> (Vec<String>, Vec<TcpListener>) {
    let mut random = StdRng::seed_from_u64(seed);
    // Each change alone, then pairs.
    let changes: Vec<_> = match CHANGES.get(seed as usize) {
        Some(change) => vec![change],
        None => CHANGES.sample(&mut random, 2).collect(),
    };
    let has = |wanted: fn(&Change) -> bool| changes.iter().any(|change| wanted(change));
    let scheme = |is_tls| if is_tls { "https" } else { "http" };
    let (client_port, peer_port) = (free_port(), free_port());
    let peer_port = if has(|change| matches!(change, Change::SharedPort)) {
        client_port
    } else {
        peer_port
    };
    let client_scheme = scheme(has(|change| matches!(change, Change::ClientTls)));
    let peer_scheme = scheme(has(|change| matches!(change, Change::PeerTls)));
    let client = format!("{client_scheme}://127.0.0.1:{client_port}");
    let peer = format!("{peer_scheme}://127.0.0.1:{peer_port}");
    let place = directory.display().to_string();
    let mut cluster = format!("m={peer}");
    let mut taken = Vec::new();
    let mut options: BTreeMap<&str, String> = [
        ("name", "m".to_owned()),
        ("data-dir", format!("{place}/data")),
        ("listen-client-urls", client.clone()),
        ("advertise-client-urls", client),
        ("listen-peer-urls", peer.clone()),
        ("initial-advertise-peer-urls", peer.clone()),
    ]
    .into();
    for change in changes {
        match change {
            Change::Options(given) => {
                options.extend(
                    given
                        .iter()
                        .map(|(name, value)| (*name, value.replace("{}", &place))),
                );
            }
            Change::TakenPort => {
                taken.push(TcpListener::bind(("127.0.0.1", client_port)).expect("port"));
            }
            Change::TakenPeerPort => {
                taken.push(TcpListener::bind(("127.0.0.1", peer_port)).expect("port"));
            }
            Change::OthersData => {
                fs::create_dir_all(directory.join("data/member/snap")).expect("directory");
                fs::write(directory.join("data/member/snap/db"), [0; 4096]).expect("database");
            }
            Change::SharedUrl => cluster = format!("{cluster},n={peer}"),
            Change::SecondMember => {
                cluster = format!("{cluster},n=http://127.0.0.1:{}", free_port());
            }
            Change::ClientTls | Change::PeerTls | Change::SharedPort => {}
        }
    }
    options.entry("initial-cluster").or_insert(cluster);
    let flags = options
        .iter()
        .map(|(name, value)| format!("--{name}={value}"));
    (flags.collect(), taken)
}

/// Certificates and keys, good ones and others.
fn write_certificates(directory: &Path) {
    let write = |name: &str, text: &str| fs::write(directory.join(name), text).expect("file");
    for name in ["a", "b"] {
        let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).expect("name");
        let key = KeyPair::generate().expect("key");
        let certificate = params.self_signed(&key).expect("certificate");
        write(&format!("{name}.crt"), &certificate.pem());
        write(&format!("{name}.key"), &key.serialize_pem());
    }
    let [a, b] = ["a.crt", "b.crt"].map(|name| {
        let text = fs::read_to_string(directory.join(name)).expect("file");
        text.trim_end().to_owned()
    });
    write("joined.crt", &format!("{a}{b}"));
    write("half.crt", &a[..a.len() / 2]);
    let encrypted = include_str!("../../crates/platform/src/tls/testdata/encrypted.pem");
    write("encrypted.key", encrypted);
    // Root can read it nevertheless, and then both have to accept it.
    fs::copy(directory.join("a.key"), directory.join("secret.key")).expect("file");
    let mode = fs::Permissions::from_mode(0o000);
    fs::set_permissions(directory.join("secret.key"), mode).expect("mode");
}

fn etcd() -> Command {
    let mut etcd = Command::new(env!("CARGO_BIN_EXE_etcd"));
    etcd.env_clear()
        .envs(etcd_harness::SYSTEM_CAS)
        .stdin(Stdio::null());
    etcd
}

/// Starts a member. Returns what it reports to the service manager before it ends; `None` if it
/// starts.
fn rejection(flags: &[String], directory: &Path) -> Option<String> {
    let manager = UnixDatagram::bind(directory.join("notify")).expect("socket");
    manager.set_nonblocking(true).expect("socket");
    let (out, log) = (directory.join("out"), directory.join("log"));
    let file = File::create(&out).expect("file");
    let mut member = etcd()
        .args(flags)
        .env("NOTIFY_SOCKET", directory.join("notify"))
        .stdout(file.try_clone().expect("file"))
        .stderr(file)
        .spawn()
        .expect("etcd");
    let deadline = Instant::now() + START_MAX;
    let has_started = loop {
        let lines = [&out, &log].map(|path| fs::read_to_string(path).unwrap_or_default());
        if lines.iter().any(|lines| lines.contains(STARTED)) {
            break true;
        }
        if member.try_wait().expect("wait").is_some() {
            break false;
        }
        assert!(Instant::now() < deadline, "{flags:?}: {lines:?}");
        std::thread::sleep(Duration::from_millis(10));
    };
    let _ = member.kill();
    member.wait().expect("wait");
    let mut status = String::new();
    let mut bytes = [0; 8192];
    while let Ok(length) = manager.recv(&mut bytes) {
        let text = String::from_utf8_lossy(&bytes[..length]).into_owned();
        if let Some((_, text)) = text.split_once("STATUS=") {
            status = text.to_owned();
        }
    }
    (!has_started).then_some(status)
}

#[test]
fn a_start_asks_for_more_time_before_it_touches_the_disk() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let (socket, file) = (directory.path().join("notify"), directory.path().join("a"));
    let manager = UnixDatagram::bind(&socket).expect("socket");
    manager.set_nonblocking(true).expect("socket");
    // The first access to the data directory fails, and ends the process.
    fs::write(&file, "").expect("file");
    let mut member = etcd();
    member.arg("--data-dir").arg(file.join("data"));
    let output = member.env("NOTIFY_SOCKET", socket).output().expect("etcd");
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains("cannot access data directory"), "{log}");
    let mut bytes = [0; 8192];
    let length = manager.recv(&mut bytes).expect("a notification");
    let first = String::from_utf8_lossy(&bytes[..length]);
    assert!(first.starts_with("EXTEND_TIMEOUT_USEC="), "{first}");
}

fn names(directory: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).expect("directory") {
        let path = entry.expect("entry").path();
        names.push(path.display().to_string());
        if path.is_dir() {
            names.extend(self::names(&path));
        }
    }
    names.sort();
    names
}

/// Returns a difference between check and start.
fn difference(seed: u64) -> Option<String> {
    let directory = tempfile::tempdir().expect("directory");
    let directory = directory.path();
    write_certificates(directory);
    let (flags, _taken) = configuration(seed, directory);
    let before = names(directory);
    let checked = etcd()
        .args(["config", "check", "--write-out=json", "--"])
        .args(&flags)
        .output()
        .expect("etcd config check");
    let text = String::from_utf8_lossy(&checked.stdout);
    let text = format!(
        "seed {seed}: {flags:?}\n{text}{}",
        String::from_utf8_lossy(&checked.stderr)
    );
    if names(directory) != before {
        return Some(format!("{text}\nleft behind: {:?}", names(directory)));
    }
    let report: serde_json::Value = serde_json::from_slice(&checked.stdout).expect(&text);
    let problems = report["problems"].as_array().expect("problems").iter();
    let errors = problems.filter(|problem| problem["level"] == "error");
    let errors: Vec<_> = errors
        .filter_map(|problem| problem["text"].as_str())
        .collect();
    let is_same = |status: &str, error: &str| match status.split_once("; the journal has") {
        Some((shortened, _)) => error.starts_with(shortened.trim_end_matches('…')),
        None => status.contains(error),
    };
    match rejection(&flags, directory) {
        None if errors.is_empty() && checked.status.success() => None,
        Some(status) if errors.iter().any(|error| is_same(&status, error)) => None,
        started => Some(format!("{text}\nthe start: {started:?}")),
    }
}

#[test]
fn config_check_finds_the_errors_that_fail_a_start() {
    let next = AtomicU64::new(0);
    let differences = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS)
            .map(|_| {
                scope.spawn(|| {
                    let seeds = std::iter::from_fn(|| {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        (seed < CONFIGURATIONS).then_some(seed)
                    });
                    seeds.filter_map(difference).collect::<Vec<_>>()
                })
            })
            .collect();
        let found = threads
            .into_iter()
            .map(|thread| thread.join().expect("thread"));
        found.flatten().collect::<Vec<_>>()
    });
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

#[test]
fn the_last_log_line_reports_a_failed_start() {
    let directory = tempfile::tempdir().expect("directory");
    let taken = TcpListener::bind("127.0.0.1:0").expect("port");
    let url = format!("http://{}", taken.local_addr().expect("address"));
    let peer_url = format!("http://127.0.0.1:{}", free_port());
    let output = etcd()
        .arg(format!("--data-dir={}", directory.path().display()))
        .args(["listen-client-urls", "advertise-client-urls"].map(|flag| format!("--{flag}={url}")))
        .args(
            ["listen-peer-urls", "initial-advertise-peer-urls"]
                .map(|flag| format!("--{flag}={peer_url}")),
        )
        .arg(format!("--initial-cluster=default={peer_url}"))
        .output()
        .expect("etcd");
    let log = String::from_utf8_lossy(&output.stderr);
    let last: serde_json::Value =
        serde_json::from_str(log.lines().last().expect("line")).expect(&log);
    assert_eq!(last["level"], "fatal");
    assert_eq!(last["msg"], "the server cannot start");
    let error = last["error"].as_str().expect("error");
    assert!(error.contains("address already in use"), "{error}");
}

#[test]
fn etcdctl_prints_no_password_from_its_environment() {
    let endpoint = format!("--endpoints=127.0.0.1:{}", free_port());
    let output = Command::new(env!("CARGO_BIN_EXE_etcdctl"))
        .args([&endpoint, "--command-timeout=100ms", "--debug", "get", "k"])
        .env_clear()
        .env("ETCDCTL_USERNAME", "root:hunter2")
        .env("ETCDCTL_USER", "root:hunter2")
        .env("ETCDCTL_PASSWORD", "hunter2")
        .output()
        .expect("etcdctl");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        text.contains("ETCDCTL_USERNAME") && text.contains("ETCDCTL_USER=root:***"),
        "{text}"
    );
    assert!(!text.contains("hunter2"), "{text}");
}
