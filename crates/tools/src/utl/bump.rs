//! Prevents the revision from going backwards unnoticed in a restore. Clients that have seen a
//! later revision, such as kube-apiserver, would keep stale caches and miss changes until the
//! cluster reaches that revision again.

use std::path::Path;
use std::sync::Arc;

use etcd_archive::{Catalog, TimelineId, last_revision};
use etcd_base::disk::RealDisk;
use etcd_base::go::{parse_uint, quote};
use etcd_base::types::{BoxError, RestoreId, Revision};
use etcd_cli::exit::Failure;
use etcd_cli::{Flag, Invocation};
use etcd_platform::logging::{Line, log};
use etcd_storage::bbolt::File;
use etcd_storage::store::{self, Rescue, Store};

/// `auto` goes to a multiple of this, at least this far past what is known: clients may have seen
/// changes that were never archived. Members therefore get the same revision even if the archive
/// grows between their restores.
pub const MARGIN: i64 = 1_000_000_000;

pub(super) const FLAG: Flag = Flag::text(
    "bump-revision",
    "amount to add to the revision (requires --mark-compacted), or auto to exceed every revision in the backups (default: auto for an archive, otherwise 0)",
)
.offering(&["auto"]);

pub(super) const MARK_COMPACTED: Flag = Flag::bool(
    "mark-compacted",
    "mark all revisions up to the bumped revision as compacted; requires --bump-revision",
);

/// By how much a restore raises the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bump {
    None,
    /// Like `None`, but fails if the backups have a later revision.
    NoneIfLatest,
    By(u64),
    Auto,
    /// Like `Auto`, unless the member may be a further one of a cluster that already runs.
    Default,
    /// Like `Auto`, and also above a revision that the backups may not show.
    Above(i64),
}

/// The revisions in the backups that a restore comes from.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownRevisions {
    /// The highest revision of the cluster being restored.
    highest: i64,
    /// The highest revision of any cluster at the backup location.
    highest_of_any: i64,
    /// Restores that the cluster has been through; `None`: unknown.
    restores: Option<Vec<RestoreId>>,
}

/// The revision of the new cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct BumpedRevision {
    /// `None`: it stays.
    pub(super) revision: Option<Revision>,
    /// The number for `--bump-revision` that gives the same result.
    pub(super) amount: u64,
    /// If it is too low: the highest known revision, and the restores that may be repeated
    /// nevertheless. An exact repetition only warns, because that cluster's other members need the
    /// same number.
    too_low: Option<(i64, Vec<RestoreId>)>,
}

impl KnownRevisions {
    /// `exact`: the last revision of the timeline, if a replay has found it. Names may give an
    /// upper bound only.
    pub(super) fn of_archive(catalog: &Catalog, id: TimelineId, exact: Option<i64>) -> Self {
        let highest = |timeline: &etcd_archive::Timeline| {
            let exact = exact.filter(|_| timeline.id == id);
            exact.unwrap_or_else(|| timeline.highest_revision())
        };
        let family = catalog.family(id);
        Self {
            highest: family.iter().copied().map(highest).max().unwrap_or(0),
            highest_of_any: catalog.timelines.iter().map(highest).max().unwrap_or(0),
            restores: Some(family.iter().map(|it| it.id.restore_id).collect()),
        }
    }

    /// The revisions known from a member's own data.
    pub(super) fn up_to(highest: i64) -> Self {
        Self {
            highest,
            highest_of_any: highest,
            restores: None,
        }
    }

    /// The revisions in the names of the hourly snapshots next to a snapshot file.
    pub(super) fn beside(snapshot: &Path) -> Self {
        let time_and_revision = |path: &Path| {
            let name = path.file_name()?.to_str()?.strip_prefix("etcd-")?;
            let name = name.strip_suffix(".age").unwrap_or(name);
            let (time, rest) = name.strip_suffix(".db")?.split_once("Z-rev")?;
            Some((
                time.to_owned(),
                rest.split('-').next()?.parse::<i64>().ok()?,
            ))
        };
        let path = std::path::absolute(snapshot).unwrap_or_default();
        let own = time_and_revision(&path);
        let directory = path.parent().filter(|_| own.is_some());
        let files = directory.and_then(|directory| directory.read_dir().ok());
        let files = files.into_iter().flatten().flatten();
        let all = Vec::from_iter(files.filter_map(|file| time_and_revision(&file.path())));
        // An earlier file with a higher revision is from a cluster that has been replaced since.
        let later = all.iter().filter(|it| Some(*it) >= own.as_ref());
        Self {
            highest: later.map(|it| it.1).max().unwrap_or(0),
            highest_of_any: all.iter().map(|it| it.1).max().unwrap_or(0),
            restores: None,
        }
    }
}

impl Bump {
    /// `None`: no flag says.
    pub(super) fn of(invocation: &Invocation) -> Result<Option<Self>, Failure> {
        let flags = &invocation.flags;
        let bump = match flags.text(FLAG.name).as_str() {
            _ if !flags.is_given(FLAG.name) && !flags.is_given("mark-compacted") => {
                return Ok(None);
            }
            _ if !flags.is_given(FLAG.name) => Self::None,
            "auto" if flags.bool("mark-compacted") || !flags.is_given("mark-compacted") => {
                return Ok(Some(Self::Auto));
            }
            "auto" => Self::Auto,
            text => match parse_uint(text, 0) {
                Ok(0) => Self::None,
                Ok(amount) => Self::By(amount),
                Err(why) => {
                    let text = quote(text);
                    let message =
                        format!("invalid argument {text} for \"--bump-revision\" flag: {why}");
                    return Err(invocation.misused(&message));
                }
            },
        };
        if (bump != Self::None) == flags.bool("mark-compacted") {
            Ok(Some(bump))
        } else {
            Err(Failure::args(
                "--mark-compacted required if --revision-bump > 0",
            ))
        }
    }

    /// Decides the revision of a cluster that is restored from `latest`.
    pub(super) fn raise(
        self,
        latest: i64,
        known: KnownRevisions,
    ) -> Result<BumpedRevision, BoxError> {
        let amount = match self {
            Self::NoneIfLatest if latest.max(1) < known.highest => {
                return Err(format!(
                    "the snapshot has revision {latest}, but the backups beside it reach revision {}, so clients such as \
                     kube-apiserver would keep stale caches and miss changes: add --bump-revision=auto. To keep the revision, \
                     as for a further member of a cluster that has kept it, add --bump-revision=0",
                    known.highest
                )
                .into());
            }
            Self::None | Self::NoneIfLatest => {
                if latest.max(1) < known.highest {
                    warn_of_regression(latest, known.highest);
                }
                return Ok(BumpedRevision::default());
            }
            Self::By(amount) => amount,
            Self::Above(seen) => {
                let highest_of_any = known.highest_of_any.max(seen);
                return Self::Auto.raise(
                    latest,
                    KnownRevisions {
                        highest_of_any,
                        ..known
                    },
                );
            }
            Self::Auto | Self::Default => {
                if known.highest_of_any == 0 {
                    log(Line::warn(
                        "no revisions after this snapshot are known: if the cluster has been restored since it was taken, \
                         set --bump-revision to a number that exceeds them",
                    ));
                }
                automatic_revision(known.highest_of_any.max(latest)) - latest.unsigned_abs()
            }
        };
        let Some(main) = latest.checked_add_unsigned(amount) else {
            return Err(format!(
                "revision {latest} cannot be raised by {amount}: the result is too large"
            )
            .into());
        };
        log(Line::info("bumping latest revision")
            .with("latest-revision", latest)
            .with("bump-amount", amount)
            .with("new-latest-revision", main));
        log(Line::info("marking revision compacted").with("revision", main));
        let is_too_low = main <= known.highest;
        // Those snapshots may be of the cluster that this member is about to join.
        if is_too_low && known.restores.is_none() {
            warn_of_regression(main, known.highest);
        }
        Ok(BumpedRevision {
            revision: Some(Revision::new(main, 0)),
            amount,
            too_low: known
                .restores
                .filter(|_| is_too_low)
                .map(|ids| (known.highest, ids)),
        })
    }
}

/// What `auto` chooses.
fn automatic_revision(highest: i64) -> u64 {
    (highest / MARGIN + 2)
        .unsigned_abs()
        .saturating_mul(MARGIN as u64)
}

impl BumpedRevision {
    /// Rejects a revision that the member in a directory has reached. Choosing a higher one instead
    /// would make members disagree, because the other hosts may have lost their data.
    pub(super) fn require_above(&self, member_dir: &Path) -> Result<(), BoxError> {
        let reached = if Store::exists(&RealDisk, member_dir) {
            // A rescue reads a database that is corrupt. Of one that is in use, `peek` reads the
            // compacted revision, which every bump sets.
            let loaded = Rescue::open(Arc::new(RealDisk), &store::locate(&RealDisk, member_dir))
                .map(|it| it.loaded)
                .or_else(|_| store::peek(&RealDisk, member_dir));
            let warn = |error: &_| {
                log(Line::warn(format!(
                    "the revision in {} is unknown ({error}): if that member was restored before, set --bump-revision to a \
                     number that exceeds its revisions",
                    member_dir.display()
                )))
            };
            loaded
                .inspect_err(warn)
                .ok()
                .map(|it| it.current_revision())
        } else {
            upstream_revision(member_dir)
        };
        match self.revision.zip(reached) {
            Some((revision, reached)) if revision.main <= reached => {
                let more = automatic_revision(reached) - revision.main.unsigned_abs();
                Err(format!(
                    "--bump-revision=auto leads to revision {}, but {} has reached revision {reached}, so its clients would \
                     miss changes: restore every member with --bump-revision={} --mark-compacted",
                    revision.main,
                    member_dir.display(),
                    self.amount.saturating_add(more)
                )
                .into())
            }
            _ => Ok(()),
        }
    }

    /// Rejects a revision that is too low, unless this may be a further member of a cluster that
    /// was restored in the same way.
    pub(super) fn check(&self, restore_id: Option<RestoreId>) -> Result<(), BoxError> {
        let (Some(revision), Some((highest, restores))) = (self.revision, &self.too_low) else {
            return Ok(());
        };
        if restore_id.is_none_or(|it| !restores.contains(&it)) {
            return Err(format!(
                "--bump-revision={} leads to revision {}, but clients may have seen revision {highest}: use --bump-revision=auto",
                self.amount, revision.main
            )
            .into());
        }
        log(Line::warn(
            "this repeats an earlier restore, whose cluster has since reached a later revision. This is correct for another \
             member of that cluster; to replace the cluster, restore again with --bump-revision=auto",
        )
        .with("revision", revision.main)
        .with("highest-revision", *highest));
        Ok(())
    }
}

/// The revision in the database of a member's directory, if that is readable.
pub fn database_revision(member_dir: &Path) -> Option<i64> {
    let (_, loaded) = Store::open_copy(&RealDisk, &store::locate(&RealDisk, member_dir)).ok()?;
    Some(loaded.current_revision())
}

/// Like [`database_revision`], for a database in upstream's format.
pub(super) fn upstream_revision(member_dir: &Path) -> Option<i64> {
    let file = File::open(&RealDisk, &store::database_path(member_dir)).ok()?;
    last_revision(&file).ok().flatten()
}

fn warn_of_regression(revision: i64, highest: i64) {
    log(Line::warn(
        "the revision goes backwards, so clients such as kube-apiserver keep stale caches and miss changes: unless they are all \
         restarted, restore again with --bump-revision=auto",
    )
    .with("revision", revision)
    .with("highest-revision", highest));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(highest: i64, highest_of_any: i64) -> KnownRevisions {
        KnownRevisions {
            highest,
            highest_of_any,
            restores: Some(vec![RestoreId(7)]),
        }
    }

    #[test]
    fn auto_exceeds_all_known_revisions_and_its_amount_reproduces_it() {
        for (highest, expected) in [
            (5, 2 * MARGIN),
            (MARGIN - 1, 2 * MARGIN),
            (2 * MARGIN + 3, 4 * MARGIN),
        ] {
            let auto = Bump::Auto.raise(5, known(5, highest)).unwrap();
            assert_eq!(auto.revision.unwrap().main, expected);
            let again = Bump::By(auto.amount).raise(5, known(5, highest)).unwrap();
            assert_eq!(again.revision, auto.revision);
        }
        assert!(Bump::Auto.raise(5, known(5, i64::MAX)).is_err());
    }

    #[test]
    fn too_small_a_bump_is_accepted_only_for_a_further_member() {
        let admit = |amount, id| {
            Bump::By(amount)
                .raise(5, known(20, 900))
                .unwrap()
                .check(Some(RestoreId(id)))
        };
        let rejected = admit(15, 8).unwrap_err().to_string();
        assert!(rejected.contains("may have seen revision 20"), "{rejected}");
        assert!(admit(16, 8).is_ok() && admit(15, 7).is_ok());
    }

    #[test]
    fn revisions_of_adjacent_hourly_snapshots_count() {
        let directory = tempfile::tempdir().unwrap();
        let names = [
            "etcd-20261223T100000Z-rev5.db",
            "etcd-20261223T110000Z-rev90-kept.db",
            "other.db",
        ];
        let paths = names.map(|name| directory.path().join(name));
        paths
            .iter()
            .for_each(|path| std::fs::write(path, "").unwrap());
        assert_eq!(
            paths.map(|path| KnownRevisions::beside(&path).highest),
            [90, 90, 0]
        );
    }
}
