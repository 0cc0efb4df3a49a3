//! The archiver reads the WAL of an upstream member.
//!
//! `UPSTREAM_ETCDS` has the paths of upstream's servers, oldest first and separated by spaces, each
//! with its `etcdutl` beside it. Without it, this server stands in for them behind a proxy that
//! hides its extensions.

#[cfg(feature = "diff")]
mod real;

use std::convert::Infallible;
use std::io::Write as _;
use std::net::TcpStream;

use etcd_harness::free_port;
use http_body_util::{BodyExt, Empty};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::*;

fn upstream_programs() -> Vec<PathBuf> {
    let paths = std::env::var("UPSTREAM_ETCDS").unwrap_or_default();
    paths.split_whitespace().map(PathBuf::from).collect()
}

/// Runs a test with each program at the same time.
fn with_each(programs: Vec<PathBuf>, test: impl Fn(&Path) + Sync) {
    assert!(
        !programs.is_empty(),
        "UPSTREAM_ETCDS lacks a suitable version"
    );
    std::thread::scope(|scope| {
        for program in &programs {
            let thread = std::thread::Builder::new().name(program.display().to_string());
            thread.spawn_scoped(scope, || test(program)).unwrap();
        }
    });
}

fn with_each_server(test: impl Fn(&Path) + Sync) {
    let mut programs = upstream_programs();
    programs.extend(
        programs
            .is_empty()
            .then(|| PathBuf::from(env!("CARGO_BIN_EXE_etcd"))),
    );
    with_each(programs, test);
}

/// Forwards each connection to a member, except for the calls that upstream etcd lacks. Calls of
/// the method `stalled` get no response.
fn hide_extensions(runtime: &Runtime, member: String, stalled: Option<&'static str>) -> String {
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"));
    let listener = listener.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let forward = async |client, member: String, stalled: Option<&'static str>| {
        let socket = TokioIo::new(tokio::net::TcpStream::connect(member).await.ok()?);
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), socket);
        let (sender, connection) = handshake.await.ok()?;
        let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
            let mut sender = sender.clone();
            async move {
                if stalled.is_some_and(|it| request.uri().path().ends_with(it)) {
                    std::future::pending::<()>().await;
                }
                if request.uri().path().starts_with("/etcdserverpb.") {
                    let response = sender.send_request(request).await;
                    return response.map(|it| it.map(BodyExt::boxed));
                }
                // As over TLS, the status follows the headers.
                let unimplemented = [("grpc-status".parse().unwrap(), 12.into())];
                let trailers = std::future::ready(Some(Ok(unimplemented.into_iter().collect())));
                let body = Empty::new().map_err(|never| match never {});
                let response = http::Response::builder().header("content-type", "application/grpc");
                Ok(response.body(body.with_trailers(trailers).boxed()).unwrap())
            }
        });
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::select! {
            _ = connection => {}
            _ = server.serve_connection(TokioIo::new(client), service) => {}
        }
        None::<Infallible>
    };
    runtime.spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, member.clone(), stalled));
        }
    });
    address
}

/// An archiver beside one member.
struct Beside {
    process: Option<Running>,
    state: TempDir,
    location: PathBuf,
    endpoint: String,
    wal_dir: PathBuf,
    metrics_port: u16,
    _proxy: Runtime,
}

impl Beside {
    fn new(member: &Member, location: &Path) -> Self {
        let proxy = Runtime::new().unwrap();
        let mut endpoint = member.endpoint.clone();
        if upstream_programs().is_empty() {
            endpoint = hide_extensions(&proxy, endpoint, None);
        }
        Self {
            process: None,
            state: tempfile::tempdir().unwrap(),
            location: location.to_owned(),
            endpoint,
            wal_dir: member.data_dir().join("member/wal"),
            metrics_port: free_port(),
            _proxy: proxy,
        }
    }

    /// Returns once the location has a snapshot.
    fn archiving(member: &Member, location: &Path) -> Self {
        let mut this = Self::new(member, location);
        this.start();
        this.until("a snapshot", || !files(location, ".db").is_empty());
        this
    }

    fn start(&mut self) {
        let metrics = format!("127.0.0.1:{}", self.metrics_port);
        let variables = [
            ("ETCD_BACKUP_WAL_DIR", self.wal_dir.to_str().unwrap()),
            ("ETCD_BACKUP_METRICS", &metrics),
        ];
        let (endpoints, to) = ([self.endpoint.clone()], self.location.to_str().unwrap());
        let child = archiver(&variables, &endpoints, to, self.state.path());
        self.process = Some(Running(child));
    }

    /// It first archives all that is committed.
    fn stop(&mut self) {
        assert!(self.process.take().unwrap().terminate().success());
    }

    fn log(&self) -> String {
        fs::read_to_string(self.state.path().join("log")).unwrap()
    }

    #[track_caller]
    fn until(&self, what: &str, holds: impl FnMut() -> bool) {
        let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| until(what, holds)));
        assert!(waited.is_ok(), "no {what}:\n{}", self.log());
    }

    #[track_caller]
    fn wait_for_line(&self, text: &str) {
        self.until(text, || self.log().contains(text));
    }

    #[track_caller]
    fn wait_for_snapshots(&self, count: usize) {
        self.until("further snapshot", || {
            files(&self.location, ".db").len() >= count
        });
    }

    fn metric(&self, name: &str) -> Option<f64> {
        let mut socket = TcpStream::connect(("127.0.0.1", self.metrics_port)).ok()?;
        socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
        let (mut page, series) = (String::new(), format!("etcd_backup_{name}{{"));
        socket.read_to_string(&mut page).ok()?;
        let line = page.lines().find(|line| line.starts_with(&series))?;
        line.rsplit(' ').next()?.parse().ok()
    }

    #[track_caller]
    fn wait_for_failure(&self, is_failing: bool) {
        self.until("such metric", || {
            self.metric("failing_archivers") == Some(f64::from(is_failing))
                && self
                    .metric("snapshot_age_seconds")
                    .is_some_and(f64::is_finite)
        });
    }

    fn flag(&self) -> String {
        format!("--from={}", self.location.display())
    }

    fn restore(&self, arguments: &[&str]) -> Result<State, String> {
        restored(&[], &self.flag(), arguments)
    }

    fn verify(&self) -> Result<String, String> {
        etcdutl(&[], &["backup", "verify", &self.flag()])
    }

    fn timelines(&self) -> usize {
        let mut files = files(&self.location, ".log.gz");
        files.dedup_by(|a, b| a.parent() == b.parent());
        files.len()
    }
}

fn status(member: &Member) -> Value {
    let printed = member.ctl_ok(&["endpoint", "status", "-w", "json"]);
    serde_json::from_str::<Value>(&printed).unwrap()[0]["Status"].take()
}

fn revision(member: &Member) -> i64 {
    status(member)["header"]["revision"].as_i64().unwrap()
}

fn keys(member: &Member) -> State {
    let printed = member.ctl_ok(&["get", "", "--prefix"]);
    let lines: Vec<_> = printed.lines().map(str::to_owned).collect();
    lines
        .chunks(2)
        .map(|it| (it[0].clone(), it[1].clone()))
        .collect()
}

/// Puts a value under one key, from 16 clients.
fn fill(member: &Member, puts: usize, bytes: usize) {
    Runtime::new().unwrap().block_on(async {
        let kv = KvClient::connect(format!("http://{}", member.endpoint));
        let kv = kv.await.unwrap();
        let writers = (0..16).map(async |_| {
            for _ in 0..puts.div_ceil(16) {
                let put = pb::PutRequest {
                    key: "filler".into(),
                    value: vec![b'x'; bytes].into(),
                    ..pb::PutRequest::default()
                };
                kv.clone().put(put).await.unwrap();
            }
        });
        futures_util::future::join_all(writers).await;
    });
}

#[test]
fn a_mixed_load_is_verified_and_restored_in_every_form() {
    with_each_server(|etcd| {
        let members = Member::start_cluster(&[etcd; 3], &[]);
        let (member, directory) = (&members[0], tempfile::tempdir().unwrap());
        let path = |name: &str| directory.path().join(name).display().to_string();
        let mut archiver = Beside::archiving(member, path("archive").as_ref());
        let (runtime, stopped) = (Runtime::new().unwrap(), Arc::new(AtomicBool::default()));
        let endpoints = vec![members[1].endpoint.clone()];
        let writer = runtime.spawn(write(endpoints, stopped.clone(), Arc::default()));
        for round in 0..3 {
            for ttl in ["2", "600"] {
                let lease = member.ctl_ok(&["lease", "grant", ttl]);
                let flag = format!("--lease={}", lease.split(' ').nth(1).unwrap());
                // The shorter one may have expired.
                member.ctl(&format!("put leased-{ttl}-{round} x {flag}"));
            }
            member.ctl_ok(&["user", "add", &format!("user{round}:password")]);
            member.ctl_ok(&["compact", &(revision(member) - 1).to_string()]);
            fill(member, 200, 1000);
            archiver.process.as_ref().unwrap().signal(Signal::SIGHUP);
            archiver.wait_for_snapshots(round + 2);
            let verified = archiver.verify().unwrap();
            assert!(verified.contains("the upstream member's revisions compared, all equal"));
        }
        stopped.store(true, Ordering::Relaxed);
        let changes = runtime.block_on(writer).unwrap();
        until("expiry", || {
            !keys(member).keys().any(|key| key.starts_with("leased-2"))
        });

        // The commit index of this put stays in the member's buffer.
        member.ctl_ok(&["put", "last", "put"]);
        let (expected, index) = (keys(member), status(member)["raftIndex"].take());
        let segments = || {
            Vec::from_iter(
                files(&member.data_dir().join("member"), ".wal")
                    .iter()
                    .map(fs::read)
                    .map(Result::unwrap),
            )
        };
        let before = segments();
        archiver.until("last put", || {
            archiver.restore(&[]).as_ref() == Ok(&expected)
        });
        archiver.stop();
        assert_eq!(status(member)["raftIndex"], index);
        assert!(upstream_programs().is_empty() || segments() == before);
        archiver.start();
        archiver.wait_for_failure(false);
        archiver.stop();
        assert_eq!(archiver.timelines(), 1);
        // An archiver without keys asks once for the role that requires encryption.
        let last = status(member)["raftIndex"].as_u64().unwrap();
        assert!(last <= index.as_u64().unwrap() + 1);

        // A deletion may have left no key to restore.
        let has_keys = |at: &usize| !model(&changes[..=*at]).is_empty();
        let middle = (0..changes.len() / 2).rfind(has_keys).unwrap();
        let target = format!("--revision={}", changes[middle].revision);
        let mut earlier = archiver.restore(&[&target]).unwrap();
        earlier.retain(|key, _| key.starts_with('k'));
        assert_eq!(earlier, model(&changes[..=middle]));

        member.ctl_ok(&["del", "k", "--prefix"]);
        member.ctl_ok(&["restore", "--prefix=k", &archiver.flag(), &target, "--yes"]);
        assert!(
            earlier
                .iter()
                .all(|(key, value)| keys(member)[key] == *value)
        );

        let (from, file) = (archiver.flag(), path("snapshot.db"));
        etcdutl(&[], &["snapshot", "save", &file, &from]).unwrap();
        let mut of_file = Command::new(etcd.with_file_name("etcdutl"));
        of_file.args(["snapshot", "restore", &file, "--data-dir", &path("of-file")]);
        of_file.capture().expect_success();
        let (data_dir, bump) = (path("of-archive"), "--bump-revision=auto");
        let restore = [
            "snapshot",
            "restore",
            &from,
            "--format=go",
            bump,
            "--data-dir",
            &data_dir,
        ];
        etcdutl(&[], &restore).unwrap();
        for name in ["of-file", "of-archive"] {
            let mut restored = Member::on_data(etcd, "default", path(name).as_ref(), &[]);
            restored.wait_ready();
            assert_eq!(keys(&restored), expected, "{name}");
        }
    });
}

#[test]
fn only_the_directory_of_the_running_member_is_archived() {
    with_each_server(|etcd| {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let (snapshot, data) = (path("snapshot.db"), path("data"));
        let other = Member::start_binary(etcd, &[]);
        other.ctl_ok(&["put", "a", "1"]);
        other.ctl_ok(&["snapshot", "save", snapshot.to_str().unwrap()]);
        // Each restore has the same IDs.
        let restore = || {
            let mut command = Command::new(etcd.with_file_name("etcdutl"));
            command.args(["snapshot", "restore"]).arg(&snapshot);
            command
                .arg("--data-dir")
                .arg(&data)
                .capture()
                .expect_success();
        };
        restore();
        let mut member = Member::on_data(etcd, "default", &data, &[]);
        member.wait_ready();
        let mut archiver = Beside::archiving(&member, &path("archive"));
        let mut replace = |aside: &str, archiver: &Beside| {
            member.ctl_ok(&["put", "discarded", aside]);
            let expected = keys(&member);
            archiver.until("put", || archiver.restore(&[]).as_ref() == Ok(&expected));
            member.terminate();
            fs::rename(&data, path(aside)).unwrap();
            restore();
            member.restart();
            member.ctl_ok(&["put", "after", aside]);
            keys(&member)
        };
        let expected = replace("first", &archiver);
        archiver.wait_for_line("the cluster was restored, rolled back or replaced");
        archiver.until("new state", || {
            archiver.restore(&[]).as_ref() == Ok(&expected)
        });
        archiver.stop();

        member.ctl_ok(&["put", "only", "in a snapshot"]);
        archiver.wal_dir = path("first/member/wal");
        archiver.start();
        archiver.wait_for_line("no process has locked it");
        archiver.wait_for_failure(true);
        archiver.until("snapshot", || archiver.restore(&[]) == Ok(keys(&member)));
        archiver.verify().unwrap();

        let mut mistaken = Beside::new(&other, &path("other"));
        mistaken.wal_dir = data.join("member/wal");
        mistaken.start();
        mistaken.wait_for_line("it belongs to member");
        mistaken.wait_for_failure(true);
        assert_eq!(mistaken.restore(&[]), Ok(keys(&other)));
    });
}

#[test]
fn an_unencrypted_archiver_stops_while_the_cluster_requires_encryption() {
    with_each_server(|etcd| {
        let (member, directory) = (
            Member::start_binary(etcd, &[]),
            tempfile::tempdir().unwrap(),
        );
        let archiver = Beside::archiving(&member, &directory.path().join("first"));
        member.ctl_ok(&["role", "add", "etcd-backup:require-encryption"]);
        member.ctl_ok(&["put", "secret", "value"]);
        let mut later = Beside::new(&member, &directory.path().join("later"));
        later.start();
        for archiver in [&archiver, &later] {
            archiver.wait_for_line("this cluster requires encrypted backups");
        }
        archiver.wait_for_failure(true);
        assert_eq!(archiver.restore(&[]), Ok(State::new()));
        assert_eq!(files(&later.location, ".db"), Vec::<PathBuf>::new());
        member.ctl_ok(&["role", "delete", "etcd-backup:require-encryption"]);
        archiver.until("secret", || archiver.restore(&[]) == Ok(keys(&member)));
    });
}

#[test]
fn a_new_unencrypted_archiver_uploads_no_change_during_its_first_snapshot() {
    with_each_server(|etcd| {
        let member = Member::start_binary(etcd, &[]);
        let (directory, proxy) = (tempfile::tempdir().unwrap(), Runtime::new().unwrap());
        member.ctl_ok(&["role", "add", "etcd-backup:require-encryption"]);
        // The archiver begins near the end of the log.
        for _ in 0..5 {
            member.ctl_ok(&["put", "earlier", "value"]);
        }
        let mut archiver = Beside::new(&member, directory.path());
        archiver.endpoint = hide_extensions(&proxy, member.endpoint.clone(), Some("/Snapshot"));
        archiver.start();
        archiver.until("refusal", || {
            member.ctl_ok(&["put", "secret", "value"]);
            for path in files(directory.path(), ".log.gz") {
                let mut unpacked = flate2::read::MultiGzDecoder::new(fs::File::open(path).unwrap());
                let mut log = Vec::new();
                std::io::copy(&mut unpacked, &mut log).unwrap();
                assert!(!String::from_utf8_lossy(&log).contains("secret"));
            }
            archiver
                .log()
                .contains("this cluster requires encrypted backups")
        });
    });
}

#[test]
fn the_other_members_restore_the_same_entry_whatever_its_time() {
    with_each_server(|etcd| {
        let (member, directory) = (
            Member::start_binary(etcd, &[]),
            tempfile::tempdir().unwrap(),
        );
        let mut archiver = Beside::archiving(&member, &directory.path().join("archive"));
        member.ctl_ok(&["put", "a", "1"]);
        std::thread::sleep(Duration::from_secs(2));
        let at = format!("--at={}", jiff::Timestamp::now());
        std::thread::sleep(Duration::from_secs(2));
        archiver.stop();
        let data_dir = format!("--data-dir={}", directory.path().join("data").display());
        let cluster = "--initial-cluster=default=http://localhost:2380,b=http://localhost:2480";
        let restore = [
            "snapshot",
            "restore",
            &archiver.flag(),
            &at,
            &data_dir,
            cluster,
        ];
        let mut command = Command::new(env!("CARGO_BIN_EXE_etcdutl"));
        let printed = command.args(restore).output().unwrap();
        let printed = String::from_utf8([printed.stdout, printed.stderr].concat()).unwrap();
        assert!(
            printed.contains(" --index=") && !printed.contains(" --at="),
            "{printed}"
        );
        for expected in [" --format=go ", " --mark-compacted "] {
            assert!(printed.contains(expected), "{printed}");
        }
        assert_eq!(state(&directory.path().join("data"))["a"], "1");

        // On the member's host, a snapshot file gets that format too, and the steps for the layout.
        let (file, data) = (
            directory.path().join("file.db"),
            directory.path().join("second"),
        );
        let file = file.to_str().unwrap();
        let saved = etcdutl(&[], &["snapshot", "save", file, &archiver.flag()]).unwrap();
        assert!(saved.ends_with("Revision 2000000000\n"), "{saved}");
        let mut command = Command::new(env!("CARGO_BIN_EXE_etcdutl"));
        command.env("ETCD_BACKUP_WAL_DIR", "/fast/wal");
        let output = command
            .args(["snapshot", "restore", file, "--data-dir"])
            .arg(&data)
            .output();
        let printed = String::from_utf8(output.unwrap().stderr).unwrap();
        assert!(printed.contains("find /fast/wal/ "), "{printed}");
        assert_eq!(state(&data)["a"], "1");
    });
}
