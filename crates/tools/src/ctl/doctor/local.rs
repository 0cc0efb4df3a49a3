//! The finding about this host's backup service. One that cannot log in cannot report its failure
//! to the cluster.

use std::time::Duration;

use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};
use tokio::process::Command;

const UNIT: &str = "etcd-backup.service";
const TIMEOUT: Duration = Duration::from_secs(3);

/// A backup that cannot log in cannot report to the cluster, so only its unit shows the failure.
/// `None` also on a host without systemd.
pub(super) async fn failed_backup() -> Option<Diagnostic> {
    let mut command = Command::new("systemctl");
    command.args(["show", "--value", "--property", "ActiveState", UNIT]);
    let shown = tokio::time::timeout(TIMEOUT, command.kill_on_drop(true).output());
    let state = shown.await.ok()?.ok()?.stdout;
    (state.trim_ascii() == b"failed").then(|| {
        let problem = format!("{UNIT} has failed");
        let fix = Fix::citing(
            "see `{}`, remove the cause, and run `{}`; if the service is no longer used, run `{}`",
            &[
                &["journalctl", "-u", "etcd-backup"],
                &["systemctl", "start", "etcd-backup"],
                &["systemctl", "reset-failed", "etcd-backup"],
            ],
        );
        Diagnostic::warning(Code::BackupServiceFailed, problem)
            .about(Subject::named("this host"))
            .with_fix(fix)
    })
}
