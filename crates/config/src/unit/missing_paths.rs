//! Paths of a unit's sandbox without which systemd does not start it.

use std::path::PathBuf;

use super::Unit;
use crate::diagnostic::Diagnostic;
use crate::sources::Sources;

impl Unit {
    /// Only warnings, because the start of the unit may mount or create these paths.
    pub(crate) fn missing_paths(&self, sources: &Sources<'_>) -> Vec<Diagnostic> {
        let is_missing = |path: &&PathBuf| {
            let mut made = self.state_directories.iter().chain(&self.logs_directories);
            // Reading would block on a pipe, and a directory that cannot be listed proves nothing.
            let names = (sources.list_directory)(path.parent().unwrap_or(path));
            let is_listed = |name: &String| path.ends_with(name);
            path.file_name().is_some()
                && !names.is_empty()
                && !names.iter().any(is_listed)
                && !made.any(|it| it == *path)
        };
        let problem = |path: &PathBuf| {
            let text = format!(
                "ReadWritePaths= names {}, which does not exist, so systemd would not start the unit",
                path.display()
            );
            let fix = format!(
                "create or mount it, or correct the path with systemctl edit {}",
                self.stem
            );
            Diagnostic::warning(text).with_fix(fix)
        };
        self.required
            .iter()
            .filter(is_missing)
            .map(problem)
            .collect()
    }
}
