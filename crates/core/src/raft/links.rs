//! Which members can dial which. Raft works over connections in one direction, but followers
//! forward lease keep-alives to the leader's peer URL.

use std::collections::BTreeMap;

/// A member's connections, as its transport sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connectivity {
    /// The members to which it cannot open connections.
    pub undialable: Vec<u64>,
    /// Whether a member that it is connected to opens no connection in return.
    pub is_blocked: bool,
}

#[derive(Default)]
pub(super) struct Links {
    pub(super) own: Connectivity,
    /// The `undialable` lists of other members that have one, with their age in ticks.
    reports: BTreeMap<u64, (Vec<u64>, usize)>,
}

impl Links {
    pub(super) fn report(&mut self, from: u64, undialable: Vec<u64>) {
        if undialable.is_empty() {
            self.reports.remove(&from);
        } else {
            self.reports.insert(from, (undialable, 0));
        }
    }

    pub(super) fn tick(&mut self, age_ticks_max: usize) {
        self.reports.retain(|_, (_, ticks)| {
            *ticks += 1;
            *ticks <= age_ticks_max
        });
    }

    /// The other members that cannot dial `id`.
    pub(super) fn failing_to_dial(&self, id: u64) -> impl Iterator<Item = u64> {
        let reports = self.reports.iter();
        reports
            .filter(move |(_, (undialable, _))| undialable.contains(&id))
            .map(|(from, _)| *from)
    }

    /// Whether no member is known to be unable to dial `id`.
    pub(super) fn is_dialable(&self, id: u64) -> bool {
        !self.own.undialable.contains(&id) && self.failing_to_dial(id).next().is_none()
    }
}
