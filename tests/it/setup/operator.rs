//! A seeded operator on up to three hosts, who runs, repeats, mistypes and interrupts
//! `etcd cluster` commands.
//!
//! After every event, the cluster must have exactly the keys that the model has, and the next write
//! must get a revision that no client has seen and reach the archive. All hosts must have the
//! settings of the model, or be reported. At the end, the manual's restore must work.
//! `OPERATOR_SEEDS=0..200` selects seeds, of which `OPERATOR_RUNS` run at once. `make test` runs
//! one seed, because the other tests of `setup` cover each command.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;
use std::thread::{scope, sleep};
use std::time::Duration;

use etcd_harness::wait_for;
use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::host::{Host, text};
use super::{INIT, token};

type Event = (&'static str, fn(&mut Operator));
/// Shuffled and dealt to three consecutive seeds, so that these have all events.
const EVENTS: [Event; 18] = [
    ("restore a time", Operator::restore_time),
    ("restore a file", Operator::restore_file),
    ("restore the latest state", Operator::restore_latest),
    ("repeat", Operator::repeat),
    ("mistype", Operator::mistype),
    ("restore a corrupt archive", Operator::restore_corrupt),
    ("abandon a restore", Operator::abandon),
    ("recover", Operator::recover),
    ("rebuild all hosts", Operator::rebuild),
    ("move the archive", Operator::move_archive),
    ("return during a restore", Operator::return_during_restore),
    ("recover after a failed removal", Operator::fail_removal),
    ("check a target", Operator::check_target),
    ("join", Operator::join),
    ("leave", Operator::leave),
    ("set a value", Operator::set_value),
    ("abandon a setting", Operator::abandon_setting),
    (
        "lose a host during a setting",
        Operator::lose_during_setting,
    ),
];
const SETTING: &str = "ETCD_MAX_TXN_OPS";
const ARCHIVER: &str = "etcd-backup.service";

/// A state that is in an archive and in a snapshot file.
#[derive(Clone)]
struct Backup {
    keys: BTreeSet<String>,
    time: Timestamp,
    revision: i64,
    archive: PathBuf,
    file: PathBuf,
}

/// The restore that the cluster's data comes from.
#[derive(Clone)]
struct Restore {
    first: usize,
    /// Arguments that name the same state.
    spellings: Vec<String>,
}

struct Operator {
    seed: u64,
    random: StdRng,
    /// The members.
    hosts: Vec<Host>,
    shared: tempfile::TempDir,
    archive: String,
    keys: BTreeSet<String>,
    /// The value of [`SETTING`] that a command has last confirmed.
    setting: String,
    /// Whether a command has been abandoned since.
    may_differ: bool,
    seen: i64,
    backups: Vec<Backup>,
    last: Option<Restore>,
    /// The commands that restores have printed for the other members.
    printed: Vec<String>,
    /// Makes names unique.
    serial: usize,
    reached: Vec<&'static str>,
}

impl Operator {
    fn live(seed: u64) -> Vec<&'static str> {
        let mut operator = Self {
            seed,
            random: StdRng::seed_from_u64(seed),
            hosts: Vec::new(),
            shared: tempfile::tempdir().unwrap(),
            archive: "archive".to_owned(),
            keys: BTreeSet::new(),
            setting: String::new(),
            may_differ: false,
            seen: 0,
            backups: Vec::new(),
            last: None,
            printed: Vec::new(),
            serial: 0,
            reached: Vec::new(),
        };
        operator.add_host();
        operator.run(0, &operator.init());
        operator.join();
        operator.back_up();
        [Self::restore_time, Self::restore_file][seed as usize % 2](&mut operator);
        operator.check();
        let mut events = EVENTS;
        events.shuffle(&mut StdRng::seed_from_u64(seed / 3));
        for (name, event) in events.chunks(6).nth(seed as usize % 3).unwrap() {
            operator.reach(name);
            event(&mut operator);
            operator.check();
            operator.check_settings();
            operator.await_archive();
        }
        operator.restore_latest();
        operator.check();
        operator.reached
    }

    fn reach(&mut self, what: &'static str) {
        println!("seed {}: {what}", self.seed);
        self.reached.push(what);
    }

    fn name(&mut self, prefix: &str) -> String {
        self.serial += 1;
        format!("{prefix}{}", self.serial)
    }

    fn add_host(&mut self) -> usize {
        let host = Host::new(&self.name("n"));
        std::os::unix::fs::symlink(self.shared.path(), host.path("srv")).unwrap();
        self.hosts.push(host);
        self.hosts.len() - 1
    }

    fn init(&self) -> String {
        format!("{INIT} --backup-to {}", self.location().display())
    }

    fn location(&self) -> PathBuf {
        self.shared.path().join(&self.archive)
    }

    /// Runs a command to its end, perhaps after it has been killed once.
    fn run(&mut self, host: usize, arguments: &str) -> Value {
        println!("seed {}: host {host}: {arguments}", self.seed);
        let (mut steps, is_interrupted) =
            (self.random.random_range(1..8), self.random.random_bool(0.3));
        let is_last = |_: &str| {
            steps -= 1;
            steps == 0
        };
        if is_interrupted {
            match self.hosts[host].killed_after(arguments, is_last) {
                Some(result) => return result,
                None => self.reach("interruption"),
            }
        }
        self.hosts[host].etcd(arguments)
    }

    fn client(&self, host: usize, arguments: &str) -> String {
        wait_for("a quorum", || {
            let output = self.hosts[host].etcdctl(arguments);
            (!output.contains("Error") && !output.contains("\"level\"")).then_some(output)
        })
    }

    fn write(&mut self, host: usize) {
        let key = self.name("k");
        let response: Value =
            serde_json::from_str(&self.client(host, &format!("put {key} 1 -w json"))).unwrap();
        let revision = response["header"]["revision"].as_i64().unwrap();
        assert!(
            revision > self.seen,
            "revision {revision} repeats, after {}",
            self.seen
        );
        self.seen = revision;
        self.keys.insert(key);
    }

    /// The invariants. Also leaves a write that no later event may lose unasked.
    fn check(&mut self) {
        let host = self.random.random_range(0..self.hosts.len());
        self.write(host);
        let keys = self.client(0, "get k --prefix --keys-only");
        let keys: BTreeSet<_> = keys.split_whitespace().map(str::to_owned).collect();
        assert_eq!(
            keys, self.keys,
            "the cluster does not have the keys that the operator asked for"
        );
    }

    fn check_settings(&mut self) {
        let shown = self
            .hosts
            .choose(&mut self.random)
            .unwrap()
            .etcd("cluster set");
        let differences = shown["differences"].as_array().unwrap();
        let mut differing = 0;
        for host in &self.hosts {
            let variables = etcd_config::variables(host.settings().as_bytes()).unwrap();
            let own = variables.into_iter().rfind(|it| it.0 == SETTING);
            differing += usize::from(own.unwrap_or_default().1 != self.setting);
        }
        assert!(
            differences.iter().all(|it| it["name"] == SETTING),
            "{shown}"
        );
        if !self.may_differ {
            assert_eq!((differing, differences.len()), (0, 0), "{shown}");
        } else if (1..self.hosts.len()).contains(&differing) {
            assert!(!differences.is_empty(), "{shown}");
        }
    }

    fn new_value(&mut self) -> String {
        self.serial += 1;
        (200 + self.serial).to_string()
    }

    fn set_value(&mut self) {
        let (host, value) = (
            self.random.random_range(0..self.hosts.len()),
            self.new_value(),
        );
        let invalid = *["0", "many", "-1"].choose(&mut self.random).unwrap();
        self.hosts[host].rejects(&format!("cluster set {SETTING}={invalid}"), "Error");
        self.run(host, &format!("cluster set {SETTING}={value}"));
        (self.setting, self.may_differ) = (value, false);
    }

    fn abandon_setting(&mut self) {
        self.resize(self.hosts.len().max(2));
        let command = format!("cluster set {SETTING}={}", self.new_value());
        let host = self.hosts.choose(&mut self.random).unwrap();
        host.killed_after(&command, |step| step.contains("this host"));
        self.may_differ = true;
    }

    /// The third host goes down while the first restarts its member. It returns after the command.
    fn lose_during_setting(&mut self) {
        self.resize(3);
        self.set_value();
        let command = format!("cluster set {SETTING}={} --timeout 8s", self.new_value());
        let (before, hosts) = (self.hosts[0].settings(), &self.hosts);
        let output = scope(|scope| {
            let command = scope.spawn(|| hosts[0].run(&command));
            wait_for("the first host", || {
                (hosts[0].settings() != before).then_some(())
            });
            hosts[2].power_off();
            command.join().unwrap()
        });
        assert!(!output.status.success(), "{}", text(&output));
        for unit in ["etcd-pki.service", "etcd.service", ARCHIVER] {
            hosts[2].systemctl(&format!("start --no-block {unit}"));
        }
        // The hosts try again with growing pauses.
        let settled = (0..150).any(|_| {
            sleep(Duration::from_secs(1));
            let shown = hosts[1].etcd("cluster set");
            shown["differences"] == serde_json::json!([])
                && shown["unknown"] == serde_json::json!([])
        });
        assert!(settled, "{}", hosts[1].etcd("cluster set"));
    }

    /// Waits until the archive has every write.
    fn flush(&mut self) {
        self.hosts[0].etcd(&self.init());
        self.hosts[0].systemctl(&format!("stop {ARCHIVER}"));
        self.hosts[0].systemctl(&format!("start --no-block {ARCHIVER}"));
        self.await_archive();
    }

    fn await_archive(&self) {
        wait_for("the archiver", || {
            let storage = etcd_archive::storage::open(
                self.location().to_str().unwrap(),
                &[],
                std::sync::Arc::new(|_| {}),
            )
            .unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .build()
                .unwrap();
            let catalog = etcd_archive::Catalog::new(runtime.block_on(storage.list()).ok()?);
            let newest = catalog.timelines.last()?;
            (!newest.snapshots.is_empty() && newest.highest_revision() >= self.seen).then_some(())
        });
    }

    fn back_up(&mut self) {
        self.check();
        let file = self.name("snapshot");
        let file = self.shared.path().join(file);
        self.hosts[0].etcdctl(&format!("snapshot save {}", file.display()));
        // A whole second, after the time in the name of the archive's first snapshot.
        let time = Timestamp::from_second(Timestamp::now().as_second() + 2).unwrap();
        sleep(Timestamp::now().duration_until(time).unsigned_abs() + Duration::from_millis(100));
        let (keys, revision, archive) = (self.keys.clone(), self.seen, self.location());
        self.backups.push(Backup {
            keys,
            time,
            revision,
            archive,
            file,
        });
        self.check();
        self.flush();
    }

    fn backup(&mut self) -> Backup {
        self.backups.choose(&mut self.random).unwrap().clone()
    }

    fn others(&self, first: usize) -> Vec<usize> {
        (0..self.hosts.len())
            .filter(|host| *host != first)
            .collect()
    }

    fn prepare(&mut self, first: usize) {
        for host in self.others(first) {
            self.run(
                host,
                &format!(
                    "cluster restore --prepare --from {}",
                    self.location().display()
                ),
            );
        }
    }

    fn follow(&mut self, first: usize, result: &Value) {
        for host in self.others(first) {
            let command = result["command"]
                .as_str()
                .unwrap()
                .strip_prefix("etcd ")
                .unwrap();
            self.run(host, command);
            self.printed.push(command.to_owned());
        }
    }

    fn restart_all(&self) {
        for host in &self.hosts {
            host.systemctl("start --no-block etcd.service");
        }
        for host in &self.hosts {
            host.systemctl(&format!("start --no-block {ARCHIVER}"));
        }
    }

    fn restore(&mut self, spellings: Vec<String>, keys: BTreeSet<String>) {
        let first = self.random.random_range(0..self.hosts.len());
        let again = if self.printed.is_empty() {
            ""
        } else {
            "--again"
        };
        let source = spellings.choose(&mut self.random).unwrap();
        self.prepare(first);
        let result = self.run(first, &format!("cluster restore {source} {again}"));
        self.follow(first, &result);
        (self.keys, self.last) = (keys, Some(Restore { first, spellings }));
    }

    fn restore_time(&mut self) {
        let Backup {
            keys,
            time,
            revision,
            archive,
            ..
        } = self.backup();
        let targets = if self.random.random_bool(0.8) {
            let date = time.strftime("%a %b %e %T UTC %Y");
            vec![
                format!("--at {time}"),
                format!("--at @{}", time.as_second()),
                format!("--at '{date}'"),
            ]
        } else {
            vec![format!("--revision {revision}")]
        };
        let archive = archive.display();
        let spellings = targets
            .iter()
            .flat_map(|target| ["", "/"].map(|end| format!("--from {archive}{end} {target}")));
        self.restore(spellings.collect(), keys);
    }

    fn restore_file(&mut self) {
        let Backup { keys, file, .. } = self.backup();
        let copy = file.with_extension("copy");
        fs::copy(&file, &copy).unwrap();
        self.restore(
            [file, copy].map(|path| path.display().to_string()).into(),
            keys,
        );
    }

    /// As in the manual. It may only fail if the archiver has not caught up, and never loses a
    /// write.
    fn restore_latest(&mut self) {
        let mut result = None;
        if self.random.random_bool(0.3) {
            self.prepare(0);
            let output = self.hosts[0].run("cluster restore --dry-run --timeout 2s");
            if output.status.success() {
                result = Some(self.hosts[0].etcd("cluster restore"));
            } else {
                assert!(
                    text(&output).contains("--accept-earlier"),
                    "{}",
                    text(&output)
                );
                self.reach("archive behind the member");
                self.restart_all();
            }
        }
        let result = result.unwrap_or_else(|| {
            self.flush();
            self.prepare(0);
            self.run(0, "cluster restore")
        });
        self.follow(0, &result);
        self.last = None;
    }

    /// The last restore with any spelling, while the others are stopped, and then a command that
    /// one has printed.
    fn repeat(&mut self) {
        if self.last.is_none() {
            self.restore_time();
            self.check();
        }
        let Restore { first, spellings } = self.last.clone().unwrap();
        self.prepare(first);
        let source = spellings.choose(&mut self.random).unwrap();
        let output = self.hosts[first].run(&format!("cluster restore {source}"));
        assert!(
            text(&output).contains("this was restored at"),
            "{}",
            text(&output)
        );
        self.restart_all();
        let (host, command) = (
            self.hosts.choose(&mut self.random).unwrap(),
            self.printed.choose(&mut self.random).unwrap(),
        );
        let before = host.data_directories();
        let output = host.run(command);
        assert_eq!(
            host.data_directories(),
            before,
            "{command}: {}",
            text(&output)
        );
    }

    fn mistype(&mut self) {
        let Backup { file, time, .. } = self.backup();
        let (cut, host) = (file.with_extension("cut"), &self.hosts[0]);
        fs::write(&cut, &fs::read(&file).unwrap()[..8192]).unwrap();

        let typos = [
            (
                format!("{INIT} --backup-to {}", file.display()),
                "cannot archive to",
            ),
            (format!("{INIT} --backup-to s3:/bucket"), "must be an s3://"),
            (
                format!("{INIT} --metrics 127.0.0.1:{}", host.peer_port),
                "correct --metrics",
            ),
            (
                "cluster restore --at 2001-01-01T00:00:00Z".to_owned(),
                "no snapshot before",
            ),
            (
                format!("cluster restore --revision {}0 --timeout 1s", self.seen),
                "is not in the archive",
            ),
            (
                format!(
                    "cluster restore --from {}x --at {time}",
                    self.location().display()
                ),
                "cannot read the archive",
            ),
            (format!("cluster restore {}", cut.display()), "Error"),
            (
                format!(
                    "cluster restore {} --again --bump-revision 1",
                    file.display()
                ),
                "may have seen",
            ),
        ];
        self.prepare(0);
        for (command, reason) in typos {
            let flag = *["", "--dry-run"].choose(&mut self.random).unwrap();
            self.hosts[0].rejects(&format!("{command} {flag}"), reason);
        }
        self.restart_all();
    }

    /// Only the replay finds that, so the command rolls back. The restore before it must not be
    /// forgotten.
    fn restore_corrupt(&mut self) {
        let (
            Backup {
                archive, revision, ..
            },
            name,
        ) = (self.backup(), self.name("corrupt"));
        let copy = self.shared.path().join(name);
        let entries = |path| {
            fs::read_dir(path)
                .unwrap()
                .map(|entry| entry.unwrap().path())
        };
        let timelines = entries(archive.clone()).filter(|path| path.is_dir());
        for path in timelines.flat_map(entries) {
            // Temporary files disappear.
            let Ok(mut content) = fs::read(&path) else {
                continue;
            };
            if path.extension().is_some_and(|extension| extension == "db") {
                content.fill(0);
            }
            let path = copy.join(path.strip_prefix(&archive).unwrap());
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        let first = self.last.as_ref().map_or(0, |last| last.first);
        self.prepare(first);
        let output = self.hosts[first].run(&format!(
            "cluster restore --again --from {} --revision {revision}",
            copy.display()
        ));
        assert!(
            !output.status.success() && text(&output).contains("The data is unchanged"),
            "{}",
            text(&output)
        );
        for host in self.others(first) {
            self.hosts[host].systemctl("start --no-block etcd.service");
        }
        self.hosts[first].wait_ready();
        self.repeat();
    }

    /// The cluster continues on its old data, so what was staged is outdated when the command is
    /// repeated.
    fn abandon(&mut self) {
        self.flush();
        self.prepare(0);
        let host = &self.hosts[0];
        let (data, journal) = (
            host.path("var/lib/etcd/member"),
            host.path("var/lib/etcd-cluster/restore"),
        );
        let result = host.killed_after("cluster restore", |step| step.contains("restore the data"));
        let progress: Value = serde_json::from_slice(&fs::read(journal).unwrap()).unwrap();
        if progress["phase"] == "Staged" && data.exists() {
            self.reach("outdated staged data");
            self.restart_all();
            self.check();
            return self.restore_latest();
        }
        let result = result.unwrap_or_else(|| self.run(0, "cluster restore"));
        self.follow(0, &result);
        self.last = None;
    }

    fn resize(&mut self, count: usize) {
        while self.hosts.len() < count {
            self.join();
        }
        while self.hosts.len() > count {
            self.leave();
        }
    }

    /// While the cluster runs.
    fn check_target(&mut self) {
        let Backup {
            archive, revision, ..
        } = self.backup();
        let command = format!(
            "cluster restore --dry-run --again --timeout 1s --from {} --revision",
            archive.display()
        );
        self.hosts[0].etcd(&format!("{command} {revision}"));
        self.hosts[0].rejects(
            &format!("{command} {}0", self.seen),
            "is not in the archive",
        );
    }

    /// Two hosts are off during a restore of the latest state, and serve a write before they get
    /// the printed command.
    fn return_during_restore(&mut self) {
        self.resize(3);

        self.flush();
        self.hosts[1].systemctl(&format!("stop {ARCHIVER}"));
        self.prepare(0);
        let flag = *["", "--accept-earlier"].choose(&mut self.random).unwrap();
        let result = self.run(0, &format!("cluster restore {flag}"));
        self.restart_all();
        self.write(1);
        self.hosts[1].systemctl(&format!("start --no-block {ARCHIVER}"));
        self.await_archive();
        let command = &result["command"].as_str().unwrap()["etcd ".len()..];
        let output = self.hosts[1].run(command);
        assert!(
            !output.status.success() && text(&output).contains("has served writes since"),
            "a restore of the latest state discards a write: {}",
            text(&output)
        );
        self.prepare(0);
        let result = self.run(0, "cluster restore");
        self.follow(0, &result);
        self.last = None;
    }

    /// The removal of a pair's stopped member reaches the log, but no quorum.
    fn fail_removal(&mut self) {
        self.resize(2);
        let status: Value = serde_json::from_str(&self.client(1, "get k -w json")).unwrap();
        let id = status["header"]["member_id"].as_u64().unwrap();
        self.hosts[1].systemctl("stop etcd.service");
        let output = self.hosts[0].etcdctl(&format!("member remove {id:x} --command-timeout 1s"));
        assert!(output.contains("Error"), "{output}");
        self.recover();
    }

    fn keep_hosts(&mut self, count: usize) {
        self.hosts.truncate(count);
        self.last.take_if(|last| last.first >= count);
    }

    fn recover(&mut self) {
        self.keep_hosts(1);
        let notes = self.run(0, "cluster recover")["notes"].to_string();
        assert!(!notes.contains("no snapshot"), "{notes}");
        self.check();
        assert_eq!(self.hosts[0].etcd("cluster recover")["changed"], false);
    }

    /// Provisioning repeats its command on a new host.
    fn rebuild(&mut self) {
        self.flush();
        self.keep_hosts(0);
        (self.setting, self.may_differ) = (String::new(), false);
        self.add_host();
        self.hosts[0].rejects(&self.init(), "holds the archive of another cluster");
        self.run(0, INIT);
        let restore = format!("cluster restore --from {}", self.location().display());
        self.run(0, &restore);
        self.check();
        self.run(0, &format!("{restore} --accept-earlier"));
        self.run(0, &self.init());
    }

    fn move_archive(&mut self) {
        let host = &self.hosts[0];
        let settings = || fs::read(host.path("etc/etcd/backup.conf")).unwrap();
        let before = settings();
        let output = host.run(&format!(
            "{INIT} --backup-to {}",
            self.shared.path().join("unwritable").display()
        ));
        assert!(
            !output.status.success() && settings() == before,
            "{}",
            text(&output)
        );
        assert_eq!(
            host.systemctl(&format!("show --value --property ActiveState {ARCHIVER}")),
            "active\n"
        );
        self.archive = self.name("archive");
        self.run(0, &self.init());
        self.back_up();
    }

    fn join(&mut self) {
        let (invitation, host) = (self.hosts[0].etcd("cluster invite"), self.add_host());
        self.run(host, &format!("cluster join {}", token(&invitation)));
    }

    fn leave(&mut self) {
        let last = self.hosts.len() - 1;
        if last == 0 {
            return self.hosts[0].rejects("cluster leave", "the only member");
        }
        self.run(last, "cluster leave");
        self.keep_hosts(last);
    }
}

#[test]
fn an_operator_loses_no_write_and_repeats_no_revision() {
    let variable = |name, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let seeds = variable("OPERATOR_SEEDS", "0..1");
    let (first, end) = seeds.split_once("..").unwrap();
    let seeds = first.parse::<u64>().unwrap()..end.parse().unwrap();
    let (pending, reached, failed) = (
        Mutex::new(seeds.clone()),
        Mutex::new(BTreeMap::new()),
        Mutex::new(Vec::new()),
    );
    let next = || pending.lock().unwrap().next();
    scope(|scope| {
        for _ in 0..variable("OPERATOR_RUNS", "3").parse().unwrap() {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let thread = std::thread::Builder::new().name(format!("seed {seed}"));
                    let Ok(paths) = thread.spawn(move || Operator::live(seed)).unwrap().join()
                    else {
                        failed.lock().unwrap().push(seed);
                        continue;
                    };
                    println!("seed {seed}: passed");
                    for path in paths {
                        *reached.lock().unwrap().entry(path).or_insert(0) += 1;
                    }
                }
            });
        }
    });
    let (reached, failed) = (reached.into_inner().unwrap(), failed.into_inner().unwrap());
    println!("{reached:?}");
    assert!(failed.is_empty(), "replay with OPERATOR_SEEDS: {failed:?}");
    // These also depend on timing.
    for (path, seeds_min) in [
        ("interruption", if seeds.start == 0 { 1 } else { 3 }),
        ("outdated staged data", 60),
        ("archive behind the member", 60),
    ] {
        assert!(
            reached.contains_key(path) || seeds.end - seeds.start < seeds_min,
            "no seed reaches: {path}"
        );
    }
}
