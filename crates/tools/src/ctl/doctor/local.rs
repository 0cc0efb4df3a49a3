//! The finding about this host's backup service. One that cannot log in cannot report its failure
//! to the cluster.

use std::time::Duration;

use etcd_doctor::{Finding, Severity};
use tokio::process::Command;

const UNIT: &str = "etcd-backup.service";
const TIMEOUT: Duration = Duration::from_secs(3);

/// `None` also on a host without systemd.
pub(super) async fn failed_backup() -> Option<Finding> {
    let mut command = Command::new("systemctl");
    command.args(["show", "--value", "--property", "ActiveState", UNIT]);
    let shown = tokio::time::timeout(TIMEOUT, command.kill_on_drop(true).output());
    let state = shown.await.ok()?.ok()?.stdout;
    (state.trim_ascii() == b"failed").then(|| Finding {
        severity: Severity::Warning,
        code: "backup-service-failed",
        subject: "this host".to_owned(),
        problem: format!("{UNIT} has failed"),
        fix: "see `journalctl -u etcd-backup`, remove the cause, and run `systemctl start etcd-backup`; if the service is no longer used, run `systemctl reset-failed etcd-backup`".to_owned(),
    })
}
