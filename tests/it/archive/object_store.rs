//! Archives in a real object store: the program that the variable `MINIO` names, which
//! `packaging/deps minio` installs.

use std::net::TcpStream;

use etcd_harness::free_port;

use super::*;
use crate::skip::skip;

const KEY: &str = "archiver";
const SECRET: &str = "correct-horse-battery";

/// A server with Amazon's interface, killed on drop.
struct ObjectStore {
    _process: Running,
    endpoint: String,
}

impl ObjectStore {
    /// Buckets are directories below `data`.
    fn start(program: &str, data: &Path) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let process = Command::new(program)
            .args(["server", "--quiet", "--address", &address])
            .arg(format!("--console-address=127.0.0.1:{}", free_port()))
            .arg(data)
            .env_clear()
            .env("MINIO_ROOT_USER", KEY)
            .env("MINIO_ROOT_PASSWORD", SECRET)
            .env("MINIO_UPDATE", "off")
            .env("MINIO_BROWSER", "off")
            .env("HOME", data)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("minio");
        let this = Self {
            _process: Running(process),
            endpoint: format!("http://{address}"),
        };
        until("an object store", || TcpStream::connect(&address).is_ok());
        this
    }

    fn variables<'a>(&'a self, secret: &'a str) -> [(&'a str, &'a str); 3] {
        [
            ("AWS_ENDPOINT_URL", &self.endpoint),
            ("AWS_ACCESS_KEY_ID", KEY),
            ("AWS_SECRET_ACCESS_KEY", secret),
        ]
    }
}

/// Until a program has installed its handler, the signal kills it.
fn catches_sigterm(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
    let caught = status.lines().find_map(|it| it.strip_prefix("SigCgt:\t"));
    let caught = u64::from_str_radix(caught.expect("mask"), 16).expect("mask");
    caught & (1 << (libc::SIGTERM - 1)) != 0
}

#[test]
fn a_bucket_behaves_like_a_directory() {
    let program = std::env::var("MINIO").unwrap_or_default();
    if !Path::new(&program).exists() {
        skip(
            "archives in an object store",
            "install micromamba and run `make test`, or set MINIO to the path of a minio server",
        );
        return;
    }
    let directory = tempfile::tempdir().expect("temporary directory");
    let data = directory.path().join("data");
    fs::create_dir_all(data.join("bucket")).expect("bucket");
    let scratch = directory.path().join("scratch");
    fs::create_dir(&scratch).expect("directory");
    let store = ObjectStore::start(&program, &data);
    let variables = store.variables(SECRET);
    let member = Member::start(&[]);
    let file = directory.path().join("value");
    let put = |key: &str, value: &str| {
        fs::write(&file, value).expect("write");
        let input = fs::File::open(&file).expect("value");
        member
            .etcdctl()
            .args(["put", key])
            .stdin(input)
            .capture()
            .expect_success();
    };
    // In a long run, the snapshot has more than one part. `providers.rs` uploads parts to a mock.
    let large = "x".repeat(if crate::is_long_run() {
        1_000_000
    } else {
        1_000
    });
    (0..17).for_each(|number| put(&format!("large{number}"), &large));

    let place = "s3://bucket/some/where";
    let endpoints = [member.endpoint.clone()];
    let log = || fs::read_to_string(scratch.join("log")).unwrap_or_default();
    let from = format!("--from={place}");
    let changes = || etcdutl(&variables, &["log", &from, "--key=k"]).unwrap_or_default();
    let unasked = || {
        let mut once = command(env!("CARGO_BIN_EXE_etcdctl"), &variables);
        once.args([
            "snapshot",
            "archive",
            place,
            "--once",
            "--endpoints",
            &member.endpoint,
        ]);
        once.capture().into_result()
    };
    let refused = unasked().expect_err("plaintext");
    assert!(refused.contains("--allow-unencrypted"), "{refused}");
    let running = archiver(&variables, &endpoints, place, &scratch);
    until("a snapshot", || log().contains("saved "));
    stop(running);
    for (count, value) in [(1, "before"), (2, "after")] {
        put("k", value);
        // Each resumes where the one before stopped, and saves what has arrived before it ends.
        until("the change", || {
            let running = archiver(&variables, &endpoints, place, &scratch);
            until("a handler", || catches_sigterm(running.id()));
            std::thread::sleep(Duration::from_millis(500));
            stop(running);
            changes().lines().count() == count
        });
    }

    for (flags, expected) in [(&[][..], "after"), (&["--revision=19"], "before")] {
        let restored = restored(&variables, &from, flags).expect("restored");
        assert_eq!((restored.len(), restored["k"].as_str()), (18, expected));
        assert_eq!(restored["large7"], large);
    }
    unasked().expect("an existing archive continues");
    let verified = etcdutl(&variables, &["backup", "verify", &from]).expect("verified");
    assert!(verified.contains("restored revision 20"), "{verified}");

    let list = |variables: &[(&str, &str)], from| {
        let rejected = etcdutl(variables, &["backup", "list", from]).expect_err("refused");
        assert!(
            !rejected.contains(SECRET) && !rejected.contains("mistyped"),
            "{rejected}"
        );
        rejected
    };
    let rejected = list(&store.variables("mistyped"), &from);
    assert!(rejected.contains("SignatureDoesNotMatch"), "{rejected}");
    let rejected = list(&variables, "--from=s3://other/place");
    assert!(rejected.contains("there is no such bucket"), "{rejected}");
    // The metadata service is not queried by default.
    let rejected = list(&variables[..1], &from);
    assert!(
        rejected.contains("there are no credentials: set AWS_"),
        "{rejected}"
    );
    assert!(!log().contains(SECRET), "{}", log());
}
