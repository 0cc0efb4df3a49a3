//! What systemd passes on to a member: the unit file, its drop-ins and its environment files.
//!
//! The files are read rather than `systemctl show` asked, because that needs a running systemd,
//! shows what it read at the last reload, and keeps the arguments' variables as they are. See
//! ADR 24.
//!
//! The order is systemd's: the unit file, then its drop-ins by file name. Environment files
//! override `Environment=`, and `UnsetEnvironment=` applies last.
//! [`Unit::unresolved`] reports what the files do not determine.

mod credentials;
mod encoding;
mod error;
mod hardening;
mod lost;
mod missing_paths;
mod supervision;
mod syntax;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::environment_file;
use super::sources::{Sources, lookup};
pub use error::UnitError;
pub(crate) use error::Unresolved;
use etcd_platform::diagnostic::Diagnostic;
use syntax::{expand_variables, joined_lines, simple_command, split, split_prefixes, words};

/// Where systemd looks for units; the first file of a name wins.
const DIRECTORIES: [&str; 9] = [
    "/etc/systemd/system.control",
    "/run/systemd/system.control",
    "/run/systemd/transient",
    "/etc/systemd/system",
    "/run/systemd/system",
    "/run/systemd/generator",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// The unit of the packages, for hosts where it is not installed.
pub(super) const PACKAGED: &str = include_str!("../../../systemd/etcd.service");

/// The parts of a service that matter to a member.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Unit {
    /// The name without `.service`.
    pub stem: String,
    pub user: String,
    pub group: String,
    pub supplementary_groups: Vec<String>,
    /// `DynamicUser=`
    pub has_dynamic_user: bool,
    /// The directory from which relative paths are resolved.
    pub working_directory: Option<PathBuf>,
    /// Directories below `/var/lib` that systemd creates for the user.
    pub state_directories: Vec<PathBuf>,
    /// Directories below `/var/log` that systemd creates for the user.
    pub logs_directories: Vec<PathBuf>,
    /// Variables set by the unit itself.
    variables: Vec<(String, String)>,
    /// The variables of [`MANAGED_DIRECTORIES`], and `CREDENTIALS_DIRECTORY`.
    directory_variables: Vec<(String, String)>,
    /// `UnsetEnvironment=`: names, or whole assignments.
    unset: Vec<String>,
    /// Environment files, and whether each may be missing.
    files: Vec<(PathBuf, bool)>,
    /// The program and its arguments, with variables.
    command: Vec<String>,
    /// Whether `ExecStart=` was set again without being cleared.
    has_several_commands: bool,
    /// `Type=`
    service_type: String,
    /// `NotifyAccess=`
    notify_access: String,
    /// `KillMode=`
    kill_mode: String,
    /// Whether the unit file is empty, or a link to `/dev/null`.
    is_masked: bool,
    /// Whether the unit file has a setting that is not in UTF-8.
    is_malformed: bool,
    pub(super) misread_drop_ins: Vec<Diagnostic>,
    /// Whether `AmbientCapabilities=` has [`BIND_CAPABILITY`], if it is set.
    ambient_set_binds: Option<bool>,
    /// The same for `CapabilityBoundingSet=`.
    bounding_set_binds: Option<bool>,
    /// `PrivateUsers=`, with which capabilities do not apply to the host's network.
    has_private_users: bool,
    /// `ProtectHome=`
    hides_homes: bool,
    /// `ProtectSystem=strict`
    is_read_only: bool,
    /// Paths that are writable despite `ProtectSystem=strict`.
    writable: Vec<PathBuf>,
    /// Those of `ReadWritePaths=` without which systemd does not start the unit.
    required: Vec<PathBuf>,
    /// `PrivateTmp=`
    has_private_tmp: bool,
    /// `WatchdogSec=`
    pub has_watchdog: bool,
    /// `RemoveIPC=`
    removes_ipc: bool,
    /// `RuntimeDirectoryPreserve=yes`
    preserves_runtime_directories: bool,
    /// `TemporaryFileSystem=`
    temporary_file_systems: Vec<PathBuf>,
    /// The mount points of `BindPaths=`.
    bound: Vec<PathBuf>,
    /// `PermissionsStartOnly=`
    has_privileged_hooks: bool,
    /// The commands that run before or after the member.
    hooks: Vec<String>,
    /// A file that systemd can read and this user cannot.
    pub(super) secret_file: Option<PathBuf>,
    /// The unit file and its drop-ins.
    pub(super) paths: Vec<PathBuf>,
    /// Specifiers that were left as they are, such as `%m`.
    unknown_specifiers: Vec<String>,
    /// `PassEnvironment=`
    passed: Vec<String>,
    /// The assignments of [`NAMESPACE_SETTINGS`], in order.
    namespace_settings: Vec<String>,
    /// The assignments of the section `[Unit]`, one for each word.
    dependencies: Vec<(String, String)>,
    /// The settings that pass credentials, such as `LoadCredential=`, with their values.
    credentials: Vec<(String, String)>,
}

/// Settings that need a namespace. Those for `/proc` are absent, because a check must see the
/// running member.
const NAMESPACE_SETTINGS: [&str; 14] = [
    "BindPaths",
    "BindReadOnlyPaths",
    "PrivateDevices",
    "PrivateMounts",
    "PrivateTmp",
    "ProtectControlGroups",
    "ProtectHome",
    "ProtectHostname",
    "ProtectKernelLogs",
    "ProtectKernelModules",
    "ProtectKernelTunables",
    "ProtectSystem",
    "ReadOnlyPaths",
    "ReadWritePaths",
];

/// Settings for directories that systemd creates, the variables in which it passes them, and their
/// parents.
const MANAGED_DIRECTORIES: [(&str, &str, &str); 5] = [
    ("StateDirectory", "STATE_DIRECTORY", "/var/lib"),
    ("LogsDirectory", "LOGS_DIRECTORY", "/var/log"),
    ("CacheDirectory", "CACHE_DIRECTORY", "/var/cache"),
    ("RuntimeDirectory", "RUNTIME_DIRECTORY", "/run"),
    ("ConfigurationDirectory", "CONFIGURATION_DIRECTORY", "/etc"),
];
/// Variables that systemd sets from other sources than the unit.
const MANAGER_VARIABLES: [&str; 6] = ["HOME", "USER", "LOGNAME", "SHELL", "PATH", "INVOCATION_ID"];
/// The capability to listen on privileged ports.
const BIND_CAPABILITY: &str = "CAP_NET_BIND_SERVICE";
/// Directories that `ProtectHome=` hides.
const HOMES: [&str; 3] = ["/home", "/root", "/run/user"];
/// Directories that `ProtectSystem=strict` leaves writable.
const ALWAYS_WRITABLE: [&str; 3] = ["/dev", "/proc", "/sys"];
/// Directories that `PrivateTmp=` replaces.
const TEMPORARY: [&str; 2] = ["/tmp", "/var/tmp"];

impl Unit {
    /// Reads a unit with its drop-ins. `name` may lack `.service`.
    pub(super) fn load(name: &str, sources: &Sources<'_>) -> Result<Self, UnitError> {
        let is_path = name.contains('/') && name.contains('.');
        let name = if is_path || name.ends_with(".service") {
            name.to_owned()
        } else {
            format!("{name}.service")
        };
        let names = Names::of(&name, &(sources.host_name)());
        let mut secret_file = None;
        let mut read = |path: PathBuf| match (sources.read_file)(&path) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                secret_file = Some(path);
                None
            }
            read => read.ok(),
        };
        let candidates = names.files.iter().flat_map(|file| {
            let directories = DIRECTORIES.iter();
            directories.map(move |directory| Path::new(directory).join(file))
        });
        let main = candidates
            .into_iter()
            .find_map(|path| read(path.clone()).zip(Some(path)));
        let (main, path) = main.unzip();
        let main = match main {
            Some(bytes) => bytes,
            None if name == "etcd.service" => PACKAGED.as_bytes().to_vec(),
            None => return Err(UnitError::NotFound { name }),
        };
        let mut unit = Self {
            stem: names.expand("%N"),
            is_masked: main.is_empty(),
            paths: Vec::from_iter(path),
            ..Self::default()
        };
        unit.is_malformed = unit.read_bytes(&main, &names).is_some();
        for path in drop_ins(&names, sources) {
            if let Some(bytes) = read(path.clone()) {
                unit.read_drop_in(&path, &bytes, &names);
            }
        }
        let files = unit.files.iter();
        for path in files.flat_map(|(path, _)| matching(path, sources)) {
            read(path);
        }
        unit.secret_file = secret_file;
        // etcd-directories.service creates these for the packaged unit.
        let created = |name| Some(lookup(&unit.variables, name)).filter(|it| !it.is_empty());
        unit.state_directories
            .extend(created("STATE_DIRECTORY").map(PathBuf::from));
        unit.logs_directories
            .extend(created("LOGS_DIRECTORY").map(PathBuf::from));
        Ok(unit)
    }

    /// Whether the host has no file for the unit, so that the packaged one stands in for it.
    pub fn is_absent(&self) -> bool {
        self.paths.is_empty()
    }

    /// The packaged unit as it will be once the files of `replaced` have left
    /// `/etc/systemd/system`.
    pub(super) fn load_replacement(
        replaced: &str,
        sources: &Sources<'_>,
    ) -> Result<Self, UnitError> {
        let removed = format!(
            "/etc/systemd/system/{}.service",
            replaced.trim_end_matches(".service")
        );
        if (sources.read_file)(Path::new(&removed)).is_err() {
            return Err(UnitError::NotOwn {
                path: removed.into(),
            });
        }
        let read_file = |path: &Path| {
            if path.to_string_lossy().starts_with(&removed) {
                return Err(ErrorKind::NotFound.into());
            }
            (sources.read_file)(path)
        };
        let sources = Sources {
            words: Vec::new(),
            variables: Vec::new(),
            environment_files: Vec::new(),
            read_file: &read_file,
            ..*sources
        };
        let unit = Self::load("etcd", &sources)?;
        if unit.is_masked
            || unit
                .paths
                .first()
                .is_none_or(|path| !path.ends_with("etcd.service"))
        {
            return Err(UnitError::NotPackaged);
        }
        Ok(unit)
    }

    /// Adds the settings of a file. An empty value removes earlier ones of a list.
    fn read(&mut self, text: &str, names: &Names) {
        let mut section = String::new();
        for line in joined_lines(text) {
            if let Some(name) = line.strip_prefix('[') {
                section = name.trim_end_matches(']').to_owned();
                continue;
            }
            let Some((key, value)) = line.split_once('=') else {
                continue;
            };
            let (key, value) = (key.trim_end(), value.trim_start());
            if section == "Unit" {
                let words = value.split_whitespace();
                self.dependencies
                    .extend(words.map(|word| (key.to_owned(), names.expand(word))));
            }
            if section != "Service" {
                continue;
            }
            self.unknown_specifiers.extend(names.unknown(value));
            if NAMESPACE_SETTINGS.contains(&key) {
                self.namespace_settings
                    .push(format!("{key}={}", names.expand(value)));
            }
            let (all, valid) = split(
                value,
                matches!(key, "ExecStart" | "Environment" | "UnsetEnvironment"),
            );
            let words = || all.iter().map(|word| names.expand(word));
            // `a:b` also creates a link `b` to the directory `a`.
            let directories =
                || words().map(|word| word.split(':').next().unwrap_or_default().to_owned());
            let managed = MANAGED_DIRECTORIES.into_iter().find(|it| it.0 == key);
            if let Some((_, variable, parent)) = managed {
                let mut paths: Vec<_> = directories()
                    .map(|name| format!("{parent}/{name}"))
                    .collect();
                let known = lookup(&self.directory_variables, variable);
                if !known.is_empty() && !paths.is_empty() {
                    paths.insert(0, known.to_owned());
                }
                set(&mut self.directory_variables, variable, &paths.join(":"));
            }
            match key {
                "Environment" if value.is_empty() => self.variables.clear(),
                "Environment" => {
                    for word in words().take(valid) {
                        if let Some((name, value)) = word.split_once('=') {
                            set(&mut self.variables, name, value);
                        }
                    }
                }
                "UnsetEnvironment" if value.is_empty() => self.unset.clear(),
                "UnsetEnvironment" => self.unset.extend(words()),
                "PassEnvironment" if value.is_empty() => self.passed.clear(),
                "PassEnvironment" => self.passed.extend(words()),
                "LoadCredential"
                | "LoadCredentialEncrypted"
                | "SetCredential"
                | "SetCredentialEncrypted"
                | "ImportCredential" => {
                    self.add_credential(key, names.expand(value));
                    set(
                        &mut self.directory_variables,
                        "CREDENTIALS_DIRECTORY",
                        &names.expand("%d"),
                    );
                }
                "EnvironmentFile" if value.is_empty() => self.files.clear(),
                "EnvironmentFile" => {
                    let (is_optional, path) = match value.strip_prefix('-') {
                        Some(path) => (true, path),
                        None => (false, value),
                    };
                    self.files.push((names.expand(path).into(), is_optional));
                }
                "ExecStart" => {
                    self.has_several_commands = !value.is_empty() && !self.command.is_empty();
                    self.command = words().collect();
                }
                "Type" => self.service_type = value.to_owned(),
                "NotifyAccess" => self.notify_access = value.to_owned(),
                "KillMode" => self.kill_mode = value.to_owned(),
                "User" => self.user = names.expand(value),
                "Group" => self.group = names.expand(value),
                "SupplementaryGroups" if value.is_empty() => self.supplementary_groups.clear(),
                "SupplementaryGroups" => self.supplementary_groups.extend(words()),
                "DynamicUser" => self.has_dynamic_user = is_enabled(value),
                "WatchdogSec" => self.has_watchdog = value.contains(|c| matches!(c, '1'..='9')),
                "PrivateUsers" => self.has_private_users = is_enabled(value),
                "PrivateTmp" => self.has_private_tmp = is_enabled(value),
                "RemoveIPC" => self.removes_ipc = is_enabled(value),
                "RuntimeDirectoryPreserve" => {
                    self.preserves_runtime_directories = is_enabled(value) && value != "restart";
                }
                "TemporaryFileSystem" if value.is_empty() => self.temporary_file_systems.clear(),
                "TemporaryFileSystem" => self
                    .temporary_file_systems
                    .extend(directories().map(PathBuf::from)),
                "BindPaths" if value.is_empty() => self.bound.clear(),
                "BindPaths" => self.bound.extend(words().map(|word| {
                    PathBuf::from(
                        word.split(':')
                            .nth(1)
                            .unwrap_or(word.trim_start_matches('-')),
                    )
                })),
                "PermissionsStartOnly" => self.has_privileged_hooks = is_enabled(value),
                "ExecCondition" | "ExecStartPre" | "ExecStartPost" | "ExecStop"
                | "ExecStopPost" => {
                    self.hooks
                        .extend((!value.is_empty()).then(|| value.to_owned()));
                }
                "AmbientCapabilities" if value.is_empty() => self.ambient_set_binds = None,
                "AmbientCapabilities" => merge_capabilities(&mut self.ambient_set_binds, value),
                "CapabilityBoundingSet" => merge_capabilities(&mut self.bounding_set_binds, value),
                "ProtectHome" => self.hides_homes = is_enabled(value) && value != "read-only",
                "ProtectSystem" => self.is_read_only = value == "strict",
                "ReadWritePaths" | "LogsDirectory" | "RuntimeDirectory" | "CacheDirectory" => {
                    if key == "LogsDirectory" {
                        self.logs_directories
                            .extend(directories().map(|name| Path::new("/var/log").join(name)));
                    }
                    let parent = match key {
                        "LogsDirectory" => "/var/log",
                        "RuntimeDirectory" => "/run",
                        "CacheDirectory" => "/var/cache",
                        _ => "/",
                    };
                    // An absolute path replaces the parent.
                    let path =
                        |word: String| Path::new(parent).join(word.trim_start_matches(['-', '+']));
                    self.writable.extend(words().map(path));
                    if key == "ReadWritePaths" {
                        self.required.retain(|_| !value.is_empty());
                        let required = words().filter(|word| word.starts_with('/'));
                        self.required.extend(required.map(PathBuf::from));
                    }
                }
                "WorkingDirectory" if value.is_empty() => self.working_directory = None,
                "WorkingDirectory" => {
                    let path = names.expand(value.trim_start_matches('-'));
                    self.working_directory = Some(path.into());
                }
                "StateDirectory" if value.is_empty() => self.state_directories.clear(),
                "StateDirectory" => {
                    let paths = directories().map(|name| Path::new("/var/lib").join(name));
                    self.state_directories.extend(paths);
                }
                _ => {}
            }
        }
    }

    /// Why systemd would refuse these files, and what to do. Covers only the common mistakes.
    pub fn load_error(&self) -> Option<(&'static str, &'static str)> {
        if self.is_masked {
            Some(("it is masked", "run systemctl unmask on it"))
        } else if self.is_malformed {
            Some(("its file is not in UTF-8", "save it as UTF-8"))
        } else if self.command.is_empty() {
            Some(("it has no ExecStart=", "set one in the section [Service]"))
        } else if self.has_several_commands && self.service_type != "oneshot" {
            Some((
                "it has more than one ExecStart=",
                "put an empty ExecStart= before the one in the drop-in",
            ))
        } else {
            None
        }
    }

    /// Whether the service can listen on privileged ports even if its user cannot.
    pub fn can_bind_privileged_ports(&self) -> bool {
        self.ambient_set_binds == Some(true)
            && self.bounding_set_binds != Some(false)
            && !self.has_private_users
    }

    /// Whether the service cannot see a path.
    pub fn hides(&self, path: &Path) -> bool {
        self.hides_homes && HOMES.iter().any(|home| path.starts_with(home))
    }

    /// Whether the service could write to a path if its user could.
    pub fn can_write(&self, path: &Path) -> bool {
        !self.is_read_only
            || path.is_relative()
            || is_below(path, ALWAYS_WRITABLE)
            || self.has_private_tmp && is_below(path, TEMPORARY)
            || is_below(path, self.writable.iter().chain(&self.bound))
            || is_below(path, self.managed("STATE_DIRECTORY"))
    }

    /// Whether a drop-in for the packaged unit relies on a `StateDirectory=` that the unit lacks.
    /// Drop-ins for the units of releases up to 0.3.0 may, and an upgrade keeps them.
    pub(super) fn lacks_state_directory(&self) -> bool {
        let path = Path::new(lookup(&self.variables, "STATE_DIRECTORY"));
        path.is_absolute()
            && (self.has_dynamic_user || !self.can_write(path) || self.discards(path).is_some())
    }

    /// The directories that systemd creates and passes in a variable.
    fn managed(&self, variable: &str) -> impl Iterator<Item = &str> {
        lookup(&self.directory_variables, variable).split_terminator(':')
    }

    /// The setting that makes systemd delete a path when the service stops, and the one that
    /// prevents it. `path` is canonical.
    pub fn discards(&self, path: &Path) -> Option<(&'static str, &'static str)> {
        let (is_temporary, is_shared_memory) =
            (is_below(path, TEMPORARY), path.starts_with("/dev/shm"));
        let is_root = matches!(&*self.user, "" | "root" | "0");
        if is_below(path, &self.bound) || is_below(path, self.managed("STATE_DIRECTORY")) {
            None
        } else if self.has_dynamic_user && (is_temporary || is_shared_memory) {
            Some(("DynamicUser=", "DynamicUser=no"))
        } else if self.has_private_tmp && is_temporary {
            Some(("PrivateTmp=", "PrivateTmp=no"))
        } else if self.removes_ipc && is_shared_memory && !is_root {
            Some(("RemoveIPC=", "RemoveIPC=no"))
        } else if is_below(path, self.managed("RUNTIME_DIRECTORY")) {
            (!self.preserves_runtime_directories)
                .then_some(("RuntimeDirectory=", "RuntimeDirectoryPreserve=yes"))
        } else {
            is_below(path, &self.temporary_file_systems)
                .then_some(("TemporaryFileSystem=", "BindPaths="))
        }
    }

    /// Whether commands such as `ExecStartPre=` run as root without saying so, as in Debian's unit.
    pub(super) fn runs_hooks_as_root(&self) -> bool {
        self.has_privileged_hooks
            && self
                .hooks
                .iter()
                .any(|it| !split_prefixes(it).0.contains(['+', '!']))
    }

    pub(super) fn has_hooks(&self) -> bool {
        !self.hooks.is_empty()
    }

    /// Fails if this user knows less of the unit than systemd does.
    pub(super) fn require_whole(&self) -> Result<(), UnitError> {
        let forbidden = self.secret_file.clone();
        forbidden.map_or(Ok(()), |path| Err(UnitError::Forbidden { path }))
    }

    /// Something that affects the member's settings, and whose value only systemd knows.
    /// Of etcd's variables, only those count for whose name `matters` holds.
    pub(super) fn unresolved(
        &self,
        variables: &[(String, String)],
        matters: fn(&str) -> bool,
    ) -> Option<Unresolved> {
        let mut used: Vec<String> = self
            .files
            .iter()
            .map(|it| it.0.display().to_string())
            .collect();
        let pattern = used.iter().find(|path| path.contains('[')).cloned();
        used.extend(
            self.working_directory
                .iter()
                .map(|it| it.display().to_string()),
        );
        used.extend([self.user.clone(), self.group.clone()]);
        used.extend(self.flags(variables).unwrap_or_default());
        let is_setting = |name: &str| name.starts_with("ETCD_") && matters(name);
        let own = variables.iter().filter(|it| is_setting(&it.0));
        used.extend(own.map(|it| it.1.clone()));
        let mut specifiers = self.unknown_specifiers.iter();
        let specifier = specifiers.find(|it| used.iter().any(|text| text.contains(it.as_str())));

        let mut inherited = self
            .passed
            .iter()
            .map(String::as_str)
            .chain(MANAGER_VARIABLES);
        let variable = inherited.find(|name| {
            let (alone, within) = (format!("${name}"), format!("${{{name}}}"));
            let is_argument = self
                .command
                .iter()
                .any(|word| *word == alone || word.contains(&within));
            (is_argument || is_setting(name)) && !variables.iter().any(|it| it.0 == *name)
        });
        let expression = pattern
            .or(specifier.cloned())
            .or(variable.map(|name| format!("${name}")))?;
        Some(Unresolved { expression })
    }

    /// The paths and patterns of `EnvironmentFile=` in order, and whether each is required: by the
    /// lack of a dash, or by a condition of the unit.
    pub(super) fn declared_files(&self) -> Vec<(PathBuf, bool)> {
        let is_condition = |path: &Path| {
            self.dependencies.iter().any(|(key, value)| {
                let test = key.strip_prefix("Condition").or(key.strip_prefix("Assert"));
                matches!(test, Some("PathExists" | "FileNotEmpty")) && Path::new(value) == path
            })
        };
        let files = self.files.iter();
        files
            .map(|(path, is_optional)| (path.clone(), !is_optional || is_condition(path)))
            .collect()
    }

    /// The environment files that exist.
    pub(super) fn environment_files(&self, sources: &Sources<'_>) -> Vec<PathBuf> {
        let all = self
            .files
            .iter()
            .flat_map(|(path, _)| matching(path, sources));
        all.filter(|path| {
            (sources.read_file)(path).is_ok() || self.secret_file.as_ref() == Some(path)
        })
        .collect()
    }

    /// The files of the packaged unit that contain settings, but that this replacement of it does
    /// not read.
    pub(super) fn unread_files(&self, sources: &Sources<'_>) -> Vec<PathBuf> {
        let mut packaged = Self::default();
        packaged.read(PACKAGED, &Names::of("etcd.service", ""));
        let contents = |path: &PathBuf| (sources.read_file)(path).ok();
        // By contents, because one file may be a link to another.
        let read: Vec<_> = self
            .environment_files(sources)
            .iter()
            .filter_map(contents)
            .collect();
        let is_unread = |path: &PathBuf| {
            let bytes = contents(path).filter(|bytes| !read.contains(bytes));
            let parsed = bytes.and_then(|bytes| environment_file::parse(&bytes).ok());
            parsed.is_some_and(|it| it.assignments.iter().any(|it| it.name.starts_with("ETCD_")))
        };
        let usual = packaged.files.into_iter().map(|(path, _)| path);
        usual
            .filter(|path| self.stem == "etcd" && is_unread(path))
            .collect()
    }

    /// The environment of the service; later files win.
    pub(super) fn environment(
        &self,
        sources: &Sources<'_>,
    ) -> Result<Vec<(String, String)>, UnitError> {
        let mut variables = self.variables.clone();
        for (path, is_optional) in &self.files {
            for path in matching(path, sources) {
                match add_file(&path, &mut variables, sources) {
                    Err(reason) if !is_optional => return Err(reason),
                    // systemd starts the service without the file.
                    _ => {}
                }
            }
        }
        variables.retain(|(name, value)| {
            !self.unset.contains(name) && !self.unset.contains(&format!("{name}={value}"))
        });
        Ok(variables)
    }

    /// The arguments after the program name, as in the service; `None` if another program starts
    /// etcd.
    pub(super) fn flags(&self, variables: &[(String, String)]) -> Option<Vec<String>> {
        self.command_line(variables).map(|(_, flags)| flags)
    }

    /// The path of etcd, and [`Self::flags`].
    pub(super) fn command_line(
        &self,
        variables: &[(String, String)],
    ) -> Option<(PathBuf, Vec<String>)> {
        let (program, arguments) = self.command.split_first()?;
        let (prefixes, path) = split_prefixes(program);
        let variables = [variables, self.directory_variables.as_slice()].concat();
        // After `@`, the first argument is the name of the process.
        let arguments = arguments.iter().skip(usize::from(prefixes.contains('@')));
        let arguments: Vec<_> = if prefixes.contains(':') {
            arguments.cloned().collect()
        } else {
            arguments
                .flat_map(|word| expand_variables(word, &variables))
                .collect()
        };
        let is_shell = ["sh", "bash"]
            .iter()
            .any(|it| Path::new(path).ends_with(it));
        let (path, flags) = match &arguments[..] {
            [option, script] if is_shell && option == "-c" => simple_command(script, &variables)?,
            _ => (path.into(), arguments),
        };
        path.ends_with("etcd").then_some((path, flags))
    }
}

fn is_below(path: &Path, parents: impl IntoIterator<Item = impl AsRef<Path>>) -> bool {
    parents.into_iter().any(|parent| path.starts_with(parent))
}

fn is_enabled(value: &str) -> bool {
    !["", "0", "no", "n", "false", "f", "off"].contains(&value.to_lowercase().as_str())
}

/// Updates whether a set has [`BIND_CAPABILITY`]. `~` inverts a list, and an empty list resets the
/// set.
fn merge_capabilities(binds: &mut Option<bool>, value: &str) {
    let (is_inverted, list) = (value.starts_with('~'), words(value.trim_start_matches('~')));
    if list
        .iter()
        .any(|it| it.eq_ignore_ascii_case(BIND_CAPABILITY))
    {
        *binds = Some(!is_inverted);
    } else if list.is_empty() || binds.is_none() {
        *binds = Some(is_inverted);
    }
}

/// The unit that runs this process, if systemd has started it.
pub(super) fn of_this_process(sources: &Sources<'_>) -> Option<Unit> {
    std::env::var_os("INVOCATION_ID")?;
    let groups = procfs::process::Process::myself().ok()?.cgroups().ok()?.0;
    let mut names = groups
        .iter()
        .filter_map(|group| group.pathname.rsplit('/').next());
    let name = names.find(|name| name.ends_with(".service"))?;
    Unit::load(name, sources).ok()
}

/// The same, unless the unit is that of another program which has started etcd, such as a CI
/// runner.
pub(super) fn of_this_member(sources: &Sources<'_>) -> Option<Unit> {
    of_this_process(sources)
        .filter(|unit| unit.stem.contains("etcd") || unit.flags(&sources.variables).is_some())
}

/// Adds the variables of an environment file.
pub(super) fn add_file(
    path: &Path,
    variables: &mut Vec<(String, String)>,
    sources: &Sources<'_>,
) -> Result<(), UnitError> {
    let bytes = (sources.read_file)(path).map_err(|error| UnitError::Read {
        path: path.to_owned(),
        error,
    })?;
    let parsed = environment_file::parse(&bytes).map_err(|error| UnitError::Parse {
        path: path.to_owned(),
        error,
    })?;
    for assignment in parsed.assignments {
        set(variables, &assignment.name, &assignment.value);
    }
    Ok(())
}

fn set(variables: &mut Vec<(String, String)>, name: &str, value: &str) {
    variables.retain(|(known, _)| known != name);
    variables.push((name.to_owned(), value.to_owned()));
}

/// The names of a unit, and the values of its specifiers.
struct Names {
    /// The file of the unit, and that of its template.
    files: Vec<String>,
    /// The names that share drop-ins with it, such as `a-.service` for `a-b.service`.
    families: Vec<String>,
    specifiers: Vec<(char, String)>,
}

impl Names {
    fn of(name: &str, host: &str) -> Self {
        let (stem, kind) = name.rsplit_once('.').unwrap_or((name, "service"));
        let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
        let mut files = vec![name.to_owned()];
        if !instance.is_empty() {
            files.push(format!("{prefix}@.{kind}"));
        }
        let starts = || prefix.rmatch_indices('-').map(|(at, _)| &prefix[..=at]);
        let mut families: Vec<_> = starts().map(|start| format!("{start}.{kind}")).collect();
        if !instance.is_empty() {
            families.extend(starts().flat_map(|start| {
                [
                    format!("{start}@{instance}.{kind}"),
                    format!("{start}@.{kind}"),
                ]
            }));
        }
        let unescaped_instance = split(&instance.replace('-', "/"), true).0.concat();
        let credentials = format!("/run/credentials/{name}");
        let short_host = host.split('.').next().unwrap_or_default();
        let specifiers = [
            ('n', name),
            ('N', stem),
            ('p', prefix),
            ('i', instance),
            ('I', unescaped_instance.as_str()),
            ('j', prefix.rsplit('-').next().unwrap_or_default()),
            ('d', credentials.as_str()),
            // Those of the service manager, whatever `User=` says.
            ('u', "root"),
            ('h', "/root"),
            ('H', host),
            ('l', short_host),
            ('E', "/etc"),
            ('S', "/var/lib"),
            ('C', "/var/cache"),
            ('L', "/var/log"),
            ('t', "/run"),
            ('%', "%"),
        ];
        let specifiers = specifiers.map(|(letter, value)| (letter, value.to_owned()));
        Self {
            files,
            families,
            specifiers: specifiers.into(),
        }
    }

    /// The specifiers in a text that [`Self::expand`] leaves as they are.
    fn unknown(&self, text: &str) -> Vec<String> {
        let text = text.replace("%%", "");
        let letters = text.split('%').skip(1).filter_map(|it| it.chars().next());
        letters
            .filter(|c| c.is_ascii_alphanumeric() && !self.specifiers.iter().any(|it| it.0 == *c))
            .map(|c| format!("%{c}"))
            .collect()
    }

    /// The text with its specifiers replaced.
    fn expand(&self, text: &str) -> String {
        let mut expanded = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('%') {
            expanded.push_str(before);
            let letter = after.chars().next();
            let known = self.specifiers.iter().find(|known| Some(known.0) == letter);
            rest = match known {
                Some((letter, value)) => {
                    expanded.push_str(value);
                    &after[letter.len_utf8()..]
                }
                None => {
                    expanded.push('%');
                    after
                }
            };
        }
        expanded + rest
    }
}

/// The drop-ins of a unit in the order in which they apply: by file name, and of equal names only
/// the first found.
fn drop_ins(names: &Names, sources: &Sources<'_>) -> Vec<PathBuf> {
    let mut found: Vec<(String, PathBuf)> = Vec::new();
    let own = [names.files.as_slice(), names.families.as_slice()].concat();
    for owners in [own, vec!["service".to_owned()]] {
        for parent in DIRECTORIES {
            for owner in &owners {
                let directory = Path::new(parent).join(format!("{owner}.d"));
                for name in (sources.list_directory)(&directory) {
                    let is_drop_in = name.ends_with(".conf") && !name.starts_with('.');
                    if is_drop_in && !found.iter().any(|(known, _)| *known == name) {
                        let path = directory.join(&name);
                        found.push((name, path));
                    }
                }
            }
        }
    }
    found.sort();
    found.into_iter().map(|(_, path)| path).collect()
}

/// The files that a path with `*` or `?` in its last part stands for.
pub(super) fn matching(path: &Path, sources: &Sources<'_>) -> Vec<PathBuf> {
    let pattern = path.file_name().unwrap_or_default().to_string_lossy();
    if !pattern.contains(['*', '?']) {
        return vec![path.to_owned()];
    }
    let directory = path.parent().unwrap_or(path);
    let mut names = (sources.list_directory)(directory);
    // A wildcard does not match the dot of a hidden file.
    names.retain(|name| {
        name.starts_with('.') == pattern.starts_with('.') && matches(&pattern, name)
    });
    names.sort();
    names.into_iter().map(|name| directory.join(name)).collect()
}

fn matches(pattern: &str, name: &str) -> bool {
    let mut letters = pattern.chars();
    match letters.next() {
        None => name.is_empty(),
        Some('*') => {
            let rest = letters.as_str();
            let starts = name.char_indices().map(|(at, _)| at).chain([name.len()]);
            starts.into_iter().any(|at| matches(rest, &name[at..]))
        }
        Some(letter) => name.chars().next().is_some_and(|c| {
            (letter == '?' || c == letter) && matches(letters.as_str(), &name[c.len_utf8()..])
        }),
    }
}

#[cfg(test)]
mod tests;
