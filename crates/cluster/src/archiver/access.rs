//! What the archiver's units cannot reach although root can, so that a dry run fails for it too.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::User;

use crate::host::{Host, Outcome};
use etcd_archive::storage::is_bucket;
use etcd_platform::diagnostic::shell_word;

/// A service with `DynamicUser=` has its own.
const PRIVATE: [&str; 2] = ["/tmp", "/var/tmp"];
const USER: &str = "etcd-archiver";
/// The user IDs that systemd allocates for such services.
const DYNAMIC_IDS: std::ops::RangeInclusive<u32> = 61184..=65519;

/// `etcd-archiver-reader.service` opens these files with root's permission to read.
pub(super) fn check_member_file(host: &Host, path: &Path) -> Outcome {
    let real = path.canonicalize()?;
    let hides = |it: &&str| {
        [path, &real]
            .iter()
            .any(|path| path.starts_with(host.path(it)))
    };
    match PRIVATE.into_iter().find(hides) {
        None => Ok(()),
        Some(private) => Err(format!(
            "{private} is hidden from the archiver, so it cannot read {}: move that elsewhere",
            path.display()
        )
        .into()),
    }
}

/// The service becomes the owner of a new location, but not of its parents. A user that the
/// operator has created may have access through a group.
pub(super) fn check_location(host: &Host, location: &str) -> Outcome {
    let is_static =
        User::from_name(USER)?.is_some_and(|it| !DYNAMIC_IDS.contains(&it.uid.as_raw()));
    if is_bucket(location) || is_static {
        return Ok(());
    }
    let parents = Path::new(location).ancestors().skip(1);
    let mut parents = parents.take_while(|it| *it != host.root);
    let is_closed = |path: &&Path| {
        (path.metadata()).is_ok_and(|it| it.mode() & 0o001 == 0 && !DYNAMIC_IDS.contains(&it.uid()))
    };
    match parents.find(is_closed).map(Path::to_string_lossy) {
        None => Ok(()),
        Some(parent) => Err(format!(
            "the archiver's user cannot enter {parent}: run chmod o+x {}, or use another location",
            shell_word(&parent)
        )
        .into()),
    }
}
