//! Selects the timelines that a restore has left behind, once they are older than all that the
//! retention keeps of their successor (ADR 59).
//!
//! Only links prove a succession. They are deleted last, because they lead to older timelines.

use jiff::SignedDuration;

use super::catalog::Catalog;
use super::name::{LinkName, Name, TimelineId};
use super::timeline::Timeline;

/// A cluster that outlives a restore for longer is the original of a copy.
const OVERLAP_MAX: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The files of the predecessors of `own` that have expired. `has_expired`: whether the retention
/// keeps nothing of the time at which a timeline has ended.
pub(super) fn expired_files(
    catalog: &Catalog,
    own: TimelineId,
    has_expired: impl Fn(&Timeline) -> bool,
) -> Vec<Name> {
    let mut files = Vec::new();
    for timeline in succeeded(catalog, own) {
        // Only the operator knows which files of two mixed histories matter.
        if timeline.conflict.is_some() || timeline.is_mixed() {
            continue;
        }
        if timeline.ends().is_none() {
            let leads_on = |link: &LinkName| catalog.timeline(link.to).is_some();
            if !timeline.links.iter().any(leads_on) {
                files.extend(timeline.links.iter().copied().map(Name::Link));
            }
        } else if has_expired(timeline) {
            let snapshots = timeline.snapshots.iter().copied().map(Name::Snapshot);
            let logs = timeline.logs.iter().copied().map(Name::Log);
            let all = snapshots
                .chain(logs)
                .chain(timeline.unusable.iter().copied());
            files.extend(all.filter(|it| !matches!(it, Name::Snapshot(it) if it.is_kept)));
        }
    }
    files
}

/// The timelines before `own` whose successor is proved.
fn succeeded(catalog: &Catalog, own: TimelineId) -> Vec<&Timeline> {
    let mut visited = Vec::from_iter(catalog.timeline(own));
    let (mut next, mut succeeded) = (0, Vec::<&Timeline>::new());
    while let Some(&later) = visited.get(next) {
        next += 1;
        // A cluster may still run while its successor starts on other hosts.
        let forks = later.links.iter().filter(|it| it.fork.is_some());
        let forks = forks.filter_map(|link| Some((link, catalog.timeline(link.to)?)));
        let forks = forks.filter(|(link, earlier)| {
            earlier
                .followed_until()
                .is_none_or(|it| it.duration_since(link.time) <= OVERLAP_MAX)
        });
        for (link, earlier) in forks.chain(later.ended_predecessors(catalog)) {
            let is_in = |list: &[&Timeline]| list.iter().any(|it| it.id == earlier.id);
            // A member that has lost its data gets the same ID again, and the earlier timeline may
            // then be the only copy of that data.
            let is_proved = link.fork.is_some() || later.is_restored();
            if is_proved && earlier.id != own && !is_in(&succeeded) {
                succeeded.push(earlier);
            }
            if !is_in(&visited) {
                visited.push(earlier);
            }
        }
    }
    succeeded
}
