//! Lets `--force-new-cluster` act once, however long it stays in the settings.
//!
//! A start at which it acts leaves the file `member/forced`, and a start without it deletes that.
//! The file is written after the removals are in the log, and before the member runs. After a crash
//! between the two, the member is still alone, so that forcing it again changes nothing.
//!
//! Upstream etcd leaves no such file. Without it, only a running quorum of the other members shows
//! that something is wrong, and the member does not start. It notes that in the same file, because
//! a supervisor repeats the start until one finds another member down.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;

use crate::node::error::{StartError, failed};
use crate::node::settings::Settings;
use crate::node::startup::error::UnavailableData;
use etcd_base::disk::{Disk, RealDisk, read_file, replace_file};
use etcd_base::types::ClusterId;
use etcd_core::membership::{Member, majority};
use etcd_datadir::migration::summarize;
use etcd_platform::net::{HttpClient, Url};
use etcd_storage::wal;

const NAME: &str = "forced";
/// The content of the record after a refusal beside a running quorum.
const REFUSED: &[u8] = b"refused\n";
/// How long the other members are waited for. In a recovery, they are gone.
const TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// What a start does with `--force-new-cluster`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forcing {
    /// The member has no data yet, or is alone.
    RemovesNobody,
    RemovesOthers,
    AlreadyDone,
    /// It has acted, and the data may since have been moved or copied.
    MayBeCopy,
    QuorumRuns,
}

/// Why a member must not start with `--force-new-cluster`. Ignoring the option would let a copy
/// join the cluster in place of its stopped original, and pass on the writes that were meant for
/// the copy.
#[derive(Debug, thiserror::Error)]
#[error(
    "--force-new-cluster is set, but {cause}: remove the option. If this data is a copy, keep the option, and give it \
     {other} --listen-peer-urls and --initial-advertise-peer-urls. To abandon the other members, stop them, and delete \
     member/{NAME} in the data directory",
    cause = match self {
        Self::MayBeCopy => "it has already acted on this data, in another directory or with other peer URLs",
        Self::QuorumRuns => "a quorum of the other members is running, or was at an earlier start",
    },
    other = match self {
        Self::MayBeCopy => "another directory, and other",
        Self::QuorumRuns => "other",
    }
)]
pub enum ForcingRefused {
    MayBeCopy,
    QuorumRuns,
}

#[derive(Clone, Copy, Debug, Default)]
struct Facts {
    has_record: bool,
    /// The record does not name this directory.
    is_moved: bool,
    /// An earlier start has found a running quorum.
    was_refused: bool,
    /// The settings have none of the member's registered peer URLs.
    has_other_urls: bool,
    /// Another process responds at those URLs.
    has_running_original: bool,
    has_running_quorum: bool,
}

/// For a member that is not alone. One sign of a copy is not enough to override the record, because
/// a member's own directory can be moved, and its advertised URLs matter only at its first start.
fn decide(facts: Facts) -> Forcing {
    if facts.has_running_original || facts.has_other_urls && (facts.is_moved || !facts.has_record) {
        Forcing::RemovesOthers
    } else if facts.was_refused {
        Forcing::QuorumRuns
    } else if facts.has_record && (facts.is_moved || facts.has_other_urls) {
        Forcing::MayBeCopy
    } else if facts.has_record {
        Forcing::AlreadyDone
    } else if facts.has_running_quorum {
        Forcing::QuorumRuns
    } else {
        Forcing::RemovesOthers
    }
}

impl Forcing {
    /// Changes nothing. `None`: the option is not set.
    pub async fn predict(settings: &Settings) -> Option<Self> {
        if !settings.force_new_cluster {
            return None;
        }
        let (disk, wal_dir) = (&RealDisk, &settings.wal_dir);
        let record = read_file(disk, &path(settings));
        let mut facts = Facts {
            has_record: !matches!(record, Ok(None)),
            is_moved: matches!(&record, Ok(Some(recorded)) if *recorded != place(settings)),
            was_refused: matches!(&record, Ok(Some(recorded)) if recorded[..] == *REFUSED),
            ..Facts::default()
        };
        let stored = summarize(disk, &settings.member_dir, wal_dir, settings.learners_max);
        let (stored, cluster) = match (stored, wal::metadata(disk, wal_dir)) {
            (Ok(None), _) => return Some(Self::RemovesNobody),
            (Ok(Some(stored)), Ok(metadata)) => (stored, metadata.cluster_id),
            // The start reports or repairs that.
            _ => return Some(decide(facts)),
        };
        let (id, membership) = (stored.member_id.0, &stored.membership);
        let own = membership.member(stored.member_id);
        if own.is_some() && membership.members().all(|member| member.id == id) {
            return Some(Self::RemovesNobody);
        }
        let http = HttpClient::new(settings.http.clone());
        let is_running = |member| lists(&http, member, cluster, id);
        // `etcd config check` runs beside the member itself.
        let original = own.filter(|_| matches!(wal::is_in_use(disk, wal_dir), Ok(false)));
        let others = membership.voters().filter(|member| member.id != id);
        let (original, others) = tokio::join!(
            join_all(original.map(is_running)),
            join_all(others.map(is_running))
        );
        let witnesses = usize::from(membership.witness().is_some());
        let running = others.into_iter().filter(|is_running| *is_running).count();
        let is_registered = |url| own.is_some_and(|it| it.peer_urls.contains(url));
        facts.has_other_urls = !settings.peer_urls.iter().any(is_registered);
        facts.has_running_original = original.contains(&true);
        facts.has_running_quorum =
            running + witnesses >= majority(membership.voters().count() + witnesses);
        Some(decide(facts))
    }

    /// Fails if the member must not start.
    pub fn check(self) -> Result<(), ForcingRefused> {
        match self {
            Self::RemovesNobody | Self::RemovesOthers | Self::AlreadyDone => Ok(()),
            Self::MayBeCopy => Err(ForcingRefused::MayBeCopy),
            Self::QuorumRuns => Err(ForcingRefused::QuorumRuns),
        }
    }

    /// What the operator may not expect, and what to do about it.
    pub fn warning(self, settings: &Settings) -> Option<(&'static str, String)> {
        match self {
            Self::RemovesNobody | Self::MayBeCopy | Self::QuorumRuns => None,
            Self::RemovesOthers => Some((
                "--force-new-cluster removes all other members at the next start",
                "remove the option, unless a majority is lost or this data is a copy".to_owned(),
            )),
            Self::AlreadyDone => Some((
                "--force-new-cluster is ignored, because it acts only once",
                format!(
                    "remove the option; to force a new cluster after all, stop all members, delete {}, and start this one",
                    path(settings).display()
                ),
            )),
        }
    }

    /// Clears the option in `settings` if it has acted before. Fails like [`Self::check`].
    pub async fn resolve(settings: &mut Settings) -> Result<(), ForcingRefused> {
        let forcing = Self::predict(settings).await;
        let updated = match forcing {
            None => forget(settings),
            Some(Self::AlreadyDone) => {
                if let Some((cause, fix)) = Self::AlreadyDone.warning(settings) {
                    tracing::warn!(fix, "{cause}");
                }
                settings.force_new_cluster = false;
                Ok(())
            }
            Some(Self::QuorumRuns) => write(&RealDisk, settings, REFUSED),
            Some(Self::RemovesNobody | Self::RemovesOthers | Self::MayBeCopy) => Ok(()),
        };
        if let Err(error) = updated {
            let path = path(settings);
            tracing::warn!(path = %path.display(), %error, "failed to update the record of --force-new-cluster");
        }
        forcing.map_or(Ok(()), Self::check)
    }
}

/// Whether a member responds, and has the member `own` in its cluster.
async fn lists(http: &HttpClient, member: &Member, cluster: ClusterId, own: u64) -> bool {
    let urls = member.peer_urls.iter().flat_map(|url| Url::parse(url));
    let asked = urls.map(|url| async move {
        let asked = http.get(&url, "/members", RESPONSE_BYTES_MAX);
        let response = tokio::time::timeout(TIMEOUT, asked).await.ok()?.ok()?;
        let members: Vec<Member> = serde_json::from_slice(response.body()).ok()?;
        let is_of_cluster = *response.headers().get("x-etcd-cluster-id")? == cluster.to_string();
        Some(is_of_cluster && members.iter().any(|member| member.id == own))
    });
    join_all(asked).await.contains(&Some(true))
}

/// Records that the option has acted.
pub(crate) fn record(disk: &dyn Disk, settings: &Settings) -> Result<(), StartError> {
    write(disk, settings, &place(settings))
        .map_err(|error| failed(UnavailableData::io("write", &path(settings), error)))
}

fn write(disk: &dyn Disk, settings: &Settings, content: &[u8]) -> io::Result<()> {
    let path = path(settings);
    match read_file(disk, &path) {
        Ok(Some(recorded)) if recorded[..] == *content => Ok(()),
        _ => replace_file(disk, &path, content),
    }
}

fn forget(settings: &Settings) -> io::Result<()> {
    if !path(settings).exists() {
        return Ok(());
    }
    RealDisk.remove_file(&path(settings))?;
    RealDisk.sync_dir(&settings.member_dir)
}

fn path(settings: &Settings) -> PathBuf {
    settings.member_dir.join(NAME)
}

/// The content of the record.
fn place(settings: &Settings) -> Vec<u8> {
    let directory = &settings.member_dir;
    let directory = directory.canonicalize().unwrap_or(directory.clone());
    format!("{}\n", directory.display()).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn the_option_acts_once_except_on_a_copy() {
        use Forcing::{AlreadyDone, MayBeCopy, QuorumRuns, RemovesOthers};
        let first = Facts::default();
        let healthy = Facts { has_running_quorum: true, ..first };
        let again = Facts { has_record: true, ..first };
        let refused = Facts { is_moved: true, was_refused: true, ..again };
        for (facts, expected) in [
            (first, RemovesOthers),
            (healthy, QuorumRuns),
            (Facts { has_other_urls: true, ..healthy }, RemovesOthers),
            (Facts { has_running_original: true, ..healthy }, RemovesOthers),
            (refused, QuorumRuns),
            (Facts { has_other_urls: true, ..refused }, RemovesOthers),
            (again, AlreadyDone),
            (Facts { is_moved: true, ..again }, MayBeCopy),
            (Facts { has_other_urls: true, ..again }, MayBeCopy),
            (Facts { is_moved: true, has_other_urls: true, ..again }, RemovesOthers),
            (Facts { has_running_original: true, ..again }, RemovesOthers),
        ] {
            assert_eq!(decide(facts), expected, "{facts:?}");
        }
    }
}
