//! Advice for bbolt files of earlier releases that make upstream etcd panic.

use std::path::Path;

use etcd_base::disk::RealDisk;
use etcd_storage::bbolt::{BboltError, File, has_sha256};

use etcd_platform::diagnostic::shell_path;

/// The warning for an affected file; its last line is a shell command. `plaintext` is `path`, or
/// its decrypted copy.
pub(super) fn warning(path: &Path, plaintext: &Path) -> Result<Option<String>, BboltError> {
    let file = File::open(&RealDisk, plaintext)?;
    if !file.has_single_child_branch()? {
        return Ok(None);
    }
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let remedy = match absolute.ancestors().nth(3) {
        Some(data_dir) if absolute.ends_with("member/snap/db") => format!(
            "Stop the member and rewrite its database:\n  etcdutl defrag --data-dir {}",
            shell_path(data_dir)
        ),
        _ => {
            let keys = if path == plaintext {
                ""
            } else {
                " (restore needs the same --identity; the result is not encrypted)"
            };
            let skip = if has_sha256(file.file_bytes()) {
                ""
            } else {
                " --skip-hash-check"
            };
            // The output goes to the working directory, because the file may be part of an archive.
            format!(
                "For upstream etcd, rewrite it with this etcdutl{keys}, then delete rewritten.etcd:\n  \
                 etcdutl snapshot restore {}{skip} --bump-revision=0 --data-dir rewritten.etcd && \
                 etcdutl snapshot save rewritten.db --data-dir rewritten.etcd",
                shell_path(&absolute)
            )
        }
    };
    Ok(Some(format!(
        "warning: {} has a branch page with one child, as earlier releases wrote. Its data is complete and this server \
         can use it, but upstream etcd can panic on it. {remedy}",
        path.display()
    )))
}
