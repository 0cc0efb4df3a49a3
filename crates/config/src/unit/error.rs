//! Why the files of a unit do not tell what it would run.

use std::io;
use std::path::PathBuf;

use crate::environment_file::EnvironmentFileError;
use etcd_base::go::os_error_text;

#[derive(Debug, thiserror::Error)]
pub enum UnitError {
    #[error("there is no unit {name}: see systemctl list-unit-files")]
    NotFound { name: String },
    /// The unit that the packaged one is to replace.
    #[error("cannot read {}: pass the name of your own unit, which must be in that directory", path.display())]
    NotOwn { path: PathBuf },
    #[error("there is no packaged etcd.service: install the package, or run systemctl unmask etcd")]
    NotPackaged,
    /// systemd can read the file, and this user cannot.
    #[error("read {}: permission denied: run this command as root", path.display())]
    Forbidden { path: PathBuf },
    #[error("read {}: {}", path.display(), os_error_text(error))]
    Read { path: PathBuf, error: io::Error },
    #[error("read {}: {error}", path.display())]
    Parse {
        path: PathBuf,
        error: EnvironmentFileError,
    },
}

/// A specifier, a variable or a pattern that affects the member's settings.
#[derive(Debug, thiserror::Error)]
#[error("the unit uses {expression}, which only systemd can resolve")]
pub struct Unresolved {
    pub(super) expression: String,
}
