//! `systemctl reload`: reads the TLS files again, and reports the changed settings that it does not
//! apply.

use super::listeners::Serving;
use super::problems::{ProblemSource, Problems, with_check};
use etcd_config::{Config, SavedSettings, UnknownChanges};
use etcd_platform::diagnostic::Diagnostic;
use etcd_platform::systemd::ReloadFiles;

pub(super) struct Reloader {
    files: Option<ReloadFiles>,
    at_start: Result<SavedSettings, UnknownChanges>,
    problems: Problems,
}

impl Reloader {
    /// This has to run early, before an operator edits the settings again.
    pub(super) fn new(problems: Problems) -> Self {
        Self {
            files: ReloadFiles::register(),
            at_start: SavedSettings::of_this_process(),
            problems,
        }
    }

    pub(super) fn reload(&self, serving: &Serving, config: &Config) {
        let errors = serving.reload_certificates();
        let pending = self.changes().map(|it| with_check(it, &config.settings));
        self.problems
            .replace(ProblemSource::Reload, Vec::from_iter(pending));
        if let Some(files) = &self.files {
            files.report(&errors);
        }
    }

    fn changes(&self) -> Option<Diagnostic> {
        let warn = |reason: &UnknownChanges| {
            tracing::warn!(
                %reason,
                "cannot tell whether settings have changed; only a restart applies them"
            );
        };
        let now = SavedSettings::of_this_process().inspect_err(warn).ok()?;
        let at_start = self.at_start.as_ref().map_err(warn).ok()?;
        now.changes_since(at_start).inspect_err(warn).ok()?
    }
}
