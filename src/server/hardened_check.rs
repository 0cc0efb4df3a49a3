//! `etcd config check --hardened`: repeats the check in a transient unit with the drop-in's namespaces.
//!
//! Unlike a model of the sandbox, that covers every file that a start opens, symbolic links, and hosts without namespaces.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::{env, io};

use etcd_config::{Done, EXIT_CONFIG, EXIT_FAILURE, Problem, Unit};

/// Set in the transient unit.
const MARKER: &str = "CONFIG_CHECK_IN_SANDBOX";

pub(super) fn is_in_sandbox() -> bool {
    env::var_os(MARKER).is_some()
}

pub(super) fn run_in_sandbox(unit: &Unit) -> Done {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let reason = match systemd_run(unit) {
        Ok(output) => match output.status.code().map(u8::try_from) {
            Some(Ok(exit_code @ (0 | EXIT_CONFIG))) if !output.stdout.is_empty() => {
                return Done {
                    stdout: text(&output.stdout),
                    stderr: text(&output.stderr),
                    exit_code,
                    ..Done::default()
                };
            }
            _ => format!("{} {}", output.status, text(&output.stderr)),
        },
        Err(error) => error.to_string(),
    };
    let remedy = "That needs root, a running systemd, mount namespaces (in LXC, enable nesting), and every directory in \
                  ReadWritePaths=. journalctl -u 'run-*' has the details";
    Done::failed(
        EXIT_FAILURE,
        format!(
            "cannot run the check with the drop-in's restrictions: systemd-run: {}\n{remedy}",
            reason.trim()
        ),
    )
}

fn systemd_run(unit: &Unit) -> io::Result<Output> {
    let properties = unit.namespace_properties().into_iter();
    // systemd would expand variables.
    let arguments = env::args_os()
        .skip(1)
        .map(|it| it.to_string_lossy().replace('$', "$$"));
    Command::new("systemd-run")
        .args([
            "--quiet",
            "--wait",
            "--pipe",
            "--collect",
            "--no-ask-password",
        ])
        .arg(format!("--setenv={MARKER}=1"))
        .args(properties.map(|it| format!("--property={it}")))
        .arg(env::current_exe()?)
        .args(arguments)
        .output()
}

/// The sockets and logs that the member could create, but only in its private `/tmp`.
pub(super) fn private_files(unit: &Unit, files: &[PathBuf]) -> Vec<Problem> {
    let base = unit.working_directory.as_deref().unwrap_or(Path::new("/"));
    let is_private = |path: &PathBuf| matches!(unit.discards(path), Some(("PrivateTmp=", _)));
    let problem = |path: PathBuf| {
        let text = format!("PrivateTmp= hides {} from other processes", path.display());
        Problem::error(
            &text,
            None,
            "move it to /run/etcd or /var/log/etcd, or add PrivateTmp=no and ReadWritePaths=",
        )
    };
    files
        .iter()
        .map(|path| base.join(path))
        .filter(is_private)
        .map(problem)
        .collect()
}
