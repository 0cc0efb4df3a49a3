//! The snapshots-only mode: saves a snapshot, verifies it, and then deletes expired ones.
//!
//! Nothing is deleted if the new snapshot has a lower revision than the previous one: data has been
//! lost or this is the wrong cluster, and the older snapshots may be all that is left. A manual run
//! deletes nothing either, and its snapshot is kept: people start one before and after a mistake,
//! and must not lose the snapshot of that hour.

use std::fs::{self, File, TryLockError};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::{Timestamp, ZonedDateTime};

use super::details::public_location;
use super::download::download_with;
use super::error::{BackupError, failed};
use super::known_location::claim_snapshot_directory;
use super::log;
use super::member_disk::shared_disk;
use super::members::{BackupSources, connect};
use super::prune::prune;
use super::required_encryption::requires_encryption;
use super::settings::BackupSettings;
use crate::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE, encryption, keys_in_name};
use crate::global::Spec;
use crate::scratch::{private_scratch, remove_on_signal};
use etcd_archive::storage::ScratchDirectory;
use etcd_archive::{Encryption, IdentityFile, KeySet, Keyring, PathError, require_headroom};
use etcd_base::disk::parent_of;
use etcd_base::go::escape_controls;
use etcd_base::pb::archivepb::{BackupDetails, ReportRequest};
use etcd_cli::exit::Failure;
use etcd_platform::logging::Logger;
use etcd_platform::systemd::Notifier;

/// systemd touches it whenever the timer elapses. `TRIGGER_UNIT` needs systemd 252, and is
/// documented as unreliable.
const TIMER_STAMP: &str = "/var/lib/systemd/timers/stamp-etcd-backup.timer";
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const PLAIN: &str = ".db";
const ENCRYPTED: &str = ".db.age";

/// Verifies every page of a snapshot file, as `etcdutl snapshot status` does, and returns its
/// revision.
pub(crate) type SnapshotCheck = fn(&Path) -> Result<i64, Failure>;

pub(super) struct SnapshotRun<'a> {
    pub(super) settings: &'a BackupSettings,
    pub(super) sources: &'a BackupSources,
    pub(super) check: SnapshotCheck,
    /// The snapshot is outside of the periodic series, as that of `etcd-backup-now.service`.
    pub(super) is_once: bool,
}

impl SnapshotRun<'_> {
    pub(super) async fn run(&self) -> Result<(), BackupError> {
        let settings = self.settings;
        let directory = &settings.directory;
        claim_snapshot_directory(directory)?;
        // The timer's run and etcd-backup-now.service take turns.
        let lock = || File::open(directory).and_then(|file| file.lock().map(|()| file));
        let lock = settings.is_service.then(lock).transpose();
        let _lock = lock.map_err(failed("lock", directory))?;
        let exclusive = RunLock::take(directory)?;
        remove_on_signal(std::slice::from_ref(&exclusive.path))?;
        let follows_timer = settings.is_service && !self.is_once;
        let is_manual = self.is_once
            || io::stdin().is_terminal()
            || follows_timer && !take_timer_event(settings)?;
        let saved = self.save(is_manual).await;
        let (path, revision) = saved.map_err(|error| BackupError::NothingRemoved(error.into()))?;
        // A script that restores the latest `*.db` would take an outdated one.
        let is_encrypted = path.to_string_lossy().ends_with(ENCRYPTED);
        let plaintext = plaintext_snapshot(directory)?.filter(|_| is_encrypted && !self.is_once);
        let summary = if is_manual {
            // The timer may have elapsed meanwhile, and systemd then started nothing.
            if follows_timer {
                take_timer_event(settings)?;
            }
            "started manually, so it is kept until you remove it".to_owned()
        } else {
            prune(&path, settings.retention)?
        };
        let path = escape_controls(path.as_os_str().as_encoded_bytes());
        writeln!(io::stdout(), "saved {path}: revision {revision}; {summary}")?;
        if let Some(name) = plaintext {
            let directory = directory.clone();
            return Err(BackupError::PlaintextRemains { directory, name });
        }
        Notifier::default().ready();
        Ok(())
    }

    /// Returns the new file and its revision.
    async fn save(&self, is_kept: bool) -> Result<(PathBuf, i64), BackupError> {
        let directory = &self.settings.directory;
        let is_required = self.is_encryption_required().await;
        let mut encryption = self.choose_encryption(is_required)?;
        let mut latest = previous(directory, encryption.is_some())?;

        let files = UnverifiedFiles::new(directory)?;
        let [unencrypted, _, encrypted] = &files.0;
        let may_be_secret = is_required != Some(false) || encryption.is_some();
        let scratch = may_be_secret
            .then(|| self.plaintext_scratch())
            .transpose()?;
        let plain = &scratch
            .as_ref()
            .map_or(unencrypted.clone(), |it| it.path().join("snapshot.db"));
        match self.download(plain).await {
            Err(error) if scratch.is_some() && error.is_lack_of_space() => {
                return Err(BackupError::ScratchFull(
                    parent_of(parent_of(plain)).to_owned(),
                ));
            }
            downloaded => downloaded?,
        }
        let revision = (self.check)(plain).map_err(BackupError::Damaged)?;
        // Without a quorum, only the snapshot tells whether the cluster requires encryption.
        let damaged = |error| BackupError::Damaged(Failure::error(error));
        if is_required.is_none()
            && encryption.is_none()
            && requires_encryption(plain).map_err(damaged)?
        {
            encryption = self.choose_encryption(Some(true))?;
            latest = previous(directory, true)?;
        }
        if scratch.is_some() {
            require_space(directory, plain.metadata()?.len())?;
        }
        let (finished, ending) = match &encryption {
            Some(encryption) => {
                encryption.encrypt_file(plain, encrypted)?;
                (encrypted, format!("-{}{ENCRYPTED}", encryption.keys()))
            }
            None => {
                if scratch.is_some() {
                    copy_privately(plain, unencrypted).map_err(failed("write", unencrypted))?;
                }
                (unencrypted, PLAIN.to_owned())
            }
        };
        File::open(finished)
            .and_then(|it| it.sync_all())
            .map_err(failed("fsync", finished))?;
        let kept = if is_kept { "-kept" } else { "" };
        let prefix = name_prefix(latest.as_deref());
        let saved = format!("{prefix}-rev{revision}{kept}{ending}");
        let path = directory.join(&saved);
        rename_durably(finished, &path)?;
        drop(files);

        let keys = encryption.as_ref().map(Encryption::keys);
        // A single snapshot is no periodic backup, whose absence would be an alarm two hours later.
        if !is_kept && let Err(error) = self.report(keys).await {
            log::warn(format_args!(
                "note: the snapshot is saved, but its age was not reported to the members (upstream etcd does not export it): {error}"
            ));
        }
        if let Some(previous) = latest
            && let Some(higher) = kept_name_if_higher(&previous, revision)
        {
            rename_durably(&directory.join(previous), &directory.join(&higher))?;
            return Err(BackupError::RevisionDecreased { saved, higher });
        }
        Ok((path, revision))
    }

    /// Where a snapshot waits for its encryption, because a share must never see the plaintext.
    /// The service's state directory may be a share, or be copied to one at any time.
    fn plaintext_scratch(&self) -> Result<ScratchDirectory, BackupError> {
        let settings = self.settings;
        let of_unit = settings
            .variable("CACHE_DIRECTORY")
            .filter(|_| settings.is_service);
        let parent = settings.variable("TMPDIR").or(of_unit);
        let parent = parent.as_deref().unwrap_or("/var/tmp");
        private_scratch(Path::new(parent)).map_err(BackupError::NoScratch)
    }

    /// From the first endpoint that delivers a snapshot.
    async fn download(&self, to: &Path) -> Result<(), BackupError> {
        let directory = parent_of(to);
        let mut last_error = None;
        for member in &self.sources.each {
            last_error.iter().for_each(log::warn);
            // A download must not take the member's last free space.
            let downloaded = tokio::select! {
                downloaded = self.download_from(member, to) => downloaded,
                Err(error) = watch_space(directory) => return Err(error),
            };
            require_space(directory, 0)?;
            match downloaded {
                Ok(()) => return Ok(()),
                Err(error) => last_error = Some(error),
            }
        }
        let error = last_error.unwrap_or(etcd_client::Error::NoEndpoints.into());
        Err(BackupError::NoSnapshot(error.into()))
    }

    async fn download_from(&self, member: &Spec, to: &Path) -> Result<(), BackupError> {
        let client = connect(member, Logger::client("client")).await?;
        download_with(&client, self.sources.download_deadline(), to, |_| Ok(())).await?;
        if self.sources.is_drill(&client).await {
            return Err(BackupError::Drill);
        }
        Ok(())
    }

    /// Whether the settings or the cluster require it. `None`: the cluster does not say.
    async fn is_encryption_required(&self) -> Option<bool> {
        let is_set = |name| self.settings.variable(name).is_some();
        if is_set(IDENTITY_VARIABLE) || is_set(RECIPIENTS_VARIABLE) {
            return Some(true);
        }
        self.sources.is_encryption_required().await.ok()
    }

    /// The configured keys or, without any, the cluster's.
    fn choose_encryption(
        &self,
        is_required: Option<bool>,
    ) -> Result<Option<Encryption>, BackupError> {
        let mut identity = self.settings.variable(IDENTITY_VARIABLE);
        let recipients = self.settings.variable(RECIPIENTS_VARIABLE);
        if identity.is_none() && recipients.is_none() {
            identity = self
                .cluster_key(is_required)?
                .map(|it| it.display().to_string());
        }
        Ok(encryption(identity, recipients)?)
    }

    /// The key from `etcd cluster`, unless the cluster is known to allow plaintext. Members cannot
    /// tell this service from `etcdctl snapshot save`, so it enforces their requirement itself.
    fn cluster_key(&self, is_required: Option<bool>) -> Result<Option<&PathBuf>, BackupError> {
        let directory = self.settings.directory.clone();
        let names = snapshot_names(&directory)?;
        // A periodic run continues what the directory has, but never with another key.
        let latest = latest_in_series(&names).cloned();
        let default = self.is_once || latest.is_none();
        let encrypts = latest.as_ref().is_some_and(|it| it.ends_with(ENCRYPTED))
            || is_required.unwrap_or(default);
        let Some(key) = self.settings.cluster_key.as_ref().filter(|_| encrypts) else {
            if is_required == Some(true) {
                return Err(BackupError::EncryptionRequired);
            }
            return Ok(None);
        };
        if let Some(name) = latest.filter(|_| !self.is_once)
            && IdentityFile::read(key)
                .is_ok_and(|it| !Keyring::from(it).can_read(keys_in_name(name.as_ref())))
        {
            return Err(BackupError::OtherKey { directory, name });
        }
        Ok(Some(key))
    }

    /// Tells the members about a snapshot that has just been verified.
    async fn report(&self, keys: Option<KeySet>) -> Result<(), BackupError> {
        let directory = &self.settings.directory;
        let has_verified_key = |keys: KeySet| {
            let mut recovery_keys = keys.recovery_keys().iter();
            recovery_keys.any(|key| directory.join(key.verification_record()).exists())
        };
        let host_name = nix::unistd::gethostname().map_err(io::Error::from)?;
        let report = ReportRequest {
            archiver: host_name.to_string_lossy().into_owned(),
            snapshot_age_milliseconds: Some(0),
            details: Some(BackupDetails {
                location: public_location(&directory.to_string_lossy()),
                is_encrypted: keys.is_some(),
                verification_age_milliseconds: Some(0),
                ..BackupDetails::default()
            }),
            is_snapshot_only: true,
            is_recovery_key_unverified: keys.is_some_and(|keys| !has_verified_key(keys)),
            ..ReportRequest::default()
        };
        self.sources.report(report).await
    }
}

/// Fails if so many more bytes in a directory would leave too little of the disk to the member.
fn require_space(directory: &Path, bytes: u64) -> Result<(), BackupError> {
    Ok(require_headroom(shared_disk(directory), bytes)?)
}

async fn watch_space(directory: &Path) -> Result<(), BackupError> {
    loop {
        tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
        require_space(directory, 0)?;
    }
}

/// Keeps a second run from replacing the files of this one. It is a file, because a cron job may
/// hold the directory's lock around the command.
struct RunLock {
    path: PathBuf,
    _file: File,
}

impl RunLock {
    /// Does not wait, so that a run that hangs is noticed.
    fn take(directory: &Path) -> Result<Self, BackupError> {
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
            return Err(BackupError::Busy(directory.to_owned()));
        }
        Ok(Self { path, _file: file })
    }
}

impl Drop for RunLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Whether the timer has elapsed since the last call. The first call cannot tell, and says no.
fn take_timer_event(settings: &BackupSettings) -> Result<bool, BackupError> {
    let stamp = settings.variable("ETCD_BACKUP_TIMER_STAMP");
    let modified =
        fs::metadata(stamp.as_deref().unwrap_or(TIMER_STAMP)).and_then(|it| it.modified());
    let modified = modified
        .ok()
        .and_then(|it| ZonedDateTime::try_from(it).ok());
    // The file outlives an upgrade or a rollback, so its format is fixed: that of `stat -c %y`.
    let now = modified
        .map(|it| it.strftime("%F %T%.9f %z").to_string())
        .unwrap_or_default();
    let seen = settings.directory.join(".timer");
    let before = fs::read_to_string(&seen).unwrap_or_default();
    fs::write(&seen, format!("{now}\n")).map_err(failed("write", &seen))?;
    Ok(!before.trim().is_empty() && !now.is_empty() && before.trim() != now)
}

/// The names of the snapshots in a directory, oldest first.
fn snapshot_names(directory: &Path) -> Result<Vec<String>, BackupError> {
    let unreadable = failed("open", directory);
    let mut names = Vec::new();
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

fn plaintext_snapshot(directory: &Path) -> Result<Option<String>, BackupError> {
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
fn previous(directory: &Path, is_encrypting: bool) -> Result<Option<String>, BackupError> {
    let names = snapshot_names(directory)?;
    if let Some(name) =
        latest_in_series(&names).filter(|it| !is_encrypting && it.ends_with(ENCRYPTED))
    {
        return Err(BackupError::NoKey {
            directory: directory.to_owned(),
            name: name.clone(),
        });
    }
    // A name from a clock that was ahead would stay the latest, and every new snapshot would be
    // compared with it.
    let now = current_prefix();
    let own = if is_encrypting { ENCRYPTED } else { PLAIN };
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

/// Unlike `fs::copy`, it does not change a file's mode, which some shares refuse.
fn copy_privately(from: &Path, to: &Path) -> io::Result<()> {
    let mut copy = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(to)?;
    io::copy(&mut File::open(from)?, &mut copy)?;
    copy.sync_all()
}

fn rename_durably(from: &Path, to: &Path) -> Result<(), PathError> {
    let directory = parent_of(to);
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
            window_hours: 0,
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
