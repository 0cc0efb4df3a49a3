//! Starts that would serve the wrong data or the wrong clients. The check predicts each refusal.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use etcd_harness::{Bootstrap, Process, TIMEOUT, free_port, isolated_command};
use nix::sys::signal::Signal;
use serde_json::Value;

/// A member that is started as by the packaged unit.
struct Host {
    directory: tempfile::TempDir,
    member: Bootstrap,
    /// They override those of `member`.
    flags: Vec<String>,
}

impl Host {
    fn new() -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            member: Bootstrap::cluster(1).remove(0),
            flags: Vec::new(),
        }
    }

    /// One whose member has served a key from `data`, and has stopped.
    fn with_key() -> Self {
        let host = Self::new();
        host.serve("put key value");
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().canonicalize().unwrap().join(name)
    }

    fn set(&mut self, flag: &str) {
        self.flags.push(flag.to_owned());
    }

    fn etcd(&self, words: &[&str]) -> Command {
        let mut command = isolated_command(Path::new(env!("CARGO_BIN_EXE_etcd")), &self.path(""));
        command.env("DATA_RECORD_FILE", self.path("record"));
        command
            .args(words)
            .args(self.member.flags(Path::new("data")));
        command.args(&self.flags);
        command
    }

    fn shell(&self, script: &str) -> String {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(self.path(""));
        command.env(
            "ETCDCTL_ENDPOINTS",
            format!("127.0.0.1:{}", self.member.client_port),
        );
        let output = command.output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn etcdctl(&self, arguments: &str) -> String {
        self.shell(&format!("{} {arguments}", env!("CARGO_BIN_EXE_etcdctl")))
    }

    fn error(&self) -> Option<Value> {
        let output = self
            .etcd(&["config", "check", "--write-out=json"])
            .output()
            .unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        Some(report["problems"][0].clone()).filter(|it| it["level"] == "error")
    }

    fn start(&self) -> Process {
        assert_eq!(self.error(), None);
        let mut process = Process::spawn(&mut self.etcd(&[]));
        process.wait_until_ready(TIMEOUT).unwrap();
        process
    }

    /// Runs the member for one command of `etcdctl`.
    fn serve(&self, arguments: &str) -> String {
        let mut process = self.start();
        let output = self.etcdctl(arguments);
        process.signal(Signal::SIGTERM);
        process.wait();
        output
    }

    fn value(&self) -> String {
        self.serve("get key --print-value-only")
    }

    /// Returns the error of the check, which the start must have logged too.
    fn assert_refused(&self, text: &str) -> Value {
        let mut process = Process::spawn(&mut self.etcd(&[]));
        assert!(process.wait_until_ready(TIMEOUT).is_err(), "it serves");
        let problem = self.error().expect("an error of the check");
        assert!(
            problem["text"].as_str().unwrap().contains(text),
            "{problem}"
        );
        let log = process.stderr();
        assert!(
            log.contains(text) && log.contains(problem["fix"].as_str().unwrap()),
            "{log}"
        );
        problem
    }

    fn list_others(&mut self) {
        let list = format!(
            "{},other=http://127.0.0.1:{}",
            self.member.initial_cluster,
            free_port()
        );
        self.set(&format!("--initial-cluster={list}"));
    }
}

#[test]
fn the_first_member_of_a_grown_cluster_does_not_start_empty() {
    let host = Host::with_key();
    let url = format!("http://127.0.0.1:{}", free_port());
    host.serve(&format!("member add other --learner --peer-urls={url}"));
    host.shell("mv data/member aside");
    host.assert_refused("would start a second cluster");
    host.shell("mv aside data/member");
    assert_eq!(host.value(), "value");
    host.shell("rm -r data/member record");
    assert_eq!(host.value(), "");
}

#[test]
fn a_changed_data_directory_does_not_start_empty_unless_the_record_is_deleted() {
    let mut host = Host::with_key();
    host.set("--data-dir=typo");
    let problem = host.assert_refused("which has none");
    assert_eq!(
        problem["steps"][0]["value"].as_str(),
        host.path("data").to_str()
    );
    assert!(!host.path("typo").exists());
    let remark = format!("delete {}", host.path("record").display());
    assert!(
        problem["fix"].as_str().unwrap().ends_with(&remark),
        "{problem}"
    );
    host.shell("rm record");
    assert_eq!(host.value(), "");
    // That member has no keys to leave behind.
    host.set("--data-dir=data");
    assert_eq!(host.value(), "value");
    host.set("--data-dir=typo");
    host.assert_refused("which has none");
}

#[test]
fn deleted_data_and_the_record_of_another_machine_do_not_prevent_a_start() {
    for (script, directory) in [
        ("rm -r data/member", "data"),
        ("rm -r data", "data"),
        ("mv data/member data/member.old", "data"),
        ("mv data data.old", "new"),
        ("rm -r data/member/*", "new"),
        ("mkdir etc; echo 1 >etc/machine-id", "new"),
    ] {
        let mut host = Host::with_key();
        host.shell(script);
        host.set(&format!("--data-dir={directory}"));
        assert_eq!(host.value(), "", "{script}");
    }
}

#[test]
fn moved_copied_and_restored_data_is_served_but_an_outdated_copy_is_not() {
    let mut host = Host::with_key();
    host.serve("snapshot save snapshot.db");
    for (script, directory) in [("mv data moved", "moved"), ("cp -a moved copy", "copy")] {
        host.shell(script);
        host.set(&format!("--data-dir={directory}"));
        assert_eq!(host.value(), "value", "{script}");
    }
    host.serve("put key later");
    host.set("--data-dir=moved");
    host.assert_refused("other or older data");

    // The restored member has the same IDs, and a shorter WAL.
    let mut flags = host.member.flags(Path::new("restored"));
    flags.retain(|flag| !flag.contains("listen-") && !flag.contains("client-urls"));
    let etcdutl = env!("CARGO_BIN_EXE_etcdutl");
    host.shell(&format!(
        "{etcdutl} snapshot restore snapshot.db {}",
        flags.join(" ")
    ));
    host.set("--data-dir=restored");
    assert_eq!(host.value(), "value");
    host.set("--data-dir=copy");
    host.assert_refused("other or older data");
}

/// The unit tests cover what a mount changes, and the lab has real ones.
#[test]
fn keys_on_a_disk_that_is_not_mounted_are_not_replaced() {
    let host = Host::new();
    let unmount = |covered: &str| {
        let mut record: Value =
            serde_json::from_slice(&fs::read(host.path("record")).unwrap()).unwrap();
        record["place"]["mounted"]["path_in_file_system"] = "/member".into();
        fs::write(host.path("record"), record.to_string()).unwrap();
        host.shell(&format!("rm -rf disk; mv data disk; cp -a {covered} data"));
    };
    host.shell("mkdir empty");
    host.value();
    unmount("empty");
    host.serve("put key value");
    host.shell("cp -a data outdated");
    host.serve("put key later");
    host.shell("cp -a data current");
    for covered in ["empty", "outdated"] {
        unmount(covered);
        host.assert_refused("on another file system now");
    }
    unmount("current");
    assert_eq!(host.value(), "later");
}

#[test]
fn an_unreadable_record_only_keeps_an_empty_member_from_starting() {
    let host = Host::with_key();
    host.shell("echo >record");
    assert_eq!(host.value(), "value");
    host.shell("echo >record; rm -r data");
    host.assert_refused("cannot read where this unit has its keys");
}

#[test]
fn a_member_that_was_always_alone_and_lists_others_serves_only_if_it_has_keys() {
    const ALONE: &str = "but this member is a single-member cluster";
    let mut host = Host::new();
    let running = host.start();
    host.list_others();
    assert!(host.error().is_some(), "beside the running member");
    drop(running);
    let problem = host.assert_refused(ALONE);
    assert_eq!(problem["steps"][1]["command"][0], "mv", "{problem}");

    // The advice keeps what clients have written.
    host.flags.clear();
    host.serve("role add reader");
    host.list_others();
    let problem = host.assert_refused(ALONE);
    assert_eq!(problem["steps"][0]["value"], host.member.initial_cluster);

    host.flags.clear();
    host.serve("put key value");
    host.list_others();
    assert_eq!(host.value(), "value");
}

#[test]
fn a_single_member_that_has_no_cluster_to_join_is_told_where_its_keys_are() {
    let mut host = Host::with_key();
    host.set("--data-dir=typo");
    host.set("--initial-cluster-state=existing");
    host.assert_refused("which has none");
}

#[test]
fn the_way_back_to_the_data_of_a_lone_member_says_that_it_joins_nobody() {
    let mut host = Host::with_key();
    host.set("--data-dir=cluster");
    host.list_others();
    let problem = host.assert_refused("which has none");
    assert!(problem["fix"].as_str().unwrap().contains("of its own"));
}

#[test]
fn a_first_member_that_is_being_grown_may_list_all_members() {
    let mut host = Host::new();
    let url = format!("http://127.0.0.1:{}", free_port());
    host.serve(&format!("member add added --learner --peer-urls={url}"));
    host.list_others();
    assert_eq!(host.value(), "");
}

#[test]
fn certificates_are_not_verified_with_the_public_cas_by_accident() {
    let mut host = Host::new();
    host.set(&format!(
        "--listen-metrics-urls=https://127.0.0.1:{}",
        free_port()
    ));
    let made =
        etcd_platform::tls::self_signed(&host.path("tls"), &["localhost".to_owned()], 1, false)
            .unwrap();
    host.set(&format!("--cert-file={}", made.cert_file.display()));
    host.set(&format!("--key-file={}", made.key_file.display()));
    host.set("--client-cert-auth");
    let problem = host.assert_refused("every public CA");
    assert_eq!(problem["set-by"], "flag --client-cert-auth");
    assert!(!host.path("data").exists());
    host.set("--client-cert-allowed-hostname=localhost");
    host.start();
}
