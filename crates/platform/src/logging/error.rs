//! Why logging cannot start.

use std::io;
use std::path::PathBuf;

use super::journal::NoJournal;
use etcd_base::go::os_error_text;

/// Why the outputs of `--log-outputs` cannot be used. The texts are etcd's.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("open sink {path:?}: open {}: {}", path.display(), os_error_text(source))]
    Open { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Journal(#[from] NoJournal),
    #[error("{0}")]
    Thread(#[from] io::Error),
    /// Called twice, or another part of the process has set up `tracing`.
    #[error("logging is already set up")]
    Twice,
}
