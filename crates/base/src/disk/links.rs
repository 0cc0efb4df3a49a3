//! Symbolic links to a file that is replaced.

use std::path::{Path, PathBuf};

/// The kernel's limit on symbolic links in a path.
const LINKS_MAX: usize = 40;

/// Resolves symbolic links; the target need not exist. Renaming a new file onto a link would
/// replace the link instead of its target.
pub fn follow_links(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(target) = path.read_link() else { break };
        // An absolute target replaces the whole path.
        path = path.parent().unwrap_or(Path::new("")).join(target);
    }
    path
}
