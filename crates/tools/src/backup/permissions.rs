//! Keeps the credentials of backups from the server and the proxies, which run as the user `etcd`:
//! whoever takes over one of them must not be able to read or delete the backups.

use std::fs::{File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use nix::libc::{O_NOCTTY, O_NONBLOCK, S_IRGRP, S_IROTH};
use nix::unistd::{Group, User};

use super::log;
use super::settings::{KEY_VARIABLES, SETTINGS, variables_in};
use crate::archive_keys::variable;
use etcd_base::go::path_error;
use etcd_config::host_root;

/// The user and the group of the server and the proxies.
const SERVER: &str = "etcd";

/// The path of backup.conf, which `make install` may have put elsewhere.
pub(super) fn settings_file() -> PathBuf {
    variable("ETCD_BACKUP_SETTINGS", &[]).map_or_else(|| host_root().join(SETTINGS), PathBuf::from)
}

/// Leaves backup.conf and the key files that it names to root. It warns about those that stay
/// exposed, and never fails an installation.
pub fn protect() {
    let settings = settings_file();
    restrict(&settings, |file| is_shared(file) || is_public(file));
    let variables = variables_in(&settings).unwrap_or_else(|error| {
        log::warn(format_args!("the key files are not checked: {error}"));
        Vec::new()
    });
    for name in KEY_VARIABLES {
        let last = variables.iter().rfind(|(it, _)| it == name);
        let path = last.map(|(_, value)| Path::new(value));
        if let Some(path) = path.filter(|it| it.is_absolute()) {
            // A key that everybody can read may be in use by other programs.
            restrict(path, |file| is_shared(file) && !is_public(file));
        }
    }
}

pub(super) fn warn_if_exposed(path: &Path) {
    if (path.metadata()).is_ok_and(|file| is_shared(&file) || is_public(&file)) {
        log::warn(format_args!(
            "the server and the proxies may be able to read {}: set its owner to root and its mode to 0600",
            path.display()
        ));
    }
}

/// Whether the server can read a regular file as its owner, or by its group.
fn is_shared(file: &Metadata) -> bool {
    let is_owner = matches!(User::from_name(SERVER), Ok(Some(it)) if it.uid.as_raw() == file.uid());
    let is_group =
        matches!(Group::from_name(SERVER), Ok(Some(it)) if it.gid.as_raw() == file.gid());
    file.is_file() && (is_owner || is_group && file.mode() & S_IRGRP != 0)
}

fn is_public(file: &Metadata) -> bool {
    file.is_file() && file.mode() & S_IROTH != 0
}

fn restrict(path: &Path, applies: impl Fn(&Metadata) -> bool) {
    match give_to_root(path, applies) {
        Ok(false) => {}
        Ok(true) => log::info(format_args!(
            "only root can read {} now, since it may contain object store credentials",
            path.display()
        )),
        Err(error) => log::warn(path_error("chown", path, &error)),
    }
    warn_if_exposed(path);
}

/// Returns whether it has changed the file.
fn give_to_root(path: &Path, applies: impl Fn(&Metadata) -> bool) -> io::Result<bool> {
    if !path.metadata().is_ok_and(|file| applies(&file)) {
        return Ok(false);
    }
    // The server may be able to replace the file with a link, so the open file decides.
    let mut options = File::options();
    options.read(true).custom_flags(O_NONBLOCK | O_NOCTTY);
    let file = options.open(path)?;
    if !applies(&file.metadata()?) {
        return Ok(false);
    }
    fchown(&file, Some(0), Some(0))?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    Ok(true)
}
