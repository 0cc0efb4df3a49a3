//! The disk findings in the status line.

use etcd_member::node::{NodeHandle, RepairKind};
use etcd_platform::systemd::{Finding, Urgency};

/// The most urgent come first.
pub(super) fn findings(node: &NodeHandle) -> impl Iterator<Item = Finding> {
    let (state, space, values) = (
        node.repair_state(),
        node.disk_space(),
        node.corrupt_values(),
    );
    let repaired = RepairKind::ALL
        .into_iter()
        .rfind(|kind| state.is_recent(*kind));
    let corrupt = |what: &str| {
        (
            Urgency::Misdirected,
            format!("{what} DAMAGED on disk: see etcdctl scrub"),
        )
    };
    let filling = |text: &str| {
        (
            Urgency::Filling,
            format!("{text}: free space, or enlarge the file system"),
        )
    };
    let findings = [
        state
            .database_corruption
            .is_some()
            .then(|| corrupt("the database is")),
        state
            .log_corruption
            .is_some()
            .then(|| corrupt("the WAL is")),
        (values > 0).then(|| {
            corrupt(if values == 1 {
                "a value is"
            } else {
                "values are"
            })
        }),
        space.is_full.then(|| filling("DISK FULL")),
        space.is_low.then(|| filling("the disk is filling up")),
        repaired.map(|kind| {
            let text = format!(
                "disk damage ({}) was repaired in the last 24 hours: check the disk",
                kind.name()
            );
            (Urgency::Ineffective, text)
        }),
    ];
    let findings = findings.into_iter().flatten();
    findings.map(|(urgency, text)| Finding { urgency, text })
}
