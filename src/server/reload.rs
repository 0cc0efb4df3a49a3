//! `systemctl reload`: reads the TLS files again, and reports the changed settings that it does not apply.

use super::listeners::Serving;
use super::problems::{ProblemSource, Problems};
use etcd_config::{Config, Problem, SavedSettings, shell_word};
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
            // The check stops a restart that would fail, or leave the keys behind.
            let unit = config.settings.unit().map(shell_word);
            let restart = unit.map(|unit| {
                format!("run `systemctl daemon-reload && etcd config check --unit={unit} && systemctl restart {unit}`")
            });
            let restart = restart
                .unwrap_or_else(|| "run etcd config check with them, and restart etcd".to_owned());
            problem.fix.get_or_insert(restart);
        }
        self.problems
            .replace(ProblemSource::Reload, Vec::from_iter(pending));
        if let Some(files) = &self.files {
            files.report(&errors);
        }
    }

    fn changes(&self) -> Result<Option<Problem>, String> {
        SavedSettings::of_this_process()?.changes_since(self.at_start.as_ref()?)
    }
}
