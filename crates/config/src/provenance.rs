//! The files and lines from which the settings were read.
//!
//! systemd passes on only the values, so the environment files are read again, once, at the start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::environment_file;
use crate::sources::{Sources, lookup};
use etcd_platform::diagnostic::Diagnostic;

#[derive(Clone, Debug, Default)]
pub(crate) struct Provenance {
    /// The file and the line of each variable.
    lines: BTreeMap<String, (PathBuf, usize)>,
    /// The environment file to which the operator would add a variable.
    edited_file: Option<PathBuf>,
    /// The names of the `ETCD_*` variables in the environment.
    pub(crate) variables: Vec<String>,
    pub(crate) yaml_file: Option<PathBuf>,
    pub(crate) unit: Option<String>,
    /// See [`Settings::data_record`](crate::Settings::data_record).
    pub(crate) data_record: Option<PathBuf>,
    pub(crate) misread_lines: Vec<Diagnostic>,
}

/// The packaged units set this variable. It is no option, so it also applies with a YAML file.
pub(crate) fn data_record(sources: &Sources<'_>) -> Option<PathBuf> {
    let path = lookup(&sources.variables, "DATA_RECORD_FILE");
    (!path.is_empty()).then(|| path.into())
}

impl Provenance {
    pub(crate) fn of(sources: &Sources<'_>) -> Self {
        let names = sources.variables.iter().map(|(name, _)| name.clone());
        let mut provenance = Self {
            edited_file: sources.environment_files.last().cloned(),
            variables: names.filter(|name| name.starts_with("ETCD_")).collect(),
            data_record: data_record(sources),
            ..Self::default()
        };
        for path in &sources.environment_files {
            let bytes = (sources.read_file)(path).unwrap_or_default();
            for assignment in environment_file::parse(&bytes)
                .unwrap_or_default()
                .assignments
            {
                provenance.edited_file = Some(path.clone());
                if lookup(&sources.variables, &assignment.name) == assignment.value {
                    provenance
                        .lines
                        .insert(assignment.name, (path.clone(), assignment.line));
                } else {
                    provenance.lines.remove(&assignment.name);
                }
            }
        }
        provenance
    }

    /// A variable's name, with its file and line if they are known.
    pub(crate) fn describe(&self, variable: &str) -> String {
        match self.lines.get(variable) {
            Some((path, line)) => format!("{variable} ({}:{line})", path.display()),
            None => variable.to_owned(),
        }
    }

    /// The file in which a new value of the variable takes effect.
    pub(crate) fn file_for(&self, variable: &str) -> Option<&Path> {
        let current = self.lines.get(variable).map(|(path, _)| path.as_path());
        // A value from elsewhere, such as a wrapper script, may override the files.
        let is_unset = !self.variables.iter().any(|name| name == variable);
        current.or(self.edited_file.as_deref().filter(|_| is_unset))
    }
}
