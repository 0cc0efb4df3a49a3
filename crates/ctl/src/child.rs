//! Runs a user's command and reports its failure with Go's error messages.

use etcd_base::go::{os_error_text, quote};
use etcd_cli::Arg;
use etcd_cli::exit::Failure;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};

/// Runs a command with additional environment variables and no standard input. The code of a
/// failure is the exit status; 255 if the command was killed by a signal, 1 if it could not be
/// started.
pub(super) async fn run(
    command: &[Arg],
    environment: impl IntoIterator<Item = (&'static str, Vec<u8>)>,
) -> Result<(), Failure> {
    let Some((program, args)) = command.split_first() else {
        return Ok(());
    };
    let mut child = tokio::process::Command::new(OsStr::from_bytes(program));
    child.args(args.iter().map(|arg| OsStr::from_bytes(arg)));
    child.stdin(Stdio::null());
    for (name, value) in environment {
        child.env(name, OsStr::from_bytes(&value));
    }
    match child.status().await {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(ended(status)),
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

fn ended(status: ExitStatus) -> Failure {
    if let Some(code) = status.code() {
        return Failure::new(code as u8, format!("exit status {code}"));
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
    Failure::new(255, format!("signal: {name}{core}"))
}
