//! What becomes of a member's settings when a package replaces its unit (ADR 55).
//!
//! Both units are evaluated with the host's drop-ins, environment files and YAML file.
//! [`carry_over`] then finds the smallest drop-in with which the new unit has the settings of the
//! old one. Nothing here changes the host.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::environment::DEFAULT_PREFIX;
use super::inspect::examine;
use super::model::Config;
use super::options::Opt;
use super::process;
use super::service::{Difference, ServiceError};
use super::settings::Origin;
use super::sources::SETTINGS_FILE;
use super::sources::{Sources, lookup};
use super::table::OPTIONS;
use super::unit::{PACKAGED, Unit, matching};
use super::value::Kind;

/// Sorts first, so that the operator's drop-ins override it.
pub const DROP_IN: &str = "/etc/systemd/system/etcd.service.d/00-etcd-package.conf";
pub const VENDOR_UNIT: &str = "/usr/lib/systemd/system/etcd.service";
/// The environment files of the packaged unit.
pub const ENVIRONMENT_FILES: [&str; 4] = [
    "/etc/default/etcd",
    "/etc/sysconfig/etcd",
    "/etc/etcd/etcd.conf",
    SETTINGS_FILE,
];
/// The settings of Debian's and Ubuntu's unit. dpkg runs `prerm` before it unpacks the real one.
pub const DEBIAN_UNIT: &str = "[Service]\nUser=etcd\nPermissionsStartOnly=yes\nEnvironmentFile=-/etc/default/etcd\n\
    Environment=ETCD_NAME=%H ETCD_DATA_DIR=/var/lib/etcd/default\nExecStart=/usr/bin/etcd $DAEMON_ARGS\n";
/// The same for Fedora's, for when its package is not installed.
pub const FEDORA_UNIT: &str = "[Service]\nUser=etcd\nWorkingDirectory=/var/lib/etcd/\nEnvironmentFile=-/etc/etcd/etcd.conf\n\
    ExecStart=/bin/bash -c \"GOMAXPROCS=$(nproc) /usr/bin/etcd\"";
const PROGRAM: &str = "/usr/bin/etcd";
/// The first line of the drop-in.
const HEADER: &str = "; Written by the etcd package, which replaces it. It preserves required files, and settings such as ETCD_DATA_DIR.\n";
/// Marks a drop-in of 0.7.0 or earlier, in which every environment file is optional.
const EARLIER_HEADER: &str = "; Written by the etcd package, which replaces it. It preserves settings such as ETCD_DATA_DIR.\n";
const NO_FILES: &str = "EnvironmentFile=\n";
const MANAGED_DIRECTORIES: &str =
    "StateDirectory=etcd\nStateDirectoryMode=0700\nLogsDirectory=etcd\nLogsDirectoryMode=0750\n";

/// The files of a host, before or after a package operation.
#[derive(Clone)]
pub struct Installation {
    root: PathBuf,
    /// Contents that differ from those on disk; the last one wins. An empty file counts as missing.
    files: Vec<(PathBuf, Vec<u8>)>,
}

/// A member as a unit would start it.
pub struct Service {
    pub unit: Unit,
    /// With absolute data and WAL directories.
    pub config: Config,
    /// The path of etcd. `None`: a wrapper or systemd may pass other directories than those in
    /// `config`.
    pub program: Option<PathBuf>,
    /// Whether that is the packaged program, or a link to it.
    is_packaged: bool,
    flags: Vec<String>,
    variables: Vec<(String, String)>,
    /// The environment files that exist.
    environment_files: Vec<PathBuf>,
    /// Those paths and patterns that the unit and [`DROP_IN`] name, and whether each is required.
    /// Later drop-ins are the operator's, and apply to the next unit as well.
    packaged_files: Vec<(PathBuf, bool)>,
}

/// How a running process was started.
pub struct Invocation {
    flags: Vec<String>,
    variables: Vec<(String, String)>,
    directory: PathBuf,
}

impl Invocation {
    pub fn of_process(pid: i32) -> Result<Self, ServiceError> {
        let entry = |name| format!("/proc/{pid}/{name}");
        let failed = |error| ServiceError::Process { pid, error };
        let read = |name| -> Result<Vec<String>, ServiceError> {
            let bytes = std::fs::read(entry(name)).map_err(failed)?;
            Ok(String::from_utf8_lossy(&bytes)
                .split_terminator('\0')
                .map(str::to_owned)
                .collect())
        };
        let environment = read("environ")?;
        let variables = environment.iter().filter_map(|pair| pair.split_once('='));
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Ok(Self {
            flags: read("cmdline")?.into_iter().skip(1).collect(),
            variables: variables.collect(),
            directory: std::fs::read_link(entry("cwd")).map_err(failed)?,
        })
    }

    /// The flags and the environment file that a wrapper program adds to the settings of `service`.
    pub fn additions_to(&self, service: &Service) -> (Vec<String>, String) {
        let assign = |name: &str, value: &str| {
            let value = value.replace('\\', "\\\\").replace('"', "\\\"");
            format!("{name}=\"{value}\"\n")
        };
        let own = self.variables.iter().filter(|it| it.0.starts_with("ETCD_"));
        let changed = own.filter(|(name, value)| lookup(&service.variables, name) != value);
        let mut file: String = changed.map(|(name, value)| assign(name, value)).collect();
        let (mut flags, mut words) = (Vec::new(), self.flags.iter());
        let is_set = |it: &&Opt| service.variables.iter().any(|set| set.0 == it.variable());
        while let Some(word) = words.next() {
            // etcd rejects a flag beside its variable, so the wrapper has unset that, which a file
            // cannot do.
            let Some(option) = option_of(word).filter(is_set) else {
                flags.push(word.clone());
                continue;
            };
            let value = match word.split_once('=') {
                Some((_, value)) => value,
                None if option.kind == Kind::Bool => "true",
                None => words.next().map_or("", String::as_str),
            };
            file += &assign(&option.variable(), value);
        }
        (flags, file)
    }
}

fn option_of(flag: &str) -> Option<&'static Opt> {
    let flag = flag.strip_prefix('-')?.trim_start_matches('-');
    let name = flag.split('=').next()?;
    OPTIONS.iter().find(|it| it.name == name)
}

impl Installation {
    pub fn current(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            files: Vec::new(),
        }
    }

    pub fn with(mut self, path: &str, contents: impl Into<Vec<u8>>) -> Self {
        self.files.push((path.into(), contents.into()));
        self
    }

    pub fn with_own_unit(self) -> Self {
        self.with(VENDOR_UNIT, PACKAGED)
    }

    /// Whether the vendor unit was written for upstream etcd.
    pub fn is_upstream(&self) -> bool {
        self.read(Path::new(VENDOR_UNIT))
            .is_ok_and(|it| !String::from_utf8_lossy(&it).contains(DEFAULT_PREFIX))
    }

    fn below(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let (bytes, may_be_empty) = match self.files.iter().rfind(|it| it.0 == path) {
            Some((_, bytes)) => (bytes.clone(), false),
            // A masked unit is evaluated as it will be once it is unmasked.
            None => (
                std::fs::read(self.below(path))?,
                path.extension().is_none_or(|it| it != "service"),
            ),
        };
        Some(bytes)
            .filter(|it| may_be_empty || !it.is_empty())
            .ok_or(ErrorKind::NotFound.into())
    }

    fn list_directory(&self, path: &Path) -> Vec<String> {
        let replaced = self.files.iter().filter(|it| it.0.parent() == Some(path));
        let mut names = (process::sources().list_directory)(&self.below(path));
        names.extend(replaced.filter_map(|it| Some(it.0.file_name()?.to_str()?.to_owned())));
        names
    }

    pub fn service(&self, name: &str) -> Result<Service, ServiceError> {
        let list_directory = |path: &Path| self.list_directory(path);
        let sources = Sources {
            read_file: &|path| self.read(path),
            list_directory: &list_directory,
            ..process::sources()
        };
        let unit = Unit::load(name, &sources)?;
        unit.require_whole()?;
        let mut variables = unit.environment(&sources)?;
        if self.is_upstream() && unit.stem == "etcd" {
            variables.retain(|it| !it.0.starts_with(DEFAULT_PREFIX));
        }
        let (program, flags) = unit.command_line(&variables).unzip();
        let is_resolved = unit
            .unresolved(&variables, |it| it.ends_with("_DIR"))
            .is_none();
        let directory = unit.working_directory.as_deref().unwrap_or(Path::new("/"));
        let program = program.filter(|_| is_resolved);
        let is_packaged = program.as_deref().is_some_and(|path| {
            let target = self.below(path).read_link();
            target.as_deref().unwrap_or(path) == Path::new(PROGRAM)
        });
        Ok(Service {
            is_packaged,
            variables: variables.clone(),
            flags: flags.clone().unwrap_or_default(),
            config: self.config(flags.unwrap_or_default(), variables, directory)?,
            program,
            environment_files: unit.environment_files(&sources),
            packaged_files: self.packaged_files(name, &unit, &sources)?,
            unit,
        })
    }

    fn packaged_files(
        &self,
        name: &str,
        unit: &Unit,
        sources: &Sources<'_>,
    ) -> Result<Vec<(PathBuf, bool)>, ServiceError> {
        let cleared = self.clone().with(DROP_IN, format!("[Service]\n{NO_FILES}"));
        let list_directory = |path: &Path| cleared.list_directory(path);
        let later = Sources {
            read_file: &|path| cleared.read(path),
            list_directory: &list_directory,
            ..process::sources()
        };
        let later = Unit::load(name, &later)?.declared_files();
        let mut files = unit.declared_files();
        files.truncate(files.len().saturating_sub(later.len()));
        files.retain(|(path, _)| {
            let mut found = matching(path, sources).into_iter();
            found.any(|it| self.read(&it).is_ok())
        });
        // The vendor's unit is gone, so it is unknown what that required. A member that lacks its
        // settings does more harm than one that does not start. A boot empties /run.
        let drop_in = self.read(Path::new(DROP_IN)).unwrap_or_default();
        if let Some(lines) = String::from_utf8_lossy(&drop_in).strip_prefix(EARLIER_HEADER) {
            for (path, is_required) in &mut files {
                *is_required |= lines.contains(&file_directive(path, false))
                    && !is_usual(path)
                    && !path.starts_with("/run")
                    && !later.iter().any(|it| it.0 == *path);
            }
        }
        Ok(files)
    }

    /// The configuration with which a running process was started. A YAML file is read as it is
    /// now.
    pub fn config_of_process(&self, pid: i32) -> Result<Config, ServiceError> {
        let started = Invocation::of_process(pid)?;
        self.config(started.flags, started.variables, &started.directory)
    }

    /// The configuration of a process with these arguments, environment and working directory.
    pub fn config(
        &self,
        flags: Vec<String>,
        variables: Vec<(String, String)>,
        directory: &Path,
    ) -> Result<Config, ServiceError> {
        let (report, config) = examine(&Sources {
            words: [vec!["etcd".to_owned()], flags].concat(),
            variables,
            environment_files: Vec::new(),
            read_file: &|path| self.read(&directory.join(path)),
            ..process::sources()
        });
        let mut config = config.ok_or_else(|| ServiceError::Invalid(report.into_errors()))?;
        config.resolve_from(directory);
        Ok(config)
    }
}

impl Service {
    /// Flags with which upstream etcd 3.`minor` would not start. It ignores unknown variables and
    /// YAML keys.
    pub fn unknown_flags(&self, minor: u64) -> Vec<String> {
        let rows = include_str!("earlier-flags.txt")
            .lines()
            .filter(|it| !it.starts_with('#'))
            .filter_map(|it| it.split_once(" | --"));
        let rows = rows.filter(|(versions, _)| versions.contains(&format!("3.{minor}")));
        let earlier: Vec<_> = rows
            .filter_map(|(_, rest)| rest.split(['=', ' ']).next())
            .collect();
        let is_known = |option: &Opt| match option.name {
            _ if earlier.is_empty() => !option.beyond && !option.support.is_legacy(),
            name => {
                name == "config-file" || option.kind == Kind::Ignored || earlier.contains(&name)
            }
        };
        let options = self.flags.iter().filter_map(|it| option_of(it));
        options
            .filter(|it| !is_known(it))
            .map(|it| format!("--{}", it.name))
            .collect()
    }

    fn working_directory(&self) -> &Path {
        self.unit
            .working_directory
            .as_deref()
            .unwrap_or(Path::new("/"))
    }

    /// Everything that must survive the replacement, in a fixed order.
    fn properties(&self) -> Vec<(&'static str, String)> {
        let rows = OPTIONS.iter().zip(self.config.settings.rows());
        let options = rows
            .filter(|(option, _)| !option.beyond)
            .map(|(option, row)| {
                // A variable names the YAML file without setting the option.
                let yaml_file = self.config.settings.yaml_file();
                let mut value = match yaml_file.filter(|_| option.name == "config-file") {
                    Some(file) => file.display().to_string(),
                    None => option.shown(&row.value),
                };
                if !value.is_empty()
                    && (option.name.ends_with("-dir") || option.name.ends_with("-file"))
                {
                    value = self
                        .working_directory()
                        .join(value)
                        .iter()
                        .collect::<PathBuf>()
                        .display()
                        .to_string();
                }
                (option.name, value)
            });
        let (unit, is_wrapped) = (&self.unit, self.program.is_none());
        let user = if unit.user.is_empty() {
            "root"
        } else {
            &unit.user
        };
        options
            .chain([
                ("User=", user.to_owned()),
                ("the use of a wrapper program", is_wrapped.to_string()),
            ])
            .collect()
    }

    /// Names the usual environment files that it reads, and this server's own.
    fn file_directives(&self) -> String {
        let position = |file: &&str| {
            self.environment_files
                .iter()
                .rposition(|it| it == Path::new(file))
        };
        let mut read = ENVIRONMENT_FILES.to_vec();
        read.retain(|it| *it == SETTINGS_FILE || position(it).is_some());
        read.sort_by_key(|it| position(it).unwrap_or(usize::MAX));
        read.iter()
            .map(|it| format!("EnvironmentFile=-{it}\n"))
            .collect()
    }

    /// How it reads files of settings that the packaged unit does not know, or does not require.
    fn unusual_files(&self) -> Vec<String> {
        let mut files = self.packaged_files.clone();
        let is_unusual = files.iter().any(|it| it.1 || !is_usual(&it.0));
        if !files.iter().any(|it| it.0 == Path::new(SETTINGS_FILE)) {
            files.push((SETTINGS_FILE.into(), false));
        }
        let lines = files.iter().map(|it| file_directive(&it.0, it.1));
        let yaml_file = self.config.settings.yaml_file();
        let yaml_file = yaml_file.map(|it| assignment("ETCD_CONFIG_FILE", &it.to_string_lossy()));
        let variables = is_unusual.then(|| NO_FILES.to_owned() + &String::from_iter(lines));
        yaml_file.into_iter().chain(variables).collect()
    }

    /// The parts from which a drop-in is chosen, in the order in which they must apply. `program`
    /// is that of the next unit.
    fn directives(&self, program: &Path) -> Vec<String> {
        let variable = |name, option| assignment(name, self.config.settings.text(option));
        vec![
            // Debian's defaults would conflict with flags.
            "Environment=\n".to_owned(),
            variable("ETCD_DEFAULT_NAME", "name"),
            variable("ETCD_DEFAULT_DATA_DIR", "data-dir"),
            variable("ETCD_NAME", "name"),
            variable("ETCD_DATA_DIR", "data-dir"),
            NO_FILES.to_owned(),
            self.file_directives(),
            format!(
                "ExecStart=\nExecStart={} $DAEMON_ARGS $ETCD_OPTIONS\n",
                program.display()
            ),
            format!(
                "WorkingDirectory=-{}\n",
                self.working_directory()
                    .to_string_lossy()
                    .replace('%', "%%")
            ),
        ]
    }
}

/// Whether the packaged unit reads the environment file.
fn is_usual(path: &Path) -> bool {
    ENVIRONMENT_FILES.iter().any(|it| Path::new(it) == path)
}

fn file_directive(path: &Path, is_required: bool) -> String {
    let dash = if is_required { "" } else { "-" };
    let path = path.to_string_lossy().replace('%', "%%");
    format!("EnvironmentFile={dash}{path}\n")
}

fn assignment(name: &str, value: &str) -> String {
    format!(
        "Environment={}\n",
        quoted(&format!("{name}={value}").replace('%', "%%"))
    )
}

fn quoted(word: &str) -> String {
    if word.contains(|c: char| c.is_whitespace() || "\"'\\".contains(c)) {
        format!(
            "\"{}\"",
            word.replace('\\', "\\\\")
                .replace('"', "\\\"")
                .replace('\n', "\\n")
        )
    } else {
        word.to_owned()
    }
}

/// The contents of [`DROP_IN`] with which `etcd.service` is `old` in each of the installations;
/// empty if none is needed. The error names what differs even with the best one.
pub fn carry_over(old: &Service, installations: &[Installation]) -> Result<String, ServiceError> {
    let next = installations.first().map(|it| it.clone().with(DROP_IN, ""));
    let program = next.and_then(|it| it.service("etcd").ok()?.program);
    let mut directives = old.directives(program.as_deref().unwrap_or(Path::new(PROGRAM)));
    let is_upstream = installations.iter().any(Installation::is_upstream);
    if !is_upstream {
        // Only defaults, so that this server's settings keep working as the manual says.
        directives.retain(|it| it.contains(DEFAULT_PREFIX) || it.starts_with("WorkingDirectory="));
        // A file that a rollback has excluded or overridden still has the other package's defaults.
        let mut drop_ins = installations
            .iter()
            .flat_map(|it| it.read(Path::new(DROP_IN)));
        if drop_ins.any(|it| String::from_utf8_lossy(&it).contains("EnvironmentFile=")) {
            directives.push(format!("{NO_FILES}{}", old.file_directives()));
        }
    }
    directives.extend(old.unusual_files());
    let text = |lines: &str| match lines {
        "" => String::new(),
        _ => format!("{HEADER}[Service]\n{lines}"),
    };
    let mut subsets: Vec<u32> = (0..1 << directives.len()).collect();
    // Of equal sizes, prefer later directives: reading a file is better than copying a value from
    // it.
    subsets.sort_by_key(|it| (it.count_ones(), u32::MAX - it));
    let mut closest: Option<Result<Vec<Difference>, ServiceError>> = None;
    for subset in subsets {
        let chosen = directives
            .iter()
            .enumerate()
            .filter(|(at, _)| subset >> at & 1 == 1);
        let lines: String = chosen.map(|it| it.1.as_str()).collect();
        let compared = installations
            .iter()
            .map(|it| compare(old, it.clone().with(DROP_IN, text(&lines))));
        let differences = match compared.collect::<Result<(Vec<_>, Vec<_>), _>>() {
            Ok((services, differences)) if differences.iter().all(Vec::is_empty) => {
                return Ok(text(
                    &(lines + &execution_settings(old, &services, is_upstream)),
                ));
            }
            compared => {
                compared.map(|(_, differences)| differences.into_iter().flatten().collect())
            }
        };
        closest = closest
            .into_iter()
            .chain([differences])
            .min_by_key(|it| it.as_ref().map_or(usize::MAX, Vec::len));
    }
    Err(ServiceError::WouldChange(
        closest.transpose()?.unwrap_or_default(),
    ))
}

/// What the old unit provided besides the settings, as far as the member relies on it.
fn execution_settings(old: &Service, new: &[Service], is_upstream: bool) -> String {
    let lacks_directories = new.iter().any(|it| it.unit.lacks_state_directory());
    let loses = |directory| {
        is_upstream
            && old
                .properties()
                .iter()
                .any(|it| format!("{}/", it.1).contains(directory))
    };
    // A wrapper or another program may be upstream etcd, too.
    let is_packaged = old.is_packaged;
    let has_watchdog = |it: &Service| it.unit.has_watchdog;
    let starves_watchdog = is_upstream && new.first().is_some_and(has_watchdog)
        || !is_packaged && !has_watchdog(old) && new.iter().any(has_watchdog);
    let settings = [
        (starves_watchdog, "WatchdogSec=0\n"),
        (lacks_directories, MANAGED_DIRECTORIES),
        (old.unit.runs_hooks_as_root(), "PermissionsStartOnly=yes\n"),
        (
            loses("/run/etcd/"),
            "RuntimeDirectory=etcd\nRuntimeDirectoryPreserve=yes\n",
        ),
        (
            loses("/run/credentials/etcd.service/etcd."),
            "ImportCredential=etcd.*\n",
        ),
    ];
    let mut lines: String = settings.iter().filter(|it| it.0).map(|it| it.1).collect();
    // Hooks, wrappers and upstream etcd read the variables that Debian's unit sets.
    for (name, option) in [("ETCD_NAME", "name"), ("ETCD_DATA_DIR", "data-dir")] {
        let conflicts = new
            .iter()
            .any(|it| it.config.settings.get(option).origin == Origin::Flag);
        let value = lookup(&old.variables, name);
        let is_lost =
            !value.is_empty() && new.iter().any(|it| lookup(&it.variables, name).is_empty());
        if is_lost && !conflicts && (old.unit.has_hooks() || !is_packaged) {
            lines += &assignment(name, value);
        }
    }
    lines
}

/// The service of an installation, and how it differs from `old`.
fn compare(
    old: &Service,
    installation: Installation,
) -> Result<(Service, Vec<Difference>), ServiceError> {
    let new = installation.service("etcd")?;
    let newly_read = new
        .environment_files
        .iter()
        .filter(|it| !old.environment_files.contains(it));
    let newly_read: Vec<_> = newly_read.map(|it| it.display().to_string()).collect();
    // What the operator has prepared in this server's own file is intended, unless it abandons the
    // data.
    let is_prepared = newly_read.iter().any(|it| it == SETTINGS_FILE);
    let unprepared = is_prepared
        .then(|| installation.with(SETTINGS_FILE, "").service("etcd").ok())
        .flatten();
    let unprepared = unprepared.as_ref().unwrap_or(&new).properties();
    let properties = old
        .properties()
        .into_iter()
        .zip(new.properties())
        .zip(unprepared);
    let mut differences: Vec<_> = properties
        .filter(|((old, new), unprepared)| {
            old != new && (new == unprepared || new.0.ends_with("-dir"))
        })
        .map(|(((name, old), (_, new)), _)| Difference::Value { name, old, new })
        .collect();
    if !differences.is_empty() && !newly_read.is_empty() {
        differences.push(Difference::NewFiles(newly_read));
    }
    let declared = new.unit.declared_files();
    let required = old.packaged_files.iter().filter(|it| it.1);
    let optional = required.filter(|it| !declared.contains(it));
    differences.extend(optional.map(|it| Difference::OptionalFile(it.0.clone())));
    Ok((new, differences))
}

#[cfg(test)]
mod tests;
