//! Child processes that do not outlive a test.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

/// Only detects hangs.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(3);

/// A listener that never responds, for settings that name another server.
pub fn silent_listener() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

/// Variables that replace this machine's CAs, which take an unoptimized server 0.3 s to parse at
/// each start.
pub const SYSTEM_CAS: [(&str, &str); 2] = [
    (
        "SSL_CERT_FILE",
        concat!(env!("CARGO_MANIFEST_DIR"), "/../data/system-ca.pem"),
    ),
    ("SSL_CERT_DIR", "/nonexistent"),
];

/// A program in a directory of its own, without the caller's environment.
pub fn isolated_command(program: &Path, directory: &Path) -> Command {
    // A relative path would depend on that directory.
    let is_relative_path = program.is_relative() && program.components().count() > 1;
    let absolute = is_relative_path.then(|| std::path::absolute(program).unwrap());
    let mut command = Command::new(absolute.as_deref().unwrap_or(program));
    command.current_dir(directory).stdin(Stdio::null());
    // `ETCDROOT` hides the files of an etcd that is installed on this machine.
    command.env_clear().env("ETCDROOT", directory);
    command.env("HOME", directory).envs(SYSTEM_CAS);
    command
}

/// A child, which is killed when dropped.
pub struct Running(pub Child);

impl Running {
    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id() as i32), signal).unwrap();
    }

    /// Stops the process as systemd would, and waits for its exit.
    pub fn terminate(mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        crate::wait_for("the exit", || self.0.try_wait().unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A [`Running`] child with its output in files, and a socket for its notifications to systemd.
pub struct Process {
    child: Running,
    files: TempDir,
    notifications: UnixDatagram,
}

impl Process {
    pub fn spawn(command: &mut Command) -> Self {
        let files = TempDir::new().unwrap();
        let socket = files.path().join("notify");
        let notifications = UnixDatagram::bind(&socket).unwrap();
        notifications.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
        let file = |name| File::create(files.path().join(name)).unwrap();
        command.stdout(file("stdout")).stderr(file("stderr"));
        let child = command.env("NOTIFY_SOCKET", socket).spawn();
        Self {
            child: Running(child.unwrap_or_else(|error| panic!("{command:?}: {error}"))),
            files,
            notifications,
        }
    }

    /// Waits for the readiness notification that systemd would get.
    pub fn wait_until_ready(&mut self, timeout: Duration) -> Result<(), String> {
        self.notification("READY=1", timeout).map(drop)
    }

    /// Waits for a line of a notification that contains `part`, and returns that line.
    pub fn notification(&mut self, part: &str, timeout: Duration) -> Result<String, String> {
        let deadline = Instant::now() + timeout;
        let mut buffer = [0; 4096];
        while Instant::now() < deadline {
            let length = self.notifications.recv(&mut buffer).unwrap_or(0);
            let message = String::from_utf8_lossy(&buffer[..length]);
            self.check_running()?;
            if let Some(line) = message.lines().find(|line| line.contains(part)) {
                return Ok(line.to_owned());
            }
        }
        Err(format!("no {part} after {timeout:?}: {}", self.error()))
    }

    pub fn check_running(&mut self) -> Result<(), String> {
        match self.child.0.try_wait().unwrap() {
            Some(status) => Err(format!("{}: {}", describe(status), self.error())),
            None => Ok(()),
        }
    }

    /// Waits for the end, and describes it.
    pub fn wait(&mut self) -> String {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if let Some(status) = self.child.0.try_wait().unwrap() {
                return describe(status);
            }
            // A full socket would block the child's notifications.
            let _ = self.notifications.recv(&mut [0; 4096]);
        }
        "does not end".to_owned()
    }

    pub fn signal(&self, signal: Signal) {
        self.child.signal(signal);
    }

    pub fn stdout(&self) -> String {
        self.read("stdout")
    }

    pub fn stderr(&self) -> String {
        self.read("stderr")
    }

    fn read(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.files.path().join(name)).unwrap()).into_owned()
    }

    /// The line that most likely says why the process failed.
    fn error(&self) -> String {
        let log = self.stdout() + &self.stderr();
        let plain = log.lines().find(|line| !line.starts_with('{'));
        let with_error = log.lines().rfind(|line| line.contains("\"error\":"));
        let line = with_error.or(plain).or(log.lines().last()).unwrap_or("");
        let message = line.find("\"msg\":").map_or(line, |at| &line[at..]);
        format!("{message:.500}")
    }
}

fn describe(status: ExitStatus) -> String {
    match status.code() {
        Some(code) => format!("exit {code}"),
        None => format!("signal {}", status.signal().unwrap_or_default()),
    }
}
