//! The checks of `etcd config check` before a member moves to the packaged unit, or to another data
//! directory.
//!
//! They run while the member still serves, and change nothing.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{AccessFlags, access};

use super::running_unit::RunningUnit;
use etcd_base::disk::{RealDisk, capacity};
use etcd_base::go::HumanBytes;
use etcd_config::replacement::Installation;
use etcd_config::table::OPTIONS;
use etcd_config::{Config, SETTINGS_FILE, Unit};
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, shell_command, shell_path, shell_word};
use etcd_storage::{store, wal};

/// The first only says where the others come from. The second must apply to one start alone.
const NOT_COMPARED: [&str; 2] = ["config-file", "force-new-cluster"];

fn error(text: impl Into<String>, fix: impl Into<Fix>) -> Diagnostic {
    Diagnostic::critical(Code::MoveBlocked, text).with_fix(fix)
}

fn is_same_directory(one: &Path, other: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    identity(one).is_some() && identity(one) == identity(other)
}

/// How the `packaged` unit with `config` differs from the running member. The files of the
/// `replaced` unit are no evidence, because they may have changed since its start.
pub(super) fn differences(replaced: &str, packaged: &Unit, config: &Config) -> Vec<Diagnostic> {
    let running = RunningUnit::named(replaced.trim_end_matches(".service"));
    let (Some(member_dir), Some(wal_dir)) = (&running.member_dir, &running.wal_dir) else {
        return vec![error(
            format!("the main process of {replaced} has no data open, so its settings are unknown"),
            "run this as root while the member runs. If a script starts etcd, it must do so with exec",
        )];
    };
    let current = match Installation::current(Path::new("/")).config_of_process(running.pid) {
        Ok(current) => current,
        Err(reason) => return vec![Diagnostic::critical(Code::MoveBlocked, reason.to_string())],
    };
    let mut problems = Vec::new();
    let rows = current.settings.rows().iter().zip(config.settings.rows());
    for (option, (old, new)) in OPTIONS
        .iter()
        .zip(rows)
        .filter(|(option, _)| !NOT_COMPARED.contains(&option.name))
    {
        let (mut wanted, found) = (option.shown(&old.value), option.shown(&new.value));
        let mut is_equal = old.value == new.value;
        if !wanted.is_empty() && (option.name.ends_with("-dir") || option.name.ends_with("-file")) {
            let path = running.working_directory.join(&wanted);
            is_equal = path
                == packaged
                    .working_directory
                    .clone()
                    .unwrap_or_default()
                    .join(&found);
            wanted = path.display().to_string();
        }
        // A derived value changes with its source, which is reported.
        if !is_equal && (old.is_set || new.is_set) {
            problems.push(error(
                format!("the running member has {} {wanted:?}, but the packaged unit would have {found:?}", option.name),
                match current.settings.yaml_file() {
                    Some(file) if config.settings.yaml_file().is_none() => {
                        format!("set ETCD_CONFIG_FILE={} in {SETTINGS_FILE}", shell_path(running.working_directory.join(file))).into()
                    }
                    _ => config.settings.assign(option.name, &wanted),
                },
            ));
        }
    }
    if config.cluster.force_new {
        problems.push(error(
            "the packaged unit may remove all other members",
            "remove force-new-cluster from its settings",
        ));
    }
    let base = packaged.working_directory.clone().unwrap_or_default();
    for (open, next) in [
        (member_dir, config.member.member_dir()),
        (wal_dir, config.member.wal_dir()),
    ] {
        let next = base.join(next);
        if problems.is_empty() && !is_same_directory(&running.resolve(open), &next) {
            problems.push(error(
                format!("the running member has its data in {}, but the packaged unit would use another directory, {}", open.display(), next.display()),
                "set data-dir and wal-dir to the absolute paths of the data",
            ));
        }
    }
    problems
}

/// What this process, as the packaged unit's user, cannot use. The data changes its owner only
/// after the stop.
pub(super) fn access_problems(config: &Config, user: &str) -> Vec<Diagnostic> {
    let mut problems = Vec::new();
    let files = OPTIONS
        .iter()
        .filter(|option| option.name.ends_with("-file"));
    let files = files.map(|option| option.shown(&config.settings.get(option.name).value));
    let files = files.chain(
        config
            .settings
            .yaml_file()
            .map(|file| file.display().to_string()),
    );
    for file in files
        .filter(|file| !file.is_empty() && !Path::new(file).starts_with(&config.member.data_dir))
    {
        if let Err(reason) = access(&*file, AccessFlags::R_OK) {
            problems.push(error(
                format!("the user {user} cannot read {file}: {}", reason.desc()),
                format!("let the group {user} read that file and enter its directory"),
            ));
        }
    }
    let directories = [
        Some(&config.member.data_dir),
        config.member.dedicated_wal_dir.as_ref(),
    ];
    for directory in directories
        .into_iter()
        .flatten()
        .flat_map(std::path::absolute)
    {
        let closed = directory
            .ancestors()
            .skip(1)
            .filter(|parent| access(*parent, AccessFlags::X_OK).is_err());
        if let Some(parent) = closed.last() {
            problems.push(error(
                format!(
                    "the user {user} cannot enter {}, which contains the data",
                    parent.display()
                ),
                Fix::run(&["chmod", "o+x", &parent.to_string_lossy()]),
            ));
        } else if access(&directory.join("member"), AccessFlags::W_OK)
            .and(access(&directory, AccessFlags::W_OK))
            .is_err()
        {
            problems.push(
                Diagnostic::warning(
                    Code::MoveBlocked,
                    format!("{} must belong to the user {user}", directory.display()),
                )
                .with_fix(Fix::citing(
                    "after you have stopped the member, run {}",
                    &[&[
                        "chown",
                        "-R",
                        &format!("{user}:"),
                        &directory.join("").to_string_lossy(),
                    ]],
                )),
            );
        }
    }
    problems.dedup();
    problems
}

/// Before the copy: whether the data fits into `new`. Afterwards: whether the member would use the
/// copy.
pub(super) fn data_dir_problem(
    unit: &Unit,
    running: &RunningUnit,
    config: &Config,
    new: &Path,
) -> Option<Diagnostic> {
    let (old, shown) = (config.member.member_dir(), new.display());
    let has_data = store::locate(&RealDisk, &old).exists()
        && matches!(wal::exists(&RealDisk, &config.member.wal_dir()), Ok(true));
    let is_configured = is_same_directory(&config.member.data_dir, new);
    let (text, fix) = if new.is_relative() {
        (
            format!("{shown} is a relative path"),
            "pass an absolute path".to_owned(),
        )
    } else if let Err(reason) = access(new, AccessFlags::W_OK | AccessFlags::X_OK) {
        (
            format!("the member cannot write to {shown}: {}", reason.desc()),
            format!(
                "run {}",
                shell_command(&[
                    "install",
                    "-d",
                    "-o",
                    &unit.user,
                    "-m",
                    "0700",
                    &new.to_string_lossy()
                ])
            ),
        )
    } else if unit.hides(new) || unit.discards(new).is_some() {
        (
            format!("the unit's sandbox hides {shown}"),
            "choose a directory outside /home, /root and /tmp".to_owned(),
        )
    } else if !unit.can_write(new) {
        (
            format!("{shown} is read-only in the unit's sandbox"),
            format!(
                "add ReadWritePaths={} under [Service] with systemctl edit {}",
                shell_path(new),
                shell_word(&unit.stem)
            ),
        )
    } else if !is_configured && new.join("member").exists() {
        let instruction = config.settings.assign("data-dir", &shown.to_string());
        (
            format!(
                "{shown} has data, but the member would use {}",
                config.member.data_dir.display()
            ),
            format!(
                "if that is the member's latest data, {instruction}; otherwise rename that directory"
            ),
        )
    } else if !has_data {
        (
            format!("the member would find no data in {}", old.display()),
            "copy the data there, or set the previous data directory again".to_owned(),
        )
    } else if is_configured {
        let open = running
            .member_dir
            .as_ref()
            .filter(|open| !is_same_directory(open, &old))?;
        (
            format!(
                "the member is running on {}, so the copy is outdated",
                open.display()
            ),
            format!("stop the member, move {shown}/member away, and copy the data again"),
        )
    } else {
        let (needed, disk) = (size(&old), capacity(new).ok()?);
        (disk.total_bytes > 0 && disk.free_bytes < needed).then_some(())?;
        (
            format!(
                "the data takes {}, but {shown} has {} free",
                HumanBytes(needed),
                HumanBytes(disk.free_bytes)
            ),
            "mount the disk, or use a larger one".to_owned(),
        )
    };
    Some(error(text, fix))
}

/// The space that the files below a directory take.
fn size(directory: &Path) -> u64 {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => size(&entry.path()),
        found => found.map_or(0, |found| found.blocks() * 512),
    });
    sizes.sum()
}
