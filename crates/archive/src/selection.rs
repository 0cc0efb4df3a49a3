//! Selects the timeline that contains a recovery target. If that is ambiguous, the operator must
//! choose with `--timeline`.

use jiff::SignedDuration;

use super::catalog::Catalog;
use super::recovery_error::{Ambiguity, Choices, Nearest, NotCovered, RecoveryError};
use super::timeline::{Target, Timeline};
use etcd_base::types::RestoreId;

/// The operator's options for a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryOptions {
    pub target: Target,
    /// Restricts the timelines; see [`crate::TimelineId::is_selected_by`].
    pub selector: Option<String>,
    /// Whether the nearest earlier recovery point will do if the target is not covered.
    pub accepts_earlier: bool,
}

impl Catalog {
    /// The timelines that `--timeline` selects, or all.
    pub fn selected(&self, selector: Option<&str>) -> Result<Vec<&Timeline>, RecoveryError> {
        let all: Vec<_> = self.timelines.iter().collect();
        let Some(selector) = selector else {
            return Ok(all);
        };
        let mut selected = all.clone();
        selected.retain(|timeline| timeline.id.is_selected_by(selector));
        if selected.is_empty() {
            Err(NotCovered::UnknownTimeline {
                selector: selector.to_owned(),
                choices: Choices::of(&all),
            }
            .into())
        } else {
            Ok(selected)
        }
    }

    /// The timelines that have a target, the longest first. Unless the others are its prefixes, the
    /// target is ambiguous.
    pub(super) fn select(&self, wanted: &RecoveryOptions) -> Result<Vec<&Timeline>, RecoveryError> {
        let mut timelines = self.selected(wanted.selector.as_deref())?;
        timelines.retain(|timeline| timeline.ends().is_some());
        // An archive of 0.5.0 may hold the timeline of a drill.
        timelines
            .retain(|timeline| wanted.selector.is_some() || !timeline.id.cluster_id.is_drill());
        self.require_one_cluster(&timelines)?;
        let mut candidates = candidates(&timelines, wanted.target);
        drop_snapshot_only(&mut candidates, wanted.target);
        if candidates.is_empty() || wanted.accepts_earlier && !has_base(&candidates, wanted.target)
        {
            let earlier = last_before(&timelines, wanted.target);
            match earlier.filter(|_| wanted.accepts_earlier || wanted.target != Target::Latest) {
                // Its replay finds out exactly where it ends.
                Some(earlier) => candidates = vec![earlier],
                None => return Err(no_snapshot(&timelines, wanted.target).into()),
            }
        }
        if !has_base(&candidates, wanted.target) {
            return Err(no_snapshot(&timelines, wanted.target).into());
        }
        candidates.sort_by_key(|it| std::cmp::Reverse((it.last_index(), it.ends())));
        Ok(candidates)
    }

    /// Fails for the latest state of a cluster that has started empty. Whoever
    /// restores then most likely wants the state before the loss.
    pub(super) fn require_no_loss(
        &self,
        wanted: &RecoveryOptions,
        newest: Option<&Timeline>,
    ) -> Result<(), Ambiguity> {
        let selected = self
            .selected(wanted.selector.as_deref())
            .unwrap_or_default();
        let is_open = wanted.target == Target::Latest && selected.len() > 1;
        let Some(newest) = newest.filter(|_| is_open) else {
            return Ok(());
        };
        let mut family = self.family(newest.id);
        family.retain(|it| !it.snapshots.is_empty());
        let reached = |timeline: &Timeline| {
            // The log of format 1 names no revision, and would be overestimated.
            let of_log = timeline.tip().and_then(|tip| Some(tip.proof?.revision));
            timeline
                .snapshots
                .iter()
                .map(|it| it.revision)
                .chain(of_log)
                .max()
        };
        let has_lost = |later: &&Timeline| {
            let began_at = later.snapshots.first().map(|it| it.revision);
            let mut earlier = family.iter().filter(|it| it.id < later.id);
            // Whoever starts anew on purpose also sets up the archiver anew, and leaves no link.
            // There is none either if the member has returned to its ID from before a restore.
            let is_unintended =
                |it: &Timeline| !later.links.is_empty() || it.id.cluster_id != later.id.cluster_id;
            later.parent().is_none()
                && earlier.any(|it| {
                    it.followed_until() <= later.begins()
                        && reached(it) > began_at
                        && is_unintended(it)
                })
        };
        let up_to_newest = family
            .iter()
            .copied()
            .rev()
            .skip_while(|it| it.id != newest.id);
        if !up_to_newest
            .take_while(|it| !it.is_restored())
            .any(|it| has_lost(&it))
        {
            return Ok(());
        }
        let describe =
            |it: &&Timeline| (it.id, it.ends().unwrap_or_default(), it.highest_revision());
        Err(Ambiguity::Restarted(family.iter().map(describe).collect()))
    }

    fn require_one_cluster(&self, timelines: &[&Timeline]) -> Result<(), Ambiguity> {
        // An archiver that was stopped before its first snapshot has left nothing to choose.
        let mut timelines = timelines.to_vec();
        timelines.retain(|timeline| timeline.begins().is_some());
        let Some(newest) = timelines.last() else {
            return Ok(());
        };
        let family = self.family(newest.id);
        let is_related = |it: &&Timeline| family.iter().any(|member| member.id == it.id);
        if timelines
            .iter()
            .all(|timeline| is_related(timeline) || is_superseded(timeline, &timelines))
        {
            return Ok(());
        }
        let mut clusters = Vec::new();
        for timeline in timelines.iter().rev() {
            let id = timeline.id.cluster_id;
            if clusters.iter().all(|(listed, _)| *listed != id) {
                clusters.push((id, timeline.ends().unwrap_or_default()));
            }
        }
        Err(Ambiguity::Clusters(clusters))
    }
}

/// Whether a later cluster has taken a timeline's place although no link says so, as after the
/// restore of a snapshot file.
///
/// That cluster began with a restore, at a higher revision, unless the timeline never had a key.
/// After upstream's restore, only the archiver that followed both can tell, with a link. Clusters
/// that have written at the same time are different ones.
fn is_superseded(old: &Timeline, timelines: &[&Timeline]) -> bool {
    let others = timelines
        .iter()
        .filter(|other| other.id.cluster_id != old.id.cluster_id);
    let overlaps = |other: &&Timeline| {
        old.followed_until() > other.begins() && other.followed_until() > old.begins()
    };
    let is_first = |new: &Timeline| {
        let mut own = timelines
            .iter()
            .filter(|other| other.id.cluster_id == new.id.cluster_id);
        own.next().is_some_and(|first| first.id == new.id)
    };
    let succeeds = |new: &&Timeline| {
        let first_revision = new.snapshots.first().map(|snapshot| snapshot.revision);
        let is_raised =
            new.id.restore_id.is_of_snapshot() && first_revision > Some(old.highest_revision());
        let mut replaced = new.links.iter().map(|link| link.to.cluster_id);
        let is_upstream_restore =
            new.id.restore_id == RestoreId::ANY && replaced.any(|it| it == old.id.cluster_id);
        new.id.generation > old.id.generation
            && is_first(new)
            && (is_raised || is_upstream_restore || old.highest_revision() <= 1)
    };
    !others.clone().any(overlaps) && others.clone().any(succeeds)
}

/// The timelines whose history includes the target, whether or not their files do.
fn candidates<'a>(timelines: &[&'a Timeline], target: Target) -> Vec<&'a Timeline> {
    let those = |is_one: &dyn Fn(&Timeline) -> bool| -> Vec<&'a Timeline> {
        timelines.iter().copied().filter(|it| is_one(it)).collect()
    };
    match target {
        Target::Latest => {
            let Some(newest) = timelines.last() else {
                return Vec::new();
            };
            // An archiver of format 1 does not number its timelines.
            let later = timelines
                .iter()
                .filter(|it| it.id.generation == 0 && it.begins() > newest.ends());
            let newest = later.max_by_key(|it| it.ends()).unwrap_or(newest);
            let begins = newest.begins().or(newest.ends());
            those(&|it| it.id == newest.id || it.followed_until() > begins)
        }
        Target::Time(time) => {
            let covering = |time_min| {
                let has_begun = |it: &Timeline| it.begins().is_some_and(|begins| begins <= time);
                those(&|it| has_begun(it) && it.ends() >= Some(time_min))
            };
            let certain = covering(time);
            if certain.is_empty() {
                // Names have whole seconds.
                covering(
                    time.checked_sub(SignedDuration::from_millis(999))
                        .unwrap_or(time),
                )
            } else {
                certain
            }
        }
        Target::Revision(revision) => {
            let all = those(&|it| has_base(&[it], target) && revision <= it.highest_revision());
            let is_inherited = |timeline: &Timeline| {
                timeline.parent().is_some_and(|(parent, _, shared)| {
                    revision <= shared && all.iter().any(|it| it.id == parent)
                })
            };
            all.iter().copied().filter(|it| !is_inherited(it)).collect()
        }
        Target::Index(index) => those(&|it| has_base(&[it], target) && index <= it.last_index()),
    }
}

/// Nothing proves that a timeline with only snapshots is the same history as another. So that a
/// host with an unusable WAL does not make every target ambiguous, only the closest of them
/// remains, unless they contradict each other.
fn drop_snapshot_only(candidates: &mut Vec<&Timeline>, target: Target) {
    let closest = candidates.iter().copied().max_by_key(|it| {
        let has_log = !it.is_snapshot_only();
        let mut snapshots = it.snapshots.iter();
        let base = snapshots.rfind(|snapshot| target.is_after(snapshot));
        match target {
            Target::Latest => (base.is_some(), it.followed_until(), has_log),
            Target::Time(time) => (
                has_log && it.has_time(time),
                base.map(|it| it.time),
                has_log,
            ),
            _ => (has_log && base.is_some(), base.map(|it| it.time), has_log),
        }
    });
    let Some(closest) = closest else { return };
    candidates.retain(|it| {
        let have_logs = !it.is_snapshot_only() && !closest.is_snapshot_only();
        it.id == closest.id || have_logs || it.contradicts(closest) || closest.contradicts(it)
    });
}

fn has_base(timelines: &[&Timeline], target: Target) -> bool {
    let mut snapshots = timelines.iter().flat_map(|it| &it.snapshots);
    snapshots.any(|snapshot| target.is_after(snapshot))
}

/// The timeline that comes closest to a target that none has.
fn last_before<'a>(timelines: &[&'a Timeline], target: Target) -> Option<&'a Timeline> {
    let earlier = timelines.iter().filter(|it| has_base(&[it], target));
    let last = earlier.max_by_key(|it| match target {
        Target::Latest => 0,
        Target::Time(_) => it.ends().unwrap_or_default().as_second(),
        Target::Revision(_) => it.highest_revision(),
        Target::Index(_) => it.last_index() as i64,
    });
    last.copied()
}

pub(super) fn no_snapshot(timelines: &[&Timeline], target: Target) -> NotCovered {
    let nearest = Nearest::of(timelines, target);
    match (target, timelines.last()) {
        (Target::Latest, Some(newest)) if has_base(timelines, target) => {
            NotCovered::NoSnapshotInNewest {
                timeline: newest.id,
                nearest,
            }
        }
        (_, None) => NotCovered::NoArchive,
        _ => NotCovered::NoSnapshot { nearest },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::{at, catalog};
    use crate::tests::memory::Memory;

    async fn select(catalog: &Catalog, target: Target, selector: Option<&str>) -> String {
        let wanted = RecoveryOptions {
            target,
            selector: selector.map(str::to_owned),
            accepts_earlier: false,
        };
        let archive = crate::Archive {
            storage: std::sync::Arc::new(Memory::default()),
            keyring: Default::default(),
            catalog: catalog.clone(),
            warn: |_| {},
        };
        match archive
            .timelines_of(&wanted, tempfile::tempdir().unwrap().path())
            .await
        {
            Ok(timelines) => timelines[0].id.to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[tokio::test]
    async fn a_time_is_in_the_timeline_that_was_written_then_and_a_revision_may_be_in_two() {
        let restored = catalog(&["a-0 00 s5", "a-0 10 6-50", "a-1 11 s7", "a-1 20 8-30"]);
        for (target, expected) in [
            (Target::Latest, "a-1"),
            (Target::Time(at(5)), "a-0"),
            (Target::Time(at(15)), "a-1"),
            (Target::Revision(6), "a-0"),
            (Target::Revision(40), "a-0"),
            (
                Target::Revision(20),
                "several timelines have revision 20: choose with --timeline=a-0-t0 (",
            ),
            (
                Target::Time(jiff::Timestamp::MIN),
                "there is no snapshot before",
            ),
            (
                Target::Time(at(-1)),
                "there is no snapshot before the recovery target; it has 20",
            ),
        ] {
            let selected = select(&restored, target, None).await;
            assert!(selected.starts_with(expected), "{target:?}: {selected}");
        }
    }

    #[tokio::test]
    async fn timelines_whose_logs_have_expired_are_offered_as_choices() {
        let pruned = catalog(&["a-0 00 s5", "a-0 10 s50", "a-1 11 s7", "a-1 20 s30"]);
        let asked = select(&pruned, Target::Revision(30), None).await;
        assert!(asked.contains("choose with --timeline=a-0-t0 ("), "{asked}");
        assert!(asked.contains(" or --timeline=a-1-t0 ("), "{asked}");
        let chosen = select(&pruned, Target::Revision(30), Some("a-1-t0")).await;
        assert_eq!(chosen, "a-1");
    }

    #[tokio::test]
    async fn a_timeline_of_format_1_may_be_the_newest() {
        let downgraded = catalog(&[
            "a-0-t1.00000001 00 s5",
            "a-0-t1.00000001 10 6-50",
            "a-1 11 s7",
            "a-1 20 8-30",
        ]);
        assert_eq!(select(&downgraded, Target::Latest, None).await, "a-1");
    }

    #[tokio::test]
    async fn only_a_restored_successor_needs_no_link() {
        const LINK: &str = "b-ffffffffffffffff-t2.00000001 11 replaces-a-0-t1.00000001.txt";
        let old = ["a-0-t1.00000001 00 s5", "a-0-t1.00000001 10 6-50"];
        for (later, is_one_cluster) in [
            (&["b-7-t2.00000001 11 s70"][..], true),
            (&["b-7-t2.00000001 11 8-9"], true),
            (&["b-0-t2.00000001 11 s2", "c-7-t3.00000001 12 s70"], true),
            (
                &["b-ffffffffffffffff-t2.00000001 11 rev40-entry5.db", LINK],
                true,
            ),
            (
                &["b-ffffffffffffffff-t2.00000001 11 rev40-entry5.db"],
                false,
            ),
            // Not restored, not raised, concurrent, and followed by a stranger.
            (&["b-0-t2.00000001 11 s70"], false),
            (&["b-7-t2.00000001 11 s50"], false),
            (
                &["b-7-t2.00000001 09 s70", "b-7-t2.00000001 12 71-72"],
                false,
            ),
            (&["b-7-t2.00000001 11 s70", "c-0-t3.00000001 12 s1"], false),
        ] {
            let catalog = catalog(&[&old[..], later].concat());
            let selected = select(&catalog, Target::Time(at(5)), None).await;
            assert_eq!(
                selected == "a-0-t1.00000001",
                is_one_cluster,
                "{later:?}: {selected}"
            );
        }
    }

    #[tokio::test]
    async fn a_timeline_without_entries_serves_only_where_the_log_has_a_gap() {
        let bare = "entries21-20-rev20-anchor0-0bbae7b59475fe7e-0bbae7b59475fe7e-100b.log.gz";
        let (first, second) = (
            format!("a-0-t2.00000002 15 {bare}"),
            format!("a-0-t2.00000002 45 {}", bare.replace("21-20", "31-30")),
        );
        let (digest, to) = ("0bbae7b59475fe7e", at(50).as_second());
        let caught_up = format!(
            "a-0-t1.00000001 25 entries35-40-rev40-anchor1-{digest}-{digest}-100b-uncertain{}.{to}.log.gz",
            at(40).as_second()
        );
        let catalog = catalog(&[
            "a-0-t1.00000001 00 s5",
            "a-0-t1.00000001 20 6-22",
            "a-0-t1.00000001 50 s40",
            "a-0-t2.00000002 15 s20",
            "a-0-t2.00000002 30 s30",
            &caught_up,
            &first,
            &second,
        ]);
        assert!(!catalog.timelines[1].contradicts(&catalog.timelines[0]));
        for (minute, expected) in [(15, "a-0-t1.00000001"), (30, "a-0-t2.00000002")] {
            assert_eq!(
                select(&catalog, Target::Time(at(minute)), None).await,
                expected
            );
        }
    }

    #[tokio::test]
    async fn the_operator_chooses_among_clusters() {
        let others = catalog(&["a-0 00 s5", "a-0 10 6-50", "b-0 11 s7", "b-0 20 8-30"]);
        let asked = select(&others, Target::Latest, None).await;
        assert!(
            asked.contains("several clusters: choose with --timeline=b ("),
            "{asked}"
        );
        assert_eq!(select(&others, Target::Latest, Some("a")).await, "a-0");
        let unknown = select(&others, Target::Latest, Some("c")).await;
        assert!(unknown.contains("has no timeline \"c\""), "{unknown}");

        let same_id = catalog(&["a-0 00 s5", "a-0 30 6-50", "a-1 11 s7", "a-1 20 8-30"]);
        let asked = select(&same_id, Target::Time(at(15)), None).await;
        assert!(asked.starts_with("several timelines cover"), "{asked}");
        let asked = select(&same_id, Target::Latest, None).await;
        assert!(asked.contains("at the same time"), "{asked}");
    }
}
