//! The ordered upload queue. While the store is unreachable, files are spooled to local disk,
//! because members keep only a few hundred megabytes of log, which may cover less than a minute.
//!
//! The queue has the layout of an archive and records the last uploaded file, so a restarted
//! archiver resumes without the store.
//!
//! Files are uploaded one at a time, in the order in which they were added, and leave the queue
//! only once the store has them or their spooled copy is gone. Sending a file twice is harmless.
//! The first upload follows a listing, so that encrypted and unencrypted files do not mix.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::environment::{ArchiverEvent, Environment};
use super::error::ArchiverError;
use super::health::{Activity, Health, PastInstant};
use crate::catalog::Catalog;
use crate::encryption::Encryption;
use crate::file_error::FileError;
use crate::headroom::require_headroom;
use crate::log_file::DecodedLog;
use crate::name::{LogName, Name, TimelineId};
use crate::position::DigestKey;
use crate::retention_record::RetentionRecord;
use crate::storage::{Storage, StorageError};
use etcd_base::types::BoxError;

/// Maximum size of the spool.
const QUEUED_BYTES_MAX: u64 = 8 << 30;
/// The file that records the name of the last uploaded log file.
const LAST_SENT: &str = "last-sent";
/// The file with the names of the retention records that were last seen.
const RETENTION: &str = "retention";
/// The encrypted file with the ID and the digest key of the timeline being written.
const DIGEST_KEY: &str = "digest-key.age";
/// Time after which a request that is still under way is reported.
const RESPONSE_MAX: Duration = Duration::from_secs(30);
/// How far back another archiver's files show that it runs.
const RECENT_SECONDS: i64 = 120;
const RECENT_FILES: usize = 32;
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The pauses between failed uploads.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(500))
    .with_max_delay(PAUSE_MAX)
    .without_max_times();

/// The local directory for files that await upload.
pub struct Spool {
    pub storage: Arc<dyn Storage>,
    /// Free space on the spool's disk. The queue never takes more than it leaves free, since the
    /// disk may be a member's.
    pub free_bytes: Box<dyn Fn() -> Result<u64, BoxError>>,
    /// Whether it outlasts this process.
    pub is_durable: bool,
}

#[derive(Clone)]
struct Waiting {
    name: Name,
    bytes: u64,
    /// `None`: it is in the spool.
    content: Option<Bytes>,
    current_at: Option<Instant>,
}

pub(super) struct Outbox {
    store: Arc<dyn Storage>,
    spool: Spool,
    encryption: Option<Encryption>,
    /// Whether unencrypted files may be sent to a location that has none.
    allows_plaintext: Cell<bool>,
    /// Whether the last listing showed that sending would mix encrypted and unencrypted files;
    /// `None`: there was none.
    is_location_mixed: Cell<Option<bool>>,
    environment: Rc<dyn Environment>,
    health: Rc<Health>,
    waiting: RefCell<VecDeque<Waiting>>,
    last_sent: Cell<Option<LogName>>,
    /// The last log files whose upload was attempted.
    recent: RefCell<VecDeque<LogName>>,
    added: Notify,
    removed: Notify,
}

impl Outbox {
    /// Loads the files that an earlier archiver has spooled.
    pub(super) async fn open(
        store: Arc<dyn Storage>,
        spool: Spool,
        encryption: Option<Encryption>,
        allows_plaintext: bool,
        environment: Rc<dyn Environment>,
        health: Rc<Health>,
    ) -> Result<Self, StorageError> {
        let files = spool.storage.list().await?.into_iter();
        let waiting = files.filter_map(|(name, bytes)| {
            Some(Waiting {
                name: Name::parse(&name)?,
                bytes,
                content: None,
                current_at: None,
            })
        });
        let mut waiting: Vec<_> = waiting.collect();
        let is_foreign = |name: &Name| name.is_data(encryption.is_none());
        let foreign = waiting.iter().map(|it| it.name).filter(is_foreign);
        let foreign: Vec<_> = foreign.collect();
        if let Some(name) = foreign.first() {
            environment.notify(ArchiverEvent::Lost(&format!(
                "{} queued files, such as {name}, were written before encryption was enabled or disabled, and are not uploaded: run the \
                 archiver once more with its earlier settings, or delete them",
                foreign.len()
            )));
            // Their links belong to the earlier location, too.
            let timelines: BTreeSet<_> = foreign.iter().map(Name::timeline).collect();
            waiting.retain(|it| !timelines.contains(&it.name.timeline()));
        }
        waiting.sort_by_key(|it| {
            let log = log_of(&it.name).map(|log| (log.last_index, log.time));
            (it.name.timeline().generation, log)
        });
        let last_sent = spool.storage.get(LAST_SENT).await.unwrap_or_default();
        let last_sent = Name::parse(&String::from_utf8_lossy(&last_sent));
        let last_sent = last_sent.filter(|it| !is_foreign(it));
        let last_sent = last_sent.as_ref().and_then(log_of);
        let past = |log: LogName| PastInstant::of(log.time, environment.now());
        health.sent.set(last_sent.map(past));
        Ok(Self {
            store,
            spool,
            encryption,
            allows_plaintext: Cell::new(allows_plaintext),
            is_location_mixed: Cell::new(None),
            environment,
            health,
            waiting: RefCell::new(waiting.into()),
            last_sent: Cell::new(last_sent),
            recent: RefCell::new(last_sent.into_iter().collect()),
            added: Notify::new(),
            removed: Notify::new(),
        })
    }

    /// Lists the store, and fails if this archiver must not write to it.
    pub(super) async fn list(&self) -> Result<Catalog, ArchiverError> {
        self.store.require_location().await?;
        let catalog = Catalog::new(self.store.list().await?);
        if self.encryption.is_none() && !self.allows_plaintext.get() {
            let checked = catalog.check_plaintext_continues();
            checked.inspect_err(|it| self.environment.notify(ArchiverEvent::Refused(*it)))?;
            self.allows_plaintext.set(true);
        }
        let checked = catalog.check_writer(self.encryption.is_some());
        self.is_location_mixed.set(Some(checked.is_err()));
        checked?;
        Ok(catalog)
    }

    pub(super) fn is_location_mixed(&self) -> bool {
        self.is_location_mixed.get() == Some(true)
    }

    /// Lets the next archiver resume an encrypted timeline without the store. If this fails, it
    /// asks the store.
    pub(super) async fn save_digest_key(&self, timeline: TimelineId, key: DigestKey) {
        let record = [timeline.to_string().as_bytes(), key.as_bytes()].concat();
        if let Some(encryption) = &self.encryption
            && let Ok(content) = encryption.encrypt(&record[..], Vec::new())
        {
            let _ = self.spool.storage.put(DIGEST_KEY, content.into()).await;
        }
    }

    /// Lets the next archiver notice a record that has expired. If this fails, the other archivers
    /// still do.
    pub(super) async fn save_retention(&self, records: &[RetentionRecord]) {
        let names = Vec::from_iter(records.iter().map(ToString::to_string));
        let _ = self
            .spool
            .storage
            .put(RETENTION, names.join("\n").into())
            .await;
    }

    pub(super) async fn saved_retention(&self) -> Vec<RetentionRecord> {
        let names = self.spool.storage.get(RETENTION).await.unwrap_or_default();
        String::from_utf8_lossy(&names)
            .lines()
            .filter_map(RetentionRecord::parse)
            .collect()
    }

    /// The digest key of a file that an earlier archiver has written here.
    pub(super) async fn digest_key_of(&self, log: LogName) -> Option<DigestKey> {
        let Some(encryption) = &self.encryption else {
            return Some(DigestKey::default());
        };
        let read = async |name: &str| {
            let (content, mut plaintext) = (self.spool.storage.get(name).await.ok()?, Vec::new());
            let decrypted = encryption
                .keyring()
                .decrypt(None, &content[..], &mut plaintext);
            decrypted.ok().map(|()| plaintext)
        };
        if let Some(content) = read(&log.to_string()).await
            && let Ok(queued) = DecodedLog::decode(log, &content, 0)
        {
            return Some(queued.digest_key);
        }
        let record = read(DIGEST_KEY).await?;
        DigestKey::from_bytes(
            record.strip_prefix(log.timeline.to_string().as_bytes())?,
            true,
        )
    }

    /// The last log file that the store is known to have taken.
    pub(super) fn last_sent(&self) -> Option<LogName> {
        self.last_sent.get()
    }

    /// Whether the latest of a store's log files include one that was not written here.
    pub(super) fn has_other_writer(&self, catalog: &Catalog) -> bool {
        let logs = catalog.timelines.iter().flat_map(|it| &it.logs);
        let recent = self.recent.borrow();
        let since = recent.front().map(|it| it.time);
        let latest = logs
            .clone()
            .map(|it| it.time.as_second())
            .max()
            .unwrap_or(0);
        let mut latest = logs.filter(|it| it.time.as_second() > latest - RECENT_SECONDS);
        latest.any(|it| !recent.contains(it) && Some(it.time) > since)
    }

    /// The last log file that was written here.
    pub(super) fn last(&self) -> Option<LogName> {
        let waiting = self.waiting.borrow();
        let last = waiting.iter().rev().find_map(|it| log_of(&it.name));
        last.or(self.last_sent())
    }

    /// Adds a file. It stays in memory only if nothing else waits.
    pub(super) fn push(&self, name: Name, content: Bytes, current_at: Option<Instant>) {
        let mut waiting = self.waiting.borrow_mut();
        // Two files without entries may be of the same second.
        if waiting.iter().rev().any(|it| it.name == name) {
            return;
        }
        waiting.push_back(Waiting {
            name,
            bytes: content.len() as u64,
            content: Some(content),
            current_at,
        });
        self.added.notify_one();
    }

    /// Returns once at most one file is in memory.
    pub(super) async fn make_room(&self) {
        while self.waiting.borrow().len() > 1 {
            match self.spool_all().await {
                Ok(()) => break,
                Err(cause) => self.health.fails(Activity::Queueing, cause),
            }
            let _ = timeout(PAUSE_MAX, self.removed.notified()).await;
        }
        self.health
            .works(Activity::Queueing, "the upload queue has free space again");
    }

    /// Returns once the store has everything.
    pub(super) async fn drained(&self) {
        while !self.waiting.borrow().is_empty() {
            self.removed.notified().await;
        }
    }

    /// Returns once the store has a timeline's log up to an entry.
    pub(super) async fn sent_up_to(&self, timeline: TimelineId, index: u64) {
        let reaches = |log: LogName| log.timeline == timeline && log.last_index >= index;
        while !self.last_sent().is_some_and(reaches) {
            self.removed.notified().await;
        }
    }

    /// Moves all files that are in memory to the spool.
    async fn spool_all(&self) -> Result<(), ArchiverError> {
        loop {
            let (next, queued) = {
                let waiting = self.waiting.borrow();
                let next = waiting
                    .iter()
                    .find_map(|it| Some((it.name, it.content.clone()?)));
                let spooled = waiting.iter().filter(|it| it.content.is_none());
                (next, spooled.map(|it| it.bytes).sum::<u64>())
            };
            let Some((name, content)) = next else {
                return Ok(());
            };
            // An operator may have deleted the queue to free its space.
            self.spool.storage.create().await?;
            let free_bytes = (self.spool.free_bytes)().map_err(ArchiverError::SpoolDisk)?;
            if queued + content.len() as u64 > QUEUED_BYTES_MAX.min(free_bytes) {
                return Err(ArchiverError::QueueFull { bytes: queued });
            }
            self.spool.storage.put(&name.to_string(), content).await?;
            let mut waiting = self.waiting.borrow_mut();
            let waiting = waiting.iter_mut().find(|it| it.name == name);
            let is_sent = waiting.map(|it| it.content = None).is_none();
            if is_sent {
                // If the spooled copy stays, the next archiver sends it once more.
                let (spool, names) = (self.spool.storage.clone(), [name.to_string()]);
                tokio::spawn(async move { spool.delete(&names).await });
            }
        }
    }

    /// Uploads queued files forever.
    pub(super) async fn keep_sending(&self) {
        let mut pauses = BACKOFF.build();
        loop {
            let first = self.waiting.borrow().front().cloned();
            let Some(first) = first else {
                self.health
                    .works(Activity::Sending, "all queued files are uploaded");
                self.added.notified().await;
                continue;
            };
            let is_slow = async {
                sleep(RESPONSE_MAX).await;
                self.health.fails(
                    Activity::Sending,
                    "the archive storage is slow or unreachable",
                );
                std::future::pending().await
            };
            let sent = tokio::select! {
                biased;
                sent = self.send(first) => sent,
                never = is_slow => never,
            };
            match sent {
                Ok(()) => pauses = BACKOFF.build(),
                Err(cause) => {
                    self.health.fails(Activity::Sending, cause);
                    sleep(pauses.next().unwrap_or(PAUSE_MAX)).await;
                }
            }
        }
    }

    async fn send(&self, file: Waiting) -> Result<(), ArchiverError> {
        if self.is_location_mixed.get() != Some(false) {
            self.list().await?;
        }
        if let Some(log) = log_of(&file.name).filter(|it| self.recent.borrow().back() != Some(it)) {
            let mut recent = self.recent.borrow_mut();
            recent.push_back(log);
            if recent.len() > RECENT_FILES {
                recent.pop_front();
            }
        }
        let name = file.name.to_string();
        let content = match file.content {
            Some(content) => Ok(content),
            None => self.spool.storage.get(&name).await,
        };
        match content {
            Ok(content) => {
                require_headroom(self.environment.shared_disk().await, file.bytes)?;
                self.store.put(&name, content).await?;
                self.note_sent(&file.name, file.current_at).await;
            }
            Err(error @ StorageError::Missing(_)) => {
                let lost = FileError::of(&name, error);
                let lost = format!("queued file {lost}: its changes are missing from the archive");
                self.environment.notify(ArchiverEvent::Lost(&lost));
                self.health.is_restorable.set(Some(false));
            }
            Err(error) => return Err(error.into()),
        }
        let sent = self.waiting.borrow_mut().pop_front();
        if sent.is_some_and(|sent| sent.content.is_none()) {
            // If the spooled copy stays, the next archiver sends it once more.
            let _ = self.spool.storage.delete(&[name]).await;
        }
        self.removed.notify_waiters();
        Ok(())
    }

    async fn note_sent(&self, name: &Name, current_at: Option<Instant>) {
        let Some(log) = log_of(name) else { return };
        self.last_sent.set(Some(log));
        let by_name = PastInstant::of(log.time, self.environment.now());
        let known = current_at.map(PastInstant::at).or(self.health.sent.get());
        self.health.sent.set(known.or(Some(by_name)));
        self.environment.notify(ArchiverEvent::Archived(log.time));
        // Without it, the next archiver asks the store where to resume.
        let _ = self
            .spool
            .storage
            .put(LAST_SENT, log.to_string().into())
            .await;
    }

    /// Keeps what has not been sent for the next archiver, or reports that it is lost. Returns
    /// whether nothing is lost.
    pub(super) async fn close(&self) -> bool {
        let spooled = self.spool_all().await;
        let waiting = self.waiting.borrow();
        let is_lost = |it: &&Waiting| !self.spool.is_durable || it.content.is_some();
        if let Some(first) = waiting.iter().find(is_lost) {
            let cause = spooled
                .err()
                .map_or(String::new(), |cause| format!(" ({cause})"));
            self.environment.notify(ArchiverEvent::Lost(&format!(
                "{} and later files were not uploaded{cause}: restart the archiver soon, or they will be missing from the archive",
                first.name
            )));
            return false;
        }
        true
    }
}

fn log_of(name: &Name) -> Option<LogName> {
    match name {
        Name::Log(log) => Some(*log),
        Name::Snapshot(_) | Name::Link(_) => None,
    }
}
