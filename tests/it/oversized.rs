//! The tools refuse oversized input quickly, and read large input with little memory.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use etcd_base::pb::etcdserverpb::{PutRequest, kv_client::KvClient};
use etcd_harness::{Member, Process, Running, input, isolated_command, until};
use flate2::{Compression, write::GzEncoder};
use nix::sys::signal::Signal;
use tempfile::TempDir;

use crate::archive::files;

/// Ten times what an unoptimized program needs.
const TIME_MAX: Duration = Duration::from_secs(30);
const MEBIBYTES_MAX: u64 = 64;

/// Runs programs under the caps, and collects their faults.
struct Trial {
    directory: TempDir,
    faults: Vec<String>,
}

impl Trial {
    fn new() -> Self {
        Self {
            directory: TempDir::new().unwrap(),
            faults: Vec::new(),
        }
    }

    fn expect(&mut self, line: &str, expected: &str) {
        self.expect_with(line, Stdio::null(), MEBIBYTES_MAX, expected);
    }

    /// The program must end by itself, and print what is `expected`.
    fn expect_with(&mut self, line: &str, stdin: Stdio, mebibytes_max: u64, expected: &str) {
        let mut words = line.split(' ').peekable();
        let variable = words.next_if(|word| word.contains('='));
        let program = Path::new(env!("CARGO_BIN_EXE_etcd")).with_file_name(words.next().unwrap());
        let path = self.directory.path().join("output");
        let output = File::create(&path).unwrap();
        let mut command = isolated_command(&program, self.directory.path());
        command.envs(variable.and_then(|it| it.split_once('=')));
        command.args(words).stdin(stdin);
        command.stdout(output.try_clone().unwrap()).stderr(output);
        let (mut child, began) = (Running(command.spawn().unwrap()), Instant::now());
        let process = procfs::process::Process::new(child.0.id() as i32).unwrap();
        let fault = loop {
            // Without the program's own pages. A limit of the address space would count what the
            // allocator only reserves.
            let kibibytes = process.status().ok().and_then(|it| it.rssanon);
            if kibibytes > Some(mebibytes_max << 10) {
                break "needs too much memory".to_owned();
            } else if began.elapsed() > TIME_MAX {
                break "needs too much time".to_owned();
            } else if let Some(status) = child.0.try_wait().unwrap() {
                let text = String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned();
                if status.code().is_some() && text.contains(expected) {
                    return;
                }
                break format!("ends with {status}: {text:.500}");
            }
            std::thread::sleep(Duration::from_millis(1));
        };
        self.faults.push(format!("{line} {fault}"));
    }

    #[track_caller]
    fn finish(self) {
        assert!(self.faults.is_empty(), "{}", self.faults.join("\n"));
    }
}

#[test]
fn oversized_files_are_refused() {
    let mut trial = Trial::new();
    let list = |item: &str, count| format!("[{}]", vec![item; count].join(","));
    let aliased = |value: &str, count| format!("a: &a {value}\nb: {}", list("*a", count));
    let keys = |count| String::from_iter((0..count).map(|number| format!("k{number}: 1,")));
    let (expanded, accepted) = ("with its aliases expanded", "a member would start");
    for (name, text, expected) in [
        ("lists", aliased(&list("1", 10_000), 10_000), expanded),
        ("texts", aliased(&"x".repeat(500_000), 5000), expanded),
        ("deep", "[".repeat(500_000), "exceeded max depth"),
        ("long", "#".repeat(2 << 20), "the file has more than"),
        (
            "paths",
            format!("? {}\n: {{{}}}", "k".repeat(500_000), keys(4000)),
            accepted,
        ),
        (
            "merged",
            format!("a: &a {{{}}}\n<<: *a", keys(2000)),
            accepted,
        ),
        ("repeated", "name: a\n".repeat(4000), accepted),
    ] {
        fs::write(trial.directory.path().join(name), text).unwrap();
        trial.expect(&format!("etcd config check --config-file={name}"), expected);
    }
    trial.expect("etcd --config-file=lists", expanded);

    let zeros = File::create(trial.directory.path().join("zeros")).unwrap();
    zeros.set_len(1 << 30).unwrap();
    let too_large = "MiB or more: check the path";
    for (line, expected) in [
        ("etcd --config-file=zeros", too_large),
        (
            "etcd config check --listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1 --cert-file=zeros --key-file=zeros",
            too_large,
        ),
        (
            "etcdctl get k --endpoints=https://127.0.0.1:1 --cacert=zeros",
            too_large,
        ),
        ("etcdctl import zeros", "nothing was written"),
        ("etcdctl get k --from=zeros", "Error"),
        ("etcdutl snapshot status zeros", "Error"),
        ("etcdutl snapshot restore zeros", "Error"),
        ("etcdutl backup verify zeros", "Error"),
        ("etcdutl backup verify zeros --identity=zeros", "Error"),
        ("etcdutl hashkv zeros", "database"),
    ] {
        trial.expect(line, expected);
    }
    trial.expect_with(
        "etcd --config-file=/dev/zero",
        Stdio::null(),
        300,
        too_large,
    );
    trial.finish();
}

#[test]
fn endless_input_is_refused() {
    let (member, mut trial) = (Member::start(&[]), Trial::new());
    let etcdctl = format!("etcdctl --endpoints={}", member.endpoint);
    let too_large = "standard input is too large";
    for (line, expected) in [
        ("put k", too_large),
        ("txn", too_large),
        ("watch -i", too_large),
        ("import -", "nothing was written"),
        ("user add u --interactive=false", "is longer than"),
        ("get k --user=u", "is longer than"),
    ] {
        let zeros = File::open("/dev/zero").unwrap().into();
        trial.expect_with(&format!("{etcdctl} {line}"), zeros, MEBIBYTES_MAX, expected);
    }
    let lines = format!(
        "\n{}",
        format!("put k {}\n", "v".repeat(10_000)).repeat(1000)
    );
    let line = format!("{etcdctl} txn");
    trial.expect_with(&line, input(lines.as_bytes()), MEBIBYTES_MAX, too_large);
    // The flag raises the limit, so that the member decides.
    let line = format!("{etcdctl} put k --max-request-bytes=10000000");
    trial.expect_with(
        &line,
        input(&vec![0; 9_000_000]),
        MEBIBYTES_MAX,
        "received message larger",
    );
    trial.expect_with(
        &format!("ETCDCTL_MAX_REQUEST_BYTES=10000000 {etcdctl} put k"),
        input(&vec![0; 9_000_000]),
        MEBIBYTES_MAX,
        "received message larger",
    );
    trial.finish();
}

#[test]
fn a_log_file_is_refused_before_it_is_unpacked() {
    let (member, mut trial) = (Member::start(&[]), Trial::new());
    let archive = trial.directory.path().join("archive");
    let mut command = member.etcdctl();
    command.args(["snapshot", "archive"]).arg(&archive);
    command.env("ETCD_BACKUP_ALLOW_UNENCRYPTED", "true");
    let mut archiver = Process::spawn(&mut command);
    until("a snapshot", || !files(&archive, ".db").is_empty());
    member.ctl_ok(&["put", "k", "v"]);
    // It sends what it has before it ends.
    archiver.signal(Signal::SIGTERM);
    archiver.wait();
    // A field of 2 GiB, and no message at all.
    for (start, expected) in [
        (&b"\x22\x80\x80\x80\x80\x08"[..], "unpacks to more than"),
        (b"", "is not a log file"),
    ] {
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(start).unwrap();
        packed
            .write_all(&vec![0; 2 * MEBIBYTES_MAX as usize * (1 << 20)])
            .unwrap();
        let packed = packed.finish().unwrap();
        for path in files(&archive, ".log.gz") {
            fs::remove_file(&path).unwrap();
            // The name ends with the size.
            let (start, _) = path.to_str().unwrap().rsplit_once('-').unwrap();
            fs::write(format!("{start}-{}b.log.gz", packed.len()), &packed).unwrap();
        }
        trial.expect("etcdutl log --from archive --key k", expected);
    }
    trial.finish();
}

#[tokio::test]
async fn a_large_wal_is_not_held_in_memory() {
    let (mut member, mut trial) = (Member::start(&["--snapshot-count=10"]), Trial::new());
    let mut client = KvClient::connect(format!("http://{}", member.endpoint))
        .await
        .unwrap();
    for _ in 0..MEBIBYTES_MAX * 5 / 2 {
        let put = PutRequest {
            key: "k".into(),
            value: vec![0; 1 << 20].into(),
            ..PutRequest::default()
        };
        client.put(put).await.unwrap();
    }
    drop(client);
    member.kill();
    let data_dir = format!("--data-dir={}", member.data_dir().display());
    // As in upstream's data, which has no database of this server.
    fs::remove_file(member.data_dir().join("member/snap/db")).unwrap();
    trial.expect(&format!("etcd config check {data_dir}"), "a member would");
    // Without its first file, the log is not replayed, which would fill caches of a fixed size.
    let first = "member/wal/0000000000000000-0000000000000000.wal";
    fs::remove_file(member.data_dir().join(first)).unwrap();
    trial.expect(&format!("etcdutl log {data_dir} --key=k"), "put, k\n");
    trial.finish();
}
