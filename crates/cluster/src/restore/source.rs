//! What `etcd cluster restore` restores, and the checks of it that need no replay.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{self, SHA256};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::arguments::Restore;
use crate::backup::ARCHIVER;
use crate::data;
use crate::host::restore_journal::{Point, Progress, RestoredState};
use crate::host::service;
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::status::gather;
use etcd_archive::storage::ScratchDirectory;
use etcd_archive::{
    Archive, Catalog, Coverage, RecoveryError, RecoveryOptions, SnapshotName, Target, Timeline,
    TimelineId, is_compressed, parse_time,
};
use etcd_base::secrets::without_secrets;
use etcd_base::types::{BoxError, ClusterId};
use etcd_cli::exit::Failure;
use etcd_config::Config;
use etcd_tools::archive_keys::{ReaderKeys, identity_argument};
use etcd_tools::latest_state::{ARCHIVER_LAG_MAX, MemberRevision};
use etcd_tools::recovery_flags;
use etcd_tools::scratch::private_scratch;
use etcd_tools::utl::BUMP_MARGIN;
use etcd_tools::utl::restore::{RestorePoint, snapshot_revision};

/// Interval between listings while an archiver may still be sending the target.
const LISTING_INTERVAL: Duration = Duration::from_secs(1);
/// Older reports of archivers are ignored, because their timelines may have expired. The limit is
/// long, because archivers are often stopped before a restore.
const REPORT_AGE_MILLISECONDS_MAX: u64 = 24 * 3_600_000;
/// The token suffix of a restore that must lose no member's writes. It is no flag, because 0.7.0
/// and the journals have it in the token.
const LATEST_SUFFIX: &str = "-latest";
/// The token suffix of a restore that may lose writes up to the revision after the suffix. The
/// operator has accepted that loss on the first member, with a flag or by selecting an earlier
/// timeline.
const ACCEPTED_SUFFIX: &str = "-upto";

pub(crate) struct RestoreSource {
    /// Whether the latest state was asked for, here or on the first member.
    pub(crate) is_latest: bool,
    /// The revision up to which the operator has accepted the loss of writes, despite `is_latest`.
    accepted_revision: i64,
    pub(crate) point: RestorePoint,
    pub(crate) keys: ReaderKeys,
    /// The arguments as they were given. The first names the file or the location.
    pub(crate) arguments: Vec<String>,
    pub(crate) sha256: Option<String>,
}

pub(crate) struct FoundState {
    pub(crate) state: RestoredState,
    /// A range that contains the revision of `state`.
    pub(crate) revisions: RangeInclusive<i64>,
    /// The least space that its restore needs, if that is known.
    pub(crate) bytes: Option<u64>,
    /// The archived cluster, if it is in this host's own archive, or a restore here has replaced
    /// it.
    predecessor: Option<ClusterId>,
    /// The archived cluster, if `state` must include all of that cluster's writes on this host's
    /// member.
    compared_cluster: Option<ClusterId>,
}

impl FoundState {
    /// Marks a restored member as a successor of the archived cluster, even if it was restored from
    /// elsewhere, so that its writes count as later than the archive's.
    pub(crate) fn as_successor(&self, member: MemberRevision) -> MemberRevision {
        let predecessor = self.predecessor.filter(|_| member.revision >= BUMP_MARGIN);
        MemberRevision {
            origin: predecessor.or(member.origin),
            ..member
        }
    }
}

impl RestoreSource {
    pub(crate) fn new(host: &Host, options: &Restore) -> Outcome<Self> {
        let mut variables = host.backup_variables()?;
        let point = point(host, options)?;
        // That this host archives without a key says nothing about another location.

        if options.snapshot.is_some()
            || options
                .from
                .as_ref()
                .is_some_and(|it| !host.archives_to(it).unwrap_or(false))
        {
            variables.retain(|(name, _)| name != etcd_tools::backup::LOCATION_VARIABLE);
        }
        let token = options.initial_cluster_token.as_deref().unwrap_or_default();
        let accepted = token
            .rsplit_once(ACCEPTED_SUFFIX)
            .and_then(|(_, revision)| revision.parse().ok());
        let is_latest = token.ends_with(LATEST_SUFFIX)
            || accepted.is_some()
            || matches!(&point, RestorePoint::Archive { wanted, .. } if wanted.target == Target::Latest);
        Ok(Self {
            is_latest: is_latest && !options.accept_earlier,
            accepted_revision: accepted.unwrap_or(0),
            arguments: arguments(host, options)?,
            point,
            sha256: checksum(options)?,
            keys: ReaderKeys::new(&options.identity, options.allow_unencrypted, &variables)?,
        })
    }

    pub(crate) fn target(&self) -> Option<Target> {
        match &self.point {
            RestorePoint::File(_) => None,
            RestorePoint::Archive { wanted, .. } => Some(wanted.target),
        }
    }

    /// The end of a new restore's token, which tells the other members whether they may lose
    /// writes.
    pub(crate) fn token_suffix(
        &self,
        found: &FoundState,
        member: Option<&MemberRevision>,
    ) -> String {
        if self.target() != Some(Target::Latest) {
            String::new()
        } else if found.compared_cluster.is_some() {
            LATEST_SUFFIX.to_owned()
        } else {
            format!("{ACCEPTED_SUFFIX}{}", member.map_or(0, |it| it.revision))
        }
    }

    /// Whether a member has writes after a revision of the found state that the operator has not
    /// agreed to lose.
    pub(crate) fn would_lose(
        &self,
        found: &FoundState,
        member: &MemberRevision,
        revision: i64,
    ) -> bool {
        let member = found.as_successor(member.clone());
        let revision = revision.max(self.accepted_revision);
        found
            .compared_cluster
            .is_some_and(|id| member.is_later_than(id, revision, BUMP_MARGIN))
    }

    /// Whether the arguments are those of an earlier restore. A file is identified by its checksum.
    pub(crate) fn has_arguments_of(&self, earlier: &Progress) -> bool {
        self.sha256 == earlier.sha256 && (self.sha256.is_some() || self.arguments == earlier.source)
    }

    /// Checks for `--prepare` that this host can read the backup. Returns the least space that a
    /// restore needs, if that is known.
    pub(crate) async fn check_readable(
        &self,
        host: &Host,
        config: &Config,
    ) -> Outcome<Option<u64>> {
        let (location, archive) = match &self.point {
            RestorePoint::File(path) => {
                return self.find_file(host, config, path).map(|found| found.bytes);
            }
            RestorePoint::Archive { wanted, .. } if wanted.selector.is_some() => {
                if wanted.target == Target::Latest {
                    return Err("--prepare --timeline needs --at, --revision or --index, because the timeline may grow until the first host restores it".into());
                }
                return Ok(self.find(host, config, None, &[]).await?.bytes);
            }
            RestorePoint::Archive { location, .. } => (location, self.open(host, location).await?),
        };
        Box::pin(require_all_timelines(
            host,
            config,
            location,
            &archive.catalog,
        ))
        .await?;
        if self.target() != Some(Target::Latest) {
            return Ok(self.find(host, config, None, &[]).await?.bytes);
        }
        // The recovery target may need only an earlier key.
        let snapshots = archive
            .catalog
            .timelines
            .iter()
            .flat_map(|it| &it.snapshots);
        let keys: Vec<_> = snapshots.clone().map(|it| it.keys).collect();
        if let Some(Some(newest)) = keys.last()
            && !archive.keyring.can_read(Some(*newest))
        {
            let missing = format!(
                "its latest state needs {}, which is missing: pass its file with --identity",
                newest.describe()
            );
            if !keys.iter().any(|keys| archive.keyring.can_read(*keys)) {
                return Err(format!("this host cannot read the archive: {missing}").into());
            }
            host.report.note(format!(
                "this host can only read a part of the archive: {missing}"
            ));
        }
        // Assume the newest snapshot. The operator can pass an earlier target, which needs less
        // space, to `--prepare` too.
        Ok(snapshots
            .max_by_key(|name| name.time)
            .and_then(|name| needed_bytes(location, name)))
    }

    /// Finds the wanted state in the source. The latest state must include the writes of `member`,
    /// which is this host's member.
    pub(crate) async fn find(
        &self,
        host: &Host,
        config: &Config,
        member: Option<&MemberRevision>,
        predecessors: &[u64],
    ) -> Outcome<FoundState> {
        let (location, wanted) = match &self.point {
            RestorePoint::File(path) => return self.find_file(host, config, path),
            RestorePoint::Archive { location, wanted } => (location, wanted),
        };
        let is_own = host
            .backup_location()?
            .is_some_and(|own| Path::new(&own) == Path::new(location));
        let has_archiver = is_own && service::is_started(ARCHIVER).await?;
        let is_predecessor = |id: ClusterId| is_own || predecessors.contains(&id.0);
        let (began, scratch) = (Instant::now(), scratch(host, config)?);
        loop {
            let archive = self.open(host, location).await?;
            let error = match find_archived(
                (&archive, location, scratch.path()),
                (wanted, self),
                member,
                is_predecessor,
            )
            .await
            {
                Err(error) if is_not_covered(&error) => error,
                found => return found,
            };
            if began.elapsed() >= ARCHIVER_LAG_MAX.min(host.timeout())
                || !may_arrive(&archive, wanted.target, has_archiver)
            {
                return Err(error);
            }
            host.report
                .waiting("for the archiver to send the latest changes".to_owned());
            tokio::time::sleep(LISTING_INTERVAL).await;
        }
    }

    async fn open(&self, host: &Host, location: &str) -> Outcome<Archive> {
        let variables = host.backup_variables()?;
        let archive = recovery_flags::open_location(location, &variables, &self.keys).await;
        let archive = archive
            .map_err(|error| format!("this host cannot read the archive: {}", message(error)))?;
        if archive.catalog.timelines.is_empty() {
            return Err("this host cannot read the archive: there is none at that location. Check the path, and that it is mounted".into());
        }
        Ok(archive)
    }

    fn find_file(&self, host: &Host, config: &Config, path: &Path) -> Outcome<FoundState> {
        let scratch = self
            .keys
            .needs_decoding(path)?
            .then(|| scratch(host, config));
        let scratch = scratch.transpose()?;
        let plaintext = scratch
            .as_ref()
            .map(|scratch| self.keys.plaintext(path, scratch.path()));
        let revision = snapshot_revision(plaintext.transpose()?.as_deref().unwrap_or(path))?;
        Ok(FoundState {
            state: RestoredState::File {
                sha256: self.sha256.clone().unwrap_or_default(),
            },
            revisions: revision..=revision,
            // The file's size is not a lower bound, because a snapshot of upstream etcd includes
            // free pages.
            bytes: None,
            predecessor: None,
            compared_cluster: None,
        })
    }
}

/// Fails if the location lacks a timeline that an archiver reports. Each host may have its own
/// directory at that path, but must read the timeline that the first host restores.
async fn require_all_timelines(
    host: &Host,
    config: &Config,
    location: &str,
    catalog: &Catalog,
) -> Outcome {
    // Skip the check if the member does not work, because stopping it then costs the cluster no
    // vote.
    let (Ok(Some(stored)), Ok(peers)) = (data::stored(config), PeerPorts::new(host, config)) else {
        return Ok(());
    };
    let facts = gather(
        &peers,
        &Vec::from_iter(stored.membership.members().cloned()),
    )
    .await;
    let backups = facts.endpoints.iter().flat_map(|it| &it.backups);
    let is_reported = backups
        .clone()
        .filter_map(|it| it.details.as_ref())
        .any(|it| !it.timeline.is_empty());
    if !is_reported && Path::new(location).is_absolute() {
        host.report
            .note("no archiver reports its timeline: check that all hosts share this directory");
    }
    for backup in backups.filter(|it| {
        !it.is_forgotten
            && it.report_age_milliseconds < REPORT_AGE_MILLISECONDS_MAX
            && it.may_be_at(location)
    }) {
        let id = backup
            .details
            .as_ref()
            .and_then(|it| TimelineId::parse(&it.timeline));
        if let Some(id) = id.filter(|id| catalog.timeline(*id).is_none()) {
            return Err(format!("this host's {1} lacks timeline {id} of the archiver on {0}. Stop the other members, and restore on one host with --alone; \
                 or copy that host's archive here, and pass the same --timeline and --revision to both commands", backup.archiver, without_secrets(location)).into());
        }
    }
    Ok(())
}

/// The time that `--at` named for an earlier restore.
pub(crate) fn named_time(earlier: &Progress, options: &Restore) -> Option<Timestamp> {
    let at = options.at.as_ref()?;
    match earlier.details.as_ref().map(|details| &details.state) {
        Some(RestoredState::Archived {
            point: Point::Millisecond(time),
            ..
        }) => Timestamp::from_millisecond(*time).ok(),
        _ => {
            let then = Timestamp::from_second(earlier.time.saturating_add(1)).ok()?;
            Some(parse_time(at, &then.to_zoned_datetime(TimeZone::system())).unwrap_or(then))
        }
    }
}

/// The least space that the restore of a snapshot needs: the database, and a copy of the file
/// unless that is read in place.
fn needed_bytes(location: &str, snapshot: &SnapshotName) -> Option<u64> {
    let path =
        Path::new(location.strip_prefix("file://").unwrap_or(location)).join(snapshot.to_string());
    let is_in_place = snapshot.keys.is_none() && path.is_file() && !is_compressed(&path);
    Some(
        snapshot
            .proof?
            .1
            .saturating_mul(if is_in_place { 1 } else { 2 }),
    )
}

/// A private directory on the file system of the member's data.
fn scratch(host: &Host, config: &Config) -> Outcome<ScratchDirectory> {
    let member_dir = config.member.member_dir();
    let directory = member_dir.ancestors().skip(1).find(|path| path.is_dir());
    Ok(private_scratch(directory.unwrap_or(&host.root)).map_err(message)?)
}

/// Why a member's data must not be replaced with an earlier revision without `--accept-earlier`.
pub(crate) fn later_writes(member: &MemberRevision, revision: i64) -> String {
    format!(
        "this restore of the latest state ends at revision {revision}, but {} has revision {}: the cluster has served writes since. To keep \
         them, let an archiver upload them, and begin a new restore; to discard them, add --accept-earlier",
        member.member, member.revision
    )
}

/// The archive ends at a revision that this host's member has passed.
#[derive(Debug, thiserror::Error)]
#[error(
    "the latest state cannot be restored: {shortfall}. Add --accept-earlier to restore revision {revision}, or continue with \
     this member's data: see etcd cluster recover"
)]
struct BehindMember {
    shortfall: String,
    revision: i64,
}

/// Whether an archiver may yet send what is missing.
fn is_not_covered(error: &BoxError) -> bool {
    error.is::<BehindMember>() || matches!(error.downcast_ref(), Some(RecoveryError::NotCovered(_)))
}

async fn find_archived(
    (archive, location, scratch): (&Archive, &str, &Path),
    (wanted, source): (&RecoveryOptions, &RestoreSource),
    member: Option<&MemberRevision>,
    is_predecessor: impl Fn(ClusterId) -> bool,
) -> Outcome<FoundState> {
    let Coverage {
        timeline,
        snapshot,
        revisions,
    } = archive.coverage(wanted, scratch).await?;
    let (cluster_id, highest) = (timeline.id.cluster_id, *revisions.end());
    let point = match wanted.target {
        Target::Latest => Point::End(timeline.last_index()),
        Target::Revision(revision) => Point::Revision(revision),
        Target::Time(time) => Point::Millisecond(time.as_millisecond()),
        Target::Index(index) => Point::Index(index),
    };
    let selector = wanted.selector.as_deref();
    // A printed command always selects a timeline, although the old cluster may have begun another
    // one since.
    let is_printed = wanted.target != Target::Latest;
    let is_compared = source.is_latest
        && member.is_none_or(|it| is_printed || it.is_selected(&archive.catalog, selector));
    let found = FoundState {
        compared_cluster: is_compared.then_some(cluster_id),
        state: RestoredState::Archived {
            timeline: timeline.id.to_string(),
            point,
        },
        revisions,
        bytes: needed_bytes(location, &snapshot),
        predecessor: is_predecessor(cluster_id).then_some(cluster_id),
    };
    if let (Some(member), None) = (member, selector) {
        require_own_history(&archive.catalog, timeline, member)?;
    }
    if let Some(member) = member.filter(|it| source.would_lose(&found, it, highest)) {
        if is_printed {
            return Err(later_writes(member, highest).into());
        }
        let shortfall = member.shortfall(highest, timeline.ends().unwrap_or_default());
        return Err(BehindMember {
            shortfall,
            revision: highest,
        }
        .into());
    }
    Ok(found)
}

/// Fails if another cluster, such as a copy for a test, has continued the archive of this member's.
fn require_own_history(catalog: &Catalog, selected: &Timeline, member: &MemberRevision) -> Outcome {
    let is_own = |timeline: &&Timeline| timeline.id.cluster_id == member.cluster_id;
    let own = catalog.timelines.iter().rfind(is_own);
    let is_continued = own.is_some_and(|own| own.id.generation < selected.id.generation);
    let is_related = catalog.family(selected.id).iter().any(is_own);
    let parents = std::iter::successors(selected.parent(), |(id, ..)| {
        catalog.timeline(*id)?.parent()
    });
    let fork = parents
        .take(catalog.timelines.len())
        .find(|(id, ..)| id.cluster_id == member.cluster_id);
    let has_own_writes = fork.is_none_or(|(.., revision)| member.revision > revision);
    if is_continued
        && member.revision > 1
        && (!is_related || has_own_writes || member.is_ahead_of(catalog))
    {
        return Err(format!(
            "this location holds several clusters: choose with --timeline={} (the later one) or --timeline={} (this member's)",
            selected.id.cluster_id, member.cluster_id
).into());
    }
    Ok(())
}

/// Whether the target is after the end of an archive that is being written, here or on another
/// host.
fn may_arrive(archive: &Archive, target: Target, has_archiver: bool) -> bool {
    let Some(newest) = archive.catalog.timelines.last() else {
        return false;
    };
    let is_recent =
        |time: Timestamp| Timestamp::now().duration_since(time).unsigned_abs() < ARCHIVER_LAG_MAX;
    let is_after = match target {
        Target::Latest => true,
        Target::Revision(revision) => revision > newest.highest_revision(),
        Target::Time(time) => newest
            .ends()
            .is_none_or(|ends| time.as_second() + 1 >= ends.as_second()),
        Target::Index(index) => index > newest.last_index(),
    };
    (is_after || newest.snapshots.is_empty())
        && (has_archiver || newest.ends().is_some_and(is_recent))
}

pub(crate) fn key_arguments(options: &Restore) -> Vec<String> {
    let identities = options.identity.iter().map(|it| identity_argument(it));
    let flag = options
        .allow_unencrypted
        .then(|| "--allow-unencrypted".to_owned());
    identities.chain(flag).collect()
}

pub(crate) fn message(failure: Failure) -> String {
    failure.message.unwrap_or_default()
}

fn sha256_of(path: &str) -> std::io::Result<String> {
    let mut file = std::fs::File::open(path)?;
    let (mut hash, mut buffer) = (digest::Context::new(&SHA256), vec![0; 256 << 10]);
    loop {
        match std::io::Read::read(&mut file, &mut buffer)? {
            0 => return Ok(hex::encode(hash.finish())),
            bytes => hash.update(&buffer[..bytes]),
        }
    }
}

/// The SHA-256 of the snapshot file, which must be that of the first member's.
fn checksum(options: &Restore) -> Outcome<Option<String>> {
    let Some(path) = &options.snapshot else {
        return Ok(None);
    };
    let found = sha256_of(path).map_err(|error| format!("read {path}: {error}"))?;
    match &options.sha256 {
        Some(expected) if !expected.eq_ignore_ascii_case(&found) => {
            Err(format!("{path} is not the snapshot that the first member has restored (its SHA-256 is {found}): copy it again").into())
        }
        _ => Ok(Some(found)),
    }
}

fn snapshot_path(file: &str) -> Outcome<String> {
    let path = std::fs::canonicalize(file).map_err(|error| format!("open {file}: {error}"))?;
    Ok(path
        .to_str()
        .ok_or("the snapshot's path is not UTF-8")?
        .to_owned())
}

fn location(host: &Host, options: &Restore) -> Outcome<String> {
    let from = options.from.clone().or(host.backup_location()?);
    Ok(from.ok_or(
        "pass --from or a snapshot file: ETCD_BACKUP_TO is not set in /etc/etcd/backup.conf",
    )?)
}

fn point(host: &Host, options: &Restore) -> Outcome<RestorePoint> {
    if let Some(file) = &options.snapshot {
        return Ok(RestorePoint::File(snapshot_path(file)?.into()));
    }
    let target = recovery_flags::target(options.at.as_deref(), options.revision, options.index);
    let wanted = RecoveryOptions {
        target: target.map_err(message)?,
        selector: options.timeline.clone().filter(|it| !it.is_empty()),
        accepts_earlier: options.accept_earlier,
    };
    Ok(RestorePoint::Archive {
        location: location(host, options)?,
        wanted,
    })
}

fn arguments(host: &Host, options: &Restore) -> Outcome<Vec<String>> {
    if let Some(file) = &options.snapshot {
        return Ok(vec![snapshot_path(file)?]);
    }
    let from = location(host, options)?;
    let number = |it: Option<u64>| it.map(|it| it.to_string());
    let flags = [
        ("from", Some(from)),
        ("at", options.at.clone()),
        ("revision", number(options.revision)),
        ("index", number(options.index)),
        // These arguments are compared with stored journals, in which `--timeline` has this name.
        ("chain", options.timeline.clone()),
    ];
    Ok(flags
        .into_iter()
        .filter_map(|(name, value)| Some(format!("--{name}={}", value?)))
        .collect())
}
