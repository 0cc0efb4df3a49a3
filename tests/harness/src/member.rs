//! A member for a test, with free ports and a directory of its own; killed on drop.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::{
    Bootstrap, Capture, Captured, TIMEOUT, etcdctl_at, free_port, isolated_command, program,
};

/// Maximum time for a start on a busy machine.
const START_MAX: Duration = Duration::from_secs(60);
/// Maximum time for a stop.
const STOP_MAX: Duration = Duration::from_secs(30);

pub struct Member {
    child: Child,
    directory: tempfile::TempDir,
    /// `host:port` of the client listener.
    pub endpoint: String,
    /// `host:port` of the peer listener.
    pub peer_endpoint: String,
    data_dir: PathBuf,
    /// Whether this start creates the data, and so sets the storage version.
    is_new: bool,
    binary: PathBuf,
    arguments: Vec<String>,
    starts: usize,
}

impl Member {
    /// Starts a member with these flags in addition to name, directory and URLs, and waits until it
    /// is ready.
    pub fn start(flags: &[&str]) -> Self {
        Self::start_binary(&program("etcd"), flags)
    }

    /// Starts a member with the given `etcd` binary, and waits until it is ready.
    pub fn start_binary(binary: &Path, flags: &[&str]) -> Self {
        let mut member = Self::begin(binary, &Bootstrap::alone("default", free_port()), flags);
        member.wait_ready();
        member
    }

    /// Starts a member with the `etcd` that the variable `ETCD` names, if any: recordings have its
    /// responses.
    pub fn start_as_recorded(flags: &[&str]) -> Self {
        match std::env::var_os("ETCD") {
            Some(etcd) => Self::start_binary(Path::new(&etcd), flags),
            None => Self::start(flags),
        }
    }

    /// Starts a member on data that already exists, without waiting for it.
    pub fn on_data(binary: &Path, name: &str, data_dir: &Path, flags: &[&str]) -> Self {
        let bootstrap = Bootstrap::alone(name, free_port());
        Self::launch(binary, &bootstrap, Some(data_dir), flags)
    }

    /// Bootstraps a cluster of this build. All members serve.
    pub fn cluster(size: usize, flags: &[&str]) -> Vec<Self> {
        Self::start_cluster(&vec![&*program("etcd"); size], flags)
    }

    /// Bootstraps a cluster with one member per binary. All of them serve.
    pub fn start_cluster(binaries: &[&Path], flags: &[&str]) -> Vec<Self> {
        let begun = binaries.iter().zip(Bootstrap::cluster(binaries.len()));
        let mut members: Vec<_> = begun
            .map(|(binary, bootstrap)| Self::begin(binary, &bootstrap, flags))
            .collect();
        members.iter_mut().for_each(Self::wait_ready);
        members
    }

    /// Starts a member that was added to a running cluster as `joined`, without waiting for it.
    pub fn join(peer_port: u16, cluster: &str) -> Self {
        let bootstrap = Bootstrap::new("joined", peer_port, cluster);
        Self::begin(
            &program("etcd"),
            &bootstrap,
            &["--initial-cluster-state=existing"],
        )
    }

    fn begin(binary: &Path, bootstrap: &Bootstrap, flags: &[&str]) -> Self {
        Self::launch(binary, bootstrap, None, flags)
    }

    fn launch(binary: &Path, bootstrap: &Bootstrap, data: Option<&Path>, flags: &[&str]) -> Self {
        let directory = tempfile::tempdir().expect("temporary directory");
        let data_dir = data.map_or_else(|| directory.path().join("data"), Path::to_owned);
        let mut arguments = bootstrap.flags(&data_dir);
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let child = spawn(binary, &arguments, directory.path(), 0);
        let endpoint = format!("127.0.0.1:{}", bootstrap.client_port);
        let peer_endpoint = format!("127.0.0.1:{}", bootstrap.peer_port);
        Self {
            child,
            directory,
            endpoint,
            peer_endpoint,
            data_dir,
            is_new: data.is_none(),
            binary: binary.to_owned(),
            arguments,
            starts: 1,
        }
    }

    /// `etcdctl` with this member as its endpoint.
    pub fn etcdctl(&self) -> Command {
        etcdctl_at(&self.endpoint)
    }

    /// Runs `etcdctl` with the arguments in `line`, which single spaces separate.
    pub fn ctl(&self, line: &str) -> Captured {
        self.etcdctl().args(line.split(' ')).capture()
    }

    /// Runs `etcdctl` and returns its standard output. Panics if it fails.
    #[track_caller]
    pub fn ctl_ok(&self, arguments: &[&str]) -> String {
        self.etcdctl().args(arguments).capture().expect_success()
    }

    /// Waits for a line of the log that contains `text`, and returns that line.
    #[track_caller]
    pub fn wait_for_line(&self, text: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let log = self.log();
            if let Some(line) = log.lines().find(|line| line.contains(text)) {
                return line.to_owned();
            }
            assert!(Instant::now() < deadline, "no {text:?} in:\n{log}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// The log output of the running process.
    pub fn log(&self) -> String {
        let mut text = String::new();
        if let Ok(mut file) = File::open(log_path(self.directory.path(), self.starts - 1)) {
            let _ = file.read_to_string(&mut text);
        }
        text
    }

    /// Adds a flag for the next start.
    pub fn add_flag(&mut self, flag: &str) {
        self.arguments.push(flag.to_owned());
    }

    /// Changes the program for the next start.
    pub fn set_binary(&mut self, binary: &Path) {
        self.binary = binary.to_owned();
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.pid() as i32), signal).unwrap();
    }

    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// Kills it with SIGKILL.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Stops it gracefully and waits.
    pub fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        self.wait()
    }

    /// Waits until it has ended.
    pub fn wait(&mut self) -> ExitStatus {
        let deadline = Instant::now() + STOP_MAX;
        loop {
            if let Some(status) = self.child.try_wait().expect("wait") {
                return status;
            }
            assert!(Instant::now() < deadline, "does not stop:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Restarts it with the same data.
    pub fn restart(&mut self) {
        self.start_again();
        self.wait_ready();
    }

    /// Restarts it with the same data, without waiting until it is ready.
    pub fn start_again(&mut self) {
        self.child = spawn(
            &self.binary,
            &self.arguments,
            self.directory.path(),
            self.starts,
        );
        self.starts += 1;
        self.is_new = false;
    }

    /// Panics with the log if the member has ended.
    #[track_caller]
    pub fn assert_running(&mut self) {
        if let Some(status) = self.child.try_wait().expect("wait") {
            panic!("member ended with {status}:\n{}", self.log());
        }
    }

    /// Waits until it serves clients.
    pub fn wait_ready(&mut self) {
        let deadline = Instant::now() + START_MAX;
        loop {
            let log = self.log();
            // etcd 3.5 has no storage version.
            let has_version = ["updated storage version", r#""etcd-version":"3.5."#];
            if log.contains("serving client traffic")
                && (!self.is_new || has_version.iter().any(|text| log.contains(text)))
            {
                return;
            }
            self.assert_running();
            assert!(Instant::now() < deadline, "member is not ready:\n{log}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

fn spawn(binary: &Path, arguments: &[String], directory: &Path, start: usize) -> Child {
    let log = File::create(log_path(directory, start)).expect("log file");
    isolated_command(binary, directory)
        .args(arguments)
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .stdout(log.try_clone().expect("log file"))
        .stderr(log)
        .spawn()
        .expect("etcd starts")
}

fn log_path(directory: &Path, start: usize) -> PathBuf {
    directory.join(format!("log.{start}"))
}

/// Unlike etcd, a member below its quota disarms NOSPACE alarms, once a second. One without a quota
/// does not.
pub const KEEP_NOSPACE: &str = "--quota-backend-bytes=-1";

/// [`KEEP_NOSPACE`], if a recording raises that alarm by hand.
pub fn flag_for_alarms(recording: &str) -> Option<&'static str> {
    let raises = |line: &str| line.contains("\"ACTIVATE") && line.contains("NOSPACE");
    recording.lines().any(raises).then_some(KEEP_NOSPACE)
}
