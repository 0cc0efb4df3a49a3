//! Repairs that a member makes before it starts: rebuilding its database, and having itself
//! replaced.
//!
//! What is lost decides the repair (ADR 43):
//!
//! - **The database.** Term, vote and log are intact, so the member keeps its ID. The database is
//!   rebuilt by replaying a complete log, or from another member's snapshot.
//! - **The log.** The member may have forgotten a vote or an acknowledgement, so it must never vote
//!   under its ID again. Another member removes it and adds a new ID, under which it joins without
//!   data.
//!
//! Invariants:
//! - Corrupt files are renamed, not deleted.
//! - A replacement is saved, with its new ID, before another member is asked to make it. After a
//!   crash, [`Repairer::resume`] continues the same one. The old files are set aside only once it
//!   is confirmed.
//! - A voter is not replaced if its removal would need its own vote.
//! - A missing log, or a database that is missing without a trace, is not repaired automatically:
//!   its file system may not be mounted.
//! - A database is rebuilt automatically at most once in 24 hours.
//!
//! This file also has the questions that a stopped member or a command asks before it acts:
//! [`diagnose`], and whether the others can do without this member.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use http::{Response, StatusCode};
use http_body_util::BodyDataStream;

use crate::node::directory_ids;
use crate::node::disk_space::{StartSpace, Volume};
use crate::node::error::{Diagnosis, StartError, failed};
use crate::node::repair::protocol::{self, MEMBERS_BYTES_MAX, RepairClient, collect, number};
use crate::node::repair::rebuild::{Rebuild, log_start, set_member_aside};
use crate::node::repair::state::{
    RepairKind, RepairRequest, RepairState, RepairTracker, Replacement, suffix,
};
use crate::node::settings::{AutoRepair, Settings};
use crate::node::startup::bootstrap::Bootstrap;
use crate::node::startup::log_end::check_intact;
use crate::node::tasks::snapshot_receiver::read_blocking;
use etcd_base::disk::{Disk, RealDisk, ReserveDisk, create_dir_all, parent_of};
use etcd_base::types::{ClusterId, MemberId};
use etcd_core::membership::{Member, member_id};
use etcd_core::reaction::full_disk::Necessity;
use etcd_datadir::migration::{StoredMember, snap_file, summarize};
use etcd_peer::{Transfer, known_restore_id, question};
use etcd_platform::diagnostic::shell_path;
use etcd_platform::logging::{HumanBytes, message_id};
use etcd_platform::net::{HttpClient, HttpOptions, Url};
use etcd_storage::store::{
    self, Bucket, Importer, Rescue, Store, StoreError, StreamReader, shown_key,
};
use etcd_storage::wal::{self, Metadata};

/// How long the other members are tried. The service manager's restart tries again.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_secs(1);
/// Longest pause in a response. A replacement takes several consensus rounds.
const PAUSE_MAX: Duration = Duration::from_secs(15);
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a repair was not made.
enum RepairError {
    /// A rebuild needs an intact log.
    Log(String),
    Alone,
    /// The database was rebuilt recently.
    Repeated,
    /// The other members run upstream etcd.
    Unsupported,
    /// All peers failed; holds the last error of each.
    Peers(String),
    Other(StartError),
}

impl From<StartError> for RepairError {
    fn from(error: StartError) -> Self {
        Self::Other(error)
    }
}

/// Why a repair from one peer failed.
enum PeerFailure {
    Unsupported,
    Failed(String),
    /// A local failure, which another peer would not avoid.
    Local(StartError),
}

impl<E: std::error::Error> From<E> for PeerFailure {
    fn from(error: E) -> Self {
        Self::Failed(error.to_string())
    }
}

/// See the module documentation.
#[derive(Clone)]
pub struct Repairer {
    disk: Arc<dyn Disk>,
    settings: Arc<Settings>,
    /// The peer URLs in the configuration, for when the data no longer lists the other members.
    configured_urls: Vec<String>,
    /// Shows what is being done.
    status: Arc<dyn Fn(&str) + Send + Sync>,
    received_bytes: Arc<AtomicU64>,
}

impl Repairer {
    pub fn new(
        settings: &Settings,
        configured_urls: Vec<String>,
        status: impl Fn(&str) + Send + Sync + 'static,
    ) -> Self {
        Self {
            disk: Arc::new(ReserveDisk::new(Arc::new(RealDisk), &settings.member_dir)),
            settings: Arc::new(settings.clone()),
            configured_urls,
            status: Arc::new(status),
            received_bytes: Arc::default(),
        }
    }

    /// Grows while a start or a repair makes progress. On a slow link, an import rarely writes to
    /// the disk.
    pub fn progress(&self) -> u64 {
        etcd_base::disk::operations() + self.received_bytes.load(Ordering::Relaxed)
    }

    /// Waits while a start would fail again for lack of space. Also waits while the disk is full
    /// and the cluster does not need this member, which could only use up its reserve.
    pub async fn wait_for_space(&self) {
        let settings = &*self.settings;
        let space = || StartSpace::new(self.disk.clone(), settings, Volume::measure);
        let (mut measured, mut is_told) = (space(), false);
        while measured.is_futile() {
            let text = "DISK FULL: waiting for free space; the last start has failed without it";
            if !std::mem::replace(&mut is_told, true) {
                tracing::error!(message_id = message_id::DISK_FULL, path = %settings.member_dir.display(), "{text}");
            }
            (self.status)(text);
            tokio::time::sleep(RETRY).await;
            measured = space();
        }
        // Only this member may be able to disarm its alarm, which blocks the others' writes.
        let has_alarm = || RepairState::load(&*self.disk, &settings.member_dir).has_disk_alarm;
        if settings.force_new_cluster || !measured.is_short || has_alarm() {
            return;
        }
        let (disk, wal_dir) = (&*self.disk, &settings.wal_dir);
        let stored = summarize(disk, &settings.member_dir, wal_dir, settings.learners_max);
        let (Ok(Some(stored)), Ok(metadata)) = (stored, wal::metadata(disk, wal_dir)) else {
            return;
        };
        let client = self.client((metadata.cluster_id, metadata.node_id), metadata.restore_id);
        let mut is_told = false;
        while space().is_short {
            if client.necessity(&stored.membership, None).await != Necessity::Dispensable {
                return;
            }
            let text = "DISK FULL: waiting for free space; the other members have a quorum";
            if !std::mem::replace(&mut is_told, true) {
                tracing::error!(message_id = message_id::DISK_FULL, path = %settings.member_dir.display(), "{text}");
            }
            (self.status)(text);
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Makes the repair that was requested or interrupted, if any. Returns the cluster to join if
    /// the member is being replaced.
    pub async fn resume(&self) -> Result<Option<Bootstrap>, StartError> {
        let request = RepairRequest::load(&*self.disk, &self.settings.member_dir);
        let outcome = match request.map_err(failed)? {
            None => return Ok(None),
            Some(RepairRequest::Replacement(replacement)) => {
                let resumed = self.continue_replacement(replacement).await;
                let cause = "this member is being replaced (if its WAL is intact again and it is still a member, remove \
                             member/repair-request.json to cancel that)";
                return resumed.map_err(|it| self.explain(cause, it));
            }
            Some(RepairRequest::Database { reason }) => {
                // If there is no rebuild, the member runs for as long as it does not read the
                // corrupt data.
                let is_wanted = self.settings.auto_repair >= AutoRepair::Data;
                if is_wanted && let Err(failure) = self.rebuild_automatically(&reason.cause).await {
                    let error = self.explain(&reason.cause, failure);
                    tracing::warn!(%error, "failed to rebuild the database");
                }
                Ok(None)
            }
            Some(RepairRequest::Manual { replace }) => {
                let reason = "etcd cluster repair was run";
                let rebuilt = if replace {
                    Err(RepairError::Log(reason.to_owned()))
                } else {
                    self.rebuild(reason).await
                };
                let outcome = match rebuilt {
                    Err(RepairError::Log(reason)) => self.replace(&reason).await,
                    rebuilt => rebuilt.map(|()| None),
                };
                // The command learns the outcome from the exit status.
                let rejected = |it| {
                    StartError::unrepairable(self.explain("the repair failed", it).to_string())
                };
                outcome.map_err(rejected)
            }
        };
        let request = RepairRequest::load(&*self.disk, &self.settings.member_dir);
        if !matches!(request, Ok(Some(RepairRequest::Replacement(_)))) {
            self.remove_request()?;
        }
        outcome
    }

    /// Repairs the cause of a failed start, as far as the settings permit. Returns like
    /// [`Repairer::resume`].
    pub async fn repair(&self, corruption: Diagnosis) -> Result<Option<Bootstrap>, StartError> {
        if self.settings.auto_repair == AutoRepair::Off {
            return Err(StartError::Corrupt(corruption));
        }
        let (reason, outcome) = match self.rebuild_automatically(&corruption.cause).await {
            Err(RepairError::Log(reason)) if self.settings.auto_repair == AutoRepair::Member => {
                let replaced = self.replace(&reason).await;
                (reason, replaced)
            }
            rebuilt => (corruption.cause, rebuilt.map(|()| None)),
        };
        outcome.map_err(|error| self.explain(&reason, error))
    }

    /// Ends a replacement, if any, once the member has started.
    pub fn finish(&self) -> Result<(), StartError> {
        match RepairRequest::load(&*self.disk, &self.settings.member_dir) {
            // The running member may have made it already.
            Ok(None | Some(RepairRequest::Database { .. })) => Ok(()),
            _ => self.remove_request(),
        }
    }

    fn remove_request(&self) -> Result<(), StartError> {
        let member_dir = &self.settings.member_dir;
        let removed = RepairRequest::remove(&*self.disk, member_dir);
        removed.map_err(|error| {
            failed(format!(
                "remove a file in {}: {error}",
                member_dir.display()
            ))
        })
    }

    /// The error for corruption that remains, with the remedy that fits.
    fn explain(&self, corruption: &str, failure: RepairError) -> StartError {
        let data_dir = shell_path(parent_of(&self.settings.member_dir));
        let wal_dir = &self.settings.wal_dir;
        let mut directories = format!("--data-dir {data_dir}");
        if *wal_dir != self.settings.member_dir.join("wal") {
            directories += &format!(" --wal-dir {}", shell_path(wal_dir));
        }
        let mut rescue = "restore a backup".to_owned();
        if Store::exists(&*self.disk, &self.settings.member_dir) {
            rescue += &format!(
                ", or save what is readable with etcdutl snapshot save FILE {directories} --omit-damaged and restore that"
            );
        }
        let replace = format!(
            "move {} away, run {}, and start this member with the settings that it prints",
            self.settings.member_dir.display(),
            self.settings.replace_command()
        );
        let (cause, remedy) = match &failure {
            RepairError::Log(reason) if self.others().is_empty() => {
                (&**reason, format!("There is no other member: {rescue}"))
            }
            RepairError::Log(reason) => (
                &**reason,
                format!(
                    "This member must not vote again: run etcd cluster repair on this host, or {replace}. If the other members \
                     are lost, {rescue}"
                ),
            ),
            RepairError::Alone => (corruption, format!("There is no other member: {rescue}")),
            RepairError::Repeated => (
                corruption,
                format!(
                    "The database was already rebuilt within the last 24 hours: replace the disk of {data_dir}, then run etcd cluster repair"
                ),
            ),
            RepairError::Unsupported => (
                corruption,
                format!("The other members do not support repairs: {replace}"),
            ),
            RepairError::Peers(errors) => (
                corruption,
                format!(
                    "No other member could help ({errors}). Start the others; if they are lost, run etcd cluster recover on a \
                     survivor, or {rescue}"
                ),
            ),
            RepairError::Other(StartError::Rejected(text)) => {
                return StartError::unrepairable(format!("{corruption}. {text}"));
            }
            RepairError::Other(StartError::Excluded(exclusion)) => return exclusion.clone().into(),
            RepairError::Other(error) => (corruption, format!("The repair failed: {error}")),
        };
        let message = format!("{cause}. {remedy}");
        StartError::Corrupt(Diagnosis::new(cause.to_owned(), message))
    }

    async fn rebuild_automatically(&self, reason: &str) -> Result<(), RepairError> {
        let member_dir = &self.settings.member_dir;
        let database = store::locate(&*self.disk, member_dir);
        let names = self.disk.names(parent_of(&database)).unwrap_or_default();
        let is_known = |it: &String| it.ends_with(".snap") || it.contains(".damaged-");
        let is_mounted = names.iter().any(is_known) && !names.iter().any(|it| it == "db");
        if !Store::exists(&*self.disk, member_dir) && !is_mounted {
            let hint =
                "a file system may not be mounted; if the files are lost, run etcd cluster repair";
            return Err(failed(hint).into());
        }
        if RepairState::load(&*self.disk, member_dir).is_recent(RepairKind::Database) {
            self.begin().await?;
            return Err(RepairError::Repeated);
        }
        self.rebuild(reason).await
    }

    async fn begin(&self) -> Result<Rebuild, RepairError> {
        require_log(&*self.disk, &self.settings.wal_dir)?;
        let this = self.clone();
        match blocking(move || Rebuild::begin(&this.disk, &this.settings)).await {
            Err(StartError::Corrupt(reason)) => Err(RepairError::Log(reason.cause)),
            begun => Ok(begun?),
        }
    }

    async fn rebuild(&self, reason: &str) -> Result<(), RepairError> {
        let rebuild = self.begin().await?;
        tracing::error!(
            message_id = message_id::DISK_CORRUPT,
            error = reason,
            "rebuilding the database"
        );
        let (source, aside) = if rebuild.is_log_complete() {
            ("the log".to_owned(), rebuild.set_aside(&suffix())?)
        } else {
            let metadata = rebuild.metadata();
            let client = self.client((metadata.cluster_id, metadata.node_id), metadata.restore_id);
            let rebuild = Arc::new(parking_lot::Mutex::new(rebuild));
            let download = |url: String| self.download(&client, url, &rebuild);
            match self.try_each(&self.others(), download).await {
                // Last, because a replay holds the whole log in memory.
                Err(RepairError::Alone | RepairError::Unsupported | RepairError::Peers(_))
                    if rebuild.lock().has_every_entry()? =>
                {
                    (
                        "the log".to_owned(),
                        rebuild.lock().empty_database(&suffix())?,
                    )
                }
                downloaded => downloaded?,
            }
        };
        let kept = aside.map(|path| format!("; the damaged file is {}", path.display()));
        self.record(
            RepairKind::Database,
            &format!(
                "rebuilt the database from {source}{}",
                kept.unwrap_or_default()
            ),
        );
        Ok(())
    }

    async fn download(
        &self,
        client: &RepairClient,
        url: String,
        rebuild: &Arc<parking_lot::Mutex<Rebuild>>,
    ) -> Result<(String, Option<PathBuf>), PeerFailure> {
        (self.status)(&format!("REPAIRING: rebuilding the database from {url}"));
        let response = client.send(std::slice::from_ref(&url), protocol::DATABASE, Bytes::new());
        let response = response.await?;
        if response.status() != StatusCode::OK {
            return Err(rejection(&collect(response).await?));
        }
        let header = |name| number(response.headers(), &name, 10).unwrap_or(0);
        let (term, needed_bytes) = (header(protocol::TERM), header(protocol::DATABASE_BYTES));
        self.require_space(needed_bytes)
            .map_err(PeerFailure::Local)?;
        let (settings, rebuild) = (&self.settings, rebuild.clone());
        let importer = Importer::replacing(
            self.disk.clone(),
            &settings.member_dir,
            settings.page_cache_bytes_max,
        );
        let transfer = Arc::new(Transfer::begin(Some(needed_bytes)));
        let body = BodyDataStream::new(response.into_body()).inspect_ok(|piece| {
            self.received_bytes
                .fetch_add(piece.len() as u64, Ordering::Relaxed);
        });
        let installed = read_blocking(transfer.count(body), move |input| {
            let snapshot = StreamReader::open(input).map_err(failed)?;
            rebuild.lock().install(snapshot, term, &importer, &suffix())
        });
        tokio::pin!(installed);
        loop {
            match tokio::time::timeout(STATUS_INTERVAL, &mut installed).await {
                Ok(installed) => return Ok((url, installed??)),
                Err(_) => (self.status)(&format!(
                    "REPAIRING: rebuilding the database from {url}: {transfer}"
                )),
            }
        }
    }

    /// Old files are kept, so new ones need space of their own.
    fn require_space(&self, needed_bytes: u64) -> Result<(), StartError> {
        let member_dir = &self.settings.member_dir;
        let database = store::locate(&*self.disk, member_dir);
        match self
            .disk
            .free_bytes(parent_of(&database))
            .filter(|free| *free < needed_bytes)
        {
            None => Ok(()),
            Some(free) => Err(failed(format!(
                "no space left for a second database in {}: {} needed, {} free",
                member_dir.display(),
                HumanBytes(needed_bytes),
                HumanBytes(free)
            ))),
        }
    }

    async fn replace(&self, reason: &str) -> Result<Option<Bootstrap>, RepairError> {
        let (settings, others) = (&self.settings, self.others());
        let metadata = wal::metadata(&*self.disk, &settings.wal_dir).ok();
        let http = self.http();
        let find = async |url: String| {
            let url = Url::parse(&url).map_err(|error| PeerFailure::Failed(error.to_string()))?;
            let asking = http.ask(&url, question("/members"), MEMBERS_BYTES_MAX);
            let response = tokio::time::timeout(MEMBERS_TIMEOUT, asking).await??;
            let cluster_id = number(response.headers(), &protocol::CLUSTER_ID, 16).unwrap_or(0);
            let members: Vec<Member> = serde_json::from_slice(response.body())?;
            let is_own = |member: &Member| {
                let urls = BTreeSet::from_iter(&member.peer_urls);
                let ids = (ClusterId(cluster_id), MemberId(member.id));
                urls == BTreeSet::from_iter(&settings.peer_urls)
                    && metadata.is_none_or(|it| (it.cluster_id, it.node_id) == ids)
            };
            let own = members.iter().find(|it| is_own(it)).cloned();
            let own = own.ok_or_else(|| {
                PeerFailure::Failed("it does not list this member with its peer URLs".to_owned())
            })?;
            // Nothing is begun that cannot be finished.
            let restore_id = known_restore_id(response.headers());
            let client = self.client((ClusterId(cluster_id), MemberId(own.id)), restore_id);
            match client
                .ask(&[url.to_string()], protocol::HEALTH, Bytes::new())
                .await?
            {
                response if response.status() == StatusCode::OK => {
                    let health = serde_json::from_slice::<protocol::DiskHealth>(response.body());
                    Ok((
                        cluster_id,
                        own,
                        members,
                        health.is_ok_and(|it| it.has_witness),
                    ))
                }
                response => Err(rejection(&response)),
            }
        };
        let (cluster_id, own, members, has_witness) = self.try_each(&others, find).await?;
        let urls = members
            .iter()
            .filter(|it| it.id != own.id)
            .flat_map(|it| it.peer_urls.clone());
        let voters = members.iter().filter(|it| !it.is_learner).count();
        if !own.is_learner && voters + usize::from(has_witness) < 3 {
            let text = "Its removal needs its own vote: run etcd cluster recover on the other member, then add this one again";
            return Err(StartError::unrepairable(text).into());
        }
        let database = store::locate(&*self.disk, &settings.member_dir);
        let used_bytes =
            Rescue::open(self.disk.clone(), &database).and_then(|it| it.content_bytes());
        self.require_space(used_bytes.unwrap_or(0))?;
        let replacement = Replacement {
            cluster_id,
            old_id: own.id,
            new_id: member_id(&own.peer_urls, &jiff::Timestamp::now().to_string()).0,
            is_voter: !own.is_learner || own.awaits_promotion,
            peer_urls: own.peer_urls.clone(),
            others: urls.collect(),
        };
        let saved =
            RepairRequest::Replacement(replacement.clone()).save(&*self.disk, &settings.member_dir);
        saved.map_err(|error| {
            failed(format!(
                "write to {}: {error}",
                settings.member_dir.display()
            ))
        })?;
        tracing::error!(
            message_id = message_id::DISK_CORRUPT,
            error = reason,
            "replacing this member"
        );
        self.continue_replacement(replacement).await
    }

    async fn continue_replacement(
        &self,
        replacement: Replacement,
    ) -> Result<Option<Bootstrap>, RepairError> {
        let (old, new) = (MemberId(replacement.old_id), MemberId(replacement.new_id));
        let (cluster_id, settings) = (ClusterId(replacement.cluster_id), &self.settings);
        let is_set_aside =
            wal::metadata(&*self.disk, &settings.wal_dir).is_ok_and(|it| it.node_id == new);
        if is_set_aside && Store::exists(&*self.disk, &settings.member_dir) {
            self.finish()?;
            return Ok(None);
        }
        (self.status)(&format!("REPAIRING: replacing member {old} by {new}"));
        let client = self.client((cluster_id, old), None);
        let body = Bytes::from(serde_json::to_vec(&replacement).map_err(failed)?);
        let ask =
            async |url: String| match client.ask(&[url], protocol::REPLACE, body.clone()).await? {
                response if response.status() == StatusCode::OK => Ok((
                    serde_json::from_slice(response.body())?,
                    known_restore_id(response.headers()),
                )),
                response => Err(rejection(&response)),
            };
        let (members, restore_id) = self.try_each(&replacement.others, ask).await?;
        if !is_set_aside {
            // Data that is missing altogether says nothing about the disk.
            let had_data = wal::exists(&*self.disk, &settings.wal_dir).unwrap_or(true)
                || Store::exists(&*self.disk, &settings.member_dir);
            let suffix = suffix();
            create_dir_all(&*self.disk, &settings.member_dir.join("snap")).map_err(failed)?;
            set_member_aside(&self.disk, settings, &suffix)?;
            let details =
                format!("replaced member {old} by {new}; the names of its files end with {suffix}");
            if had_data {
                self.record(RepairKind::Member, &details);
            }
        }
        Ok(Some(Bootstrap {
            cluster_id,
            member_id: new,
            restore_id,
            members,
            is_new_cluster: false,
        }))
    }

    fn record(&self, kind: RepairKind, details: &str) {
        let repairs = RepairTracker::open(self.disk.clone(), &self.settings.member_dir);
        repairs.repaired(kind, details);
        repairs
            .update(|state| (state.database_corruption, state.has_corrupt_values) = (None, false));
        repairs.save();
    }

    /// Tries the URLs in turn, repeatedly, until one succeeds.
    async fn try_each<T, F: Future<Output = Result<T, PeerFailure>>>(
        &self,
        urls: &[String],
        attempt: impl Fn(String) -> F,
    ) -> Result<T, RepairError> {
        if urls.is_empty() {
            return Err(RepairError::Alone);
        }
        let began = Instant::now();
        loop {
            let mut errors = Vec::new();
            for url in urls {
                match attempt(url.clone()).await {
                    Ok(result) => return Ok(result),
                    Err(PeerFailure::Unsupported) => {}
                    Err(PeerFailure::Local(error)) => return Err(error.into()),
                    Err(PeerFailure::Failed(error)) => errors.push(format!("{url}: {error}")),
                }
            }
            if errors.is_empty() {
                return Err(RepairError::Unsupported);
            }
            let errors = errors.join("; ");
            if began.elapsed() >= RETRY_TIMEOUT {
                return Err(RepairError::Peers(errors));
            }
            (self.status)(&format!("REPAIRING: waiting for another member ({errors})"));
            tokio::time::sleep(RETRY).await;
        }
    }

    /// The peer URLs of the other members, from whatever is still readable. Learners come last,
    /// because they may be in another site, and no alarm reports their corruption.
    fn others(&self) -> Vec<String> {
        let (disk, settings) = (&*self.disk, &self.settings);
        let mut members = snap_file::newest_members(disk, &settings.member_dir.join("snap"));
        if let Ok(Some(stored)) = summarize(
            disk,
            &settings.member_dir,
            &settings.wal_dir,
            settings.learners_max,
        ) {
            members = stored.membership.members().cloned().collect();
        } else if let Ok(database) = store::peek(disk, &settings.member_dir).or_else(|_| {
            let path = store::locate(disk, &settings.member_dir);
            Rescue::open(self.disk.clone(), &path).map(|it| it.loaded)
        }) {
            let rows = database
                .buckets
                .iter()
                .filter(|row| row.bucket == Bucket::Members);
            members.extend(rows.filter_map(|row| serde_json::from_slice(&row.value).ok()));
        }
        let own = wal::metadata(disk, &settings.wal_dir)
            .map(|it| it.node_id.0)
            .ok();
        let configured = self.configured_urls.iter().filter(|_| members.is_empty());
        let others = members
            .iter()
            .filter(|it| Some(it.id) != own && !etcd_witness::is_witness(it.id));
        let urls: BTreeSet<_> = others
            .flat_map(|member| member.peer_urls.iter().map(|url| (member.is_learner, url)))
            .chain(configured.map(|url| (false, url)))
            .collect();
        urls.into_iter()
            .map(|(_, url)| url)
            .filter(|url| !settings.peer_urls.contains(url))
            .cloned()
            .collect()
    }

    fn http(&self) -> HttpClient {
        HttpClient::new(HttpOptions {
            pause_max: PAUSE_MAX,
            ..self.settings.http.clone()
        })
    }

    fn client(
        &self,
        ids: (ClusterId, MemberId),
        restore_id: Option<etcd_base::types::RestoreId>,
    ) -> RepairClient {
        let known = directory_ids::load(&*self.disk, &self.settings.member_dir, ids);
        RepairClient::new(self.http(), ids, restore_id).naming(&known.unwrap_or_default())
    }
}

fn require_log(disk: &dyn Disk, wal_dir: &Path) -> Result<(), StartError> {
    if wal::exists(disk, wal_dir)? {
        return Ok(());
    }
    Err(failed(format!(
        "{} has no log: its file system may not be mounted; if the files are lost, run etcd cluster repair --replace",
        wal_dir.display()
    )))
}

fn rejection(response: &Response<Bytes>) -> PeerFailure {
    match response.status() {
        StatusCode::NOT_FOUND => PeerFailure::Unsupported,
        _ => PeerFailure::Failed(String::from_utf8_lossy(response.body()).trim().to_owned()),
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    tokio::task::spawn_blocking(work).await.map_err(failed)?
}

/// Finds the corruption of a member, which may be running, without changing anything. Returns the
/// repair that it needs, and why.
pub fn diagnose(
    member_dir: &Path,
    wal_dir: &Path,
) -> Result<Option<(RepairKind, String)>, StartError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    require_log(&*disk, wal_dir)?;
    let path = store::locate(&*disk, member_dir);
    let database = if Store::exists(&*disk, member_dir) {
        Rescue::open(disk.clone(), &path)
    } else {
        Err(StoreError::Missing(store::database_path(member_dir)))
    };
    let applied = database.as_ref().map_or(0, |it| it.loaded.applied_index);
    let torn = database
        .is_err()
        .then(|| store::peek(&*disk, member_dir).ok())
        .flatten();
    let read = || {
        let at = log_start(&*disk, wal_dir)?;
        let loaded = database
            .as_ref()
            .ok()
            .map(|it| &it.loaded)
            .or(torn.as_ref());
        check_intact(&wal::read(&*disk, wal_dir, &at)?, &at, loaded)?;
        Ok(at.index)
    };
    // A running member may delete a file while it is being read.
    let marked = match read().or_else(|_| read()) {
        Err(StartError::Corrupt(reason)) => {
            return Ok(Some((RepairKind::Member, reason.cause)));
        }
        marked => marked?,
    };
    let known = RepairState::load(&*disk, member_dir);
    let known_cause = known.database_corruption.map(|it| it.cause);
    let corruption = match database.and_then(|it| it.corrupt()) {
        Ok(rows) => match rows.first() {
            Some(row) => Some(format!(
                "damaged values: {}; the first is that of key {:?} at revision {}",
                rows.len(),
                shown_key(&row.key),
                row.revision.main
            )),
            None if known_cause.is_some() => known_cause,
            None => (applied < marked && !store::received_path(&path).exists())
                .then(|| "the database is older than the log".to_owned()),
        },
        Err(StoreError::InUse(_)) => known_cause.or(known
            .has_corrupt_values
            .then(|| "values are damaged".to_owned())),
        Err(error @ (StoreError::Damaged { .. } | StoreError::Missing(_))) => {
            Some(error.without_remedy())
        }
        Err(error) => return Err(failed(error)),
    };
    Ok(corruption.map(|cause| (RepairKind::Database, cause)))
}

/// Whether the others have a quorum without a member, and whether one of them can help with its
/// repair.
pub async fn others_can_repair(
    http: HttpClient,
    stored: &StoredMember,
    metadata: Metadata,
) -> (bool, bool) {
    let client = RepairClient::new(
        http,
        (metadata.cluster_id, metadata.node_id),
        metadata.restore_id,
    );
    let others = client.others_have_quorum(&stored.membership, |_| true, |it| !it.is_corrupt);
    others.await
}

/// The voters that are connected to no majority without this member. Needs no proof of membership.
pub async fn dependent_voters(
    http: HttpClient,
    stored: &StoredMember,
    metadata: Metadata,
) -> Vec<u64> {
    let ids = (metadata.cluster_id, metadata.node_id);
    let client = RepairClient::new(http, ids, metadata.restore_id);
    let others = stored
        .membership
        .voters()
        .filter(|it| it.id != stored.member_id.0);
    let others: Vec<_> = others.collect();
    let healths = join_all(others.iter().map(|it| client.health_of(it))).await;
    let answers = others.into_iter().zip(healths);
    answers
        .filter_map(|(it, health)| health?.needs_sender.then_some(it.id))
        .collect()
}
