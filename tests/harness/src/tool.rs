//! Runs `etcdctl` and other programs to their end.

use std::io::{Seek, Write};
use std::process::{Command, Stdio};

use crate::program;

/// `etcdctl` for these endpoints, without the caller's environment and input.
///
/// Its timeouts only detect hangs. They are flags, so that a test can override them with later
/// ones: `etcdctl` rejects a variable that a flag shadows.
pub fn etcdctl_at(endpoints: &str) -> Command {
    let mut command = Command::new(program("etcdctl"));
    command.env_clear().stdin(Stdio::null());
    command.arg(format!("--endpoints={endpoints}"));
    command.args(["--dial-timeout=60s", "--command-timeout=60s"]);
    command
}

/// Standard input with this content, for a command.
pub fn input(content: &[u8]) -> Stdio {
    let mut file = tempfile::tempfile().expect("temporary file");
    file.write_all(content).expect("input");
    file.rewind().expect("input");
    file.into()
}

pub trait Capture {
    /// Runs the command to its end. Panics if it cannot start.
    fn capture(&mut self) -> Captured;
}

impl Capture for Command {
    fn capture(&mut self) -> Captured {
        let command = format!("{self:?}");
        let output = self.output();
        let output = output.unwrap_or_else(|error| panic!("{command}: {error}"));
        Captured {
            is_success: output.status.success(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
            command,
        }
    }
}

/// How a command ended, and what it printed.
pub struct Captured {
    pub is_success: bool,
    pub stdout: String,
    pub stderr: String,
    command: String,
}

impl Captured {
    /// Standard output. Panics if the command failed.
    #[track_caller]
    pub fn expect_success(self) -> String {
        assert!(
            self.is_success,
            "{}: {}{}",
            self.command, self.stdout, self.stderr
        );
        self.stdout
    }

    /// Standard output, or standard error if the command failed.
    pub fn into_result(self) -> Result<String, String> {
        if self.is_success {
            Ok(self.stdout)
        } else {
            Err(self.stderr)
        }
    }

    /// Whether the command succeeded, and standard output followed by standard error.
    pub fn combined(self) -> (bool, String) {
        (self.is_success, self.text())
    }

    /// Returns standard output followed by standard error.
    pub fn text(self) -> String {
        self.stdout + &self.stderr
    }
}
