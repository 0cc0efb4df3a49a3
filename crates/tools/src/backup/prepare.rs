//! What a backup unit needs done as root before each start: it gets a new archive's directory,
//! copies of the keys that only root can read, and the address of this host's member.
//!
//! The runtime directory belongs to the service, so no link in it is followed, and owners, modes
//! and times are only set on open files.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown};
use std::path::{Path, PathBuf};

use nix::libc::O_DIRECTORY;
use nix::sys::stat::{Mode, umask};

use super::error::{BackupError, failed};
use super::known_location::{known_archive, migrate_records};
use super::log;
use super::permissions::{settings_file, warn_if_exposed};
use super::settings::{
    CA_VARIABLE, CONNECTION_FILE, CONNECTION_PREFIX, KEY_VARIABLES, LOCATION_VARIABLE,
    runtime_directory, state_directory,
};
use crate::archive_keys::{IDENTITY_VARIABLE, variable};
use etcd_archive::storage::resolved;
use etcd_archive::{MARKER, PathError};
use etcd_base::go::escape_controls;
use etcd_config::replacement::Installation;
use etcd_config::{Config, host_root};
use etcd_pki::{PkiStore, names};

/// With any of these variables, the settings say how to connect.
const CHOSEN_CONNECTION: [&str; 6] = [
    "ETCDCTL_ENDPOINTS",
    "ETCDCTL_DISCOVERY_SRV",
    "ETCDCTL_CACERT",
    "ETCDCTL_CERT",
    "ETCDCTL_INSECURE_TRANSPORT",
    "ETCDCTL_INSECURE_SKIP_TLS_VERIFY",
];
/// A member that listens at one of these without TLS serves the default endpoint.
const DEFAULT_LISTENERS: [&str; 4] = [
    "http://localhost:2379",
    "http://127.0.0.1:2379",
    "http://0.0.0.0:2379",
    "http://[::]:2379",
];
/// What systemd deletes when a service with `DynamicUser=` stops.
const TEMPORARY: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];
/// Where systemd keeps the state directories of such services.
const DYNAMIC_STATE: &str = "/var/lib/private";

pub(crate) fn prepare() -> Result<(), BackupError> {
    let state = state_directory().ok_or(BackupError::IncompleteUnit("STATE_DIRECTORY"))?;
    let runtime = runtime_directory().ok_or(BackupError::IncompleteUnit("RUNTIME_DIRECTORY"))?;
    // The service must be able to enter the new parents of an archive.
    umask(Mode::from_bits_truncate(0o022));
    check_settings(&settings_file());

    let location = variable(LOCATION_VARIABLE, &[]).map(PathBuf::from);
    if let Some(archive) = location.as_ref().filter(|it| it.is_absolute()) {
        create_archive_directory(archive, &state)?;
    }
    let runtime = RuntimeDirectory {
        owner: runtime.metadata().map_err(failed("stat", &runtime))?,
        path: runtime,
    };
    for name in KEY_VARIABLES {
        let key = std::env::var_os(name).map(PathBuf::from);
        key.iter().for_each(|key| warn_if_exposed(key));
        runtime.copy(name, key)?;
    }
    runtime.copy(
        CA_VARIABLE,
        std::env::var_os(CA_VARIABLE).map(PathBuf::from),
    )?;
    // For snapshots on a host that has joined an encrypting cluster without settings of its own.
    let store = PkiStore::below(&host_root());
    let lacks_settings = location.is_none() && variable(IDENTITY_VARIABLE, &[]).is_none();
    let cluster_key = lacks_settings.then(|| store.path(names::ARCHIVE_KEY));
    runtime.copy(names::ARCHIVE_KEY, cluster_key)?;
    runtime.write(CONNECTION_FILE, connection(&store)?.as_bytes())?;
    Ok(())
}

fn check_settings(path: &Path) {
    let text = fs::read(path).unwrap_or_default();
    for (number, line) in (1..).zip(String::from_utf8_lossy(&text).lines()) {
        if is_skipped_setting(line) {
            log::warn(format_args!(
                "line {number} of {} is ignored: write NAME=VALUE, with an uppercase name",
                path.display()
            ));
        }
    }
    warn_if_exposed(path);
}

/// Whether a line is meant as a setting, but sets nothing. Without that setting, the service may
/// back up another cluster.
fn is_skipped_setting(line: &str) -> bool {
    const PREFIXES: [&str; 2] = [CONNECTION_PREFIX, "ETCD_BACKUP_"];
    let (name, rest) = line.split_at(line.find(['#', ';', '=', ':']).unwrap_or(line.len()));
    let name = name.trim_matches([' ', '\t']);
    let meant = name.to_ascii_uppercase().replace('-', "_");
    let is_valid = rest.starts_with('=')
        && PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        && (name.bytes()).all(|byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_'));
    !is_valid && PREFIXES.iter().any(|prefix| meant.contains(prefix))
}

/// Gives the service a new directory, or one without any files, such as a new disk. Where root may
/// not do so, as on NFS with `root_squash`, the archiver creates the directory itself.
fn create_archive_directory(archive: &Path, state: &Path) -> Result<(), BackupError> {
    let real = resolved(archive);
    if TEMPORARY.iter().any(|it| real.starts_with(it)) && resolved(state).starts_with(DYNAMIC_STATE)
    {
        return Err(BackupError::TemporaryArchive(archive.to_owned()));
    }
    // The archiver tries that again, and reports a location that has vanished.
    let _ = migrate_records(state);
    if known_archive(state, &archive.to_string_lossy()).is_some_and(|it| it.is_known()) {
        return Ok(());
    }
    let service = state.metadata().map_err(failed("stat", state))?;
    let take = || {
        create_with_parents(archive)?;
        let mut options = File::options();
        let directory = options.read(true).custom_flags(O_DIRECTORY).open(archive)?;
        if !is_unused(archive)? {
            return Ok(None);
        }
        fchown(&directory, Some(service.uid()), Some(service.gid()))?;
        io::Result::Ok(Some(directory))
    };
    let Ok(Some(directory)) = take() else {
        return Ok(());
    };
    let restricted = directory.set_permissions(Permissions::from_mode(0o700));
    Ok(restricted.map_err(failed("chmod", archive))?)
}

/// Leaves nothing behind where root cannot own files.
fn create_with_parents(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    path.parent().map_or(Ok(()), create_with_parents)?;
    // Another backup unit may be doing the same.
    fs::create_dir_all(path)?;
    lchown(path, Some(nix::unistd::geteuid().as_raw()), None).inspect_err(|_| {
        let _ = fs::remove_dir(path);
    })
}

/// Whether root gives this directory to the service.
pub fn is_unused(directory: &Path) -> io::Result<bool> {
    for entry in directory.read_dir()? {
        let entry = entry?;
        let is_empty = entry.file_name() == "lost+found" && entry.path().read_dir()?.count() == 0;
        if !is_empty && entry.file_name() != MARKER {
            return Ok(false);
        }
    }
    Ok(true)
}

struct RuntimeDirectory {
    path: PathBuf,
    owner: Metadata,
}

impl RuntimeDirectory {
    fn remove(&self, name: &str) -> Result<(), PathError> {
        let path = self.path.join(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(failed("remove", &path)(error))
            }
            _ => Ok(()),
        }
    }

    /// Replaces a file with one that only the service can read.
    fn write(&self, name: &str, contents: &[u8]) -> Result<File, PathError> {
        self.remove(name)?;
        let path = self.path.join(name);
        let create = || {
            let mut options = File::options();
            let mut file = options
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&path)?;
            file.write_all(contents)?;
            fchown(&file, Some(self.owner.uid()), Some(self.owner.gid()))?;
            Ok(file)
        };
        create().map_err(failed("write", &path))
    }

    /// An earlier copy never stands in for a missing original.
    fn copy(&self, name: &str, original: Option<PathBuf>) -> Result<(), PathError> {
        let Some(original) = original.filter(|it| it.is_file()) else {
            return self.remove(name);
        };
        // The archiver restarts once the original has another time than the copy. The time is read
        // first, so that a concurrent change is noticed.
        let modified = original.metadata().and_then(|it| it.modified());
        let modified = modified.map_err(failed("stat", &original))?;
        let contents = fs::read(&original).map_err(failed("read", &original))?;
        let dated = self.write(name, &contents)?.set_modified(modified);
        dated.map_err(failed("touch", &self.path.join(name)))
    }
}

/// The variables with which the service reaches this host's member, unless its settings say how, or
/// the defaults do.
fn connection(store: &PkiStore) -> Result<String, PathError> {
    if (CHOSEN_CONNECTION.iter()).any(|name| variable(name, &[]).is_some()) {
        return Ok(String::new());
    }
    let config = match Installation::current(&host_root()).service("etcd.service") {
        Ok(service) => service.config,
        Err(error) => {
            log::warn(format_args!(
                "cannot read the configuration of etcd.service ({error}); using 127.0.0.1:2379"
            ));
            return Ok(String::new());
        }
    };
    // Written by `etcd cluster init`, `join` or `secure`. Its certificate renews itself.
    let of_cluster = store.path(names::ENVIRONMENT);
    let has_cluster = of_cluster.is_file();
    if has_cluster && config.client_tls.trusted_ca_file == Some(store.path(names::CLIENT_CA)) {
        return fs::read_to_string(&of_cluster).map_err(failed("read", &of_cluster));
    }
    let mut listeners = config.listen.client_urls.iter().map(ToString::to_string);
    let variables = if !listeners.any(|url| DEFAULT_LISTENERS.contains(&&*url)) {
        advertised_connection(&config)
    } else if has_cluster {
        // After an unfinished `etcd cluster init`, the default is the future TLS address.
        vec![("ENDPOINTS", "http://127.0.0.1:2379".to_owned())]
    } else {
        Vec::new()
    };
    let line = |(name, value): (&str, String)| {
        // A line break in the member's configuration must not set another variable.
        let value = escape_controls(value.as_bytes());
        format!("{CONNECTION_PREFIX}{name}={value}\n")
    };
    Ok(variables.into_iter().map(line).collect())
}

fn advertised_connection(config: &Config) -> Vec<(&'static str, String)> {
    let urls = &config.cluster.advertise_client_urls;
    let endpoints = Vec::from_iter(urls.iter().map(ToString::to_string));
    let mut variables = vec![("ENDPOINTS", endpoints.join(","))];
    if !urls.iter().any(|url| url.is_tls()) {
        return variables;
    }
    let tls = &config.client_tls;
    let pki = host_root().join("etc/etcd/pki");
    let of_client = ["client.crt", "client.key"].map(|name| pki.join(name));
    // With authentication, the member's own certificate names no user.
    let [cert, key] = if of_client.iter().all(|it| it.is_file()) {
        of_client.map(Some)
    } else if tls.client_cert_file.is_some() {
        [tls.client_cert_file.clone(), tls.client_key_file.clone()]
    } else {
        [tls.cert_file.clone(), tls.key_file.clone()]
    };
    let ca = tls.trusted_ca_file.clone();
    for (name, path) in [("CACERT", ca), ("CERT", cert), ("KEY", key)] {
        variables.extend(path.map(|path| (name, path.display().to_string())));
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_set_nothing_are_recognized() {
        let sample = include_str!("../../../../packaging/backup.conf").lines();
        let valid = [
            "ETCDCTL_KEY=/a",
            " ETCDCTL_CERT = \"/a\"",
            "; ETCDCTL_USER=a",
            "HOME=/etcdctl_",
        ];
        for line in sample.chain(valid) {
            assert!(!is_skipped_setting(line), "{line}");
        }
        for line in [
            "export ETCDCTL_KEY=/a",
            "etcdctl_key=/a",
            "ETCDCTL-KEY=/a",
            "ETCDCTL_KEY: /a",
            "\u{feff}ETCD_BACKUP_TO=/a",
        ] {
            assert!(is_skipped_setting(line), "{line}");
        }
    }

    #[test]
    fn only_an_unused_directory_is_taken() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        for name in ["disk/lost+found", "used/file", "repaired/lost+found/file"] {
            fs::create_dir_all(path(name)).unwrap();
        }
        std::os::unix::fs::symlink("used", path("link")).unwrap();
        for (name, mode) in [
            ("disk", 0o700),
            ("used", 0o755),
            ("link", 0o755),
            ("repaired", 0o755),
        ] {
            fs::set_permissions(path(name), Permissions::from_mode(0o755)).unwrap();
            create_archive_directory(&path(name), root.path()).unwrap();
            let found = path(name).metadata().unwrap().mode() & 0o777;
            assert_eq!(found, mode, "{name}");
        }
    }

    #[test]
    fn a_location_that_0_7_0_has_verified_is_not_created_again() {
        let state = tempfile::tempdir().unwrap();
        let archive = state.path().join("share/etcd");
        let location = archive.to_str().unwrap();
        crate::backup::details::record_verification(state.path(), location, None, None).unwrap();
        fs::create_dir(state.path().join("queue")).unwrap();
        fs::write(state.path().join(crate::backup::LAST_SENT), "").unwrap();
        create_archive_directory(&archive, state.path()).unwrap();
        assert!(!state.path().join("share").exists());
        known_archive(state.path(), location)
            .unwrap()
            .forget()
            .unwrap();
        create_archive_directory(&archive, state.path()).unwrap();
        assert!(archive.is_dir());
    }

    #[test]
    fn a_dynamic_user_gets_no_archive_that_systemd_would_delete() {
        let state = Path::new("/var/lib/private/etcd-backup");
        for archive in ["/tmp", "/var/tmp/a/b", "/missing/../dev/shm/a"] {
            let refused = create_archive_directory(archive.as_ref(), state);
            assert!(
                matches!(refused, Err(BackupError::TemporaryArchive(_))),
                "{archive}"
            );
        }
    }
}
