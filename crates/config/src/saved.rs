//! The settings of this process as they are saved in files, to tell which ones a restart would
//! change.
//!
//! The files at the start are compared with the files now, and not with the running configuration.
//! That may include values that only systemd or a wrapper script knows, which would look changed.

use std::io;
use std::path::{Path, PathBuf};

use crate::inspect::examine;
use crate::process;
use crate::settings::Settings;
use crate::sources::Sources;
use crate::table::OPTIONS;
use crate::unit::{self, UnitError};
use etcd_platform::diagnostic::{Code, Diagnostic, Subject};

/// Why it cannot be told whether the settings have changed.
#[derive(Debug, thiserror::Error)]
pub enum UnknownChanges {
    #[error(transparent)]
    Unit(#[from] UnitError),
    #[error("the member may not read {}", path.display())]
    Forbidden { path: PathBuf },
    #[error("not all settings come from files")]
    NotFromFiles,
    #[error("the unit starts etcd through a wrapper program")]
    Wrapped,
}

pub struct SavedSettings {
    settings: Result<Settings, Diagnostic>,
    /// Whether a wrapper program may add settings.
    is_wrapped: bool,
    is_enrolled: bool,
    /// They include edits that have no effect.
    warnings: Vec<Diagnostic>,
}

impl SavedSettings {
    /// Reads the files, and blocks meanwhile.
    pub fn of_this_process() -> Result<Self, UnknownChanges> {
        let mut sources = Sources {
            read_file: &read_unless_pipe,
            ..process::sources()
        };
        let mut is_wrapped = false;
        if let Some(unit) = unit::of_this_member(&sources) {
            if let Some(path) = &unit.secret_file {
                return Err(UnknownChanges::Forbidden { path: path.clone() });
            }
            sources.variables = unit.environment(&sources)?;
            match unit.flags(&sources.variables) {
                Some(flags) => sources.words = [vec!["etcd".to_owned()], flags].concat(),
                None => is_wrapped = true,
            }
        }
        let (report, config) = examine(&sources);
        let problems = report.problems;
        let tainting = problems.iter().find(|it| it.code.taints_other_texts());
        let error = problems.iter().find(|problem| problem.is_critical());
        let error = error.map(|error| tainting.unwrap_or(error).clone());
        let is_enrolled = config.as_ref().is_some_and(|config| config.is_enrolled());
        let settings = config.map_or_else(Settings::defaults, |config| config.settings);
        Ok(Self {
            settings: error.map_or(Ok(settings), Err),
            is_wrapped,
            is_enrolled,
            warnings: problems,
        })
    }

    /// What has changed since the `earlier` reading.
    pub fn changes_since(&self, earlier: &Self) -> Result<Option<Diagnostic>, UnknownChanges> {
        let (before, now) = match (&earlier.settings, &self.settings) {
            (Ok(before), Ok(now)) => (before, now),
            (Err(_), _) => return Err(UnknownChanges::NotFromFiles),
            (_, Err(error)) => {
                let text = format!(
                    "the settings have changed, and a restart would fail: {}",
                    error.text
                );
                return Ok(Some(Diagnostic {
                    code: Code::RestartNeeded,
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
            return Err(UnknownChanges::Wrapped);
        }
        if changed.is_empty() {
            let is_new =
                |new: &&Diagnostic| earlier.warnings.iter().all(|old| old.text != new.text);
            return Ok(self.warnings.iter().find(is_new).cloned());
        }
        let names = Vec::from_iter(changed.iter().map(|option| now.spelling(option)));
        let places = Vec::from_iter(changed.iter().filter_map(|option| now.set_by(option)));
        let text = format!("changed settings need a restart: {}", names.join(", "));
        let subject = Subject::Settings {
            options: changed,
            set_by: (!places.is_empty()).then(|| places.join(", ")),
        };
        Ok(Some(
            Diagnostic::warning(Code::RestartNeeded, text).about(subject),
        ))
    }
}

/// A `--config-file` may be a pipe, which would block when it is read a second time.
fn read_unless_pipe(path: &Path) -> io::Result<Vec<u8>> {
    if path.metadata()?.is_file() {
        etcd_base::disk::read_named_file(path)
    } else {
        Ok(Vec::new())
    }
}
