//! Merges the settings from all sources, and resolves them to a configuration or the first error.

use std::path::Path;

use super::failure::{self, Misconfiguration};
use super::model::Config;
use super::provenance::{Provenance, data_record};
use super::settings::Settings;
use super::sources::{Sources, lookup};
use super::{environment, file, resolve, table};
use crate::diagnostics::unintended;
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::logging::Line;

/// The settings as given, before validation.
pub(super) struct RawSettings {
    pub(super) settings: Settings,
    /// Read errors in order of occurrence.
    pub(super) failures: Vec<Misconfiguration>,
    /// Lines and values that do not do what their author meant.
    pub(super) unintended: Vec<Diagnostic>,
    /// The configuration file, if one was used.
    path: Option<String>,
}

impl RawSettings {
    /// Returns the configuration, or the failure etcd would report along with the settings.
    pub(super) fn resolve(
        self,
        sources: &Sources<'_>,
        notes: &mut Vec<Line>,
    ) -> Result<Config, Box<(Misconfiguration, Settings)>> {
        let Self {
            settings,
            failures,
            path,
            ..
        } = self;
        if let Some(failure) = failure::reported(failures) {
            if !failure.is_conflict() {
                notes.push(resolve::running(&sources.words));
            }
            return Err(Box::new((failure, settings)));
        }
        let shown = settings.clone();
        resolve::resolve(
            settings,
            path.as_deref(),
            &sources.words,
            sources.default_host,
            notes,
        )
        .map_err(|error| Box::new((Misconfiguration::Config(error), shown)))
    }
}

/// Adds the file, or otherwise the variables, to the flags.
pub(super) fn gather(sources: &Sources<'_>, flags: Settings, notes: &mut Vec<Line>) -> RawSettings {
    let path = file_path(sources, &flags);
    if path.is_empty() {
        let mut settings = flags;
        *settings.provenance = Provenance::of(sources);
        let errors = environment::apply(&sources.variables, &mut settings, notes);
        if errors.is_empty() {
            resolve::derive_from_flags(&mut settings, notes);
        }
        let mut unintended = unintended::lost_lines(sources, &settings);
        unintended.extend(unintended::odd_values(&settings));
        settings.provenance.misread_lines = misread_lines(notes, &unintended);
        let failures = errors
            .into_iter()
            .map(Misconfiguration::Environment)
            .collect();
        return RawSettings {
            settings,
            failures,
            unintended,
            path: None,
        };
    }
    let mut settings = Settings::defaults();
    settings.provenance.yaml_file = Some(path.clone().into());
    settings.provenance.data_record = data_record(sources);
    // These have no key in the file, so the flags apply.
    for name in ["config-file", "raft-read-timeout", "raft-write-timeout"] {
        let flag = flags.get(name);
        if let (true, Some(at)) = (flag.is_set, table::position(name)) {
            settings.set(at, flag.value.clone(), flag.origin.clone());
        }
    }
    let mut unintended = Vec::new();
    let failures = match read_file_into(sources, Path::new(&path), &mut settings, notes) {
        Ok(()) => {
            unintended = unintended::odd_values(&settings);
            settings.provenance.misread_lines = misread_lines(notes, &unintended);
            Vec::new()
        }
        Err(rejection) => vec![Misconfiguration::File(rejection)],
    };
    RawSettings {
        settings,
        failures,
        unintended,
        path: Some(path),
    }
}

/// The warnings that point to a place in the settings, and say how to correct it.
fn misread_lines(notes: &[Line], unintended: &[Diagnostic]) -> Vec<Diagnostic> {
    let logged = notes
        .iter()
        .map(|line| Diagnostic::of_line(Code::MisreadLine, line));
    logged
        .chain(unintended.iter().cloned())
        .filter(|problem| problem.subject.set_by().is_some() && problem.fix.is_some())
        .collect()
}

/// The path of the configuration file, from flag or variable; empty if there is none.
pub(super) fn file_path(sources: &Sources<'_>, flags: &Settings) -> String {
    match flags.text("config-file") {
        "" => lookup(&sources.variables, "ETCD_CONFIG_FILE").to_owned(),
        path => path.to_owned(),
    }
}

fn read_file_into(
    sources: &Sources<'_>,
    path: &Path,
    settings: &mut Settings,
    notes: &mut Vec<Line>,
) -> Result<(), file::LocatedFileError> {
    let bytes = (sources.read_file)(path).map_err(|error| file::LocatedFileError {
        error: file::FileError::Open {
            path: path.display().to_string(),
            reason: etcd_base::go::os_error_text(&error),
        },
        path: path.to_owned(),
        key: None,
        line: None,
    })?;
    file::read(path, &bytes, settings, notes)?;
    resolve::derive_from_file(settings);
    Ok(())
}
