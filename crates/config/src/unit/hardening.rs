//! A unit as it would be with the optional drop-in of `docs/hardening.md`.

use std::path::{Path, PathBuf};

use super::{MANAGED_DIRECTORIES, Unit, UnitError, split_prefixes};
use crate::sources::Sources;
use etcd_platform::diagnostic::{Code, Diagnostic};

const NAME: &str = "50-hardening.conf";
const DROP_IN: &str = include_str!("../../../../systemd/50-hardening.conf");
/// It applies to every service, and has the lowest priority: the operator's own copy wins.
const DIRECTORY: &str = "/lib/systemd/system/service.d";

impl Unit {
    pub(crate) fn load_hardened(name: &str, sources: &Sources<'_>) -> Result<Self, UnitError> {
        let directory = Path::new(DIRECTORY);
        let read_file = |path: &Path| {
            if path == directory.join(NAME) {
                Ok(DROP_IN.into())
            } else {
                (sources.read_file)(path)
            }
        };
        let list_directory = |path: &Path| {
            let mut names = (sources.list_directory)(path);
            names.extend((path == directory).then(|| NAME.to_owned()));
            names
        };
        let sources = Sources {
            words: Vec::new(),
            variables: Vec::new(),
            environment_files: Vec::new(),
            read_file: &read_file,
            list_directory: &list_directory,
            ..*sources
        };
        Self::load(name, &sources)
    }

    /// The properties that give a transient unit the same view of the file system, without creating
    /// directories.
    pub fn namespace_properties(&self) -> Vec<String> {
        let writable = MANAGED_DIRECTORIES
            .iter()
            .filter(|it| it.0 != "ConfigurationDirectory");
        let managed = writable
            .flat_map(|it| self.managed(it.1))
            .map(|path| format!("ReadWritePaths=\"-{path}\""));
        // systemd makes /run/credentials inaccessible, mounts below it included, unless a unit has
        // a credential of its own.
        let credentials = self.managed("CREDENTIALS_DIRECTORY").flat_map(|path| {
            [
                "SetCredential=unused:unused".to_owned(),
                format!("BindReadOnlyPaths=\"-{path}\""),
            ]
        });
        self.namespace_settings
            .iter()
            .cloned()
            .chain(managed)
            .chain(credentials)
            .collect()
    }

    /// Whether `BindPaths=` gives the service another directory at this path than the host has.
    pub fn binds(&self, path: &Path) -> bool {
        self.bound.iter().any(|it| path.starts_with(it))
    }

    /// The program, the working directory and the environment files.
    pub fn own_paths(&self) -> impl Iterator<Item = PathBuf> {
        let program = self.command.first().map(|it| split_prefixes(it).1.into());
        self.files
            .iter()
            .map(|it| it.0.clone())
            .chain(program)
            .chain(self.working_directory.clone())
    }

    /// What the drop-in may break, and a check cannot try.
    pub(crate) fn hardening_risks(&self) -> Vec<Diagnostic> {
        let is_root = !self.has_dynamic_user && matches!(&*self.user, "" | "root" | "0");
        let is_sandboxed =
            |hook: &String| !self.has_privileged_hooks && !split_prefixes(hook).0.contains('+');
        let root = is_root.then_some((
            "the member runs as root, and may depend on the capabilities that the drop-in removes",
            "run it as the user etcd",
        ));
        let hooks = self.hooks.iter().any(is_sandboxed).then_some((
            "the drop-in also restricts commands such as ExecStartPre=, which are not checked",
            "prefix them with + if they may run unrestricted as root; otherwise test them yourself",
        ));
        [root, hooks]
            .into_iter()
            .flatten()
            .map(|(text, fix)| Diagnostic::critical(Code::UnitUnfit, text).with_fix(fix))
            .collect()
    }
}
