//! `systemctl reload`: reads the TLS files again, and reports the changed settings that it does not
//! apply.

use super::listeners::Serving;
use super::problems::{ProblemSource, Problems};
use etcd_config::{Config, Diagnostic, Problem, SavedSettings};
use etcd_platform::systemd::ReloadFiles;

pub(super) struct Reloader {
    files: Option<ReloadFiles>,
    at_start: Result<SavedSettings, String>,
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
        let mut pending = self.changes().unwrap_or_else(|reason| {
            tracing::warn!(
                reason,
                "cannot tell whether settings have changed; only a restart applies them"
            );
            None
        });
        if let Some(problem) = &mut pending {
            // A restart may fail, leave the keys behind, or cost the quorum.
            let check = config.settings.check_instruction();
            problem.fix = Some(match &problem.fix {
                Some(fix) => format!("{fix}; then {check}"),
                None => check,
            });
        }
        self.problems.replace(
            ProblemSource::Reload,
            Vec::from_iter(pending.map(Diagnostic::from)),
        );
        if let Some(files) = &self.files {
            files.report(&errors);
        }
    }

    fn changes(&self) -> Result<Option<Problem>, String> {
        SavedSettings::of_this_process()?.changes_since(self.at_start.as_ref()?)
    }
}
