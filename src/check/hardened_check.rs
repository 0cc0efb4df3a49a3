//! `etcd config check --hardened`: repeats the check in a transient unit with the drop-in's
//! namespaces.
//!
//! Unlike a model of the sandbox, that covers symbolic links, mounts, and hosts without namespaces.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::{env, io};

use nix::sys::statvfs::{FsFlags, statvfs};

use etcd_config::{Config, Done, EXIT_CONFIG, EXIT_FAILURE, Unit};
use etcd_platform::diagnostic::{Code, Diagnostic, shell_word};
use etcd_platform::logging::AuditOutput;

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

/// What the member could not see, or would create in its private `/tmp`. In the sandbox, such a
/// path just seems to be missing.
pub(super) fn hidden_paths(unit: &Unit, config: &Config, outputs: &[PathBuf]) -> Vec<Diagnostic> {
    let mut paths = written_paths(config, outputs);
    paths.extend(
        unit.own_paths()
            .chain(config.witness_credentials_file.clone()),
    );
    let problem = |path: PathBuf| {
        let hiding_setting = |path: &Path| match unit.discards(path) {
            Some((setting @ "PrivateTmp=", _)) => Some(setting),
            _ => unit.hides(path).then_some("ProtectHome="),
        };
        let setting =
            hiding_setting(&path).or_else(|| hiding_setting(&existing_part(unit, &path)?))?;
        let fix = format!(
            "move it, or add {setting}no with systemctl edit {}",
            shell_word(&unit.stem)
        );
        Some(
            Diagnostic::critical(
                Code::UnitUnfit,
                format!("{setting} hides {}", path.display()),
            )
            .with_fix(fix),
        )
    };
    paths.into_iter().filter_map(problem).collect()
}

/// In the sandbox: what the member could not write. The ordinary check leaves the files of a
/// running member alone.
pub(super) fn read_only_paths(
    unit: &Unit,
    config: &Config,
    outputs: &[PathBuf],
) -> Vec<Diagnostic> {
    let paths = written_paths(config, outputs).into_iter();
    // systemd creates these before the first start.
    let made = || unit.state_directories.iter().chain(&unit.logs_directories);
    let paths = paths.filter(|path| !made().any(|it| path.starts_with(it) && !it.exists()));
    // A socket is replaced, and a log may be rotated, so their directories count.
    let directory = |path: PathBuf| {
        existing_part(unit, &path)?
            .ancestors()
            .find(|it| it.is_dir())
            .map(Path::to_owned)
    };
    let existing: BTreeSet<_> = paths.filter_map(directory).collect();
    let is_read_only =
        |path: &&PathBuf| statvfs(*path).is_ok_and(|it| it.flags().contains(FsFlags::ST_RDONLY));
    let fix = format!(
        "add the directory to ReadWritePaths= with systemctl edit {}",
        shell_word(&unit.stem)
    );
    let problem = |path: &PathBuf| {
        Diagnostic::critical(
            Code::UnitUnfit,
            format!("{} would be read-only", path.display()),
        )
        .with_fix(fix.as_str())
    };
    existing.iter().filter(is_read_only).map(problem).collect()
}

fn written_paths(config: &Config, outputs: &[PathBuf]) -> Vec<PathBuf> {
    let member_dir = config.member.member_dir();
    let mut paths = vec![member_dir.join("snap"), member_dir, config.member.wal_dir()];
    paths.extend_from_slice(outputs);
    if let Some(AuditOutput::File(path)) = config.audit.as_ref().map(|it| &it.output) {
        paths.push(path.clone());
    }
    // Such as /dev/stdout, which is another file for this process.
    paths.retain(|path| !path.starts_with("/dev") || path.starts_with("/dev/shm"));
    paths
}

/// The path or its closest ancestor that exists, with symbolic links resolved.
fn existing_part(unit: &Unit, path: &Path) -> Option<PathBuf> {
    let base = unit.working_directory.as_deref().unwrap_or(Path::new("/"));
    base.join(path)
        .ancestors()
        .find_map(|it| it.canonicalize().ok())
}
