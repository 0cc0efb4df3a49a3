//! Encrypted archives and snapshots, with the keys and the decryption of the `age` program, and
//! partial copies.

use super::*;
use crate::skip::skip;

const MARKER: &str = "a-value-that-must-stay-secret";

struct Fixture {
    member: Member,
    directory: tempfile::TempDir,
}

fn run(program: &str, variables: &Variables<'_>, arguments: &[&str]) -> Result<String, String> {
    Command::new(program)
        .args(arguments)
        .envs(variables.iter().copied())
        .capture()
        .into_result()
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let error = result.expect_err(expected);
    assert!(error.contains(expected), "{error}");
}

fn has_age() -> bool {
    let is_installed = Command::new("age").arg("--version").output().is_ok();
    if !is_installed {
        skip("encrypted backups", "apt-get install age");
    }
    is_installed
}

impl Fixture {
    fn new() -> Self {
        let this = Self {
            member: Member::start(&[]),
            directory: tempfile::tempdir().unwrap(),
        };
        fs::create_dir(this.path("state")).unwrap();
        this
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    /// Appends a key to a file, and returns its public key.
    fn add_key(&self, name: &str) -> String {
        let new = run("age-keygen", &[], &[]).unwrap();
        let old = fs::read_to_string(self.path(name)).unwrap_or_default();
        fs::write(self.path(name), old + &new).unwrap();
        new.split_whitespace()
            .find(|it| it.starts_with("age1"))
            .unwrap()
            .to_owned()
    }

    fn etcdctl(&self, variables: &Variables<'_>, arguments: &[&str]) -> Result<String, String> {
        let mut etcdctl = self.member.etcdctl();
        etcdctl.envs(variables.iter().copied());
        etcdctl.args(arguments).capture().into_result()
    }

    fn put(&self, key: &str) {
        self.etcdctl(&[], &["put", key, MARKER]).unwrap();
    }

    /// Returns once it has saved another snapshot.
    fn start_archiver(&self, variables: &Variables<'_>) -> Child {
        let (archive, state) = (self.path("archive"), PathBuf::from(self.path("state")));
        let saved = || {
            fs::read_to_string(state.join("log"))
                .unwrap_or_default()
                .matches("\nsaved ")
                .count()
        };
        let (before, endpoints) = (saved(), [self.member.endpoint.clone()]);
        let archiver = archiver(variables, &endpoints, &archive, &state);
        until("a snapshot", || saved() > before);
        archiver
    }

    /// The keys of the restored state.
    fn restore(&self, variables: &Variables<'_>, arguments: &[&str]) -> Result<String, String> {
        let state = restored(
            variables,
            &format!("--from={}", self.path("archive")),
            arguments,
        )?;
        Ok(state.into_keys().collect())
    }

    fn files(&self, ending: &str) -> Vec<PathBuf> {
        files(self.path("archive").as_ref(), ending)
    }

    fn doctor_warns(&self) -> bool {
        self.doctor_finds("backup-key-unverified")
    }

    fn doctor_finds(&self, code: &str) -> bool {
        let doctor = self.member.ctl("doctor -w json");
        doctor.stdout.contains(code)
    }

    /// Also searches the queue and the archiver's log.
    fn assert_no_plaintext(&self) {
        let places = [self.path("archive"), self.path("state")];
        let found = run(
            "sh",
            &[],
            &[
                "-c",
                "find \"$@\" -type f -exec zgrep -l -e $0 -e AGE-SECRET {} +; :",
                MARKER,
                &places[0],
                &places[1],
            ],
        );
        assert_eq!(found.unwrap(), "");
    }
}

#[test]
fn an_encrypted_archive_is_restored_with_any_key_of_its_period() {
    if !has_age() {
        return;
    }
    let it = Fixture::new();
    let (archive, identity) = (it.path("archive"), it.path("archive.key"));
    let from = format!("--from={archive}");
    let keys = |recipient| {
        [
            ("ETCD_BACKUP_IDENTITY_FILE", &*identity),
            ("ETCD_BACKUP_RECIPIENTS", recipient),
        ]
    };
    let [old, new] = ["old.key", "new.key"].map(|name| format!("--identity={}", it.path(name)));
    let [_, first, second] = ["archive.key", "old.key", "new.key"].map(|name| it.add_key(name));

    it.put("a");
    let archiver = it.start_archiver(&keys(&first));
    it.put("b");
    until("a warning about the recovery key", || it.doctor_warns());
    stop(archiver);
    it.add_key("archive.key");
    it.put("c");
    let archiver = it.start_archiver(&keys(&second));
    it.put("d");
    stop(archiver);
    it.assert_no_plaintext();

    assert_eq!(it.restore(&keys(""), &[]).unwrap(), "abcd");
    assert_eq!(it.restore(&[], &[&new]).unwrap(), "abcd");
    assert_eq!(it.restore(&[], &[&old, "--revision=3"]).unwrap(), "ab");
    for arguments in [
        &[][..],
        &[&*old],
        &[&old, "--accept-earlier"],
        &[&new, "--revision=3"],
    ] {
        assert_fails(it.restore(&[], arguments), "which is missing");
    }
    let listed = etcdutl(&[], &["backup", "list", &from]).unwrap();
    // A new key does not split the period, but a put that is slow to commit does.
    let periods = 1..=1 + listed.matches("by revision only").count();
    let found = listed.matches("every moment").count();
    assert!(periods.contains(&found), "{listed}");
    assert_eq!(listed.matches("with archive key").count(), 2, "{listed}");
    let changes = etcdutl(&keys(""), &["log", &from, "--key=", "--prefix"]).unwrap();
    assert_eq!(changes.lines().count(), 3, "{changes}");
    assert_eq!(
        etcdutl(&[], &["log", &from, &old, &new, "--key=", "--prefix"]).unwrap(),
        changes
    );
    let mut partial = Command::new(env!("CARGO_BIN_EXE_etcdutl"));
    let partial = partial
        .args(["log", &from, &new, "--key=d"])
        .output()
        .unwrap();
    assert!(!partial.status.success() && !partial.stdout.is_empty());
    it.etcdctl(&[], &["del", "b"]).unwrap();
    it.etcdctl(
        &[],
        &[
            "restore",
            &from,
            &old,
            "--prefix=b",
            "--revision=3",
            "--yes",
        ],
    )
    .unwrap();
    assert!(it.etcdctl(&[], &["get", "b"]).unwrap().contains(MARKER));

    // The archive key proves nothing about the recovery keys.
    let records = || fs::read_dir(&archive).unwrap().count() - 3;
    etcdutl(&keys(""), &["backup", "verify", &from]).unwrap();
    assert_eq!(records(), 0);
    etcdutl(&[], &["backup", "verify", &from, &new]).unwrap();
    assert_eq!(records(), 1);
    let endpoints = [it.member.endpoint.clone()];
    let archiver = super::archiver(
        &keys(&second),
        &endpoints,
        &archive,
        it.path("state").as_ref(),
    );
    until("the end of the warning", || !it.doctor_warns());
    stop(archiver);

    let snapshot = it.files(".db.age").pop().unwrap().display().to_string();
    run(
        "age",
        &[],
        &[
            "-d",
            "-i",
            &it.path("new.key"),
            "-o",
            &it.path("plain.db"),
            &snapshot,
        ],
    )
    .unwrap();
    assert_eq!(restored(&[], &it.path("plain.db"), &[]).unwrap().len(), 3);
    let state = restored(&[], &snapshot, &[&new, "--bump-revision=0"]);
    assert_eq!(state.unwrap().len(), 3);
    assert_fails(restored(&[], &snapshot, &[&old]), "which is missing");

    assert_fails(
        it.etcdctl(&[], &["snapshot", "archive", &archive, "--once"]),
        "has encrypted files",
    );
    assert_fails(
        it.etcdctl(&keys(""), &["snapshot", "archive", &archive]),
        "1 to 3 recovery keys",
    );
    assert_eq!(it.files(".db").len() + it.files(".log.gz").len(), 0);

    // A new location gets a new timeline, and with it a new digest key.
    let timeline = || it.files(".db.age")[0].parent().unwrap().to_owned();
    let before = timeline();
    fs::rename(&archive, it.path("old")).unwrap();
    fs::remove_dir_all(it.path("state/.locations")).unwrap();
    stop(it.start_archiver(&keys(&second)));
    assert_ne!(timeline(), before);
}

#[test]
fn an_unencrypted_archive_stays_unencrypted_and_needs_a_flag() {
    if !has_age() {
        return;
    }
    let it = Fixture::new();
    let (identity, recipient) = (it.path("archive.key"), it.add_key("recovery.key"));
    it.add_key("archive.key");
    let keys = [
        ("ETCD_BACKUP_IDENTITY_FILE", &*identity),
        ("ETCD_BACKUP_RECIPIENTS", &recipient),
    ];
    it.put("a");
    stop(it.start_archiver(&[]));
    let once = ["snapshot", "archive", &it.path("archive"), "--once"];
    assert_fails(it.etcdctl(&keys, &once), "has unencrypted files");
    assert_eq!(it.files(".age").len(), 0);
    assert_fails(it.restore(&keys, &[]), "--allow-unencrypted");
    assert_eq!(it.restore(&keys, &["--allow-unencrypted"]).unwrap(), "a");
}

#[test]
fn log_and_restore_find_the_archive_and_its_key_in_the_settings() {
    if !has_age() {
        return;
    }
    let it = Fixture::new();
    let (root, archive, identity) = (it.path(""), it.path("archive"), it.path("archive.key"));
    let [_, recipient] = ["archive.key", "recovery.key"].map(|name| it.add_key(name));
    let settings = [
        ("ETCD_BACKUP_TO", &*archive),
        ("ETCD_BACKUP_IDENTITY_FILE", &identity),
        ("ETCD_BACKUP_RECIPIENTS", &recipient),
    ];
    let archiver = it.start_archiver(&settings);
    it.put("a");
    it.put("b");
    until("the changes in the archive", || {
        it.restore(&settings, &["--revision=3"]).is_ok()
    });
    stop(archiver);

    let host = [("ETCDROOT", &*root)];
    let on_host = |line: &str| etcdutl(&host, &line.split(' ').collect::<Vec<_>>());
    assert_fails(on_host("log --key=a"), "has no ETCD_BACKUP_TO");
    assert_fails(
        restored(&host, "--revision=2", &[]),
        "has no ETCD_BACKUP_TO",
    );
    fs::create_dir_all(it.path("etc/etcd")).unwrap();
    let lines = settings.map(|(name, value)| format!("{name}={value}\n"));
    fs::write(it.path("etc/etcd/backup.conf"), lines.concat()).unwrap();
    assert_eq!(on_host("log --key=a").unwrap().lines().count(), 1);
    assert_eq!(restored(&host, "--revision=2", &[]).unwrap().len(), 1);

    // The command that is printed for another member finds them too.
    let data_dir = it.path("data");
    let cluster = "--initial-cluster=default=http://localhost:2380,b=http://localhost:2381";
    for source in ["--revision=2", &format!("--from={}", it.path("archive"))] {
        let first = format!("snapshot restore {source} --data-dir={data_dir} {cluster}");
        let printed = on_host(&first).unwrap().replace('\'', "");
        fs::remove_dir_all(&data_dir).unwrap();
        on_host(printed.split_once("etcdutl ").unwrap().1.trim()).unwrap();
        fs::remove_dir_all(&data_dir).unwrap();
    }

    // A shell variable that is not set does not select the archive.
    assert_fails(on_host("log --key=a --data-dir="), "specify either");
    assert_fails(
        restored(&host, "--name=default", &[]),
        "exactly one argument",
    );
    assert_fails(restored(&host, "--at=", &[]), "--at is empty");
    assert_fails(
        restored(&host, "", &["--revision=2"]),
        "requires an archive",
    );
}

#[test]
fn a_cron_job_reads_the_keys_in_the_settings() {
    if !has_age() {
        return;
    }
    let it = Fixture::new();
    let (root, directory, recipient) =
        (it.path(""), it.path("archive"), it.add_key("recovery.key"));
    it.add_key("archive.key");
    fs::create_dir_all(it.path("etc/etcd")).unwrap();
    fs::create_dir(&directory).unwrap();
    let settings = format!(
        "ETCD_BACKUP_IDENTITY_FILE={}\nETCD_BACKUP_RECIPIENTS={recipient}\nETCDCTL_ENDPOINTS={}\n",
        it.path("archive.key"),
        it.member.endpoint
    );
    fs::write(it.path("etc/etcd/backup.conf"), settings).unwrap();
    it.put("a");
    let job = ["backup", "run", &directory];
    let saved = etcdutl(&[("ETCDROOT", &root)], &job).unwrap();
    assert!(saved.contains(".db.age"), "{saved}");
    // The plaintext needs a place other than the destination.
    assert_fails(
        etcdutl(&[("ETCDROOT", &root), ("TMPDIR", "/dev/null")], &job),
        "/dev/null",
    );
}

#[test]
fn the_snapshots_only_mode_encrypts() {
    if !has_age() {
        return;
    }
    let it = Fixture::new();
    let (identity, recipient) = (it.path("archive.key"), it.add_key("recovery.key"));
    it.add_key("archive.key");
    let variables = [
        ("ETCDUTL_COMMAND", env!("CARGO_BIN_EXE_etcdutl")),
        ("ETCDCTL_ENDPOINTS", &it.member.endpoint),
        ("ETCD_BACKUP_IDENTITY_FILE", &identity),
        ("ETCD_BACKUP_RECIPIENTS", &recipient),
    ];
    let (script, directory) = (
        concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/etcd-backup"),
        it.path("archive"),
    );
    fs::create_dir(&directory).unwrap();
    let save = || {
        let saved = run(script, &variables, &[&directory]).unwrap();
        saved.split([' ', ':']).nth(1).unwrap().to_owned()
    };
    it.put("a");
    let first = save();
    assert!(it.doctor_warns());
    it.assert_no_plaintext();
    let recovery = format!("--identity={}", it.path("recovery.key"));
    assert_eq!(restored(&[], &first, &[&recovery]).unwrap()["a"], MARKER);
    assert_fails(
        etcdutl(&[], &["snapshot", "status", &first]),
        "which is missing",
    );
    etcdutl(&[], &["snapshot", "status", &first, &recovery]).unwrap();
    etcdutl(&[], &["backup", "verify", "--from", &first, &recovery]).unwrap();
    // Retention keeps the latest of each hour, day and week.
    let name = first.rsplit_once("Z-rev").unwrap().1;
    let [expired, kept] =
        ["00", "01"].map(|second| format!("{directory}/etcd-20200101T0000{second}Z-rev{name}"));
    for copy in [&expired, &kept] {
        fs::copy(&first, copy).unwrap();
    }
    std::thread::sleep(Duration::from_secs(1));
    save();
    assert!(!it.doctor_warns() && !Path::new(&expired).exists() && Path::new(&kept).exists());
    assert_fails(
        run(script, &variables[..2], &[&directory]),
        "no key is configured",
    );
}

#[test]
fn a_partial_copy_is_not_restored_as_the_latest_state() {
    let mut it = Fixture::new();
    let member = [("ETCDCTL_ENDPOINTS", &*it.member.endpoint)];
    it.put("a");
    let archiver = it.start_archiver(&[]);
    it.put("b");
    // It waits for the change that the archiver has yet to upload.
    assert_eq!(it.restore(&member, &[]).unwrap(), "ab");
    stop(archiver);
    let later = it.files(".log.gz").into_iter();
    let later: Vec<_> = later
        .filter(|it| it.to_string_lossy().contains("-rev3-"))
        .collect();
    for file in &later {
        fs::rename(file, file.with_extension("gz.part")).unwrap();
    }
    assert_fails(
        it.restore(&[], &[]),
        "is an incomplete copy of a later file",
    );
    assert_fails(
        etcdutl(&[], &["backup", "verify", "--from", &it.path("archive")]),
        "is an incomplete copy",
    );
    for file in &later {
        fs::remove_file(file.with_extension("gz.part")).unwrap();
    }
    assert_fails(it.restore(&member, &[]), "has revision 3");
    assert_eq!(it.restore(&member, &["--accept-earlier"]).unwrap(), "a");

    it.member.terminate();
    let from = format!("--from={}", it.path("archive"));
    let into = format!("--data-dir={}/restored", it.member.data_dir().display());
    let restore = ["snapshot", "restore", &from, &into];
    assert_fails(etcdutl(&[], &restore), "has revision 3");
}

#[test]
fn a_configured_host_verifies_its_archive_and_doctor_shows_a_failure() {
    if !has_age() {
        return;
    }
    let it = Fixture::new();
    let (identity, recipient) = (it.path("archive.key"), it.add_key("recovery.key"));
    let (archive, state) = (it.path("archive"), it.path("state"));
    it.add_key("archive.key");
    let settings = [
        ("ETCD_BACKUP_TO", &*archive),
        ("ETCD_BACKUP_IDENTITY_FILE", &identity),
        ("ETCD_BACKUP_RECIPIENTS", &recipient),
        ("STATE_DIRECTORY", &state),
    ];
    it.etcdctl(&[], &["role", "add", "etcd-backup:require-encryption"])
        .unwrap();
    assert_fails(
        it.etcdctl(&[], &["snapshot", "archive", &archive, "--once"]),
        "requires encrypted backups",
    );
    it.etcdctl(&[], &["snapshot", "save", &it.path("plain.db")])
        .unwrap();
    let scheduled = || etcdutl(&settings, &["backup", "run", "--verify"]);
    assert_fails(scheduled(), "the verification failed");
    let archiver = it.start_archiver(&settings);
    until("the failure in doctor", || {
        it.doctor_finds("backup-verification-failed")
    });
    stop(archiver);
    scheduled().unwrap();

    let root = it.path("");
    let host = [("ETCDROOT", &*root)];
    assert_fails(etcdutl(&host, &["backup", "list"]), "has no ETCD_BACKUP_TO");
    fs::create_dir_all(it.path("etc/etcd")).unwrap();
    let lines = settings.map(|(name, value)| format!("{name}={value}\n"));
    fs::write(it.path("etc/etcd/backup.conf"), lines.concat()).unwrap();
    etcdutl(&host, &["backup", "verify"]).unwrap();
    etcdutl(&host, &["backup", "verify", "--from", &archive]).unwrap();

    // The archiver of this host reports a verification by hand.
    fs::create_dir_all(it.path("var/lib/etcd-backup/queue")).unwrap();
    fs::write(it.path("var/lib/etcd-backup/queue/last-sent"), "").unwrap();
    let record = it.path("var/lib/etcd-backup/.verification");
    let has_failure = || {
        !fs::read_to_string(&record)
            .unwrap()
            .contains("\"error\":null")
    };
    etcdutl(&host, &["backup", "verify"]).unwrap();
    assert!(!has_failure());
    fs::write(&record, "").unwrap();
    etcdutl(&host, &["backup", "verify"]).unwrap();
    assert!(
        has_failure(),
        "the latest state says nothing of older files"
    );
    let result = etcdutl(&host, &["backup", "verify", "--all", "-w=json"]).unwrap();
    assert!(!has_failure());
    let result: serde_json::Value = serde_json::from_str(result.lines().next().unwrap()).unwrap();
    assert_eq!(result["problems"], serde_json::json!([]));
    assert!(result["files"]["snapshots"].as_u64() > Some(0), "{result}");

    // The settings are not those of another location.
    fs::rename(&archive, it.path("other")).unwrap();
    assert_fails(
        etcdutl(&host, &["backup", "verify", "--from", &it.path("other")]),
        "which is missing",
    );
}

#[test]
fn compressed_snapshots_are_read_like_others_with_and_without_encryption() {
    if !has_age() {
        return;
    }
    for ending in [".db", ".db.age"] {
        let it = Fixture::new();
        let (archive, identity) = (it.path("archive"), it.path("archive.key"));
        let [_, recipient] = ["archive.key", "recovery.key"].map(|name| it.add_key(name));
        let keys = [
            ("ETCD_BACKUP_IDENTITY_FILE", &*identity),
            ("ETCD_BACKUP_RECIPIENTS", &recipient),
        ];
        let keys = if ending == ".db" { &[][..] } else { &keys };
        let from = format!("--from={archive}");
        for (key, compress) in [("a", "--compress=false"), ("b", "--compress")] {
            it.put(key);
            let once = ["snapshot", "archive", &archive, "--once", compress];
            it.etcdctl(keys, &once).unwrap();
        }
        let [plain, compressed] = &it.files(ending)[..] else {
            panic!("{:?}", it.files(ending))
        };
        let mut content = fs::read(compressed).unwrap();
        assert!(4 * content.len() < fs::read(plain).unwrap().len());
        let file = compressed.to_str().unwrap();
        assert_eq!(restored(keys, file, &[]).unwrap().len(), 2);
        etcdutl(keys, &["snapshot", "status", file]).unwrap();
        etcdutl(keys, &["backup", "verify", "--from", file]).unwrap();
        etcdutl(keys, &["backup", "verify", &from]).unwrap();
        assert_eq!(it.restore(keys, &[]).unwrap(), "ab");
        it.etcdctl(&[], &["del", "b"]).unwrap();
        let undo = ["restore", "--snapshot", file, "--prefix=b", "--yes"];
        it.etcdctl(keys, &undo).unwrap();
        assert!(it.etcdctl(&[], &["get", "b"]).unwrap().contains(MARKER));

        *content.last_mut().unwrap() ^= 1;
        fs::write(compressed, content).unwrap();
        assert_fails(restored(keys, file, &[]), "truncated or damaged");
        let verified = etcdutl(keys, &["backup", "verify", &from]);
        assert_fails(verified, "truncated or damaged");
        // From the older snapshot and the log.
        assert_eq!(it.restore(keys, &[]).unwrap(), "ab");
    }
}
