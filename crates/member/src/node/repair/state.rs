//! What a member remembers about corruption and repairs, and the request for a repair at its next
//! start.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::node::error::Diagnosis;
use crate::node::repair::unreadable::UnreadableBlocks;
use etcd_base::disk::{Disk, read_file, replace_file};
use etcd_platform::logging::message_id;
use etcd_platform::metrics;

/// The state file and the request file, both in the member's directory.
const STATE_FILE: &str = "repairs.json";
const REQUEST_FILE: &str = "repair-request.json";
/// A disk that needs a second rebuild within this time is failing. Repairs are reported for as
/// long.
const RECENT_SECONDS: i64 = 86_400;

/// What was repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RepairKind {
    /// Blocks of the database, from the page cache.
    Block,
    Value,
    /// A log segment was retired.
    Wal,
    Database,
    Member,
}

impl RepairKind {
    pub const ALL: [Self; 5] = [
        Self::Block,
        Self::Value,
        Self::Wal,
        Self::Database,
        Self::Member,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Block => "block",
            Self::Value => "value",
            Self::Wal => "wal",
            Self::Database => "database",
            Self::Member => "member",
        }
    }
}

/// Times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairState {
    pub scrubbed_at: Option<i64>,
    pub repaired_at: BTreeMap<RepairKind, i64>,
    /// When the member last stopped in order to rebuild its database.
    pub stopped_at: Option<i64>,
    /// Unrepaired corruption of the database, other than of values.
    pub database_corruption: Option<Diagnosis>,
    pub has_corrupt_values: bool,
    /// A NOSPACE alarm is active because of this member's disk.
    pub has_disk_alarm: bool,
    /// The disk has once had room for the whole reserve.
    pub had_reserve: bool,
    /// A NOSPACE alarm in this member's name would be the operator's. Unset in the data of etcd and
    /// of earlier releases.
    pub has_raised_no_alarm: bool,
    /// Unrepaired corruption of the log. Each start checks the log anew.
    #[serde(skip)]
    pub log_corruption: Option<String>,
}

impl RepairState {
    /// A file that is unreadable counts as empty: no data depends on it.
    pub fn load(disk: &dyn Disk, member_dir: &Path) -> Self {
        let content = read_file(disk, &member_dir.join(STATE_FILE)).ok().flatten();
        let state = content.and_then(|content| serde_json::from_slice(&content).ok());
        state.unwrap_or_default()
    }

    /// Whether there was such a repair within the last day.
    pub fn is_recent(&self, kind: RepairKind) -> bool {
        let age = |at: &i64| now().saturating_sub(*at);
        let age = self.repaired_at.get(&kind).map(age);
        age.is_some_and(|age| (0..RECENT_SECONDS).contains(&age))
    }
}

pub(crate) fn now() -> i64 {
    Timestamp::now().as_second()
}

/// For files that are set aside, such as `.damaged-20261226T101530Z`.
pub(crate) fn suffix() -> String {
    format!(".damaged-{}", Timestamp::now().strftime("%Y%m%dT%H%M%SZ"))
}

/// The repair state of a process.
pub(crate) struct RepairTracker {
    disk: Arc<dyn Disk>,
    member_dir: PathBuf,
    state: Mutex<RepairState>,
    /// Locked while the file is written.
    saved: Mutex<RepairState>,
    /// Wakes the task that repairs.
    pub(crate) changed: Notify,
    /// One scrub runs at a time.
    pub(crate) scrubbing: tokio::sync::Mutex<()>,
    /// Shared while this member proposes a NOSPACE alarm.
    pub(crate) raising_alarm: tokio::sync::RwLock<()>,
    /// Number of callers that wait for a scrub.
    pub(crate) waiting: AtomicU64,
    /// See [`RepairTracker::is_current`].
    is_current: AtomicBool,
    pub(crate) is_log_suspect: AtomicBool,
    /// Whether a member has not responded to the last fetch of a value that found no copy.
    pub(crate) has_silent_peer: AtomicBool,
    pub(super) unreadable_blocks: Mutex<UnreadableBlocks>,
    /// Archivers cannot rely on the log up to this entry.
    pub(crate) unreadable_index: AtomicU64,
    /// Number of repairs by this process.
    pub(crate) count: AtomicU64,
}

impl RepairTracker {
    pub(crate) fn open(disk: Arc<dyn Disk>, member_dir: &Path) -> Self {
        let state = RepairState::load(&*disk, member_dir);
        publish(&state);
        Self {
            disk,
            member_dir: member_dir.to_owned(),
            saved: state.clone().into(),
            is_current: (!state.has_corrupt_values && state.database_corruption.is_none()).into(),
            waiting: AtomicU64::default(),
            state: state.into(),
            changed: Notify::new(),
            scrubbing: tokio::sync::Mutex::default(),
            raising_alarm: tokio::sync::RwLock::default(),
            is_log_suspect: AtomicBool::default(),
            has_silent_peer: AtomicBool::default(),
            unreadable_blocks: Mutex::default(),
            unreadable_index: AtomicU64::default(),
            count: AtomicU64::default(),
        }
    }

    pub(crate) fn state(&self) -> RepairState {
        self.state.lock().clone()
    }

    /// Changes the state in memory; see [`RepairTracker::save`].
    pub(crate) fn update(&self, change: impl FnOnce(&mut RepairState)) {
        let mut state = self.state.lock();
        change(&mut state);
        publish(&state);
    }

    /// False while the state has corruption from an earlier run that no scrub has confirmed.
    pub(crate) fn is_current(&self) -> bool {
        self.is_current.load(Ordering::Relaxed)
    }

    /// Records the end of a scrub.
    pub(crate) fn scrubbed(&self, database_corruption: Option<Diagnosis>) {
        self.update(|state| {
            (state.scrubbed_at, state.database_corruption) = (Some(now()), database_corruption)
        });
        self.is_current.store(true, Ordering::Relaxed);
    }

    /// Like [`Self::save`], on a thread that may block.
    pub(crate) async fn save_in_background(self: &Arc<Self>) {
        let is_saved = self
            .saved
            .try_lock()
            .is_some_and(|saved| *saved == self.state());
        if !is_saved {
            let tracker = self.clone();
            let _ = tokio::task::spawn_blocking(move || tracker.save()).await;
        }
    }

    /// Writes the state if it has changed. Blocks.
    pub(crate) fn save(&self) {
        let mut saved = self.saved.lock();
        let state = self.state();
        if *saved == state {
            return;
        }
        let path = self.member_dir.join(STATE_FILE);
        match write_json(&*self.disk, &path, &state) {
            Ok(()) => *saved = state,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "failed to save the repair state")
            }
        }
    }

    /// Logs and counts a repair.
    pub(crate) fn repaired(&self, kind: RepairKind, details: &str) {
        tracing::warn!(
            message_id = message_id::DISK_REPAIRED,
            kind = kind.name(),
            details,
            fix = "check the disk and the kernel log",
            "repaired disk damage"
        );
        metrics::global().repairs.with(&[kind.name()]).inc();
        self.count.fetch_add(1, Ordering::Relaxed);
        self.update(|state| state.repaired_at.extend([(kind, now())]));
    }

    /// A reader of the log has found corruption at or before this entry.
    pub(crate) fn suspect_log(&self, index: u64) {
        self.unreadable_index.fetch_max(index, Ordering::Relaxed);
        self.is_log_suspect.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Requests a rebuild of the database at the next start. Blocks.
    pub(crate) fn request_rebuild(&self, reason: Diagnosis) -> io::Result<()> {
        RepairRequest::Database { reason }.save(&*self.disk, &self.member_dir)
    }
}

fn publish(state: &RepairState) {
    let metrics = metrics::global();
    metrics.last_scrub.set(state.scrubbed_at.unwrap_or(0));
    for kind in RepairKind::ALL {
        let at = state.repaired_at.get(&kind).copied().unwrap_or(0);
        metrics.last_repair.with(&[kind.name()]).set(at);
        metrics.repairs.with(&[kind.name()]).add(0);
    }
    for (file, is_corrupt) in [
        ("database", state.database_corruption.is_some()),
        ("wal", state.log_corruption.is_some()),
    ] {
        metrics.corrupt_files.with(&[file]).set(is_corrupt.into());
    }
}

/// A repair that the next start makes before anything else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RepairRequest {
    /// The running member has found corruption that a start may not detect.
    Database { reason: Diagnosis },
    /// From `etcd cluster repair`.
    Manual { replace: bool },
    /// From now on, the member never starts under its old ID.
    Replacement(Replacement),
}

/// The replacement of a member by a learner with the same peer URLs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    pub(crate) cluster_id: u64,
    pub(crate) old_id: u64,
    pub(crate) new_id: u64,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) is_voter: bool,
    /// Where to ask, because the data that lists the other members is set aside.
    pub(crate) others: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot read {} ({source}): run etcd cluster repair --replace", path.display())]
pub struct UnreadableRequest {
    path: PathBuf,
    source: io::Error,
}

impl RepairRequest {
    /// An unreadable request is an error: without it, a member whose data is set aside would look
    /// like a new one.
    pub fn load(disk: &dyn Disk, member_dir: &Path) -> Result<Option<Self>, UnreadableRequest> {
        let path = member_dir.join(REQUEST_FILE);
        let read = || {
            let content = read_file(disk, &path)?;
            Ok(content.map(|it| serde_json::from_slice(&it)).transpose()?)
        };
        read().map_err(|source| UnreadableRequest { path, source })
    }

    pub fn save(&self, disk: &dyn Disk, member_dir: &Path) -> io::Result<()> {
        write_json(disk, &member_dir.join(REQUEST_FILE), self)
    }

    pub(crate) fn remove(disk: &dyn Disk, member_dir: &Path) -> io::Result<()> {
        match disk.remove_file(&member_dir.join(REQUEST_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| disk.sync_dir(member_dir)),
        }
    }
}

fn write_json(disk: &dyn Disk, path: &Path, value: &impl Serialize) -> io::Result<()> {
    replace_file(disk, path, &serde_json::to_vec(value)?)
}
