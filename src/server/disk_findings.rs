//! The disk findings in the status line.

use etcd_member::node::{NodeHandle, RepairKind};
use etcd_platform::diagnostic::{Code, Diagnostic};

/// The most urgent come first.
pub(super) fn findings(node: &NodeHandle) -> impl Iterator<Item = Diagnostic> {
    let state = node.repairs.state();
    let space = node.disk_space();
    let values = node.repairs.corrupt_values();
    let repaired = RepairKind::ALL
        .into_iter()
        .rfind(|kind| state.is_recent(*kind));
    let corrupt = |what: &str| {
        let text = format!("{what} DAMAGED on disk: see etcdctl scrub");
        Diagnostic::warning(Code::DiskDamaged, text)
    };
    let filling = |code, text: &str| {
        let text = format!("{text}: free space, or enlarge the file system");
        Diagnostic::warning(code, text)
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
        (values == 1).then(|| corrupt("a value is")),
        (values > 1).then(|| corrupt("values are")),
        space.is_full.then(|| filling(Code::DiskFull, "DISK FULL")),
        space
            .is_low
            .then(|| filling(Code::DiskFilling, "the disk is filling up")),
        repaired.map(|kind| {
            let text = format!(
                "disk damage ({}) was repaired in the last 24 hours: check the disk",
                kind.name()
            );
            Diagnostic::warning(Code::DiskRepaired, text)
        }),
    ];
    findings.into_iter().flatten()
}
