//! A host for `etcd cluster`: a directory in place of `/`, with the `systemctl` next to this file.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use etcd_harness::free_port;
use serde_json::Value;

const SYSTEMCTL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/setup/systemctl");
pub const SETTINGS: &str = "etc/etcd/config/etcd.conf";
/// More interruptions mean that a command makes no progress.
const STEPS_MAX: usize = 40;

pub struct Host {
    root: tempfile::TempDir,
    pub client_port: u16,
    pub peer_port: u16,
    /// The words in front of each command, such as those that enter a network namespace.
    pub prefix: Vec<String>,
}

pub fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&*output.stdout, &*output.stderr].concat()).into_owned()
}

impl Host {
    /// With the packages installed, and no member started.
    pub fn new(name: &str) -> Self {
        let (root, client_port, peer_port) =
            (tempfile::tempdir().unwrap(), free_port(), free_port());
        let host = Self {
            root,
            client_port,
            peer_port,
            prefix: Vec::new(),
        };
        for directory in [
            "etc/etcd/config",
            "etc/etcd/pki",
            "var/lib/etcd",
            "run/etcd-pki",
            "bin",
        ] {
            fs::create_dir_all(host.path(directory)).unwrap();
        }
        std::os::unix::fs::symlink(SYSTEMCTL, host.path("bin/systemctl")).unwrap();
        let data = host.path("var/lib/etcd");
        fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).unwrap();
        host.set(&format!(
            "ETCD_NAME={name}\nETCD_DATA_DIR={}\nETCD_BCRYPT_COST=4\n\
             ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:{client_port}\nETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:{client_port}\n\
             ETCD_LISTEN_PEER_URLS=http://127.0.0.1:{peer_port}",
            data.display()
        ));
        host
    }

    /// With the member that the package starts.
    pub fn installed(name: &str) -> Self {
        let host = Self::new(name);
        host.systemctl("start --no-block etcd.service");
        host.wait_ready();
        host
    }

    pub fn path(&self, relative: &str) -> PathBuf {
        self.root.path().join(relative)
    }

    pub fn set(&self, lines: &str) {
        let before = fs::read_to_string(self.path(SETTINGS)).unwrap_or_default();
        fs::write(self.path(SETTINGS), format!("{before}{lines}\n")).unwrap();
    }

    /// Replaces a variable, or removes it.
    pub fn assign(&self, name: &str, value: Option<&str>) {
        let edited = etcd_config::edit(self.settings().as_bytes(), &[(name, value)]);
        fs::write(self.path(SETTINGS), edited.unwrap()).unwrap();
    }

    pub fn settings(&self) -> String {
        fs::read_to_string(self.path(SETTINGS)).unwrap()
    }

    pub fn command(&self, program: &str, arguments: &str) -> Command {
        let mut words = self.prefix.iter().map(String::as_str).chain([program]);
        let mut command = Command::new(words.next().unwrap());
        command
            .args(words)
            .args(shlex::split(arguments).unwrap())
            .env_clear()
            .envs(etcd_harness::SYSTEM_CAS)
            .env(
                "PATH",
                format!("{}:/usr/bin:/bin", self.path("bin").display()),
            )
            .env("ETCDROOT", self.root.path())
            .env("ETCD_PROGRAM", env!("CARGO_BIN_EXE_etcd"))
            .stdin(Stdio::null());
        command
    }

    pub fn systemctl(&self, arguments: &str) -> String {
        text(&self.command(SYSTEMCTL, arguments).output().unwrap())
    }

    pub fn wait_ready(&self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.systemctl("show --value --property ActiveState etcd.service") != "active\n" {
            assert!(
                Instant::now() < deadline,
                "{:?}",
                fs::read_to_string(self.path("run/etcd.service.log"))
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    pub fn etcdctl(&self, arguments: &str) -> String {
        text(
            &self
                .command(env!("CARGO_BIN_EXE_etcdctl"), arguments)
                .output()
                .unwrap(),
        )
    }

    /// `etcdctl` with the credentials that `etcd cert issue` has written on this host.
    pub fn as_application(&self, name: &str, arguments: &str) -> Command {
        let script = r#"-c 'set -a; . "$0"; exec "$@"'"#;
        let settings = self.path(&format!("etc/etcd/clients/{name}/etcd.env"));
        self.command(
            "sh",
            &format!(
                "{script} {} {} {arguments}",
                settings.display(),
                env!("CARGO_BIN_EXE_etcdctl")
            ),
        )
    }

    pub fn run(&self, arguments: &str) -> Output {
        self.command(env!("CARGO_BIN_EXE_etcd"), arguments)
            .output()
            .unwrap()
    }

    /// Runs a command that must succeed, and returns its JSON output.
    pub fn etcd(&self, arguments: &str) -> Value {
        let output = self
            .command(env!("CARGO_BIN_EXE_etcd"), &format!("{arguments} -w json"))
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "etcd {arguments}: {}",
            text(&output)
        );
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Runs a command that must fail for a reason, without changing anything.
    pub fn rejects(&self, arguments: &str, reason: &str) {
        let before = self.state();
        let output = self
            .command(env!("CARGO_BIN_EXE_etcd"), arguments)
            .output()
            .unwrap();
        assert!(
            output.status.code() == Some(1) && text(&output).contains(reason),
            "etcd {arguments}: {}",
            text(&output)
        );
        assert_eq!(self.state(), before, "etcd {arguments}");
    }

    /// Runs a command as a dry run, then kills it after each of its steps until it has none left.
    /// Returns its last output.
    pub fn interrupted(&self, arguments: &str) -> Value {
        let before = self.state();
        assert_eq!(
            self.etcd(&format!("{arguments} --dry-run"))["changed"],
            true,
            "etcd {arguments}"
        );
        assert_eq!(self.state(), before, "etcd {arguments} --dry-run");
        for _ in 0..STEPS_MAX {
            if let Some(result) = self.killed_after(arguments, |_| true) {
                return result;
            }
        }
        panic!("etcd {arguments} makes no progress");
    }

    /// Kills a command after a step. Returns its output if it has ended before that.
    pub fn killed_after(
        &self,
        arguments: &str,
        mut is_last: impl FnMut(&str) -> bool,
    ) -> Option<Value> {
        let mut command = self.command(env!("CARGO_BIN_EXE_etcd"), &format!("{arguments} -w json"));
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap())
            .lines()
            .map(Result::unwrap);
        if lines.any(|line| line.strip_prefix("done:").is_some_and(&mut is_last)) {
            child.kill().unwrap();
        }
        let output = child.wait_with_output().unwrap();
        if output.status.code().is_some() {
            assert!(
                output.status.success(),
                "etcd {arguments}: {}",
                text(&output)
            );
            return Some(serde_json::from_slice(&output.stdout).unwrap());
        }
        None
    }

    /// Like [`Self::interrupted`], and checks that repeating the command changes nothing.
    pub fn converges(&self, arguments: &str) -> Value {
        self.interrupted(arguments);
        let repeated = self.etcd(arguments);
        assert_eq!(
            repeated["steps"],
            Value::Array(Vec::new()),
            "etcd {arguments}"
        );
        repeated
    }

    /// The names in the data directory.
    pub fn data_directories(&self) -> Vec<String> {
        let entries = fs::read_dir(self.path("var/lib/etcd")).unwrap();
        let mut names: Vec<_> = entries
            .map(|it| it.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort_unstable();
        names
    }

    /// What commands change, except for the registry, which the agents change too.
    fn state(&self) -> (BTreeMap<PathBuf, Vec<u8>>, Vec<String>) {
        fn collect(path: &Path, files: &mut BTreeMap<PathBuf, Vec<u8>>) {
            for entry in fs::read_dir(path).into_iter().flatten() {
                collect(&entry.unwrap().path(), files);
            }
            if path
                .extension()
                .is_none_or(|it| !["json", "log", "new", "crl"].contains(&it.to_str().unwrap()))
                && !path.ends_with("lock")
            {
                files.insert(path.to_owned(), fs::read(path).unwrap_or_default());
            }
        }
        let mut files = BTreeMap::new();
        ["etc", "run", "var/lib/etcd-cluster"]
            .iter()
            .for_each(|it| collect(&self.path(it), &mut files));
        (files, self.data_directories())
    }

    /// Kills its services.
    pub fn power_off(&self) {
        for unit in ["etcd", "etcd-pki", "etcd-backup"] {
            let file = self.path(&format!("run/{unit}.service.pid"));
            let is_running = !self
                .systemctl(&format!(
                    "show --value --property ActiveState {unit}.service"
                ))
                .starts_with("failed");
            if let Some(pid) = fs::read_to_string(&file).ok().filter(|_| is_running) {
                let _ = nix::sys::signal::kill(
                    nix::unistd::Pid::from_raw(pid.trim().parse().unwrap()),
                    nix::sys::signal::SIGKILL,
                );
            }
            self.systemctl(&format!("stop {unit}.service"));
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.power_off();
    }
}
