//! The programs `etcd-backup` and `etcd-backup-setup`, as the units and cron jobs call them. What
//! needs systemd or a second user is tested in the lab.

use std::fs::{self, File, Permissions};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, SystemTime};

use bytes::{BufMut, Bytes};
use etcd_base::pb::etcdserverpb::SnapshotResponse;
use etcd_harness::{Capture, Member, Running, isolated_command, until, wait_for};
use jiff::Timestamp;
use prost::Message;

use crate::skip::skip;

/// Fails at once, where an unreachable member would take ten seconds.
const DOWN: [(&str, &str); 1] = [("ETCDCTL_CACERT", "/missing.crt")];

type Variables<'a> = [(&'a str, &'a str)];

/// A host with the directories of `etcd-backup.service`, and a retention of one hour.
struct BackupHost {
    root: tempfile::TempDir,
    endpoints: String,
}

impl BackupHost {
    fn new(endpoints: &str) -> Self {
        let host = Self {
            root: tempfile::tempdir().unwrap(),
            endpoints: endpoints.to_owned(),
        };
        for directory in ["private", "run", "bin", "etc/etcd/pki/cluster"] {
            fs::create_dir_all(host.path(directory)).unwrap();
        }
        // As systemd does for a dynamic user.
        symlink("private", host.path("state")).unwrap();
        symlink(env!("CARGO_BIN_EXE_etcdutl"), host.path("bin/etcdutl")).unwrap();
        for name in ["etcd-backup", "etcd-backup-setup"] {
            let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging");
            symlink(script.join(name), host.path("bin").join(name)).unwrap();
        }
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    fn write(&self, name: &str, contents: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), contents).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn mode(&self, name: &str) -> u32 {
        self.path(name).metadata().unwrap().mode() & 0o777
    }

    /// A shell command in the environment of the unit.
    fn command(&self, line: &str, variables: &Variables<'_>) -> Command {
        let mut command = isolated_command("/bin/sh".as_ref(), self.root.path());
        command
            .args(["-c", line])
            .env("PATH", self.text("bin") + ":/usr/bin:/bin")
            .env("ETCDUTL_COMMAND", env!("CARGO_BIN_EXE_etcdutl"))
            .env("ETCDCTL_ENDPOINTS", &self.endpoints)
            .env("STATE_DIRECTORY", self.path("state"))
            .env("RUNTIME_DIRECTORY", self.path("run"))
            .env("ETCD_BACKUP_TIMER_STAMP", self.path("stamp"))
            .env("ETCD_BACKUP_KEEP_HOURLY", "1")
            .env("ETCD_BACKUP_KEEP_DAILY", "0")
            .env("ETCD_BACKUP_KEEP_WEEKLY", "0")
            .envs(variables.iter().copied());
        command
    }

    /// Returns the output of a command that must end with this status.
    #[track_caller]
    fn expect(&self, status: i32, line: &str, variables: &Variables<'_>) -> String {
        let output = self.command(line, variables).output().unwrap();
        let text = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
        assert_eq!(output.status.code(), Some(status), "{line}: {text}");
        text
    }

    /// Both steps of a unit.
    #[track_caller]
    fn serve(&self, status: i32, flag: &str, variables: &Variables<'_>) -> String {
        let line = format!("etcd-backup-setup prepare && exec etcd-backup {flag}");
        self.expect(status, &line, variables)
    }

    fn elapse_timer(&self) {
        let stamp = File::create(self.path("stamp")).unwrap();
        stamp.set_modified(SystemTime::now()).unwrap();
    }

    /// Makes the next run one of the timer.
    fn enable_timer(&self) {
        self.write("state/.timer", "an earlier hour");
        self.elapse_timer();
    }

    fn add_old_snapshots(&self) {
        for hour in 1..=8 {
            self.write(&format!("state/etcd-20200101T0{hour}0000Z-rev1.db"), "old");
        }
    }

    fn snapshots(&self) -> Vec<String> {
        let entries = self.path("state").read_dir().unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names = Vec::from_iter(names.filter(|name| name.starts_with("etcd-")));
        names.sort();
        names
    }

    /// The number of all snapshots, and of the kept ones among them.
    fn counts(&self) -> [usize; 2] {
        let names = self.snapshots();
        let kept = names.iter().filter(|name| name.ends_with("-kept.db"));
        [names.len(), kept.count()]
    }

    /// Gives the latest snapshot a higher revision than the next one will have.
    fn raise_revision(&self) {
        let latest = self.snapshots().pop().unwrap();
        let raised = format!("{}-rev9999999.db", latest.split_once("-rev").unwrap().0);
        let state = self.path("state");
        fs::rename(state.join(latest), state.join(raised)).unwrap();
    }

    /// The files of the archive in `archive`.
    fn archived(&self) -> String {
        self.expect(0, "find archive -type f; :", &[])
    }
}

/// A server that sends this snapshot, and implements no other call. Returns its endpoint, and the
/// methods that it is asked for.
fn snapshot_server(snapshot: Vec<u8>) -> (String, mpsc::Receiver<String>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let message = SnapshotResponse {
        blob: snapshot.into(),
        ..SnapshotResponse::default()
    };
    let mut frame = vec![0];
    frame.put_u32(message.encoded_len() as u32);
    message.encode(&mut frame).unwrap();
    let frame = Bytes::from(frame);
    let (called, calls) = mpsc::channel();
    std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(async {
            listener.set_nonblocking(true).unwrap();
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve_snapshot(socket, frame.clone(), called.clone()));
            }
        });
    });
    (endpoint, calls)
}

async fn serve_snapshot(
    socket: tokio::net::TcpStream,
    frame: Bytes,
    called: mpsc::Sender<String>,
) -> Result<(), h2::Error> {
    let mut connection = h2::server::handshake(socket).await?;
    while let Some(call) = connection.accept().await {
        let (request, mut respond) = call?;
        let method = request.uri().path().rsplit('/').next().unwrap();
        let _ = called.send(method.to_owned());
        let head = ::http::Response::builder().header("content-type", "application/grpc");
        if method == "Snapshot" {
            let mut body = respond.send_response(head.body(()).unwrap(), false)?;
            body.send_data(frame.clone(), false)?;
            let status = ("grpc-status".parse().unwrap(), 0.into());
            body.send_trailers(::http::HeaderMap::from_iter([status]))?;
        } else {
            respond.send_response(head.header("grpc-status", 12).body(()).unwrap(), true)?;
        }
    }
    Ok(())
}

/// A snapshot with a valid checksum. `is_intact`: its pages are valid, too.
fn snapshot(is_intact: bool) -> Vec<u8> {
    let packed = include_bytes!("../../crates/storage/src/bbolt/testdata/snapshot.db.gz");
    let mut snapshot = Vec::new();
    let mut unpacked = flate2::read::GzDecoder::new(&packed[..]);
    unpacked.read_to_end(&mut snapshot).unwrap();
    if !is_intact {
        snapshot.truncate(8192);
        let mut sha256sum = Command::new("sha256sum");
        let sum = sha256sum.stdin(etcd_harness::input(&snapshot)).output();
        snapshot.extend(hex::decode(&sum.unwrap().stdout[..64]).unwrap());
    }
    snapshot
}

#[test]
fn a_cron_job_deletes_only_after_a_good_snapshot() {
    let (endpoint, _) = snapshot_server(snapshot(true));
    let (damaging, _) = snapshot_server(snapshot(false));
    let host = BackupHost::new(&endpoint);
    let job = "etcd-backup state";
    host.add_old_snapshots();
    for (name, value, message) in [
        (DOWN[0].0, DOWN[0].1, "cannot save a snapshot"),
        ("ETCDCTL_ENDPOINTS", &*damaging, "snapshot is damaged"),
        ("ETCDCTL_ENDPOINTS", ",", "no available endpoints"),
        ("ETCD_BACKUP_KEEP_HOURLY", "many", "a whole number"),
        ("ETCD_BACKUP_KEEP_HOURLY", "0", "nothing would be kept"),
        ("ETCD_BACKUP_COMPRESS", "zstd", "must be true or false"),
    ] {
        let said = host.expect(1, job, &[(name, value)]);
        assert!(said.contains(message), "{said}");
        assert_eq!(host.counts(), [8, 0]);
    }
    // A directory that is named takes the place of the archive.
    let archive = ("ETCD_BACKUP_TO", &*host.text("archive"));
    host.expect(0, job, &[archive, ("ETCD_BACKUP_KEEP_HOURLY", "3")]);
    assert_eq!(host.counts(), [3, 0]);
    assert!(!host.path("archive").exists());
    host.raise_revision();
    host.expect(3, job, &[]);
    assert_eq!(host.counts(), [4, 1]);
}

#[test]
fn only_runs_of_the_timer_rotate_snapshots() {
    let (endpoint, _) = snapshot_server(snapshot(true));
    let host = BackupHost::new(&endpoint);
    host.add_old_snapshots();
    let run = |has_elapsed: bool, status| {
        if has_elapsed {
            host.elapse_timer();
        }
        host.serve(status, "", &[]);
        host.counts()
    };
    assert_eq!(run(false, 0), [9, 1], "a start without the timer");
    assert_eq!(run(true, 0), [10, 2], "enabling the timer also touches it");
    assert_eq!(run(true, 0), [3, 2], "the timer's run rotates");
    assert_eq!(run(false, 0), [4, 3], "a start by hand after a mistake");
    assert_eq!(run(true, 0), [4, 3], "the timer replaces only its own");
    host.raise_revision();
    assert_eq!(run(true, 3), [5, 4], "the revision has gone back");
    assert_eq!(run(true, 0), [5, 4], "the higher one stays");

    // The previous release reads this file after a rollback.
    let time: Timestamp = "2026-06-01T00:00:00.012Z".parse().unwrap();
    let stamp = File::create(host.path("stamp")).unwrap();
    stamp.set_modified(time.try_into().unwrap()).unwrap();
    host.serve(0, "", &[("TZ", "EST5")]);
    let seen = "2026-05-31 19:00:00.012000000 -0500\n";
    assert_eq!(host.read("state/.timer"), seen);

    host.elapse_timer();
    // The second one falls into the second of the first.
    host.serve(0, "--now", &[]);
    host.serve(0, "--now", &[]);
    host.serve(1, "--now", &DOWN);
    assert_eq!(host.counts(), [7, 6]);
    assert_eq!(host.read("state/.timer"), seen, "--now hid the timer's run");
}

#[test]
fn only_verified_snapshots_of_the_timer_are_reported() {
    let (endpoint, calls) = snapshot_server(snapshot(true));
    let (damaging, damaging_calls) = snapshot_server(snapshot(false));
    let is_reported = |calls: &mpsc::Receiver<String>| calls.try_iter().any(|it| it == "Report");
    let host = BackupHost::new(&endpoint);
    host.serve(0, "", &[]);
    assert!(!is_reported(&calls));
    host.enable_timer();
    host.serve(1, "", &[("ETCDCTL_ENDPOINTS", &damaging)]);
    assert!(!is_reported(&damaging_calls));
    host.enable_timer();
    let said = host.serve(0, "", &[]);
    assert!(is_reported(&calls));
    assert!(said.contains("note: the snapshot is saved"), "{said}");
}

#[test]
fn the_first_member_that_responds_gives_the_snapshot() {
    let member = Member::start(&[]);
    let down = format!("127.0.0.1:{}", etcd_harness::free_port());
    let host = BackupHost::new(&format!("{down},,{}", member.endpoint));
    let impatient = ("ETCDCTL_COMMAND_TIMEOUT", "5s");
    host.enable_timer();
    // The units of 0.7.0 set that variable.
    let said = host.serve(0, "", &[impatient, ("ETCDCTL_COMMAND", "/missing")]);
    assert!(!said.contains("note:"), "{said}");
    assert!(!said.contains("unrecognized"), "{said}");
    assert!(!member.ctl("doctor").text().contains("[backup-none]"));

    member.ctl_ok(&["role", "add", "etcd-backup:require-encryption"]);
    let said = host.serve(1, "", &[impatient, ("ETCDCTL_ENDPOINT", "misspelled")]);
    assert!(said.contains("requires encrypted backups"), "{said}");
    assert!(said.contains("unrecognized"), "{said}");
    assert_eq!(host.counts(), [1, 0]);
}

/// Writes a new archive key and a recovery key to a file. Returns whether that was possible.
fn generate_key(host: &BackupHost, name: &str) -> bool {
    let line = format!(
        r##"age-keygen -o {name} && echo "# recovery key: $(age-keygen | age-keygen -y)" >>{name}"##
    );
    let is_generated = host.command(&line, &[]).capture().is_success;
    if !is_generated {
        skip("encrypted snapshots", "apt-get install age");
    }
    is_generated
}

#[test]
fn a_snapshot_waits_for_its_encryption_outside_of_the_state_directory() {
    let (endpoint, _calls) = snapshot_server(snapshot(true));
    let host = BackupHost::new(&endpoint);
    if !generate_key(&host, "key") {
        return;
    }
    fs::create_dir(host.path("cache")).unwrap();
    let (key, cache) = (host.text("key"), host.text("cache"));
    let variables = [
        ("ETCD_BACKUP_IDENTITY_FILE", &*key),
        ("CACHE_DIRECTORY", &*cache),
    ];
    let said = host.expect(0, "unset TMPDIR; etcd-backup", &variables);
    let created = said
        .lines()
        .find(|it| it.contains("created temporary db file"));
    assert!(created.is_some_and(|it| it.contains(&cache)), "{said}");
    assert!(host.snapshots()[0].ends_with(".db.age"));
    assert_eq!(host.expect(0, "find cache -name '*.db*'", &[]), "");
}

#[test]
fn a_snapshot_shows_that_encryption_is_required_when_the_roles_cannot_be_listed() {
    let member = Member::start(&[]);
    member.ctl_ok(&["role", "add", "etcd-backup:require-encryption"]);
    let directory = tempfile::tempdir().unwrap();
    let saved = directory.path().join("saved.db");
    member.ctl_ok(&["snapshot", "save", saved.to_str().unwrap()]);
    let (endpoint, _calls) = snapshot_server(fs::read(saved).unwrap());
    let host = BackupHost::new(&endpoint);
    let said = host.expect(1, "etcd-backup", &[]);
    assert!(said.contains("requires encrypted backups"), "{said}");
    assert!(!said.contains(".unverified.db"), "{said}");
    assert_eq!(host.counts(), [0, 0]);

    // A host with the cluster's key does not continue its unencrypted series.
    if !generate_key(&host, &format!("run/{}", etcd_pki::names::ARCHIVE_KEY)) {
        return;
    }
    host.write("state/etcd-20200101T010000Z-rev1.db", "old");
    let said = host.expect(1, "etcd-backup", &[]);
    assert!(
        said.contains("move the unencrypted snapshots away"),
        "{said}"
    );
    assert!(host.snapshots()[1].ends_with(".db.age"));
}

#[test]
fn an_archive_takes_the_place_of_the_snapshots() {
    let member = Member::start(&[]);
    let host = BackupHost::new(&member.endpoint);
    let archive = host.text("archive");
    let variables = [
        ("ETCD_BACKUP_TO", &*archive),
        ("ETCD_BACKUP_COMPRESS", "true"),
        ("ETCD_BACKUP_KEEP_DAILY", "3"),
    ];
    let mut archiver = host.command("exec etcd-backup", &variables);
    let archiver = Running(archiver.stderr(Stdio::null()).spawn().unwrap());
    let snapshot = wait_for("a snapshot", || {
        let files = host.archived();
        Some(files.lines().find(|it| it.ends_with(".db"))?.to_owned())
    });
    assert!(etcd_archive::is_compressed(&host.path(&snapshot)));
    // By this name, the scripts of the packages know that they must restart it.
    let name = fs::read_to_string(format!("/proc/{}/comm", archiver.0.id()));
    assert_eq!(name.unwrap(), "etcdctl\n");
    let retention = etcd_archive::Retention {
        hours: 1,
        days: 3,
        weeks: 0,
        window_hours: 0,
    };
    until("the retention is recorded", || {
        let shown = host
            .command("etcdutl backup retention", &variables)
            .capture();
        shown.stdout.contains(&retention.to_string())
    });

    host.serve(0, "--now", &variables);
    assert!(host.archived().contains("-kept.db") && host.path("state/once").is_dir());
    host.serve(1, "--now", &[variables[0], DOWN[0]]);
    assert_eq!(host.counts(), [0, 0]);
    assert!(archiver.terminate().success());

    host.serve(0, "--verify", &variables);
    assert!(host.read("state/.verification").contains(r#""error":null"#));
    let said = host.expect(128, "etcdutl backup verify /other", &variables);
    assert!(said.contains("with --from"), "{said}");
}

#[test]
fn the_service_connects_as_the_member_is_configured() {
    let host = BackupHost::new("");
    let connection = |listened: &str, advertised: &str, variables: &Variables<'_>| {
        let settings = format!(
            "ETCD_LISTEN_CLIENT_URLS={listened}\nETCD_ADVERTISE_CLIENT_URLS={advertised}\n\
             ETCD_CERT_FILE=/server.crt\nETCD_KEY_FILE=\"/server key\nLD_PRELOAD=/a\"\nETCD_TRUSTED_CA_FILE=/ca.crt\n"
        );
        host.write("etc/etcd/config/etcd.conf", &settings);
        assert_eq!(host.expect(0, "etcd-backup-setup prepare", variables), "");
        let lines = host.read("run/connection").replace(&host.text(""), "/");
        lines.replace("ETCDCTL_", "").replace('\n', ";")
    };
    let both = "http://0.0.0.0:2379,https://0.0.0.0:2479";
    assert_eq!(connection(both, "https://n1:2479", &[]), "");
    assert_eq!(
        connection("http://10.0.0.1:2379", "http://n1:2379", &[]),
        "ENDPOINTS=http://n1:2379;"
    );
    let with_tls = |variables| connection("https://0.0.0.0:2379", "https://n1:2379", variables);
    assert_eq!(
        with_tls(&[]),
        r"ENDPOINTS=https://n1:2379;CACERT=/ca.crt;CERT=/server.crt;KEY=/server key\nLD_PRELOAD=/a;"
    );
    assert_eq!(with_tls(&[("ETCDCTL_CACERT", "/mine")]), "");
    host.write("etc/etcd/pki/client.crt", "");
    host.write("etc/etcd/pki/client.key", "");
    assert_eq!(
        with_tls(&[]),
        "ENDPOINTS=https://n1:2379;CACERT=/ca.crt;CERT=/etc/etcd/pki/client.crt;KEY=/etc/etcd/pki/client.key;"
    );

    host.write("etc/etcd/pki/cluster/etcdctl.env", "ETCDCTL_CERT=/admin\n");
    assert_eq!(
        connection(both, "https://n1:2479", &[]),
        "ENDPOINTS=http://127.0.0.1:2379;"
    );
    let ca = host.text("etc/etcd/pki/cluster/client-ca.crt");
    let settings = format!("ETCD_TRUSTED_CA_FILE={ca}\n");
    host.write("etc/etcd/config/etcd.conf", &settings);
    host.expect(0, "etcd-backup-setup prepare", &[]);
    assert_eq!(host.read("run/connection"), "ETCDCTL_CERT=/admin\n");

    let (endpoint, _) = snapshot_server(snapshot(true));
    host.write("run/connection", &format!("ETCDCTL_ENDPOINTS={endpoint}\n"));
    host.expect(0, "etcd-backup", &[]);
}

#[test]
fn the_service_gets_its_directory_and_private_copies_of_keys() {
    let host = BackupHost::new("unused:1");
    let prepare = "umask 077; etcd-backup-setup prepare";
    host.write("etc/etcd/backup.conf", "#\nexport ETCDCTL_KEY=/a\n");
    host.write("key", "secret");
    fs::set_permissions(host.path("key"), Permissions::from_mode(0o644)).unwrap();
    host.write("victim", "mine");
    let copy = "run/GOOGLE_SERVICE_ACCOUNT";
    symlink(host.path("victim"), host.path(copy)).unwrap();
    let key = ("GOOGLE_SERVICE_ACCOUNT", &*host.text("key"));
    let archive = ("ETCD_BACKUP_TO", &*host.text("new/archive"));
    let said = host.expect(0, prepare, &[key, archive]);
    assert!(said.contains("line 2 of"), "{said}");
    assert!(said.contains(&format!("able to read {}", key.1)), "{said}");
    assert_eq!([host.read(copy), host.read("victim")], ["secret", "mine"]);
    let modes = [copy, "new", "new/archive"].map(|name| host.mode(name));
    assert_eq!(modes, [0o600, 0o755, 0o700]);
    let modified = |name| host.path(name).metadata().unwrap().modified().unwrap();
    assert_eq!(modified(copy), modified("key"));

    // The key is unusable, so the store's client names it before it connects to anything.
    let bucket = ("ETCD_BACKUP_TO", "gs://bucket");
    let said = host.serve(1, "", &[key, bucket]);
    assert!(said.contains("Error: "), "{said}");
    host.write(copy, "{}");
    let of_copy = host.expect(1, "etcd-backup", &[key, bucket]);
    assert!(!said.ends_with(&of_copy), "the copy is not read: {of_copy}");

    let relative = ("ETCD_BACKUP_TO", "file:///srv/backup");
    host.expect(0, prepare, &[(key.0, "/absent"), relative]);
    assert!(!host.path(copy).exists() && !host.path("file:").exists());
    let said = host.expect(1, prepare, &[("RUNTIME_DIRECTORY", "")]);
    assert!(said.contains("RuntimeDirectory="), "{said}");
}

#[test]
fn verifications_take_turns() {
    let host = BackupHost::new("unused:1");
    let archive = [("ETCD_BACKUP_TO", &*host.text("missing"))];
    let after = |status, result| {
        let result = [("SERVICE_RESULT", result)];
        host.expect(status, "etcd-backup-setup verified", &result)
    };
    host.expect(0, "etcd-backup-setup verifies", &archive);
    host.expect(1, "etcd-backup-setup verifies", &[]);
    host.expect(1, "etcd-backup --verify", &archive);
    assert_eq!(host.mode("state/.verify.lock"), 0o755);
    fs::remove_file(host.path("state/.verification")).unwrap();

    // As a manual verification that is running.
    let lock = File::open(host.path("state/.verify.lock")).unwrap();
    lock.lock().unwrap();
    host.write("state/.verify/db", "");
    let mut second = host.command("exec etcd-backup --verify", &archive);
    let mut second = Running(second.stderr(Stdio::null()).spawn().unwrap());
    until("the second verification waits", || {
        let locks = fs::read_to_string("/proc/locks").unwrap();
        locks.contains(&format!("-> FLOCK  ADVISORY  WRITE {} ", second.0.id()))
    });
    let snapshots = File::open(host.path("state")).unwrap();
    snapshots.try_lock().expect("snapshots are not blocked");
    after(0, "success");
    assert!(host.path("state/.verify/db").exists());
    lock.unlock().unwrap();
    second.0.wait().unwrap();
    assert!(!host.path("state/.verify").exists());
    assert!(host.read("state/.verification").contains(r#""error":""#));

    // The script of 0.7.0 takes the lock itself.
    let script = "exec 9<state/.verify.lock; flock 9; timeout 60 etcd-backup --verify";
    host.expect(1, script, &archive);

    fs::remove_file(host.path("state/.verification")).unwrap();
    host.write("state/.verify/db", "");
    after(0, "oom-kill");
    assert!(!host.path("state/.verify").exists());
    fs::remove_file(host.path("state/.verification")).expect("a result");
    host.write("state/.verify", "no directory");
    after(1, "timeout");
    assert!(host.path("state/.verification").exists());
}

#[test]
fn the_journal_gets_a_failure_once_with_its_priority() {
    let host = BackupHost::new("unused:1");
    host.write("stream", "");
    let stream = host.path("stream").metadata().unwrap();
    let stream = format!("{}:{}", stream.dev(), stream.ino());
    let variables = [DOWN[0], ("JOURNAL_STREAM", &stream)];
    host.expect(1, "etcd-backup 2>stream", &variables);
    let logged = host.read("stream");
    let failure = "<3>etcd-backup: cannot save a snapshot";
    assert_eq!(logged.matches(failure).count(), 1, "{logged}");
    // A redirection takes the messages away from the journal.
    let said = host.expect(1, "etcd-backup", &variables);
    assert!(said.contains("/missing.crt") && !said.contains("<3>"));
}

#[test]
fn an_archiver_sends_its_warnings_to_the_socket_of_the_journal() {
    let host = BackupHost::new("127.0.0.1:1");
    let mut mount = host.command("unshare -rm mount --bind run /run", &[]);
    if !mount.capture().is_success {
        return skip(
            "the journal entries of backups",
            "run as root, or allow unprivileged user namespaces",
        );
    }
    fs::create_dir_all(host.path("run/systemd/journal")).unwrap();
    let journal = UnixDatagram::bind(host.path("run/systemd/journal/socket")).unwrap();
    let timeout = Some(Duration::from_secs(60));
    journal.set_read_timeout(timeout).unwrap();
    host.write("stream", "");
    let stream = host.path("stream").metadata().unwrap();
    let stream = format!("{}:{}", stream.dev(), stream.ino());
    let archive = host.text("archive");
    let variables = [("JOURNAL_STREAM", &*stream), ("ETCD_BACKUP_TO", &archive)];
    let line = "exec unshare -rm sh -c 'mount --bind run /run && exec etcd-backup' 2>stream";
    let mut archiver = host.command(line, &variables).spawn().unwrap();
    let mut buffer = [0; 8192];
    // The library first tests the socket with an empty datagram.
    let received = journal.recv(&mut buffer).and(journal.recv(&mut buffer));
    archiver.kill().unwrap();
    archiver.wait().unwrap();
    let entry = String::from_utf8_lossy(&buffer[..received.unwrap()]);
    // The binary form of a field: its name, its length and its value.
    let priority = "PRIORITY\n\x01\0\0\0\0\0\0\x004\n";
    assert!(entry.contains(priority), "{entry:?}");
    assert!(entry.contains("trying again"), "{entry:?}");
    assert_eq!(host.read("stream"), "");
}

#[test]
fn a_cron_job_needs_no_usable_home_directory() {
    let (endpoint, _calls) = snapshot_server(snapshot(true));
    let said = BackupHost::new(&endpoint).expect(0, "etcd-backup state", &[("HOME", "/dev/null")]);
    assert!(said.contains("set XDG_STATE_HOME"), "{said}");
}

#[test]
fn no_snapshot_is_saved_in_place_of_a_directory_that_has_vanished() {
    let (endpoint, _calls) = snapshot_server(snapshot(true));
    for line in ["etcd-backup", "etcd-backup --now", "etcd-backup state/"] {
        let host = BackupHost::new(&endpoint);
        host.expect(0, line, &[]);
        // A job may move all files away.
        host.expect(0, "mv private shipped; mkdir private", &[]);
        host.expect(0, line, &[]);
        // As after a run with a share mounted there.
        host.expect(
            0,
            "rm state/etcd-*; printf %s $(realpath private) | tee .local/state/etcd-backup/*",
            &[],
        );
        let said = host.expect(1, line, &[]);
        assert!(said.contains("have vanished"), "{said}");
        assert_eq!(host.counts()[0], 0);
        let remedy = said
            .split_once("run ")
            .unwrap()
            .1
            .split_once(" and ")
            .unwrap()
            .0;
        host.expect(0, remedy, &[]);
        host.expect(0, line, &[]);
    }
}
