//! The fixes for a cluster of `etcd cluster`, where an edit of one host's file would only make the
//! hosts differ.

use super::facts::Facts;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};

const RETENTION: &[&str] = &[
    "etcd",
    "cluster",
    "set",
    "ETCD_AUTO_COMPACTION_RETENTION=8h",
];
const QUOTA: &[&str] = &["etcd", "cluster", "set", "ETCD_QUOTA_BACKEND_BYTES=BYTES"];
const BACKUP: &[&str] = &["etcd", "cluster", "set", "ETCD_BACKUP_TO=LOCATION"];

pub(crate) fn advise(facts: &Facts, findings: &mut [Diagnostic]) {
    if facts.is_enrolled() {
        for finding in findings {
            finding.fix = fix(&finding.code).or(finding.fix.take());
        }
    }
}

fn fix(code: &Code) -> Option<Fix> {
    Some(match code {
        Code::AuthenticationDisabled => Fix::run(&["etcd", "cluster", "init"])
            .remarking("it keeps the data, and enables authentication"),
        Code::BackupNone | Code::ArchiverLost => {
            Fix::run(BACKUP).remarking("see /usr/share/doc/etcd-server/backup.md")
        }
        Code::BackupUnencrypted => Fix::citing(
            "upgrade that host if necessary, and run `{}` with the encrypted location",
            &[BACKUP],
        ),
        Code::HistoryUncompacted => {
            Fix::run(RETENTION).only("unless a client such as kube-apiserver compacts")
        }
        Code::PrefixQuotaWithoutCompaction => Fix::run(RETENTION),
        Code::PrefixQuotasExceedStorage => Fix::citing(
            "lower them with `{}`, or run `{}`",
            &[&["etcdctl", "quota", "set"], QUOTA],
        ),
        Code::QuotaForecast => Fix::citing(
            "keep less history, as with `{}`, or run `{}`",
            &[RETENTION, QUOTA],
        ),
        Code::QuotaHigh => Fix::citing(
            "run `{}` and `{}`, delete unneeded keys, or run `{}`",
            &[
                &["etcdctl", "compaction", "REVISION"],
                &["etcdctl", "defrag"],
                QUOTA,
            ],
        ),
        Code::SingleMember => Fix::citing(
            "add two members with `{}` to tolerate one failure",
            &[&["etcd", "cluster", "invite"]],
        ),
        Code::SlowPeers => Fix::citing(
            "reduce the network latency between the members, or run `{}`",
            &[&[
                "etcd",
                "cluster",
                "set",
                "ETCD_HEARTBEAT_INTERVAL=MILLISECONDS",
                "ETCD_ELECTION_TIMEOUT=MILLISECONDS",
            ]],
        ),
        _ => return None,
    })
}
