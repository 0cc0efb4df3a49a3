//! Restores the latest state of an archive, and compares it with the cluster hashes recorded with
//! the snapshots, or with the revisions recorded from an upstream member.

use std::path::Path;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt};
use jiff::Timestamp;

use super::file_error::FileError;
use super::key_id::KeySet;
use super::known_revision::{RevisionCheck, RevisionMismatch};
use super::log_file::DecodedLog;
use super::name::{SnapshotName, TimelineId};
use super::reader::{LogReadResult, read};
use super::recovery::{Archive, Replayed};
use super::recovery_error::{Gap, RecoveryError, Shortfall};
use super::replay::Replay;
use super::selection::RecoveryOptions;
use super::timeline::{Target, Timeline};
use etcd_base::pb::archivepb::{KnownHash, KnownRevision};
use etcd_base::types::BoxError;
use etcd_core::mvcc::MvccError;

/// Files fetched at once.
const REQUESTS_MAX: usize = 8;

/// Why the latest state has not passed verification.
#[derive(Debug, thiserror::Error)]
pub enum VerificationError {
    #[error("there is no snapshot")]
    NoSnapshot,
    #[error("{name} cannot be used")]
    UnusableFile { name: String },
    #[error("the period after {snapshot} cannot be restored: {source}")]
    Period {
        snapshot: SnapshotName,
        source: Box<Shortfall>,
    },
    #[error("{0} has files of two timelines")]
    Mixed(TimelineId),
    #[error("entry {0} is missing, but there are later ones")]
    MissingEntry(u64),
    #[error("the latest state is missing: {0}")]
    LaterState(Gap),
    #[error(
        "{snapshot} differs from the state that the log leads to: move it away, or a restore uses it"
    )]
    SnapshotDiffers { snapshot: SnapshotName },
    #[error("replaying the log yields revision {revision}, which does not match {snapshot}")]
    RevisionDiffers {
        revision: i64,
        snapshot: SnapshotName,
    },
    #[error("the hash of revision {revision} differs from the cluster's")]
    HashDiffers { revision: i64 },
    #[error(
        "revision {revision} was restored, but the archive has no cluster hash to compare it with. The archiver records one \
         with each snapshot: reload it, and verify again"
    )]
    NoHash { revision: i64 },
    #[error(transparent)]
    Diverged(#[from] RevisionMismatch),
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    #[error(transparent)]
    File(#[from] Arc<FileError>),
    #[error(transparent)]
    Reader(#[from] std::io::Error),
    #[error(transparent)]
    Hashing(#[from] MvccError),
    #[error(transparent)]
    Replay(BoxError),
}

/// The latest state, which has passed verification.
pub struct Verified {
    pub revision: i64,
    /// Until when the cluster had it.
    pub time: Timestamp,
    /// How many hashes were compared. It is 0 only for an upstream member, whose revisions and
    /// snapshots were compared instead.
    pub hashes: usize,
    /// The keys of the latest snapshot.
    pub keys: Option<KeySet>,
}

/// Starts over once if a file that it reads is deleted meanwhile. No lock could prevent that: the
/// archivers of other hosts apply retention, too. Other deletions are no reason, because the second
/// run may start after the fault that the first has found.
pub async fn verify(
    archive: &Archive,
    selector: Option<String>,
    scratch: &Path,
) -> Result<Verified, VerificationError> {
    let wanted = RecoveryOptions {
        target: Target::Latest,
        selector,
        accepts_earlier: false,
    };
    let timeline = latest_timeline(archive, &wanted, scratch).await?;
    let error = match verify_timeline(archive, timeline, &wanted, scratch).await {
        Ok(verified) => return Ok(verified),
        Err(error) => error,
    };
    let current = Archive::list(archive.storage.clone(), archive.keyring.clone(), |_| {});
    let current = current.await.ok();
    let Some(mut current) = current.filter(|it| it.catalog.lacks_recent_files_of(timeline)) else {
        return Err(error);
    };
    (archive.warn)(&format!("{error}: verifying the remaining files"));
    current.warn = archive.warn;
    let timeline = latest_timeline(&current, &wanted, scratch).await?;
    verify_timeline(&current, timeline, &wanted, scratch).await
}

async fn latest_timeline<'a>(
    archive: &'a Archive,
    wanted: &RecoveryOptions,
    scratch: &Path,
) -> Result<&'a Timeline, VerificationError> {
    let timelines = archive.timelines_of(wanted, scratch).await?;
    let timeline = timelines.into_iter().find(|it| !it.snapshots.is_empty());
    timeline.ok_or(VerificationError::NoSnapshot)
}

/// Begins at the snapshot before the latest, so that the log that leads from one to the other is
/// verified, too. The latest, which a restore uses, must equal the state that the log leads to.
async fn verify_timeline(
    archive: &Archive,
    timeline: &Timeline,
    wanted: &RecoveryOptions,
    scratch: &Path,
) -> Result<Verified, VerificationError> {
    if let Some(name) = timeline.unusable.first() {
        return Err(VerificationError::UnusableFile {
            name: name.to_string(),
        });
    }
    // As in a restore, any archiver's files will do if they lead to the end.
    let is_complete = |it: &Timeline| {
        it.snapshots
            .last()
            .is_some_and(|last| it.reach(last) == it.last_index())
    };
    let readable = archive.readable(timeline).filter(is_complete);
    let timeline = readable.as_ref().unwrap_or(timeline);
    let window = timeline
        .windows()
        .pop()
        .ok_or(VerificationError::NoSnapshot)?;
    if timeline.is_mixed() {
        return Err(VerificationError::Mixed(timeline.id));
    }
    if window.last_index < timeline.last_index() {
        return Err(VerificationError::MissingEntry(window.last_index + 1));
    }
    if let Some(sign) = archive
        .catalog
        .sign_of_later_state(timeline, wanted.selector.as_deref())
    {
        return Err(VerificationError::LaterState(sign));
    }
    let snapshots = timeline.snapshots.iter().rev().take(2);
    let mut snapshots: Vec<_> = snapshots
        .filter(|it| it.index >= window.first.index)
        .collect();
    // After a rotation, a restore of the latest state needs only the new key.
    if let [_, older] = snapshots[..] {
        let later = timeline
            .logs
            .iter()
            .filter(|it| it.last_index > older.index);
        let mut keys = later.map(|it| it.keys).chain([older.keys]);
        if !keys.all(|keys| archive.keyring.can_read(keys)) {
            (archive.warn)(&format!("{older} or the log after it needs another key"));
            snapshots.pop();
        }
    }
    let mut loaded = None;
    let mut latest_hash = None;
    for name in &snapshots {
        // There is room for one at a time.
        drop(loaded.take());
        let replay = archive
            .load::<Replay>(name, scratch)
            .await
            .map_err(Arc::new)??;
        if latest_hash.is_none() && snapshots.len() > 1 {
            latest_hash = Some(replay.hash()?.hash);
        }
        loaded = Some((*name, replay));
    }
    let (first, mut replay) = loaded.ok_or(VerificationError::NoSnapshot)?;

    let check_latest = |replay: &Replay| -> Result<(), VerificationError> {
        let latest = snapshots[0];
        match latest_hash.filter(|_| replay.position().0 == latest.index) {
            Some(hash) if !replay.hash()?.matches(hash) => {
                Err(VerificationError::SnapshotDiffers { snapshot: *latest })
            }
            _ => Ok(()),
        }
    };
    check_latest(&replay)?;
    let (mut unknown, known) = checks_beside_path(archive, timeline, first).await?;
    let mut has_revisions = !known.is_empty();
    let mut revisions = RevisionCheck::new(first);
    revisions.add(known);
    revisions.compare(first.index, first.revision)?;
    let mut hashes = compare(&replay, &mut unknown)?;
    let pieces = read(archive.storage.clone(), timeline.clone(), first)?;
    loop {
        let log = match pieces.recv().map_err(std::io::Error::other)? {
            LogReadResult::Log(log) => log,
            LogReadResult::Lost(why) | LogReadResult::Unavailable(why) => return Err(why.into()),
            LogReadResult::End => break,
        };
        unknown.extend(log.hashes);
        has_revisions |= !log.revisions.is_empty();
        revisions.add(log.revisions);
        let (index, revision) = replay.position();
        revisions.compare(index, revision)?;
        hashes += compare(&replay, &mut unknown)?;
        for archived in log.entries {
            replay
                .advance(archived)
                .map_err(VerificationError::Replay)?;
            hashes += compare(&replay, &mut unknown)?;
            let (index, revision) = replay.position();
            revisions.compare(index, revision)?;
            if let Some(other) = snapshots
                .iter()
                .find(|it| it.index == index && it.revision != revision)
            {
                return Err(VerificationError::RevisionDiffers {
                    revision,
                    snapshot: **other,
                });
            }
            check_latest(&replay)?;
        }
    }
    let (index, revision) = replay.position();
    if index < window.last_index {
        return Err(VerificationError::MissingEntry(index + 1));
    }
    if hashes == 0 && !has_revisions {
        return Err(VerificationError::NoHash { revision });
    }
    let tip = timeline.tip().filter(|tip| tip.last_index == index);
    let time = tip.map_or(snapshots[0].time, |tip| tip.time);
    Ok(Verified {
        revision,
        time,
        hashes,
        keys: snapshots[0].keys,
    })
}

/// Reads the hashes and revisions in the files after a snapshot that a restore does not need: those
/// of idle times and of other archivers, which may still have used other keys.
async fn checks_beside_path(
    archive: &Archive,
    timeline: &Timeline,
    after: &SnapshotName,
) -> Result<(Vec<KnownHash>, Vec<KnownRevision>), Arc<FileError>> {
    let path = timeline.path_after(after.index);
    let logs = timeline.logs.iter().filter(|log| {
        let is_later = log.last_index > after.index;
        let is_at = log.may_have_hash_of(after);
        (is_later || is_at) && archive.keyring.can_read(log.keys) && !path.contains(log)
    });
    let fetched =
        futures_util::stream::iter(logs).map(|log| DecodedLog::fetch(&*archive.storage, *log));
    let mut fetched = fetched.buffered(REQUESTS_MAX);
    let mut hashes = Vec::new();
    let mut revisions = Vec::new();
    while let Some(log) = fetched.try_next().await? {
        hashes.extend(log.hashes);
        revisions.extend(log.revisions);
    }
    Ok((hashes, revisions))
}

/// Compares the state with the hashes for which it has come far enough, and removes these. Returns
/// their number.
fn compare(replay: &Replay, unknown: &mut Vec<KnownHash>) -> Result<usize, VerificationError> {
    let mut equal = 0;
    let mut later = Vec::new();
    for known in unknown.drain(..) {
        match replay.compare(&known)? {
            None => later.push(known),
            Some(true) => equal += 1,
            Some(false) => {
                let revision = known.revision;
                return Err(VerificationError::HashDiffers { revision });
            }
        }
    }
    *unknown = later;
    Ok(equal)
}
