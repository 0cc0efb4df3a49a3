//! `systemctl reload`: reads the TLS files again, and reports the changed settings that it does not apply.

use super::listeners::Serving;
use super::problems::{Problems, Source};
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
            problem
                .fix
                .get_or_insert_with(|| match config.settings.unit() {
                    Some(unit) => format!("run `systemctl restart {}`", shell_word(unit)),
                    None => "restart etcd".to_owned(),
                });
        }
        self.problems
            .replace(Source::Reload, Vec::from_iter(pending));
        if let Some(files) = &self.files {
            files.report(&errors);
        }
    }

    fn changes(&self) -> Result<Option<Problem>, String> {
        SavedSettings::of_this_process()?.changes_since(self.at_start.as_ref()?)
    }
}
