//! Paths of a unit's sandbox without which systemd does not start it.

use std::path::{Path, PathBuf};

use super::{MANAGED_DIRECTORIES, Unit};
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};

impl Unit {
    /// Only warnings, because the start of the unit may mount or create these paths.
    pub fn missing_paths(&self) -> Vec<Diagnostic> {
        let is_missing = |path: &&PathBuf| {
            let mut made = MANAGED_DIRECTORIES
                .iter()
                .flat_map(|(_, variable, _)| self.managed(variable));
            matches!(path.try_exists(), Ok(false))
                && !made.any(|it| Path::new(it).starts_with(path))
        };
        let problem = |path: &PathBuf| {
            let text = format!(
                "ReadWritePaths= names {}, which does not exist, so systemd would not start the unit",
                path.display()
            );
            let fix = Fix::citing(
                "create or mount it, or correct the path with {}",
                &[&["systemctl", "edit", &self.stem]],
            );
            Diagnostic::warning(Code::UnitUnfit, text).with_fix(fix)
        };
        self.required
            .iter()
            .filter(is_missing)
            .map(problem)
            .collect()
    }
}
