//! What can be restored of one cluster, across its timelines, for a status.

use jiff::Timestamp;

use super::catalog::Catalog;
use super::name::TimelineId;
use super::policy::policy_of;
use super::retention::{Retention, logged_hours};

/// A period within the window whose times cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowGap {
    pub from: Timestamp,
    pub to: Timestamp,
    /// Whether its changes are archived, and can be restored by revision.
    pub has_revisions: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overview {
    pub from: Timestamp,
    /// The latest recovery point.
    pub to: Timestamp,
    pub gaps: Vec<WindowGap>,
    pub retention: Retention,
}

impl Catalog {
    /// Covers the timelines of its cluster, and their predecessors. `None`: nothing of the
    /// timeline itself can be restored.
    pub fn overview(&self, newest: TimelineId) -> Option<Overview> {
        let to = self.timeline(newest)?.offered().last()?.logged_until;
        let retention = policy_of(&self.retention).unwrap_or(Retention::DEFAULT);
        let mut history = Vec::from_iter(
            self.timelines
                .iter()
                .filter(|it| it.id.cluster_id == newest.cluster_id),
        );
        let mut next = 0;
        while let Some(&later) = history.get(next) {
            next += 1;
            for earlier in later.links.iter().filter_map(|it| self.timeline(it.to)) {
                if history.iter().all(|it| it.id != earlier.id) {
                    history.push(earlier);
                }
            }
        }
        // As for retention, hours without a file do not count.
        let hours = logged_hours(history.iter().copied(), Some(to))
            .into_iter()
            .rev();
        let oldest = hours
            .take(retention.every_change_hours().saturating_add(1))
            .min();
        let begins = oldest.and_then(|it| Timestamp::from_second(it * 3600).ok());
        let mut windows = Vec::from_iter(history.iter().flat_map(|it| it.offered()));
        windows.retain(|it| Some(it.logged_until) >= begins && it.first_time <= to);
        let logged = Vec::from_iter(windows.iter().map(|it| (it.first_time, it.logged_until)));
        let mut timed = Vec::new();
        for window in &windows {
            let mut from = window.first_time;
            for &(begins, ends) in &window.uncertain {
                timed.push((from, begins));
                from = ends;
            }
            timed.push((from, window.last_time));
        }
        timed.push((to, to));
        timed.sort();
        let from = timed[0].0;
        let (mut reach, mut gaps) = (from, Vec::new());
        for (begins, ends) in timed {
            if reach < begins && begins <= to {
                gaps.push(WindowGap {
                    from: reach,
                    to: begins,
                    has_revisions: logged.iter().any(|it| it.0 <= reach && begins <= it.1),
                });
            }
            reach = reach.max(ends);
        }
        Some(Overview {
            from,
            to,
            gaps,
            retention,
        })
    }
}
