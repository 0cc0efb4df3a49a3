//! Runs a user's command and reports its failure with Go's error messages.

use etcd_base::go::{os_error_text, quote};
use etcd_cli::Arg;
use etcd_cli::exit::Failure;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use tokio::process::Child;

/// Runs a command with additional environment variables and no standard input. The code of a
/// failure is the exit status; 255 if the command was killed by a signal, 1 if it could not be
/// started.
pub(super) async fn run(
    command: &[Arg],
    environment: impl IntoIterator<Item = (&'static str, Vec<u8>)>,
) -> Result<(), Failure> {
    if command.is_empty() {
        return Ok(());
    }
    outcome(spawn(command, environment, |_| {})?.wait().await?)
}

/// The first half of [`run`].
pub(super) fn spawn(
    command: &[Arg],
    environment: impl IntoIterator<Item = (&'static str, Vec<u8>)>,
    prepare: impl FnOnce(&mut std::process::Command),
) -> Result<Child, Failure> {
    let (program, args) = command
        .split_first()
        .ok_or_else(|| Failure::args("no command"))?;
    let mut child = tokio::process::Command::new(OsStr::from_bytes(program));
    child.args(args.iter().map(|arg| OsStr::from_bytes(arg)));
    child.stdin(Stdio::null());
    for (name, value) in environment {
        child.env(name, OsStr::from_bytes(&value));
    }
    prepare(child.as_std_mut());
    match child.spawn() {
        Ok(child) => Ok(child),
        Err(error) if !program.contains(&b'/') && error.kind() == ErrorKind::NotFound => {
            let program = quote(program);
            Err(Failure::error(format!(
                "exec: {program}: executable file not found in $PATH"
            )))
        }
        Err(error) => {
            let (program, reason) = (String::from_utf8_lossy(program), os_error_text(&error));
            Err(Failure::error(format!("fork/exec {program}: {reason}")))
        }
    }
}

/// The second half of [`run`].
pub(super) fn outcome(status: ExitStatus) -> Result<(), Failure> {
    match status.code() {
        Some(0) => return Ok(()),
        Some(code) => return Err(Failure::new(code as u8, format!("exit status {code}"))),
        None => {}
    }
    let name = match status.signal().unwrap_or_default() {
        1 => "hangup",
        2 => "interrupt",
        3 => "quit",
        4 => "illegal instruction",
        6 => "aborted",
        8 => "floating point exception",
        9 => "killed",
        11 => "segmentation fault",
        13 => "broken pipe",
        14 => "alarm clock",
        15 => "terminated",
        other => &format!("signal {other}"),
    };
    let dumped = status.core_dumped();
    let core = if dumped { " (core dumped)" } else { "" };
    Err(Failure::new(255, format!("signal: {name}{core}")))
}
