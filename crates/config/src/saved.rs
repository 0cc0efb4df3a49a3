//! The settings of this process as they are saved in files, to tell which ones a restart would
//! change.
//!
//! The files at the start are compared with the files now, and not with the running configuration.
//! That may include values that only systemd or a wrapper script knows, which would look changed.

use std::io;
use std::path::Path;

use crate::diagnostic::Diagnostic;
use crate::inspect::examine;
use crate::problem::Problem;
use crate::settings::Settings;
use crate::sources::Sources;
use crate::table::OPTIONS;
use crate::{process, unit};

pub struct SavedSettings {
    settings: Result<Settings, Problem>,
    /// Whether a wrapper program may add settings.
    is_wrapped: bool,
    is_enrolled: bool,
    /// They include edits that have no effect.
    warnings: Vec<Problem>,
}

impl SavedSettings {
    /// Reads the files, and blocks meanwhile. The error says which of them cannot be read.
    pub fn of_this_process() -> Result<Self, String> {
        let mut sources = Sources {
            read_file: &read_unless_pipe,
            ..process::sources()
        };
        let mut is_wrapped = false;
        if let Some(unit) = unit::of_this_member(&sources) {
            if let Some(path) = &unit.secret_file {
                return Err(format!("the member may not read {}", path.display()));
            }
            sources.variables = unit.environment(&sources)?;
            match unit.flags(&sources.variables) {
                Some(flags) => sources.words = [vec!["etcd".to_owned()], flags].concat(),
                None => is_wrapped = true,
            }
        }
        let (report, config) = examine(&sources);
        let problems = Vec::from_iter(report.problems.iter().map(Diagnostic::to_problem));
        let quote = problems.iter().find(|problem| problem.is_open_quote());
        let error = problems.iter().find(|problem| problem.is_error);
        let error = error.map(|error| quote.unwrap_or(error).clone());
        let is_enrolled = config.as_ref().is_some_and(|config| config.is_enrolled());
        let settings = config.map_or_else(Settings::defaults, |config| config.settings);
        Ok(Self {
            settings: error.map_or(Ok(settings), Err),
            is_wrapped,
            is_enrolled,
            warnings: problems,
        })
    }

    /// What has changed since the `earlier` reading. The error says why that is unknown.
    pub fn changes_since(&self, earlier: &Self) -> Result<Option<Problem>, String> {
        let (before, now) = match (&earlier.settings, &self.settings) {
            (Ok(before), Ok(now)) => (before, now),
            (Err(_), _) => return Err("not all settings come from files".to_owned()),
            (_, Err(error)) => {
                let text = format!(
                    "the settings have changed, and a restart would fail: {}",
                    error.text
                );
                return Ok(Some(Problem {
                    text,
                    ..error.clone()
                }));
            }
        };
        let rows = OPTIONS.iter().zip(before.rows().iter().zip(now.rows()));
        let changed = rows.filter(|(_, (before, now))| {
            before.value != now.value && (before.is_set || now.is_set)
        });
        let mut changed = Vec::from_iter(changed.map(|(option, _)| option.name));
        // `etcd cluster` updates these while the member runs.
        changed.retain(|option| !(self.is_enrolled && option.starts_with("initial-cluster")));
        if changed.is_empty() && self.is_wrapped {
            return Err("the unit starts etcd through a wrapper program".to_owned());
        }
        if changed.is_empty() {
            let is_new = |new: &&Problem| earlier.warnings.iter().all(|old| old.text != new.text);
            return Ok(self.warnings.iter().find(is_new).cloned());
        }
        let names = Vec::from_iter(changed.iter().map(|option| now.spelling(option)));
        let places = Vec::from_iter(changed.iter().filter_map(|option| now.set_by(option)));
        Ok(Some(Problem {
            set_by: (!places.is_empty()).then(|| places.join(", ")),
            ..Problem::warning(format!(
                "changed settings need a restart: {}",
                names.join(", ")
            ))
        }))
    }
}

/// A `--config-file` may be a pipe, which would block when it is read a second time.
fn read_unless_pipe(path: &Path) -> io::Result<Vec<u8>> {
    if path.metadata()?.is_file() {
        std::fs::read(path)
    } else {
        Ok(Vec::new())
    }
}
