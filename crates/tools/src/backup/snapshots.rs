//! The snapshots-only mode: saves a snapshot, verifies it, and then deletes expired ones.
//!
//! Nothing is deleted if the new snapshot has a lower revision than the previous one: data has been
//! lost or this is the wrong cluster, and the older snapshots may be all that is left. A manual run
//! deletes nothing either, and its snapshot is kept: people start one before and after a mistake,
//! and must not lose the snapshot of that hour.

use std::fs::{self, File, TryLockError};
use std::io::{self, IsTerminal, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use jiff::{Timestamp, ZonedDateTime};

use super::settings::BackupSettings;
use crate::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE, encryption, keys_in_name};
use crate::member_disk::shared_disk;
use crate::print::{eprint, say};
use crate::scratch::{private_scratch, remove_on_signal};
use crate::utl::prune::prune;
use crate::utl::status::verified_status;
use etcd_archive::{Encryption, IdentityFile, KeySet, Keyring, require_headroom};
use etcd_base::disk::parent_of;
use etcd_base::go::path_error;
use etcd_base::types::ClusterId;
use etcd_cli::exit::Failure;
use etcd_core::auth::ENCRYPTION_ROLE;
use etcd_platform::systemd::Notifier;

/// The exit status if the snapshot is saved, but has a lower revision than the previous one.
const REVISION_DECREASED: u8 = 3;
/// systemd touches it whenever the timer elapses. `TRIGGER_UNIT` needs systemd 252, and is
/// documented as unreliable.
const TIMER_STAMP: &str = "/var/lib/systemd/timers/stamp-etcd-backup.timer";
/// Without a quorum, `etcdctl role list` waits for ever.
const ROLE_LIST_MAX: Duration = Duration::from_secs(10);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const ENDPOINTS: &str = "ETCDCTL_ENDPOINTS";
const PLAIN: &str = ".db";
const ENCRYPTED: &str = ".db.age";

pub(super) fn run(settings: &BackupSettings, is_once: bool) -> Result<(), Failure> {
    let directory = &settings.directory;
    // The timer's run and etcd-backup-now.service take turns.
    let lock = || File::open(directory).and_then(|file| file.lock().map(|()| file));
    let _lock = settings
        .is_service
        .then(lock)
        .transpose()
        .map_err(failed("lock", directory))?;
    let exclusive = RunLock::take(directory)?;
    remove_on_signal(std::slice::from_ref(&exclusive.path))?;
    let follows_timer = settings.is_service && !is_once;
    let is_manual =
        is_once || io::stdin().is_terminal() || follows_timer && !take_timer_event(settings)?;
    let (path, revision) = save(settings, is_manual, is_once).map_err(|failure| {
        let message = failure.message.unwrap_or_default();
        Failure::new(
            failure.code,
            format!("{message}; no older snapshot was removed"),
        )
    })?;
    // A script that restores the latest `*.db` would take an outdated one.
    let is_encrypted = path.to_string_lossy().ends_with(ENCRYPTED);
    let plaintext = plaintext_snapshot(directory)?.filter(|_| is_encrypted && !is_once);
    let summary = if is_manual {
        // The timer may have elapsed meanwhile, and systemd then started nothing.
        if follows_timer {
            take_timer_event(settings)?;
        }
        "started manually, so it is kept until you remove it".to_owned()
    } else {
        prune(&path, settings.retention)?
    };
    say(format_args!(
        "saved {}: revision {revision}; {summary}",
        path.display()
    ))?;
    if let Some(name) = plaintext {
        return Err(Failure::error(format!(
            "{} has {name}, but encryption is enabled: move the unencrypted snapshots away",
            directory.display()
        )));
    }
    Notifier::default().ready();
    Ok(())
}

/// Keeps a second run from replacing the files of this one. It is a file, because a cron job may
/// hold the directory's lock around the command.
struct RunLock {
    path: PathBuf,
    _file: File,
}

impl RunLock {
    /// Does not wait, so that a run that hangs is noticed.
    fn take(directory: &Path) -> Result<Self, Failure> {
        let path = directory.join(".unverified.lock");
        let mut options = File::options();
        options
            .append(true)
            .create(true)
            .custom_flags(nix::libc::O_NOFOLLOW);
        // A killed run of another user may have left it.
        let file = options.open(&path).or_else(|_| {
            let _ = fs::remove_file(&path);
            options.open(&path)
        });
        let file = file.map_err(failed("open", &path))?;
        // A file system without locks is no reason to go without a backup. A file without a name is
        // that of a run that just ended.
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) || file.metadata()?.nlink() == 0
        {
            return Err(Failure::error(format!(
                "another backup to {} is running: wait for it, or stop it if it hangs",
                directory.display()
            )));
        }
        Ok(Self { path, _file: file })
    }
}

impl Drop for RunLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

fn failed(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::error(path_error(operation, path, &error))
}

/// Whether the timer has elapsed since the last call. The first call cannot tell, and says no.
fn take_timer_event(settings: &BackupSettings) -> Result<bool, Failure> {
    let stamp = settings.variable("ETCD_BACKUP_TIMER_STAMP");
    let modified =
        fs::metadata(stamp.as_deref().unwrap_or(TIMER_STAMP)).and_then(|it| it.modified());
    let modified = modified
        .ok()
        .and_then(|it| ZonedDateTime::try_from(it).ok());
    // As `stat -c %y` prints it, with which earlier releases compare the file.
    let now = modified
        .map(|it| it.strftime("%F %T%.9f %z").to_string())
        .unwrap_or_default();
    let seen = settings.directory.join(".timer");
    let before = fs::read_to_string(&seen).unwrap_or_default();
    fs::write(&seen, format!("{now}\n")).map_err(failed("write", &seen))?;
    Ok(!before.trim().is_empty() && !now.is_empty() && before.trim() != now)
}

/// Returns the new file and its revision.
fn save(
    settings: &BackupSettings,
    is_kept: bool,
    is_once: bool,
) -> Result<(PathBuf, i64), Failure> {
    let directory = &settings.directory;
    let encryption = choose_encryption(settings, is_once)?;
    let keys = encryption.as_ref().map(Encryption::keys);
    let previous = previous(directory, keys.is_some())?;

    let files = UnverifiedFiles::new(directory)?;
    let [plain, _, encrypted] = &files.0;
    // A share must never see the plaintext. The service's state directory is private, and /var/tmp
    // may be too small for it.
    let temporary = settings
        .variable("TMPDIR")
        .or_else(|| (!settings.is_service).then(|| "/var/tmp".to_owned()));
    let scratch = temporary
        .filter(|_| keys.is_some())
        .map(|it| private_scratch(it.as_ref()));
    let scratch = scratch.transpose().map_err(|it| {
        Failure::error(format!(
            "{}: set TMPDIR to a private directory with room for the snapshot",
            it.message.unwrap_or_default()
        ))
    })?;
    let plain = &scratch
        .as_ref()
        .map_or(plain.clone(), |it| it.path().join("snapshot.db"));
    download(settings, plain)?;
    let status = verified_status(plain).map_err(|it| {
        Failure::error(format!(
            "the new snapshot is damaged: {}",
            it.message.unwrap_or_default()
        ))
    });
    let revision = status?.revision;
    let (finished, ending) = match &encryption {
        Some(encryption) => {
            require_headroom(shared_disk(directory), plain.metadata()?.len())
                .map_err(Failure::error)?;
            encryption
                .encrypt_file(plain, encrypted)
                .map_err(Failure::error)?;
            (encrypted, format!("-{}{ENCRYPTED}", encryption.keys()))
        }
        None => (plain, PLAIN.to_owned()),
    };
    File::open(finished)
        .and_then(|it| it.sync_all())
        .map_err(failed("fsync", finished))?;
    let kept = if is_kept { "-kept" } else { "" };
    let name = format!(
        "{}-rev{revision}{kept}{ending}",
        name_prefix(previous.as_deref())
    );
    let path = directory.join(&name);
    rename_durably(finished, &path, directory)?;
    drop(files);

    // A single snapshot is no periodic backup, whose absence would be an alarm two hours later.
    if !is_kept {
        report(settings, keys);
    }
    if let Some(previous) = previous
        && let Some(higher) = kept_name_if_higher(&previous, revision)
    {
        rename_durably(
            &directory.join(previous),
            &directory.join(&higher),
            directory,
        )?;
        return Err(Failure::new(
            REVISION_DECREASED,
            format!(
                "saved {name}, but {higher} has a higher revision: data may have been lost, or the endpoint is wrong. This is \
                 expected after a restore, and rotation resumes at the next run. {higher} is kept until you remove it"
            ),
        ));
    }
    Ok((path, revision))
}

/// The names of the snapshots in a directory, oldest first.
fn snapshot_names(directory: &Path) -> Result<Vec<String>, Failure> {
    let (unreadable, mut names) = (failed("open", directory), Vec::<String>::new());
    for entry in directory.read_dir().map_err(&unreadable)? {
        let entry = entry.map_err(&unreadable)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("etcd-")
            && name.contains("Z-rev")
            && entry.file_type().map_err(&unreadable)?.is_file()
        {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

fn plaintext_snapshot(directory: &Path) -> Result<Option<String>, Failure> {
    Ok(snapshot_names(directory)?
        .into_iter()
        .rfind(|it| it.ends_with(PLAIN)))
}

/// The snapshot that a periodic run continues: the latest periodic one or, without one, the latest
/// kept one.
fn latest_in_series(names: &[String]) -> Option<&String> {
    let mut complete = names
        .iter()
        .filter(|it| it.ends_with(PLAIN) || it.ends_with(ENCRYPTED));
    complete
        .clone()
        .rfind(|it| !it.contains("-kept"))
        .or(complete.next_back())
}

/// The name of the latest snapshot. Fails if plaintext would follow encrypted ones.
fn previous(directory: &Path, is_encrypting: bool) -> Result<Option<String>, Failure> {
    let names = snapshot_names(directory)?;
    if let Some(name) =
        latest_in_series(&names).filter(|it| !is_encrypting && it.ends_with(ENCRYPTED))
    {
        return Err(Failure::error(format!(
            "{} has {name}, but no key is configured: set ETCD_BACKUP_IDENTITY_FILE, or move the encrypted snapshots away",
            directory.display()
        )));
    }
    // A name from a clock that was ahead would stay the latest, and every new snapshot would be
    // compared with it.
    let (now, own) = (
        current_prefix(),
        if is_encrypting { ENCRYPTED } else { PLAIN },
    );
    Ok(names
        .into_iter()
        .rfind(|it| it.ends_with(own) && (*it < now || it.starts_with(&now))))
}

fn current_prefix() -> String {
    Timestamp::now().strftime("etcd-%Y%m%dT%H%M%SZ").to_string()
}

/// Names have whole seconds, so this waits for one that the previous snapshot does not have.
fn name_prefix(previous: Option<&str>) -> String {
    loop {
        let prefix = current_prefix();
        if previous.is_none_or(|it| !it.starts_with(&prefix)) {
            return prefix;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn kept_name_if_higher(name: &str, revision: i64) -> Option<String> {
    let (prefix, rest) = name.split_once("Z-rev")?;
    let (number, ending) = rest.split_at(rest.find(['.', '-'])?);
    let ending = ending.strip_prefix("-kept").unwrap_or(ending);
    (number.parse::<i64>().ok()? > revision).then(|| format!("{prefix}Z-rev{number}-kept{ending}"))
}

fn rename_durably(from: &Path, to: &Path, directory: &Path) -> Result<(), Failure> {
    fs::rename(from, to).map_err(failed("rename", from))?;
    File::open(directory)
        .and_then(|it| it.sync_all())
        .map_err(failed("fsync", directory))
}

/// The downloaded, the partial and the encrypted file. Their names are fixed, so that killed runs
/// cannot fill the disk.
struct UnverifiedFiles([PathBuf; 3]);

impl UnverifiedFiles {
    fn new(directory: &Path) -> io::Result<Self> {
        let files =
            Self(["", ".part", ".age"].map(|it| directory.join(format!(".unverified.db{it}"))));
        files.remove();
        remove_on_signal(&files.0)?;
        Ok(files)
    }

    fn remove(&self) {
        for path in &self.0 {
            let _ = fs::remove_file(path);
        }
    }
}

impl Drop for UnverifiedFiles {
    fn drop(&mut self) {
        self.remove();
    }
}

fn etcdctl(settings: &BackupSettings, subcommand: [&str; 2]) -> Command {
    let mut command = settings.command(&settings.etcdctl);
    // A proxy in the settings is for the object store.
    command.env_remove("HTTPS_PROXY").env_remove("https_proxy");
    command.args(subcommand).stdout(Stdio::null());
    command
}

/// From the first endpoint that delivers a snapshot.
fn download(settings: &BackupSettings, to: &Path) -> Result<(), Failure> {
    let list = settings.variable(ENDPOINTS);
    let endpoints = match &list {
        // An empty item would mean the default endpoint, which may be another cluster.
        Some(list) => list
            .split(',')
            .filter(|it| !it.is_empty())
            .map(Some)
            .collect(),
        None => vec![None],
    };
    for endpoint in endpoints {
        let child = etcdctl(settings, ["snapshot", "save"])
            .arg(to)
            .envs(endpoint.map(|it| (ENDPOINTS, it)))
            .spawn();
        let child = child.map_err(|error| settings.cannot_run_etcdctl(&error))?;
        if wait_with_headroom(child, parent_of(to))?.success() {
            if !is_drill(settings, endpoint) {
                return Ok(());
            }
            eprint(
                "etcd-backup: this member is in a drill, whose data must not be backed up: run etcd cluster end-drill on its host",
            );
        }
    }
    Err(Failure::error(
        "etcdctl snapshot save failed (see its message above; endpoints and certificates are set in /etc/etcd/backup.conf). If it \
         cannot open a file, put that in /etc/etcd/pki with the group etcd and the mode 0640. If the cluster rejects its user, backups need a user with the root role: set ETCDCTL_USER=NAME:PASSWORD there, or ETCDCTL_CERT \
         and ETCDCTL_KEY to a certificate whose common name is that user's",
    ))
}

/// A snapshot file does not name its cluster. A member that does not say may be production without
/// a quorum.
fn is_drill(settings: &BackupSettings, endpoint: Option<&str>) -> bool {
    let output = etcdctl(settings, ["endpoint", "status"])
        .envs(endpoint.map(|endpoint| (ENDPOINTS, endpoint)))
        .env("ETCDCTL_WRITE_OUT", "json")
        .env_remove("ETCDCTL_HEX")
        .stdout(Stdio::piped())
        .output();
    let statuses = output
        .ok()
        .and_then(|output| serde_json::from_slice::<serde_json::Value>(&output.stdout).ok());
    let cluster_id =
        statuses.and_then(|statuses| statuses[0]["Status"]["header"]["cluster_id"].as_u64());
    cluster_id.is_some_and(|id| ClusterId(id).is_drill())
}

/// Kills a download that takes the member's last free space.
fn wait_with_headroom(mut child: Child, directory: &Path) -> Result<ExitStatus, Failure> {
    loop {
        let status = child.try_wait()?;
        if let Err(error) = require_headroom(shared_disk(directory), 0) {
            child.kill()?;
            child.wait()?;
            return Err(Failure::error(error));
        }
        match status {
            Some(status) => return Ok(status),
            None => std::thread::sleep(SPACE_CHECK_INTERVAL),
        }
    }
}

/// The configured keys or, unless the cluster is known to allow plaintext, the cluster's. Members
/// cannot tell this service from `etcdctl snapshot save`, so it enforces their requirement itself.
fn choose_encryption(
    settings: &BackupSettings,
    is_once: bool,
) -> Result<Option<Encryption>, Failure> {
    let [mut identity, recipients] =
        [IDENTITY_VARIABLE, RECIPIENTS_VARIABLE].map(|it| settings.variable(it));
    if identity.is_none() && recipients.is_none() {
        let (is_required, names) = (
            is_encryption_required(settings),
            snapshot_names(&settings.directory)?,
        );
        // A periodic run continues what the directory has, but never with another key.
        let latest = latest_in_series(&names);
        let encrypts = latest.is_some_and(|it| it.ends_with(ENCRYPTED))
            || is_required.unwrap_or(is_once || latest.is_none());
        let key = settings.cluster_key.as_ref().filter(|_| encrypts);
        if let (Some(key), Some(name), false) = (key, latest, is_once)
            && IdentityFile::read(key)
                .is_ok_and(|it| !Keyring::from(it).can_read(keys_in_name(name.as_ref())))
        {
            return Err(Failure::error(format!(
                "{} has {name}, which is not encrypted with this cluster's key: set {IDENTITY_VARIABLE} to its key, or move the encrypted snapshots away",
                settings.directory.display()
            )));
        }
        identity = key.map(|it| it.display().to_string());
        match (is_required, &identity) {
            (Some(true), None) => {
                return Err(Failure::error(format!(
                    "this cluster requires encrypted backups: set {IDENTITY_VARIABLE} in /etc/etcd/backup.conf, or run etcdctl role \
                     delete {ENCRYPTION_ROLE}"
                )));
            }
            // Without a quorum, the snapshot matters more than the rule.
            (None, None) => eprint(
                "etcd-backup: note: etcdctl role list failed, so it is unknown whether the cluster requires encryption",
            ),
            _ => {}
        }
    }
    encryption(identity, recipients).map_err(Failure::error)
}

/// `None`: the cluster does not say in time.
pub(super) fn is_encryption_required(settings: &BackupSettings) -> Option<bool> {
    let mut command = etcdctl(settings, ["role", "list"]);
    let mut child = command
        .env("ETCDCTL_WRITE_OUT", "simple")
        .stdout(Stdio::piped())
        .spawn()
        .ok()?;
    let (mut stdout, (sender, output)) = (child.stdout.take()?, mpsc::channel());
    std::thread::Builder::new()
        .spawn(move || {
            let mut roles = Vec::new();
            sender.send(stdout.read_to_end(&mut roles).map(|_| roles))
        })
        .ok()?;
    let roles = output.recv_timeout(ROLE_LIST_MAX).ok().and_then(Result::ok);
    if roles.is_none() {
        let _ = child.kill();
    }
    let roles = child.wait().ok().filter(ExitStatus::success).and(roles)?;
    Some(
        String::from_utf8_lossy(&roles)
            .lines()
            .any(|role| role == ENCRYPTION_ROLE),
    )
}

fn report(settings: &BackupSettings, keys: Option<KeySet>) {
    let directory = &settings.directory;
    let is_unverified = keys.is_some_and(|keys| {
        let mut records = keys
            .recovery_keys()
            .iter()
            .map(|it| it.verification_record());
        !records.any(|name| directory.join(name).exists())
    });
    let send = |has_details: bool| {
        let mut command = etcdctl(settings, ["snapshot", "report"]);
        command.arg("--snapshot-age=0s");
        command.args(is_unverified.then_some("--recovery-key-unverified"));
        if has_details {
            command
                .arg("--location")
                .arg(directory)
                .args(keys.map(|_| "--encrypted"));
            command.stderr(Stdio::null());
        }
        command.status().is_ok_and(|status| status.success())
    };
    // The client's package may be of an earlier release.
    if !send(true) && !send(false) {
        eprint(
            "etcd-backup: note: the snapshot is saved, but its age was not reported to the members (upstream etcd and earlier \
             releases do not export it)",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_archive::Retention;

    #[test]
    fn snapshots_from_the_future_displace_no_others() {
        let directory = tempfile::tempdir().unwrap();
        let names = [
            "etcd-20200101T000000Z-rev1.db",
            "etcd-20200101T010000Z-rev2.db",
            "etcd-20200101T020000Z-rev3.db",
            "etcd-29990101T000000Z-rev8.db",
            "etcd-29990101T010000Z-rev9.db",
        ];
        let paths = names.map(|name| directory.path().join(name));
        for path in &paths {
            fs::write(path, "").unwrap();
        }
        let found = previous(directory.path(), false).unwrap();
        assert_eq!(found.as_deref(), Some(names[2]));
        let retention = Retention {
            hours: 2,
            days: 0,
            weeks: 0,
        };
        prune(&paths[2], retention).unwrap();
        assert_eq!(paths.map(|it| it.exists()), [false, true, true, true, true]);
    }

    #[test]
    fn only_one_run_uses_a_directory() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        // As with flock DIRECTORY etcd-backup DIRECTORY.
        let wrapper = File::open(path).unwrap();
        wrapper.lock().unwrap();
        let first = RunLock::take(path).unwrap();
        assert!(RunLock::take(path).is_err());
        drop(first);
        assert_eq!(path.read_dir().unwrap().count(), 0);
        assert!(RunLock::take(path).is_ok());
    }
}
